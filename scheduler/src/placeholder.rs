//! Expands docker's template variables, such as `{{.Node.Hostname}}`, in a service's environment,
//! host name and mounts. An unknown variable is an error.

use service::{InstanceRow, NodeFacts, Placeholder, PlaceholderError, ServiceSpec, Slot, walk_placeholders};

/// The values of the template variables for one instance.
#[derive(Debug, Clone, Copy)]
pub struct Values<'a> {
    pub instance: &'a InstanceRow,
    pub spec: &'a ServiceSpec,
    pub node: &'a NodeFacts,
    /// The container's name, `web.1.ID`.
    pub task_name: &'a str,
}

impl Values<'_> {
    /// Expands all template variables in `text`. An unset label expands to an empty string, as in
    /// docker.
    ///
    /// # Errors
    /// [`PlaceholderError`] names the placeholder that is not known.
    pub fn fill(&self, text: &str) -> Result<String, PlaceholderError> {
        let mut out = String::with_capacity(text.len());
        walk_placeholders(text, |literal, placeholder| {
            out.push_str(literal);
            if let Some(placeholder) = placeholder {
                out.push_str(&self.value(placeholder));
            }
        })?;
        Ok(out)
    }

    fn value(&self, placeholder: Placeholder<'_>) -> String {
        let row = self.instance;
        match placeholder {
            Placeholder::ServiceId => row.service_id.clone(),
            Placeholder::ServiceName => row.service.clone(),
            Placeholder::ServiceLabel(key) => self.spec.labels.get(key).cloned().unwrap_or_default(),
            Placeholder::NodeId => row.node.to_string(),
            Placeholder::NodeHostname => self.node.name.clone(),
            Placeholder::NodeOs => self.node.os.clone(),
            Placeholder::NodeArchitecture => self.node.arch.clone(),
            Placeholder::TaskId => row.id.clone(),
            Placeholder::TaskName => self.task_name.to_owned(),
            // `{{.Task.Slot}}` is the replica number, or the node id for a global service.
            Placeholder::TaskSlot => row.slot.task_name("").trim_start_matches('.').to_owned(),
        }
    }
}

/// Expands the template variables that stay the same when a replica is restarted, such as the
/// service name and replica number. `{{.Node.*}}` variables are left unexpanded.
///
/// Returns `None` if `text` uses a variable that changes with every instance, such as
/// `{{.Task.ID}}`.
#[must_use]
pub fn fill_for_slot(text: &str, spec: &ServiceSpec, service_id: &str, slot: &Slot) -> Option<String> {
    let mut out = String::with_capacity(text.len());
    let mut of_instance = false;
    walk_placeholders(text, |literal, placeholder| {
        out.push_str(literal);
        match placeholder {
            None => {}
            Some(Placeholder::ServiceId) => out.push_str(service_id),
            Some(Placeholder::ServiceName) => out.push_str(&spec.name),
            Some(Placeholder::ServiceLabel(key)) => {
                out.push_str(spec.labels.get(key).map_or("", String::as_str));
            }
            Some(Placeholder::TaskSlot) if matches!(slot, Slot::Run(_)) => of_instance = true,
            Some(Placeholder::TaskSlot) => out.push_str(slot.task_name("").trim_start_matches('.')),
            Some(Placeholder::NodeId) => out.push_str("{{.Node.ID}}"),
            Some(Placeholder::NodeHostname) => out.push_str("{{.Node.Hostname}}"),
            Some(Placeholder::NodeOs) => out.push_str("{{.Node.Platform.OS}}"),
            Some(Placeholder::NodeArchitecture) => out.push_str("{{.Node.Platform.Architecture}}"),
            Some(Placeholder::TaskId | Placeholder::TaskName) => of_instance = true,
        }
    })
    .ok()?;
    (!of_instance).then_some(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::row;
    use service::Phase;

    fn filled(text: &str) -> Result<String, PlaceholderError> {
        let mut spec = ServiceSpec::new("web", "a");
        spec.labels.insert("tier".to_owned(), "front".to_owned());
        spec.labels.insert("com.example.zone".to_owned(), "z1".to_owned());
        let mut instance = row("77", "12D3", Phase::Running);
        instance.slot = Slot::Number(2);
        let node = NodeFacts {
            name: "n1".to_owned(),
            os: "linux".to_owned(),
            arch: "amd64".to_owned(),
            ..NodeFacts::default()
        };
        Values { instance: &instance, spec: &spec, node: &node, task_name: "web.3.77" }.fill(text)
    }

    #[test]
    fn every_placeholder_is_filled() {
        for (text, wanted) in [
            ("plain", "plain"),
            ("H={{.Node.Hostname}}", "H=n1"),
            ("{{ .Node.Platform.OS }}/{{.Node.Platform.Architecture}}!", "linux/amd64!"),
            ("{{.Service.Name}}-{{.Task.Slot}}", "web-3"),
            ("{{.Task.Name}} {{.Task.ID}} {{.Node.ID}}", "web.3.77 77 12D3"),
            ("{{.Service.Labels.tier}}", "front"),
            (r#"{{index .Service.Labels "com.example.zone"}}"#, "z1"),
            ("a{{.Service.Labels.none}}b", "ab"),
        ] {
            assert_eq!(filled(text).unwrap(), wanted, "{text}");
        }
    }

    #[test]
    fn unknown_variable_error_lists_the_valid_ones() {
        for text in ["{{.Node.Name}}", "{{}}", "{{.Service.Labels.}}", "{{.Task", "{{index .Service.Labels key}}"] {
            let error = filled(text).unwrap_err().to_string();
            assert!(error.contains(".Node.Hostname") || error.contains("without }}"), "{text}: {error}");
        }
    }
}
