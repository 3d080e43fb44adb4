//! Container records, states and the pure logic that works on them. I/O is in `host/container`.

pub mod account;
pub mod apparmor;
pub(crate) mod check;
pub(crate) mod copy;
pub(crate) mod detach;
pub(crate) mod exec;
pub(crate) mod filter;
pub mod health;
pub(crate) mod hosts;
pub(crate) mod image;
pub mod lease;
pub(crate) mod limits;
pub(crate) mod link;
pub(crate) mod mounts;
pub mod name;
pub mod record;
pub mod restart;
pub mod security;
pub mod selinux;
mod status;
pub mod stop;

pub use detach::{Keys, detach_keys};
pub use exec::ExecOptions;
pub use filter::Filter;

use crate::error::EngineError;
use record::{Record, State};
use std::path::PathBuf;

/// A container as loaded from disk.
#[derive(Debug, Clone, PartialEq)]
pub struct Container {
    /// The container's id, name and configuration. Boxed to keep `Container` small, so that lists
    /// of containers are cheap to sort and filter.
    pub record: Box<Record>,
    pub state: State,
    /// The persistent directory, `data/containers/ID`.
    pub data: PathBuf,
    /// The runtime directory, `run/containers/ID`.
    pub run: PathBuf,
    /// True if the container's monitor (the process that supervises it) is alive. The container is
    /// then starting, running or has just exited.
    pub monitored: bool,
    /// True if the process that supervises the container (its monitor) was killed, and
    /// `shoal container cleanup` has not yet run for the container.
    pub abandoned: bool,
}

impl Container {
    /// Returns the full container id.
    pub fn id(&self) -> &str {
        &self.record.id
    }

    /// Returns the first twelve digits of the id.
    pub fn short_id(&self) -> &str {
        self.record.id.get(..12).unwrap_or(&self.record.id)
    }

    /// Returns the container's name.
    pub fn name(&self) -> &str {
        &self.record.name
    }

    /// Returns an error saying that the container is in the wrong state for a command. The message
    /// consists of the container's name followed by `reason`.
    pub fn state_error(&self, reason: impl Into<String>) -> EngineError {
        EngineError::State { name: self.record.name.clone(), reason: reason.into() }
    }
}
