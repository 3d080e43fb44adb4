//! Prints a project as `docker compose config` does.

use crate::model::Project;
use crate::read::EXTENSIONS;
use yaml::{Node, Value};

impl Project {
    /// Returns the project as a compose file in canonical form. Each `$` is doubled, so that
    /// loading the result gives the same project.
    ///
    /// # Errors
    /// Fails if a value cannot be serialized.
    pub fn to_yaml(&self) -> serde_json::Result<String> {
        Ok(yaml::write(&self.to_tree(true)?).replace('$', "$$"))
    }

    /// Returns the project as JSON. As in docker compose, only top-level `x-` keys are included.
    ///
    /// # Errors
    /// Fails if a value cannot be serialized.
    pub fn to_json(&self) -> serde_json::Result<String> {
        Ok(serde_json::to_string_pretty(&self.to_tree(false)?)?.replace('$', "$$") + "\n")
    }

    fn to_tree(&self, nested_extensions: bool) -> serde_json::Result<Node> {
        let sections = [
            ("name", yaml::to_node(&self.name)?),
            ("services", yaml::to_node(&self.services)?),
            ("networks", yaml::to_node(&self.networks)?),
            ("volumes", yaml::to_node(&self.volumes)?),
            ("secrets", yaml::to_node(&self.secrets)?),
            ("configs", yaml::to_node(&self.configs)?),
            ("models", yaml::to_node(&self.models)?),
            ("x-mesh", yaml::to_node(&self.mesh)?),
        ];
        let used =
            sections.into_iter().filter(|(key, node)| *key == "services" || node.value != Value::Map(Vec::new()));
        let extensions = self.extensions.iter().map(|(key, node)| (key.as_str(), node.clone()));
        let entries = used.chain(extensions).map(|(key, node)| (Value::Text(key.to_owned()).into(), node));
        let mut root = Value::Map(entries.collect()).into();
        place_extensions(&mut root, nested_extensions);
        Ok(root)
    }
}

/// Replaces each [`EXTENSIONS`] entry with the `x-` keys in it. If `keep` is false, removes the
/// entry and its keys instead.
fn place_extensions(node: &mut Node, keep: bool) {
    match &mut node.value {
        Value::List(nodes) => nodes.iter_mut().for_each(|node| place_extensions(node, keep)),
        Value::Map(entries) => {
            let extensions =
                entries.pop_if(|(key, node)| key.text() == Some(EXTENSIONS) && matches!(node.value, Value::Map(_)));
            entries.iter_mut().for_each(|(_, node)| place_extensions(node, keep));
            if let Some((_, Node { value: Value::Map(extensions), .. })) = extensions.filter(|_| keep) {
                entries.extend(extensions);
            }
        }
        _ => {}
    }
}
