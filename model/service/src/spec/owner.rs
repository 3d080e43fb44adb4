//! The project that owns a service. Labels of the container store it, so that each revision and
//! each container has its owner, also after the service is removed.

use super::{PROJECT_LABEL, ServiceSpec};
pub use container::overlay::PROJECT_ID_LABEL;

impl ServiceSpec {
    /// Returns the name of the project to which nodes confine the service.
    #[must_use]
    pub fn project(&self) -> Option<&str> {
        self.container_label(PROJECT_LABEL)
    }

    /// Returns the id of [`Self::project`].
    #[must_use]
    pub fn project_id(&self) -> Option<&str> {
        self.project().and_then(|_| self.container_label(PROJECT_ID_LABEL))
    }

    /// Keeps the project of `before`, which this spec replaces. An empty label ends it.
    pub fn keep_project(&mut self, before: &Self) {
        let Some(project) = before.project() else { return };
        let labels = &mut self.template.container.labels;
        if labels.entry(PROJECT_LABEL.to_owned()).or_insert_with(|| project.to_owned()).as_str() != project {
            labels.remove(PROJECT_ID_LABEL);
        } else if let Some(id) = before.project_id() {
            labels.entry(PROJECT_ID_LABEL.to_owned()).or_insert_with(|| id.to_owned());
        }
    }

    /// Gives an earlier spec the project of `current`, so that a return to it ends no confinement.
    pub fn take_project(&mut self, current: &Self) {
        if current.project().is_some() {
            self.template.container.labels.retain(|key, _| key != PROJECT_LABEL && key != PROJECT_ID_LABEL);
            self.keep_project(current);
        }
    }

    fn container_label(&self, key: &str) -> Option<&str> {
        self.template.container.labels.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }
}
