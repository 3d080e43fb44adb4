//! Users, projects, members and robot accounts.

use access::directory::{PortRange, Quota};
use access::registry::Settings;
use access::{ProjectRole, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A user.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct UserView {
    pub name: String,
    /// The role in the whole mesh that an operator has granted.
    pub role: Option<Role>,
    pub is_disabled: bool,
    pub login: LoginMethod,
    /// The groups that the OIDC provider reported at the latest log-in.
    pub groups: Vec<String>,
    /// The role in each project, including those through groups.
    pub projects: BTreeMap<String, ProjectRole>,
    pub created_ms: u64,
}

/// The way in which a user logs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum LoginMethod {
    Password,
    Oidc,
    /// The password was revoked. An operator must set a new one.
    None,
}

/// A new user.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the password must not be printed")]
pub struct NewUser {
    pub name: String,
    pub password: String,
    /// The role in the whole mesh. Without one, the user has only the roles of memberships.
    #[serde(default)]
    pub role: Option<Role>,
}

/// Users with the hashes of their passwords.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the hashes must not be printed")]
pub struct Htpasswd {
    /// The text of an htpasswd file.
    pub htpasswd: String,
}

/// The result of an import.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ImportedUsers {
    pub created: Vec<String>,
    /// The users who existed already, and have kept their password.
    pub skipped: Vec<String>,
}

/// A change of a user. An absent field stays as it is.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct UserChange {
    pub role: Option<UserRole>,
    pub is_disabled: Option<bool>,
}

/// A role in the whole mesh, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum UserRole {
    None,
    Reader,
    #[serde(alias = "administrator")]
    Operator,
}

impl From<UserRole> for Option<Role> {
    fn from(role: UserRole) -> Self {
        match role {
            UserRole::None => None,
            UserRole::Reader => Some(Role::Reader),
            UserRole::Operator => Some(Role::Operator),
        }
    }
}

/// A new password.
#[derive(Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the password must not be printed")]
pub struct NewPassword {
    pub password: String,
}

/// A new session, personal token or robot's token. It cannot be shown again.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the token must not be printed")]
pub struct IssuedToken {
    /// The bearer token. The registry also takes it as the password of any user name.
    pub token: String,
    pub expires_ms: u64,
}

/// A new personal token.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NewPersonalToken {
    pub name: String,
    /// The lifetime. The default is 30 days.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
}

/// A personal token, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PersonalTokenView {
    pub user: String,
    pub name: String,
    pub created_ms: u64,
    pub expires_ms: u64,
}

/// A project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct ProjectView {
    pub name: String,
    pub created_ms: u64,
    /// The roles of users, and of groups as `group:NAME`.
    pub members: BTreeMap<String, ProjectRole>,
    /// True if anybody may pull the project's images.
    pub is_public: bool,
    /// The host names that the project's routes may use: `NAME` or `*.NAME`.
    pub hosts: Vec<String>,
    /// The ports that the project's services may publish.
    pub ports: Vec<PortRange>,
    /// The address ranges that the project's containers may reach besides the internet.
    #[serde(default)]
    pub egress: Vec<String>,
    /// The safeguards that are off: `no-new-privileges`, `no-raw-sockets` or `user-namespace`.
    #[serde(default)]
    pub relaxed: Vec<String>,
    pub quota: Quota,
    /// The sum of what the project's services ask for. Only a node's answer for one project has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<scheduler::quota::Usage>,
    /// The settings of the repositories, without the addresses and secrets of webhooks.
    #[schemars(extend("x-public" = "all"))]
    pub registry: Settings,
}

/// A new project.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct NewProject {
    pub name: String,
    #[serde(default)]
    pub is_public: bool,
    #[serde(default)]
    pub hosts: Vec<String>,
    #[serde(default)]
    pub ports: Vec<PortRange>,
    /// The address ranges that the project's containers may reach besides the internet.
    #[serde(default)]
    pub egress: Vec<String>,
    /// The safeguards that are off: `no-new-privileges`, `no-raw-sockets` or `user-namespace`.
    #[serde(default)]
    pub relaxed: Vec<String>,
    #[serde(default)]
    pub quota: Quota,
}

/// The result of creating a project.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct CreatedProject {
    pub name: String,
    /// The existing objects that the project owns by their names, such as `service shop_web`.
    pub adopted: Vec<String>,
    /// The places that could not be searched for such objects.
    pub warnings: Vec<String>,
}

/// A change of a project's limits. An absent field stays as it is.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProjectLimits {
    pub hosts: Option<Vec<String>>,
    pub ports: Option<Vec<PortRange>>,
    /// The address ranges that the project's containers may reach besides the internet.
    pub egress: Option<Vec<String>>,
    /// The safeguards that are off: `no-new-privileges`, `no-raw-sockets` or `user-namespace`.
    pub relaxed: Option<Vec<String>>,
    pub quota: Option<Quota>,
}

/// The settings that a project's administrators control. In a change, an absent field stays.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ProjectSettings {
    pub is_public: Option<bool>,
    pub registry: Option<Settings>,
}

/// The role of a project's member.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct Membership {
    pub role: ProjectRole,
}

/// A new robot account.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NewRobot {
    pub name: String,
    /// `viewer` or `developer`.
    pub role: ProjectRole,
    /// The lifetime. The default is 90 days.
    #[serde(default)]
    pub ttl_ms: Option<u64>,
}

/// A robot account, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RobotView {
    pub project: String,
    pub name: String,
    pub role: ProjectRole,
    pub created_ms: u64,
    pub expires_ms: u64,
}

/// An entry of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct AuditEntry {
    pub at_ms: u64,
    pub who: String,
    pub from: String,
    pub what: String,
}
