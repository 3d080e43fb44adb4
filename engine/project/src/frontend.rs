//! The interface to the program that uses this crate.

use crate::error::Error;
use builder::host::batch::Job;
use container::ContainerConfig;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The type of the object that a step changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Object {
    Container,
    Image,
    Network,
    Volume,
}

/// An event of a running operation.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// An object has reached `status`, which is in docker compose's wording, such as `Started`.
    Step {
        object: Object,
        name: &'a str,
        status: &'a str,
    },
    Warning(&'a str),
    /// An error that the operation does not return, because it continues or returns another one.
    Failed(&'a Error),
    /// A container has exited while its project runs in the foreground.
    Exited {
        name: &'a str,
        code: i32,
        restarts: bool,
    },
    /// An interrupt stops the project. Another one kills its containers.
    Interrupted,
    /// The exit of a container stops the project.
    Aborted,
    /// A watch has finished its initial sync.
    Watching,
    Syncing {
        service: &'a str,
        changes: usize,
    },
    Restarted {
        service: &'a str,
    },
    Rebuilding {
        services: &'a [String],
    },
    Rebuilt {
        services: &'a [String],
    },
    /// An object of Docker has been migrated. `status` is a word such as `Copied`.
    Migrated {
        kind: &'a str,
        name: &'a str,
        status: &'a str,
    },
}

/// A receiver of events that also gives access to the user's files and variables. It is called from
/// several threads.
pub trait Frontend: std::fmt::Debug + Send + Sync {
    /// Handles one event.
    fn event(&self, event: Event<'_>);
    /// Returns true if the user agrees to a change that deletes data.
    fn confirm(&self, change: &str) -> Result<bool, Error>;
    /// Returns true if the user's files are on another host.
    fn is_remote(&self) -> bool;
    /// Returns the user's environment variables.
    fn variables(&self) -> compose::Environment;
    /// Reads the user's compose files.
    fn load(&self, options: &compose::Options) -> Result<compose::Project, Error>;
    /// Returns a path on this host at which containers can mount the user's file `path`.
    fn mountable(&self, path: &Path) -> io::Result<PathBuf>;
    /// Reads the seccomp profile that `config` names. A relative path starts at `folder`.
    fn seccomp_profile(&self, config: &ContainerConfig, folder: &Path) -> Result<Option<String>, Error>;
    /// Runs builds with the user's registry logins, and shows their progress unless `quiet` is set.
    fn build(&self, jobs: &[Job], quiet: bool) -> Result<(), Error>;
    /// Returns a command that runs `shoal` on the engine's state directory, without stdin.
    fn shoal(&self) -> io::Result<Command>;

    /// Sends an [`Event::Warning`].
    fn warn(&self, text: &str) {
        self.event(Event::Warning(text));
    }
}
