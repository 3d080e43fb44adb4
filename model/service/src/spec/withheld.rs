//! The stand-in that a worker gets for a spec that it does not run.

use super::{PROJECT_LABEL, STACK_LABEL, ServiceSpec};
use container::overlay::PROJECT_ID_LABEL;

/// The unknown field of a template that holds the alias of the revision. The API refuses it.
const REVISION: &str = "withheld_revision";

impl ServiceSpec {
    /// Returns only the parts that a node needs to resolve the service's names, to balance its
    /// traffic, and to know when an instance of another revision must stop. Its revision is
    /// `alias`.
    #[must_use]
    pub fn withheld(&self, alias: &str) -> Self {
        let mut spec = Self::new(&self.name, "withheld");
        spec.labels.extend(self.labels.get(STACK_LABEL).map(|stack| (STACK_LABEL.to_owned(), stack.clone())));
        spec.mode = self.mode;
        spec.schedule.clone_from(&self.schedule);
        spec.placement.clone_from(&self.placement);
        spec.priority = self.priority;
        spec.endpoint_mode = self.endpoint_mode;
        spec.aliases.clone_from(&self.aliases);
        spec.virtual_addresses.clone_from(&self.virtual_addresses);
        spec.ports.clone_from(&self.ports);
        spec.update = self.update;
        spec.rollback = self.rollback;
        spec.rollout.clone_from(&self.rollout);
        spec.lost_after_ms = self.lost_after_ms;
        spec.template.overlays.clone_from(&self.template.overlays);
        spec.template.restart = self.template.restart;
        spec.template.container.hostname.clone_from(&self.template.container.hostname);
        spec.template.container.networks.clone_from(&self.template.container.networks);
        spec.template.container.labels.extend(self.project().map(|own| (PROJECT_LABEL.to_owned(), own.to_owned())));
        spec.template.container.labels.extend(self.project_id().map(|id| (PROJECT_ID_LABEL.to_owned(), id.to_owned())));
        spec.template.extra.insert(REVISION.to_owned(), alias.into());
        spec
    }

    /// Returns the alias of the revision if this is the result of [`Self::withheld`].
    #[must_use]
    pub fn withheld_revision(&self) -> Option<&str> {
        self.template.extra.get(REVISION)?.as_str()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stand_in_keeps_its_project() {
        let mut spec = ServiceSpec::new("shop_db", "a");
        spec.template.container.labels.insert(PROJECT_LABEL.to_owned(), "shop".to_owned());
        assert_eq!(spec.withheld("current").accept().unwrap().spec.project(), Some("shop"));
        spec.template.container.labels.insert(PROJECT_ID_LABEL.to_owned(), "1".to_owned());
        assert_eq!(spec.withheld("current").project_id(), Some("1"));
    }
}
