//! The part of a project's settings that each node applies to the project's containers.

use super::Refusal;
use super::records::{PortRange, Project};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The safeguard that makes the kernel ignore setuid bits and file capabilities.
pub const NO_NEW_PRIVILEGES: &str = "no-new-privileges";
/// The safeguard that drops `NET_RAW`.
pub const NO_RAW_SOCKETS: &str = "no-raw-sockets";
/// The safeguard that maps a container's users to unprivileged ids of the host.
pub const USER_NAMESPACE: &str = "user-namespace";
const SAFEGUARDS: [&str; 3] = [NO_NEW_PRIVILEGES, NO_RAW_SOCKETS, USER_NAMESPACE];
/// A quarter of the process ids that the kernel has by default.
const PROCESSES_DEFAULT: u64 = 8192;
/// The largest limit that the kernel accepts.
const PROCESSES_MAX: u64 = 4 << 20;

/// The policies by the id of their project.
pub type Policies = BTreeMap<String, ContainerPolicy>;

/// The rules for a project's containers on one node. The default applies to an unknown project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerPolicy {
    /// The safeguards that are off. Names of later versions have no effect.
    pub relaxed: Vec<String>,
    pub memory_bytes: Option<u64>,
    pub processes: u64,
    #[serde(default)]
    pub disk_bytes: Option<u64>,
    /// The ports of the host that the containers may no longer publish.
    #[serde(default)]
    pub former_ports: Vec<PortRange>,
}

impl Default for ContainerPolicy {
    fn default() -> Self {
        Self::of(&Project::default())
    }
}

impl ContainerPolicy {
    /// Returns the policy of a project.
    pub fn of(project: &Project) -> Self {
        Self {
            relaxed: project.relaxed.clone(),
            memory_bytes: project.quota.memory_bytes,
            processes: project.quota.processes.unwrap_or(PROCESSES_DEFAULT),
            disk_bytes: project.quota.disk_bytes,
            former_ports: project.former_ports.clone(),
        }
    }

    /// Returns true unless an operator has turned the safeguard off.
    pub fn enforces(&self, safeguard: &str) -> bool {
        !self.relaxed.iter().any(|name| name == safeguard)
    }

    /// Returns the value of `--relax` that turns `safeguard` off, and no other safeguard on.
    pub fn relaxed_with(&self, safeguard: &str) -> String {
        let mut names: BTreeSet<&str> = self.relaxed.iter().map(String::as_str).collect();
        names.insert(safeguard);
        names.extend((safeguard == NO_RAW_SOCKETS).then_some(USER_NAMESPACE));
        Vec::from_iter(names).join(",")
    }
}

pub(super) fn check(relaxed: &[String], processes: Option<u64>) -> Result<(), Refusal> {
    if let Some(name) = relaxed.iter().find(|name| !SAFEGUARDS.contains(&name.as_str())) {
        return Err(Refusal::Invalid(format!("unknown safeguard {name:?}: use {}", SAFEGUARDS.join(" or "))));
    }
    let is_off = |safeguard: &str| relaxed.iter().any(|name| name == safeguard);
    if is_off(NO_RAW_SOCKETS) && !is_off(USER_NAMESPACE) {
        return Err(Refusal::Invalid(format!(
            "a container in a user namespace cannot open raw sockets: use --relax {},{USER_NAMESPACE}",
            relaxed.join(",")
        )));
    }
    if processes.is_some_and(|count| !(1..=PROCESSES_MAX).contains(&count)) {
        return Err(Refusal::Invalid(format!("the limit of processes must be between 1 and {PROCESSES_MAX}")));
    }
    Ok(())
}
