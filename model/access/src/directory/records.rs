//! The records of the directory. Each is one row, and only one kind of caller edits a row, so a
//! user's concurrent change cannot undo an operator's.

use crate::{ProjectRole, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The start of a member's name that stands for a group of the OIDC provider.
pub const GROUP_PREFIX: &str = "group:";
/// The start of a member's name that stands for a robot of another project: `robot:PROJECT/NAME`.
pub const ROBOT_PREFIX: &str = "robot:";

/// A user, in the row `user/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// A random id. The user's other rows name it, so a later user of this name inherits nothing.
    pub id: String,
    /// The role in the whole mesh that an operator has granted.
    pub role: Option<Role>,
    pub is_disabled: bool,
    /// Increases when the user is disabled, which ends the sessions for good.
    pub epoch: u64,
    pub created_ms: u64,
    /// The user's origin, unless the user has a password.
    pub provider: Option<Origin>,
}

/// The identity of a user at an OIDC provider.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The key of the row with the provider's settings. The user has no rights without that row.
    pub document: String,
    /// The issuer and the provider's id of the user.
    pub subject: String,
}

/// A password or the result of the latest log-in at a provider, in the row `login/NAME`. The row
/// `reset/NAME` keeps the password that an operator has set last.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Login {
    pub(super) user_id: String,
    pub(super) hash: Option<String>,
    pub(super) groups: BTreeSet<String>,
    /// The random id of the last reset that the writer knew. Any other reset overrides this row.
    pub(super) reset: Option<String>,
}

/// A project, assembled from the rows `project/NAME`, `settings/NAME` and `member/NAME/MEMBER`.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Project {
    /// A random id. The project's other rows name it.
    pub id: String,
    pub created_ms: u64,
    /// The roles of users, and of groups as `group:NAME`.
    pub members: BTreeMap<String, ProjectRole>,
    /// True if anybody may pull the project's images.
    pub is_public: bool,
    /// The host names that the project's routes may use: `NAME` or `*.NAME`.
    pub hosts: Vec<String>,
    /// The entries that an operator has removed from `hosts`.
    pub former_hosts: Vec<String>,
    /// The ports that the project's services may publish.
    pub ports: Vec<PortRange>,
    /// The ports that an operator has taken from the project, and has not given back.
    pub former_ports: Vec<PortRange>,
    /// The address ranges that the project's containers may reach besides the internet.
    pub egress: Vec<String>,
    /// The safeguards that an operator has turned off.
    pub relaxed: Vec<String>,
    pub quota: Quota,
    pub registry: crate::registry::Settings,
}

/// A range of ports that includes both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PortRange {
    pub first: u16,
    pub last: u16,
}

/// Limits for the sum of everything that a project owns. An absent field means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "ProjectQuota")]
pub struct Quota {
    /// CPU in billionths of a core.
    pub cpu_nanos: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub replicas: Option<u64>,
    /// Processes and threads on each node. If absent, the limit is 8,192.
    pub processes: Option<u64>,
    /// The size of the project's repositories.
    pub storage_bytes: Option<u64>,
    /// The size of the project's volumes and containers on each node.
    pub disk_bytes: Option<u64>,
}

impl Project {
    /// Returns true if an operator has taken `host` from the project, and has not given it back.
    pub fn has_lost(&self, host: &str) -> bool {
        let host = host.to_ascii_lowercase();
        let is_among = |patterns: &[String]| patterns.iter().any(|pattern| covers_host(pattern, &host));
        is_among(&self.former_hosts) && !is_among(&self.hosts)
    }
}

/// The row `project/NAME`, which operators edit.
#[derive(Serialize, Deserialize)]
pub(super) struct ProjectRow {
    pub(super) id: String,
    pub(super) created_ms: u64,
    pub(super) hosts: Vec<String>,
    #[serde(default)]
    pub(super) former_hosts: Vec<String>,
    pub(super) ports: Vec<PortRange>,
    #[serde(default)]
    pub(super) former_ports: Vec<PortRange>,
    #[serde(default)]
    pub(super) egress: Vec<String>,
    #[serde(default)]
    pub(super) relaxed: Vec<String>,
    pub(super) quota: Quota,
}

/// The row `settings/NAME`, which the project's administrators edit.
#[derive(Serialize, Deserialize)]
pub(super) struct SettingsRow {
    pub(super) project_id: String,
    pub(super) is_public: bool,
    pub(super) registry: crate::registry::Settings,
}

/// The row `member/PROJECT/MEMBER`.
#[derive(Serialize, Deserialize)]
pub(super) struct MemberRow {
    pub(super) project_id: String,
    /// The id of the user or of the robot's token. `None` for a group.
    pub(super) user_id: Option<String>,
    pub(super) role: ProjectRole,
    /// The id of the last [`Removal`] that the writer knew. Any other removal overrides this row.
    pub(super) removal: Option<String>,
    /// The time since which the member has been at least a developer, in ms since 1970.
    #[serde(default)]
    pub(super) since_ms: u64,
}

/// The last removal of a member, in the row `removed/PROJECT/MEMBER`.
#[derive(Serialize, Deserialize)]
pub(super) struct Removal {
    pub(super) project_id: String,
    pub(super) id: String,
    /// Orders the removals of one project.
    pub(super) number: u64,
}

/// A robot account, in the row `robot/ID`. `ID` is the public part of its token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Robot {
    pub project: String,
    pub(super) project_id: String,
    pub name: String,
    pub role: ProjectRole,
    pub(super) verifier: String,
    pub created_ms: u64,
    pub expires_ms: u64,
}

impl Robot {
    /// Returns the robot's name as a member of another project.
    pub(super) fn member_name(&self) -> String {
        format!("{ROBOT_PREFIX}{}/{}", self.project, self.name)
    }
}

/// A user's personal token, in the row `token/ID`. `ID` is the public part of the token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PersonalToken {
    pub user: String,
    pub(super) user_id: String,
    pub name: String,
    pub(super) verifier: String,
    pub created_ms: u64,
    pub expires_ms: u64,
}

/// A session that its user has ended early, in the row `ended/ID`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Ended {
    pub(super) user: String,
    pub(super) expires_ms: u64,
}

/// Returns true if `pattern` is `host`, or a wildcard such as `*.example.com` above it.
pub fn covers_host(pattern: &str, host: &str) -> bool {
    pattern == host || pattern.strip_prefix('*').is_some_and(|end| end.starts_with('.') && host.ends_with(end))
}

/// Returns true if one of `ranges` has `port`.
pub fn covers_port(ranges: &[PortRange], port: u16) -> bool {
    ranges.iter().any(|range| (range.first..=range.last).contains(&port))
}

impl std::fmt::Display for PortRange {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.first == self.last { write!(f, "{}", self.first) } else { write!(f, "{}-{}", self.first, self.last) }
    }
}

impl std::str::FromStr for PortRange {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Ok(Self { first: first.parse()?, last: last.parse()? })
    }
}
