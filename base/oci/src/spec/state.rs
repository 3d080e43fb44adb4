//! The container state reported to hooks, to seccomp agents and by the `state` command. See "State"
//! in runtime-spec runtime.md.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::document::document;

/// The lifecycle status of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Status {
    /// The runtime is still setting the container up.
    Creating,
    /// The container is set up, but its program has not been started yet.
    Created,
    /// The container's program is running.
    Running,
    /// Frozen by `pause`. Not in the specification, but common to runtimes.
    Paused,
    /// The process has exited.
    #[default]
    Stopped,
}

impl Status {
    /// Returns the status name used in the state document.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Creating => "creating",
            Self::Created => "created",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
        }
    }
}

/// The state document.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct State {
    /// The runtime-spec version that this document conforms to.
    pub oci_version: String,
    pub id: String,
    pub status: Status,
    /// The container's PID in the runtime's PID namespace; absent or 0 if there is no process.
    #[serde(skip_serializing_if = "is_zero")]
    pub pid: i32,
    /// The absolute path of the bundle.
    pub bundle: String,
    /// The annotations of `config.json`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
}

fn is_zero(pid: &i32) -> bool {
    *pid == 0
}

document! {
    /// The message sent to a seccomp agent along with the notify descriptor. See "The Container
    /// Process State" in runtime-spec config-linux.md.
    pub struct ContainerProcessState {
        /// The runtime-spec version that this message conforms to.
        pub oci_version: String,
        /// Names of the descriptors in the message, in order.
        pub fds: Vec<String>,
        /// PID of the process that the seccomp filter applies to.
        pub pid: i32,
        /// `listenerMetadata` of the filter.
        pub metadata: Option<String>,
        pub state: Option<State>,
    }
}
