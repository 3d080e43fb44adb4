//! Reports the steps of an operation, and skips them in a dry run.

use crate::frontend::{Event, Frontend, Object};
use std::sync::Arc;

/// Reports the steps of a command in docker compose's wording.
#[derive(Debug, Clone)]
pub struct Progress {
    pub(crate) frontend: Arc<dyn Frontend>,
    /// If true, steps are performed but not reported.
    pub quiet: bool,
    /// If true, steps are reported but not performed.
    pub dry_run: bool,
}

impl Progress {
    /// Returns a copy that reports nothing if `quiet` is true.
    #[must_use]
    pub fn quiet_if(&self, quiet: bool) -> Self {
        Self { quiet: self.quiet || quiet, ..self.clone() }
    }

    /// Reports that an object has reached `status`.
    pub fn report(&self, object: Object, name: &str, status: &str) {
        if !self.quiet {
            self.frontend.event(Event::Step { object, name, status });
        }
    }

    /// Reports `before`, calls `action` unless this is a dry run, and reports `after` or `Error`.
    pub fn step<E>(
        &self,
        object: Object,
        name: &str,
        [before, after]: [&str; 2],
        action: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        self.report(object, name, before);
        let result = if self.dry_run { Ok(()) } else { action() };
        self.report(object, name, if result.is_ok() { after } else { "Error" });
        result
    }
}
