//! Container records, states and the pure logic that works on them. I/O is in `host/container`.

pub mod account;
#[cfg(feature = "client")]
pub mod apparmor;
#[cfg(feature = "client")]
pub(crate) mod check;
#[cfg(feature = "client")]
pub(crate) mod copy;
#[cfg(feature = "client")]
pub(crate) mod detach;
#[cfg(feature = "client")]
pub(crate) mod exec;
#[cfg(feature = "client")]
pub(crate) mod filter;
pub mod health;
#[cfg(feature = "client")]
pub(crate) mod hosts;
#[cfg(feature = "client")]
pub(crate) mod image;
#[cfg(feature = "client")]
pub(crate) mod limits;
#[cfg(feature = "client")]
pub(crate) mod link;
#[cfg(feature = "client")]
pub(crate) mod mounts;
pub mod name;
pub mod record;
pub mod restart;
#[cfg(feature = "client")]
pub mod security;
#[cfg(feature = "client")]
pub mod selinux;
#[cfg(feature = "client")]
mod status;
#[cfg(feature = "client")]
pub mod stop;

#[cfg(feature = "client")]
pub use detach::{Keys, detach_keys};
#[cfg(feature = "client")]
pub use exec::ExecOptions;
#[cfg(feature = "client")]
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
