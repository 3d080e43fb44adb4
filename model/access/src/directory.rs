//! The users, projects and robot accounts of a mesh or of a single host.
//!
//! A [`Directory`] is built from rows, each a key and a JSON document. Its methods compute rights,
//! and plan changes as [`Write`]s. Rows with other keys, such as those of OIDC, are *documents*.

mod callers;
pub mod policy;
mod projects;
mod records;
#[cfg(test)]
mod tests;
mod users;

pub use projects::{Limits, ROBOT_LIFETIME_MS};
pub use records::{
    GROUP_PREFIX, Origin, PersonalToken, PortRange, Project, Quota, ROBOT_PREFIX, Robot, User, covers_host, covers_port,
};
pub use users::ProviderLogin;

use crate::password::Hash;
use crate::rights::owns;
use crate::session::Key;
use records::{Ended, Login, MemberRow, ProjectRow, Removal, SettingsRow};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;

/// The version in the field `v` of every row. A row of another version grants nothing.
const VERSION: u64 = 1;
/// Maximum number of rows. Each change makes every node read all of them.
pub const ROWS_MAX: usize = 20_000;
/// The start of the keys of the rows that sign sessions.
pub const KEY_PREFIX: &str = "key/";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// All rows by key.
pub type Rows = BTreeMap<String, Value>;

/// A change of one row.
#[derive(Clone, PartialEq)]
pub struct Write {
    pub key: String,
    /// `None` deletes the row.
    pub value: Option<Value>,
}

impl std::fmt::Debug for Write {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", if self.value.is_some() { "put" } else { "delete" }, self.key)
    }
}

impl Write {
    /// Stores `record`, which must be a struct, and adds the version.
    pub fn put(key: impl Into<String>, record: &impl Serialize) -> Self {
        let mut value = serde_json::to_value(record).expect("plain data with text keys");
        value["v"] = VERSION.into();
        Self { key: key.into(), value: Some(value) }
    }

    /// Deletes a row.
    pub fn delete(key: impl Into<String>) -> Self {
        Self { key: key.into(), value: None }
    }
}

/// The reason why a change is not made.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    NotFound(String),
    /// The object exists already, or the change would break a rule that involves other objects.
    #[error("{0}")]
    Conflict(String),
}

/// The users, projects and robot accounts at one moment.
#[derive(Clone, Default)]
pub struct Directory {
    pub users: BTreeMap<String, User>,
    pub projects: BTreeMap<String, Project>,
    /// The robot accounts by the id of their token.
    pub robots: BTreeMap<String, Robot>,
    /// The personal tokens by id.
    pub tokens: BTreeMap<String, PersonalToken>,
    /// The keys of the rows that are malformed or have another version.
    pub unreadable: Vec<String>,
    /// The highest bcrypt cost among the passwords, or 0.
    pub password_cost: u8,
    logins: BTreeMap<String, Login>,
    keys: BTreeMap<String, Key>,
    ended: BTreeMap<String, Ended>,
    rows: Rows,
}

impl std::fmt::Debug for Directory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Directory({} rows)", self.rows.len())
    }
}

impl Directory {
    /// Reads all rows. A row whose user or project is gone has no effect.
    pub fn from_rows(rows: Rows) -> Self {
        let mut reader = Reader { rows: &rows, unreadable: Vec::new() };
        let users: BTreeMap<String, User> = reader.read("user/");
        let is_user = |name: &str, id: &str| users.get(name).is_some_and(|user| user.id == id);
        let mut robots: BTreeMap<String, Robot> = reader.read("robot/");
        let is_robot = |name: &str, id: &str| robots.get(id).is_some_and(|robot| robot.member_name() == name);
        let projects = reader.projects(|name, id| is_user(name, id) || is_robot(name, id));
        let mut logins: BTreeMap<String, Login> = reader.read("login/");
        logins.retain(|name, login| is_user(name, &login.user_id));
        for (name, reset) in reader.read::<Login>("reset/") {
            if let Some(login) =
                logins.get_mut(&name).filter(|it| it.user_id == reset.user_id && it.reset != reset.reset)
            {
                *login = reset;
            }
        }
        let mut tokens: BTreeMap<String, PersonalToken> = reader.read("token/");
        tokens.retain(|_, token| is_user(&token.user, &token.user_id));
        robots.retain(|_, robot| projects.get(&robot.project).is_some_and(|project| project.id == robot.project_id));
        let keys = reader.read(KEY_PREFIX);
        let ended = reader.read("ended/");
        let unreadable = reader.unreadable;
        let costs = logins.values().filter_map(|login| Hash::parse(login.hash.as_deref()?)?.bcrypt_cost());
        let password_cost = costs.max().unwrap_or(0);
        Self { users, projects, robots, tokens, unreadable, password_cost, logins, keys, ended, rows }
    }

    /// Returns all rows, including password hashes and keys.
    pub fn rows(&self) -> &Rows {
        &self.rows
    }

    /// Returns true if nobody has set up a user or a project.
    pub fn is_empty(&self) -> bool {
        self.users.is_empty() && self.projects.is_empty() && self.unreadable.is_empty()
    }

    /// Returns the project that owns the object `name`, with the project's name.
    pub fn owner(&self, name: &str) -> Option<(&str, &Project)> {
        let ends = name.match_indices(crate::rights::SEPARATORS).map(|(at, _)| at).chain([name.len()]);
        let mut owners = ends.filter_map(|end| self.projects.get_key_value(&name[..end]));
        owners.next_back().map(|(name, project)| (name.as_str(), project))
    }

    /// Returns a project that owns `name` or that `name` would own. Two such projects exist only
    /// after concurrent creations, and their members have no rights until one is removed.
    pub fn overlapping(&self, name: &str) -> Option<&str> {
        self.projects
            .keys()
            .map(String::as_str)
            .find(|other| *other != name && (owns(other, name) || owns(name, other)))
    }

    /// Returns the document at `key`, unless it is malformed or has another version.
    pub fn document<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        parse(self.rows.get(key)?)
    }

    /// Returns the readable documents whose keys start with `prefix`, by the rest of the key.
    pub fn documents<T: DeserializeOwned>(&self, prefix: &str) -> BTreeMap<String, T> {
        Reader { rows: &self.rows, unreadable: Vec::new() }.read(prefix)
    }

    /// Returns the keys that sign sessions, by id.
    pub fn session_keys(&self) -> &BTreeMap<String, Key> {
        &self.keys
    }

    /// Deletes every password, token, robot account and session key.
    pub fn revoke_all(&self) -> Vec<Write> {
        self.delete_where(|key, _| {
            [KEY_PREFIX, "login/", "reset/", "token/", "robot/", "ended/"].iter().any(|prefix| key.starts_with(prefix))
        })
    }

    /// Like [`Write::put`], but keeps the fields that a newer release has added to the row.
    fn update(&self, key: String, record: &impl Serialize) -> Write {
        let mut write = Write::put(key, record);
        if let (Some(Value::Object(new)), Some(Value::Object(old))) = (&mut write.value, self.rows.get(&write.key)) {
            for (name, value) in old {
                new.entry(name).or_insert_with(|| value.clone());
            }
        }
        write
    }

    fn delete_where(&self, is_gone: impl Fn(&str, &Value) -> bool) -> Vec<Write> {
        self.rows.iter().filter(|(key, value)| is_gone(key, value)).map(|(key, _)| Write::delete(key)).collect()
    }
}

struct Reader<'a> {
    rows: &'a Rows,
    unreadable: Vec<String>,
}

impl Reader<'_> {
    fn read<T: DeserializeOwned>(&mut self, prefix: &str) -> BTreeMap<String, T> {
        let mut records = BTreeMap::new();
        for (key, value) in self.rows.range(prefix.to_owned()..) {
            let Some(name) = key.strip_prefix(prefix) else { break };
            match parse(value) {
                Some(record) => drop(records.insert(name.to_owned(), record)),
                None => self.unreadable.push(key.clone()),
            }
        }
        records
    }

    fn projects(&mut self, is_account: impl Fn(&str, &str) -> bool) -> BTreeMap<String, Project> {
        let mut projects = BTreeMap::new();
        for (name, ProjectRow { id, created_ms, hosts, former_hosts, ports, former_ports, egress, relaxed, quota }) in
            self.read("project/")
        {
            projects.insert(
                name,
                Project {
                    id,
                    created_ms,
                    hosts,
                    former_hosts,
                    ports,
                    former_ports,
                    egress,
                    relaxed,
                    quota,
                    ..Project::default()
                },
            );
        }
        for (name, SettingsRow { project_id, is_public, registry }) in self.read("settings/") {
            if let Some(project) = projects.get_mut(&name).filter(|project| project.id == project_id) {
                project.is_public = is_public;
                project.registry = registry;
            }
        }
        let removals: BTreeMap<String, Removal> = self.read("removed/");
        for (key, MemberRow { project_id, user_id, role, removal, since_ms: _ }) in self.read("member/") {
            if removals
                .get(&key)
                .is_some_and(|last| last.project_id == project_id && removal.as_ref() != Some(&last.id))
            {
                continue;
            }
            let Some((name, member)) = key.split_once('/') else { continue };
            let exists = user_id.map_or_else(|| member.starts_with(GROUP_PREFIX), |id| is_account(member, &id));
            if let Some(project) = projects.get_mut(name).filter(|project| exists && project.id == project_id) {
                project.members.insert(member.to_owned(), role);
            }
        }
        projects
    }
}

fn parse<T: DeserializeOwned>(value: &Value) -> Option<T> {
    let mut fields = value.as_object()?.clone();
    fields.remove("v").filter(|version| *version == VERSION)?;
    serde_json::from_value(fields.into()).ok()
}

/// Checks the name of a user, a robot account or a token.
fn check_name(kind: &str, name: &str) -> Result<(), Refusal> {
    let is_valid = name.len() <= 64
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-+@".contains(&byte));
    let rule = "use up to 64 letters, digits and `._-+@`, and start with a letter or digit";
    is_valid.then_some(()).ok_or_else(|| Refusal::Invalid(format!("invalid {kind} name {name:?}: {rule}")))
}

/// Returns the expiry of a credential that may live for at most `max_ms`.
fn expiry(ttl_ms: u64, max_ms: u64, now_ms: u64) -> Result<u64, Refusal> {
    let detail = || format!("the lifetime must be greater than zero and at most {} days", max_ms / DAY_MS);
    (1..=max_ms).contains(&ttl_ms).then(|| now_ms + ttl_ms).ok_or_else(|| Refusal::Invalid(detail()))
}
