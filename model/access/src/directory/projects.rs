//! Plans the changes of projects, their members and their robot accounts.

use super::records::{
    GROUP_PREFIX, MemberRow, PortRange, Project, ProjectRow, Quota, ROBOT_PREFIX, Removal, Robot, SettingsRow,
    covers_host, covers_port,
};
use super::users::GROUP_BYTES_MAX;
use super::{DAY_MS, Directory, Refusal, Write, check_name, expiry};
use crate::ProjectRole;
use crate::rights::owns;
use crate::token::{self, AccountToken, Holder};
use std::collections::BTreeSet;

/// Number of removed members that a project remembers, so that it cannot fill the directory.
const REMOVALS_MAX: u64 = 256;
/// The names of objects that shoal itself creates or treats specially. No project may own one.
const RESERVED: [&str; 14] = [
    "shoal",
    "default",
    "host",
    "none",
    "bridge",
    "ingress",
    "mesh",
    "self",
    "consul",
    "localhost",
    "docker",
    "internal",
    "sha256",
    "v2",
];
/// Maximum length of a project's name. It leaves half of a DNS label to the names of services.
const NAME_BYTES_MAX: usize = 32;
/// Maximum numbers for one project, so that its administrators cannot fill the directory.
const MEMBERS_MAX: usize = 500;
const ROBOTS_MAX: usize = 100;
/// Maximum number of host names, of port ranges and of egress ranges of one project.
const PATTERNS_MAX: usize = 100;
/// Maximum number of host names that a project has lost, which keeps its row small.
const FORMER_HOSTS_MAX: usize = 500;
/// Maximum number of port ranges that a project has lost, which keeps its row small.
const FORMER_PORTS_MAX: usize = 500;
/// The default lifetime of a robot account.
pub const ROBOT_LIFETIME_MS: u64 = 90 * DAY_MS;
/// The maximum lifetime of a robot account.
const ROBOT_LIFETIME_MAX_MS: u64 = 3653 * DAY_MS;

/// The properties of a project that only operators set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    pub hosts: Vec<String>,
    pub ports: Vec<PortRange>,
    /// Address ranges, which the caller has validated.
    pub egress: Vec<String>,
    pub relaxed: Vec<String>,
    pub quota: Quota,
}

impl Directory {
    /// Returns a project, or the error for an unknown one.
    pub fn project(&self, name: &str) -> Result<&Project, Refusal> {
        let missing = || Refusal::NotFound(format!("there is no project {name:?}; `shoal project ls` lists them"));
        self.projects.get(name).ok_or_else(missing)
    }

    /// Creates a project without members.
    pub fn create_project(
        &self,
        name: &str,
        limits: Limits,
        is_public: bool,
        now_ms: u64,
    ) -> Result<Vec<Write>, Refusal> {
        check_project_name(name)?;
        if self.rows.contains_key(&format!("project/{name}")) {
            return Err(Refusal::Conflict(format!("a project {name} exists already")));
        }
        if let Some(other) = self.overlapping(name) {
            return Err(Refusal::Conflict(format!("the projects {other} and {name} would own the same names")));
        }
        self.check_limits(name, &limits)?;
        let Limits { hosts, ports, egress, relaxed, quota } = limits;
        let row = ProjectRow {
            id: token::secret(),
            created_ms: now_ms,
            hosts,
            former_hosts: Vec::new(),
            ports,
            former_ports: Vec::new(),
            egress,
            relaxed,
            quota,
        };
        let settings = SettingsRow { project_id: row.id.clone(), is_public, registry: Default::default() };
        Ok(vec![Write::put(format!("settings/{name}"), &settings), Write::put(format!("project/{name}"), &row)])
    }

    /// Replaces a project's host names, ports, egress ranges, safeguards and quota.
    pub fn set_limits(&self, name: &str, limits: Limits) -> Result<Write, Refusal> {
        let project = self.project(name)?;
        self.check_limits(name, &limits)?;
        let Limits { hosts, ports, egress, relaxed, quota } = limits;
        let is_lost = |old: &&String| !hosts.iter().any(|host| covers_host(host, old));
        let mut former_hosts =
            Vec::from_iter(project.former_hosts.iter().chain(&project.hosts).filter(is_lost).cloned());
        former_hosts.sort();
        former_hosts.dedup();
        if former_hosts.len() > FORMER_HOSTS_MAX {
            return Err(Refusal::Conflict(format!(
                "{name} would have over {FORMER_HOSTS_MAX} former host names; give it a *.NAME that covers several of \
                 them, and remove that again"
            )));
        }
        let former_ports = former_ports(project, &ports);
        if former_ports.len() > FORMER_PORTS_MAX {
            return Err(Refusal::Conflict(format!(
                "{name} would have over {FORMER_PORTS_MAX} former port ranges; give it a range that covers several of \
                 them, and remove that again"
            )));
        }
        let row = ProjectRow {
            id: project.id.clone(),
            created_ms: project.created_ms,
            hosts,
            former_hosts,
            ports,
            former_ports,
            egress,
            relaxed,
            quota,
        };
        Ok(self.update(format!("project/{name}"), &row))
    }

    /// Replaces a project's visibility and registry settings. The caller has validated `registry`.
    pub fn set_settings(
        &self,
        name: &str,
        is_public: bool,
        registry: crate::registry::Settings,
    ) -> Result<Write, Refusal> {
        let row = SettingsRow { project_id: self.project(name)?.id.clone(), is_public, registry };
        Ok(self.update(format!("settings/{name}"), &row))
    }

    fn check_limits(&self, name: &str, limits: &Limits) -> Result<(), Refusal> {
        let Limits { hosts, ports, egress, relaxed, quota } = limits;
        super::policy::check(relaxed, quota.processes)?;
        if egress.len() > PATTERNS_MAX {
            return Err(Refusal::Invalid(format!(
                "a project has at most {PATTERNS_MAX} egress ranges; use wider ones"
            )));
        }
        if hosts.len().max(ports.len()) > PATTERNS_MAX {
            return Err(Refusal::Invalid(format!("a project has at most {PATTERNS_MAX} host names and port ranges")));
        }
        if let Some(host) = hosts.iter().find(|host| !is_host_pattern(host)) {
            return Err(Refusal::Invalid(format!("invalid host name {host:?}: expected NAME or *.NAME in lower case")));
        }
        if let Some(range) = ports.iter().find(|range| range.first == 0 || range.first > range.last) {
            return Err(Refusal::Invalid(format!("invalid port range {range}")));
        }
        for (other, project) in self.projects.iter().filter(|(other, _)| *other != name) {
            let is_taken = |host: &&String| {
                project.hosts.iter().any(|theirs| covers_host(theirs, host) || covers_host(host, theirs))
            };
            let is_used =
                |own: &&PortRange| project.ports.iter().any(|used| own.first <= used.last && used.first <= own.last);
            let shared =
                hosts.iter().find(is_taken).cloned().or_else(|| ports.iter().find(is_used).map(ToString::to_string));
            if let Some(shared) = shared {
                return Err(Refusal::Conflict(format!("{shared} overlaps with the share of the project {other}")));
            }
        }
        Ok(())
    }

    /// Removes a project with its members, its robot accounts, and the documents whose field
    /// `project` or `project_id` names it. It also removes an unreadable row.
    pub fn remove_project(&self, name: &str) -> Result<Vec<Write>, Refusal> {
        let key = format!("project/{name}");
        if self.unreadable.contains(&key) {
            return Ok(vec![Write::delete(key)]);
        }
        let id = self.project(name)?.id.as_str();
        let parts = self.delete_where(|_, row| row["project_id"] == id || row["project"] == name);
        Ok([vec![Write::delete(key)], parts].concat())
    }

    /// Gives a user, a `group:NAME` or a `robot:PROJECT/NAME` a role in a project.
    pub fn set_member(
        &self,
        project: &str,
        member: &str,
        role: ProjectRole,
        now_ms: u64,
    ) -> Result<Vec<Write>, Refusal> {
        let Project { id, members, .. } = self.project(project)?;
        let user_id = match member.strip_prefix(GROUP_PREFIX) {
            Some(group) if (1..=GROUP_BYTES_MAX).contains(&group.len()) && !group.contains(char::is_control) => None,
            Some(group) => return Err(Refusal::Invalid(format!("invalid group name {group:?}"))),
            None if member.starts_with(ROBOT_PREFIX) => Some(self.reading_robot(project, member, role)?),
            None => Some(self.user(member)?.id.clone()),
        };
        if members.len() >= MEMBERS_MAX && !members.contains_key(member) {
            return Err(Refusal::Conflict(format!("{project} has {MEMBERS_MAX} members already; use groups")));
        }
        if role < ProjectRole::Administrator {
            self.check_not_last_administrator(project, member)?;
        }
        let removal = self.document::<Removal>(&format!("removed/{project}/{member}")).map(|last| last.id);
        let since_ms = self.developer_since(project, member).unwrap_or(now_ms);
        let row = MemberRow { project_id: id.clone(), user_id, role, removal, since_ms };
        Ok(vec![Write::put(format!("member/{project}/{member}"), &row)])
    }

    /// Returns the project in which a user has been a developer for longest. Another project cannot
    /// change the result by adding the user.
    pub fn first_project(&self, user: &str) -> Option<&str> {
        let groups = self.logins.get(user)?.groups.iter().map(|group| format!("{GROUP_PREFIX}{group}"));
        let names: Vec<String> = groups.chain([user.to_owned()]).collect();
        let since = |project: &str| names.iter().filter_map(|member| self.developer_since(project, member)).min();
        let joined = self.projects.keys().filter_map(|project| Some((since(project)?, project.as_str())));
        joined.min().map(|(_, project)| project)
    }

    fn developer_since(&self, project: &str, member: &str) -> Option<u64> {
        self.projects.get(project)?.members.get(member).filter(|role| **role >= ProjectRole::Developer)?;
        self.document::<MemberRow>(&format!("member/{project}/{member}")).map(|row| row.since_ms)
    }

    /// Returns the id of the robot `member`, if it can have `role` in `project`.
    fn reading_robot(&self, project: &str, member: &str, role: ProjectRole) -> Result<String, Refusal> {
        let missing = || Refusal::NotFound(format!("there is no {member:?}; `shoal robot ls` lists the robots"));
        let (id, robot) = self.robots.iter().find(|(_, robot)| robot.member_name() == member).ok_or_else(missing)?;
        if role != ProjectRole::Viewer || robot.project == project {
            return Err(Refusal::Invalid(format!("{member} can be added only to another project, and as a viewer")));
        }
        Ok(id.clone())
    }

    /// Removes a member from a project. This wins over a change of the role on another node.
    pub fn remove_member(&self, project: &str, member: &str) -> Result<Vec<Write>, Refusal> {
        if !self.project(project)?.members.contains_key(member) {
            return Err(Refusal::NotFound(format!("{member:?} is not a member of {project}")));
        }
        self.check_not_last_administrator(project, member)?;
        let Project { id, members, .. } = self.project(project)?;
        let earlier = self.documents::<Removal>(&format!("removed/{project}/"));
        let number = earlier.values().map(|it| it.number.saturating_add(1)).max().unwrap_or(0);
        let removal = Removal { project_id: id.clone(), id: token::secret(), number };
        let mut writes = vec![
            Write::put(format!("removed/{project}/{member}"), &removal),
            Write::delete(format!("member/{project}/{member}")),
        ];
        for (name, _) in earlier.iter().filter(|(name, it)| *name != member && number - it.number >= REMOVALS_MAX) {
            // A row that the removal overrides would count again without it.
            if !members.contains_key(name) {
                writes.push(Write::delete(format!("member/{project}/{name}")));
            }
            writes.push(Write::delete(format!("removed/{project}/{name}")));
        }
        Ok(writes)
    }

    /// A disabled user is no substitute for `member`.
    fn check_not_last_administrator(&self, project: &str, member: &str) -> Result<(), Refusal> {
        let members = &self.project(project)?.members;
        let is_substitute = |(other, role): (&String, &ProjectRole)| {
            let is_disabled = self.users.get(other).is_some_and(|user| user.is_disabled);
            *role == ProjectRole::Administrator && other != member && !is_disabled
        };
        if members.get(member) != Some(&ProjectRole::Administrator) || members.iter().any(is_substitute) {
            return Ok(());
        }
        let remedy = format!("appoint another first: shoal project member add {project} USER --role administrator");
        Err(Refusal::Conflict(format!("{member} is the last administrator of {project}; {remedy}")))
    }

    /// Creates a robot account. It replaces an expired one of that name.
    pub fn create_robot(
        &self,
        project: &str,
        name: &str,
        role: ProjectRole,
        ttl_ms: u64,
        now_ms: u64,
    ) -> Result<(AccountToken, Vec<Write>), Refusal> {
        let project_id = self.project(project)?.id.clone();
        check_name("robot", name)?;
        if role > ProjectRole::Developer {
            return Err(Refusal::Invalid("a robot account is a viewer or a developer".to_owned()));
        }
        let expires_ms = expiry(ttl_ms, ROBOT_LIFETIME_MAX_MS, now_ms)?;
        let own: Vec<&Robot> = self.robots.values().filter(|robot| robot.project == project).collect();
        if own.len() >= ROBOTS_MAX || own.iter().any(|robot| robot.name == name && now_ms < robot.expires_ms) {
            let remedy = "remove one with `shoal robot rm`";
            return Err(Refusal::Conflict(format!("{project} has a robot {name}, or {ROBOTS_MAX} robots; {remedy}")));
        }
        let token = AccountToken::generate(Holder::Robot);
        let robot = Robot {
            project: project.to_owned(),
            project_id,
            name: name.to_owned(),
            role,
            verifier: token.verifier(),
            created_ms: now_ms,
            expires_ms,
        };
        let mut writes = self.remove_robot(project, name).unwrap_or_default();
        writes.push(Write::put(format!("robot/{}", token.id()), &robot));
        Ok((token, writes))
    }

    /// Removes a robot account, and its roles in other projects.
    pub fn remove_robot(&self, project: &str, name: &str) -> Result<Vec<Write>, Refusal> {
        let member = format!("{ROBOT_PREFIX}{project}/{name}");
        let writes = self.delete_where(|key, row| match key.split_once('/') {
            Some(("robot", _)) => row["project"] == project && row["name"] == name,
            Some(("member", rest)) => rest.split_once('/').is_some_and(|(_, own)| own == member),
            _ => false,
        });
        let missing = || Refusal::NotFound(format!("{project} has no robot {name:?}; `shoal robot ls` lists them"));
        Some(writes).filter(|writes| !writes.is_empty()).ok_or_else(missing)
    }
}

/// Returns the ports that `project` has ever had and that `kept` lacks, in the fewest ranges.
fn former_ports(project: &Project, kept: &[PortRange]) -> Vec<PortRange> {
    let ranges = project.former_ports.iter().chain(&project.ports);
    let all: BTreeSet<u16> = ranges.flat_map(|range| range.first..=range.last).collect();
    let mut lost: Vec<PortRange> = Vec::new();
    for port in all.into_iter().filter(|port| !covers_port(kept, *port)) {
        match lost.last_mut() {
            Some(range) if range.last + 1 == port => range.last = port,
            _ => lost.push(PortRange { first: port, last: port }),
        }
    }
    lost
}

/// A project's name must be valid for a stack, a repository and a DNS label.
fn check_project_name(name: &str) -> Result<(), Refusal> {
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    let starts_well = name.starts_with(|first: char| first.is_ascii_lowercase());
    if name.len() > NAME_BYTES_MAX || !starts_well || !name.split(['-', '_']).all(is_word) {
        let rule =
            "use up to 32 lower-case letters and digits, with single `-` or `_` between them, and start with a letter";
        return Err(Refusal::Invalid(format!("invalid project name {name:?}: {rule}")));
    }
    match RESERVED.iter().find(|reserved| owns(reserved, name)) {
        Some(reserved) => Err(Refusal::Invalid(format!("shoal itself uses the name {reserved}; choose another"))),
        None => Ok(()),
    }
}

fn is_host_pattern(pattern: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'));
    pattern.len() <= 253 && pattern.strip_prefix("*.").unwrap_or(pattern).split('.').all(is_label)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_lost_until_it_is_given_back() {
        let ranges = |text: &str| -> Vec<PortRange> { text.split(',').map(|range| range.parse().unwrap()).collect() };
        let project = Project { ports: ranges("10-19,65535"), former_ports: ranges("5-9"), ..Project::default() };
        assert_eq!(former_ports(&project, &ranges("5,12-30")), ranges("6-11,65535"));
    }
}
