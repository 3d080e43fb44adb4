//! Host properties that planning depends on. [`crate::host::probe`] collects them.

use serde::Serialize;

/// Facts about the host and about this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HostFacts {
    /// The effective user id.
    pub euid: u32,
    /// True if this process runs outside the initial user namespace.
    pub in_user_namespace: bool,
    /// True without real root privileges: cgroup permission errors are tolerated, and id maps need
    /// helper programs.
    pub rootless: bool,
    /// The directory of the container's sd_notify socket, if the caller wants readiness
    /// notifications.
    pub notify_socket: Option<String>,
    /// True if `/proc/kcore` exists.
    pub has_kcore: bool,
}
