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
pub(crate) mod mounts;
pub mod name;
pub mod record;
pub mod restart;
#[cfg(feature = "client")]
pub mod security;
#[cfg(feature = "client")]
pub mod selinux;
#[cfg(feature = "client")]
pub mod stop;

#[cfg(feature = "client")]
pub use detach::{Keys, detach_keys};
#[cfg(feature = "client")]
pub use exec::ExecOptions;
#[cfg(feature = "client")]
pub use filter::Filter;

use crate::error::EngineError;
use crate::time::Nanos;
use container::HealthStatus;
use oci::quantity::show_age;
use record::{Record, State, Status};
use std::path::PathBuf;
use std::time::Duration;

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

    /// Formats docker's STATUS column, such as `Up 5 seconds (healthy)`.
    pub fn status_text(&self, now: Nanos) -> String {
        let state = &self.state;
        let ago = |then: Nanos| show_age(Duration::from_nanos(now.saturating_sub(then)));
        match state.status {
            Status::Created => "Created".to_owned(),
            Status::Running => {
                let health = state.health.as_ref().map_or(String::new(), |health| match health.status {
                    HealthStatus::Starting => " (health: starting)".to_owned(),
                    other => format!(" ({})", other.as_str()),
                });
                let alone = if self.monitored { "" } else { " (monitor killed)" };
                format!("Up {}{health}{alone}", ago(state.started))
            }
            Status::Paused => format!("Up {} (Paused)", ago(state.started)),
            Status::Restarting => format!("Restarting ({}) {} ago", state.exit_code, ago(state.finished)),
            Status::Removing => "Removal In Progress".to_owned(),
            Status::Dead => "Dead".to_owned(),
            Status::Exited if state.finished == 0 => format!("Exited ({})", state.exit_code),
            Status::Exited => format!("Exited ({}) {} ago", state.exit_code, ago(state.finished)),
        }
    }
}
