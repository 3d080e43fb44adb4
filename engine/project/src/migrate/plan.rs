//! The part of a plan that images, volumes and projects have in common.

use crate::error::Error;
use crate::frontend::{Event, Frontend};

/// One object of the migration, as a row of the plan.
#[derive(Debug)]
pub struct Row {
    pub kind: &'static str,
    pub name: String,
    /// The size of the object's data in Docker, if it has data to copy.
    pub bytes: Option<u64>,
    /// A description of the planned action, or the reason why the object cannot be migrated.
    pub action: Result<String, Error>,
}

impl Row {
    /// Creates the row of an object that needs no action. `kind` is a word such as `volume`.
    pub(super) fn new(kind: &'static str, name: &str) -> Self {
        Self { kind, name: name.to_owned(), bytes: None, action: Ok("skip: already in shoal".to_owned()) }
    }

    /// Describes the planned action. Does nothing if the object has failed.
    pub(super) fn describe(&mut self, action: impl Into<String>) {
        if let Ok(text) = &mut self.action {
            *text = action.into();
        }
    }

    /// Marks the object as failed. The first error is kept.
    pub(super) fn fail(&mut self, error: Error) {
        if self.action.is_ok() {
            self.action = Err(error.context(format!("failed to migrate {} {}", self.kind, self.name)));
        }
    }

    /// Records the result of the planned action. On success, reports `status`, such as `Copied`.
    pub(super) fn record(&mut self, frontend: &dyn Frontend, status: &str, result: Result<(), Error>) {
        match result {
            Ok(()) => frontend.event(Event::Migrated { kind: self.kind, name: &self.name, status }),
            Err(error) => self.fail(error),
        }
    }

    pub(super) fn error(&self) -> Option<&Error> {
        self.action.as_ref().err()
    }

    /// Returns the kind and name of the object if it has failed.
    pub(super) fn failed_object(&self) -> Option<String> {
        self.error().map(|_| format!("{} {}", self.kind, self.name))
    }
}
