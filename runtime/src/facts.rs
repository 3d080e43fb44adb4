//! Properties of the host that affect a container's setup steps. [`crate::host::probe`] collects
//! them.

use serde::Serialize;

/// The properties of the host and of the runtime's process that affect how a container is set up.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct HostFacts {
    /// The effective user id.
    pub euid: u32,
    /// True if this process runs outside the initial user namespace.
    pub in_user_namespace: bool,
    /// True if the runtime lacks root privileges on the host. It then ignores cgroup permission
    /// errors and needs `newuidmap` and `newgidmap` to map additional ids.
    pub rootless: bool,
    /// The directory of the container's sd_notify socket, if the caller wants readiness
    /// notifications.
    pub notify_socket: Option<String>,
    /// True if `/proc/kcore` exists.
    pub has_kcore: bool,
}
