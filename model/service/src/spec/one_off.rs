//! Derives a one-off task from a service.

use super::{Mode, Placement, RestartCondition, RestartPolicy, STACK_LABEL, ServiceSpec};
use crate::node_id::NodeId;
use container::HealthCheck;
use container::overlay::Membership;

/// The label of the job of a one-off task. It holds the id of the node that the client talks to.
pub const ONE_OFF_LABEL: &str = "shoal.one-off";
/// The part of a service's name that fits into the name of a task's job.
const STEM_CHARS_MAX: usize = 50;

impl ServiceSpec {
    /// Returns true for the job of a one-off task. Nothing may start its command a second time.
    #[must_use]
    pub fn is_one_off(&self) -> bool {
        self.labels.contains_key(ONE_OFF_LABEL)
    }

    /// Returns a job that runs this service's template once. It has none of the service's ports,
    /// routes, DNS names, fixed addresses and checks. `tag` makes its name unique.
    #[must_use]
    pub fn one_off(&self, tag: u32, keeper: &NodeId) -> Self {
        let stem: String = self.name.replace('.', "-").chars().take(STEM_CHARS_MAX).collect();
        let mut task = Self::new(&format!("{stem}-run-{tag:08x}"), "");
        task.mode = Mode::ReplicatedJob { completions: 1, max_concurrent: 0 };
        // The other labels may declare routes or scrape targets.
        task.labels.extend(self.labels.get(STACK_LABEL).map(|stack| (STACK_LABEL.to_owned(), stack.clone())));
        task.labels.insert(ONE_OFF_LABEL.to_owned(), keeper.to_string());
        task.placement = Placement { max_replicas_per_node: 0, ..self.placement.clone() };
        task.priority = self.priority;
        // A lease of its own would outrank the fencing token of the service's replica.
        if self.partition.class == super::PartitionClass::Majority {
            task.partition = self.partition;
        }
        // The client reports the loss of the node, so that the command does not run twice.
        task.lost_after_ms = u32::MAX.into();
        task.template = self.template.clone();
        task.template.ready = None;
        task.template.restart = RestartPolicy { condition: RestartCondition::None, ..RestartPolicy::default() };
        task.template.overlays.values_mut().for_each(|own| *own = Membership::default());
        let container = &mut task.template.container;
        container.endpoints.clear();
        container.labels.retain(|key, _| !key.starts_with("traefik.") && !key.starts_with("prometheus.io/"));
        container.healthcheck = Some(HealthCheck { test: vec!["NONE".to_owned()], ..HealthCheck::default() });
        task
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_keeps_secrets_and_networks_but_gets_no_traffic() {
        let spec = serde_json::json!({
            "name": "shop_web", "ports": [{"target": 80}], "aliases": ["www"],
            "labels": {STACK_LABEL: "shop", "traefik.enable": "true"},
            "template": {"image": "a", "files": [{"kind": "secret", "source": "key"}],
                "overlays": {"back": {"aliases": ["app"]}}},
        });
        let spec: ServiceSpec = serde_json::from_value(spec).unwrap();
        let task = spec.one_off(7, &"node".into()).accept_new().unwrap().spec;
        assert_eq!(task.name, "shop_web-run-00000007");
        assert_eq!(task.labels.keys().collect::<Vec<_>>(), [STACK_LABEL, ONE_OFF_LABEL]);
        assert_eq!(task.template.files, spec.template.files);
        assert_eq!(task.template.overlays["back"], Membership::default());
        assert!(task.ports.is_empty() && task.aliases.is_empty());
    }
}
