//! The outside services of one node: who may change them, and when their checks are due.
//!
//! The caller runs the probes, and stores what [`Registry::take_changes`] returns.

mod tracked;

use crate::Status;
use crate::definition::{CheckDefinition, Definition, Invalid, Probe, require};
use crate::registration::{
    NODE_MAINTENANCE, REGISTRATION_BYTES_MAX, Registration, SERVICE_MAINTENANCE, Service, VERSION,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use tracked::Tracked;
pub(crate) use tracked::short_output;

/// The most services and checks of the whole node. Each is a row that all nodes keep.
pub const ENTRIES_MAX: usize = 2_048;
/// The most checks on a node. At the shortest interval, this is the number of probes in a second.
const CHECKS_MAX: usize = 4_096;
/// One project gets one of this many parts of the services and checks. Operators keep half a part.
const PARTS: usize = 4;
/// The most words that fit into the name of a project.
const PROJECT_WORDS_MAX: usize = 16;
/// The most checks of one service, which bounds the outputs in its row.
const CHECKS_OF_SERVICE_MAX: usize = 16;
/// The most services and checks of one container, so that it cannot use up those of the node.
const OF_CONTAINER_MAX: usize = 32;
/// The most services that a container may add in a period. Each leaves a deleted row on all nodes.
const ADDED_MAX: usize = 128;
const ADDED_WITHIN_MS: u64 = 600_000;
/// The longest timeout of a probe. It holds one of the node's few places for probes.
const TIMEOUT_MS_MAX: u64 = 60_000;

/// The author of a registration or of a change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Owner {
    Operator,
    /// A container with a grant. Its checks run in its network namespace, and its registrations end
    /// when that file is gone.
    Container {
        id: String,
        netns: PathBuf,
    },
    /// The node itself, for the variables and labels of the container with this id.
    Registrator(String),
}

impl Owner {
    fn container(&self) -> Option<&str> {
        match self {
            Self::Operator => None,
            Self::Container { id, .. } | Self::Registrator(id) => Some(id),
        }
    }
}

/// The file of a service with its checks, or of one check of the node. It may hold credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stored {
    /// Format version, 1.
    pub v: u32,
    pub owner: Owner,
    pub service: Option<Service>,
    pub checks: Vec<CheckDefinition>,
}

impl Stored {
    /// Returns the part of its row's key that follows the node.
    pub fn key(&self) -> String {
        match &self.service {
            Some(service) => service_key(&service.id),
            None => format!("check/{}", self.checks.first().map_or("", |check| &check.id)),
        }
    }

    fn validate(&self) -> Result<(), Invalid> {
        self.service.iter().try_for_each(|service| service.validate(matches!(self.owner, Owner::Registrator(_))))?;
        self.checks.iter().try_for_each(CheckDefinition::validate)?;
        let ids: BTreeSet<&str> = self.checks.iter().map(|check| check.id.as_str()).collect();
        require(ids.len() == self.checks.len(), "checks", "two have one ID")?;
        let probed = self.checks.iter().filter(|check| check.probe != Probe::Maintenance);
        let reason = format_args!("a service may have {CHECKS_OF_SERVICE_MAX}");
        require(probed.clone().count() <= CHECKS_OF_SERVICE_MAX, "checks", reason)?;
        let is_reserved = |id: &str| id == NODE_MAINTENANCE || id.starts_with(SERVICE_MAINTENANCE);
        require(!probed.clone().any(|check| is_reserved(&check.id)), "check ID", "it belongs to maintenance")?;
        let bytes = serde_json::to_vec(self).map_or(usize::MAX, |json| json.len());
        let reason = format_args!("it has more than {REGISTRATION_BYTES_MAX} bytes");
        require(bytes <= REGISTRATION_BYTES_MAX, "registration", reason)
    }
}

fn service_key(id: &str) -> String {
    format!("service/{id}")
}

/// The reason why nothing was changed. Where Consul has the error too, the text is Consul's.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error("No service registered with ID {0:?}")]
    NoService(String),
    #[error("ServiceID {0:?} does not exist")]
    CheckWithoutService(String),
    #[error("CheckID {0:?} does not have associated TTL")]
    NoTtl(String),
    #[error("the check ID {0:?} is already in use on this node")]
    CheckTaken(String),
    #[error("{0} was registered by somebody else")]
    Foreign(String),
    #[error("{0} follows the SERVICE_* variables and labels of a container; change those")]
    Derived(String),
    #[error("a container cannot change the checks or the maintenance of its node")]
    WholeNode,
    #[error("{0} may register at most {1} {2}")]
    Full(&'static str, usize, &'static str),
}

/// A probe to run now. Its result goes to [`Registry::finish`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Job {
    pub probe: Probe,
    pub timeout_ms: u64,
    /// The network namespace from which to connect, unless that is the host's.
    pub netns: Option<PathBuf>,
    /// True if no redirect may lead to another server, because the host probes a container.
    pub is_confined: bool,
    check: String,
    serial: u64,
}

/// An entry that has to be stored again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    pub key: String,
    /// The row, or `None` if the row and the file must be deleted.
    pub row: Option<Registration>,
    /// The file, unless it stays as it is.
    pub file: Option<Stored>,
}

#[derive(Debug)]
struct Entry {
    stored: Stored,
    /// The state of each check in `stored`, in the same order.
    states: Vec<Tracked>,
}

impl Entry {
    fn row(&self) -> Registration {
        let checks = self.stored.checks.iter().zip(&self.states).map(|(check, state)| state.view(check));
        let mut checks = Vec::from_iter(checks);
        checks.sort_by(|one, other| one.id.cmp(&other.id));
        let is_derived = matches!(self.stored.owner, Owner::Registrator(_));
        Registration { v: VERSION, service: self.stored.service.clone(), checks, is_derived }
    }
}

/// The registrations of one node. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct Registry {
    entries: BTreeMap<String, Entry>,
    /// The key of each check's entry.
    checks: BTreeMap<String, String>,
    /// The keys whose rows are out of date, each with true if its file is too.
    dirty: BTreeMap<String, bool>,
    /// By the id of a container: the end of its period, and the services that it has added in it.
    added: BTreeMap<String, (u64, usize)>,
    serial: u64,
    projects: BTreeSet<String>,
}

impl Registry {
    /// Sets the names of the projects. A service counts for the share of the one that owns its
    /// name, whoever registers it.
    pub fn set_projects(&mut self, projects: BTreeSet<String>) {
        self.projects = projects;
    }

    /// Adds a file from before a restart. The checks continue with the status in `row`.
    pub fn restore(&mut self, stored: Stored, row: Option<&Registration>, now: u64) -> Result<(), Refusal> {
        require(stored.v == VERSION, "registration", format_args!("its version is {}", stored.v))?;
        let key = stored.key();
        self.put(stored, now)?;
        self.dirty.remove(&key);
        for check in row.iter().flat_map(|row| &row.checks) {
            if let Some((_, _, state)) = self.check(&check.id).filter(|(own, ..)| *own == key) {
                state.set(check.status, &check.output, now);
            }
        }
        if self.entries.get(&key).map(Entry::row).as_ref() != row {
            self.dirty.insert(key, false);
        }
        Ok(())
    }

    /// Adds or replaces a service. Checks that it already has stay, unless `replaces_checks` is
    /// set. Like the other changes, this returns false if all was as requested.
    pub fn register(
        &mut self,
        by: &Owner,
        definition: Definition,
        replaces_checks: bool,
        now: u64,
    ) -> Result<bool, Refusal> {
        let Definition { service, mut checks } = definition.completed();
        if let Some(before) = self.replaceable(by, &service_key(&service.id))? {
            // A check of a container must not begin to run with the rights of the host.
            let keeps_all = !replaces_checks && before.owner == *by;
            let kept = before.checks.iter().filter(|old| keeps_all || old.id.starts_with(SERVICE_MAINTENANCE));
            let kept: Vec<_> = kept.filter(|old| checks.iter().all(|new| new.id != old.id)).cloned().collect();
            checks.extend(kept);
        }
        self.put(Stored { v: VERSION, owner: by.clone(), service: Some(service), checks }, now)
    }

    /// Removes a service with its checks.
    pub fn deregister(&mut self, by: &Owner, id: &str) -> Result<bool, Refusal> {
        let key = service_key(id);
        self.replaceable(by, &key)?;
        Ok(self.remove(&key))
    }

    /// Adds or replaces a check of the service with the id `service`, or else of the node.
    pub fn add_check(
        &mut self,
        by: &Owner,
        service: Option<&str>,
        check: CheckDefinition,
        now: u64,
    ) -> Result<bool, Refusal> {
        let mut stored = match service {
            Some(id) => {
                let key = service_key(id);
                let found = match check.probe {
                    Probe::Maintenance => self.editable(by, &key)?,
                    _ => self.replaceable(by, &key)?,
                };
                found.cloned().ok_or_else(|| Refusal::CheckWithoutService(id.to_owned()))?
            }
            None if *by != Owner::Operator => return Err(Refusal::WholeNode),
            None => Stored { v: VERSION, owner: Owner::Operator, service: None, checks: Vec::new() },
        };
        match stored.checks.iter_mut().find(|old| old.id == check.id) {
            Some(old) => *old = check,
            None => stored.checks.push(check),
        }
        self.put(stored, now)
    }

    /// Removes a check.
    pub fn remove_check(&mut self, by: &Owner, id: &str, now: u64) -> Result<bool, Refusal> {
        let Some(key) = self.checks.get(id).cloned() else { return Ok(false) };
        let found =
            if id.starts_with(SERVICE_MAINTENANCE) { self.editable(by, &key) } else { self.replaceable(by, &key) };
        match found?.cloned().filter(|stored| stored.service.is_some()) {
            Some(mut stored) => {
                stored.checks.retain(|check| check.id != id);
                self.put(stored, now)
            }
            None => Ok(self.remove(&key)),
        }
    }

    /// Begins the maintenance of a service or of the node for a reason, or with `None` ends it.
    pub fn set_maintenance(
        &mut self,
        by: &Owner,
        service: Option<&str>,
        reason: Option<&str>,
        now: u64,
    ) -> Result<bool, Refusal> {
        let (id, name, subject) = match service {
            Some(id) if !self.entries.contains_key(&service_key(id)) => return Err(Refusal::NoService(id.to_owned())),
            Some(id) => (format!("{SERVICE_MAINTENANCE}{id}"), "Service Maintenance Mode", "service"),
            None => (NODE_MAINTENANCE.to_owned(), "Node Maintenance Mode", "node"),
        };
        let notes = match reason {
            None => return self.remove_check(by, &id, now),
            Some("") => format!(
                "Maintenance mode is enabled for this {subject}, but no reason was provided. This is a default message."
            ),
            Some(reason) => reason.to_owned(),
        };
        let check = CheckDefinition { id, name: name.to_owned(), notes, ..CheckDefinition::new(Probe::Maintenance) };
        self.add_check(by, service, check, now)
    }

    /// Takes a report to a TTL check. Returns true if it changes the status.
    pub fn report(&mut self, by: &Owner, id: &str, status: Status, output: &str, now: u64) -> Result<bool, Refusal> {
        if let Some(key) = self.checks.get(id) {
            self.editable(by, key)?;
        }
        let found = self.check(id).filter(|(_, check, _)| check.probe == Probe::Ttl);
        let (key, check, state) = found.ok_or_else(|| Refusal::NoTtl(id.to_owned()))?;
        state.due = Some(now.saturating_add(check.interval_ms));
        let is_changed = state.set(status, output, now);
        if is_changed {
            self.dirty.entry(key).or_default();
        }
        Ok(is_changed)
    }

    /// Replaces the registrations of [`Owner::Registrator`]. Each comes with its container's id,
    /// which is returned with the reason if the registration is refused.
    pub fn set_derived(&mut self, derived: Vec<(String, Definition)>, now: u64) -> Vec<(String, Refusal)> {
        let derived = Vec::from_iter(derived.into_iter().map(|(id, definition)| (id, definition.completed())));
        let wanted: BTreeSet<_> = derived.iter().map(|(id, own)| (id.as_str(), own.service.id.as_str())).collect();
        self.remove_where(|entry| match (&entry.stored.owner, &entry.stored.service) {
            (Owner::Registrator(id), Some(service)) => !wanted.contains(&(id.as_str(), service.id.as_str())),
            _ => false,
        });
        let register = |(id, definition): (String, Definition)| {
            let refusal = self.register(&Owner::Registrator(id.clone()), definition, true, now).err()?;
            Some((id, refusal))
        };
        derived.into_iter().filter_map(register).collect()
    }

    /// Returns the network namespaces of the containers that have registered something.
    pub fn namespaces(&self) -> BTreeSet<PathBuf> {
        self.entries.values().filter_map(|entry| netns(&entry.stored.owner)).collect()
    }

    /// Removes the registrations of the containers that had these network namespaces.
    pub fn remove_containers(&mut self, gone: &BTreeSet<PathBuf>) {
        self.remove_where(|entry| netns(&entry.stored.owner).is_some_and(|netns| gone.contains(&netns)));
    }

    /// Expires TTL checks, and removes the services that have been critical for too long. Returns
    /// the due probes that `admit` accepts, with the most overdue first. `admit` gets the name of
    /// the service, unless an operator has registered it.
    pub fn poll(&mut self, now: u64, mut admit: impl FnMut(Option<&str>) -> bool) -> Vec<Job> {
        self.remove_where(|entry| deregistration(entry).is_some_and(|at| at <= now));
        let mut due = Vec::new();
        for (key, entry) in &mut self.entries {
            for (check, state) in entry.stored.checks.iter().zip(&mut entry.states) {
                let Some(at) = state.due.filter(|at| *at <= now) else { continue };
                if check.probe != Probe::Ttl {
                    due.push((at, check, state, &entry.stored));
                } else if state.expire(now) {
                    self.dirty.entry(key.clone()).or_default();
                }
            }
        }
        due.sort_by_key(|(at, ..)| *at);
        due.retain(|(.., stored)| {
            let service = stored.service.as_ref().filter(|_| stored.owner != Owner::Operator);
            admit(service.map(|service| service.name.as_str()))
        });
        let start = |(_, check, state, stored): (u64, &CheckDefinition, &mut Tracked, &Stored)| {
            let owner = &stored.owner;
            state.due = None;
            Job {
                probe: check.probe.clone(),
                timeout_ms: check.timeout_ms.min(TIMEOUT_MS_MAX),
                netns: netns(owner),
                is_confined: matches!(owner, Owner::Registrator(_)),
                check: check.id.clone(),
                serial: state.serial,
            }
        };
        due.into_iter().map(start).collect()
    }

    /// Returns false if the check of a probe has been changed or removed.
    pub fn awaits(&self, job: &Job) -> bool {
        let entry = self.checks.get(&job.check).and_then(|key| self.entries.get(key));
        entry.is_some_and(|entry| entry.states.iter().any(|state| state.serial == job.serial))
    }

    /// Takes the result of a probe. It is dropped if the check has changed meanwhile.
    pub fn finish(&mut self, job: &Job, status: Status, output: &str, now: u64) {
        let Some((key, check, state)) = self.check(&job.check) else { return };
        if state.serial == job.serial && state.count(check, status, output, now) {
            self.dirty.entry(key).or_default();
        }
    }

    /// Returns the time at which [`Self::poll`] has something to do.
    pub fn next_due(&self) -> Option<u64> {
        let probes = self.entries.values().flat_map(|entry| &entry.states).filter_map(|state| state.due);
        probes.chain(self.entries.values().filter_map(deregistration)).min()
    }

    /// Returns all registrations, with the latest output of each check.
    pub fn rows(&self) -> Vec<Registration> {
        self.entries.values().map(Entry::row).collect()
    }

    /// Returns the service with this id.
    pub fn service(&self, id: &str) -> Option<&Service> {
        self.entries.get(&service_key(id))?.stored.service.as_ref()
    }

    /// Returns true if a row or a file is out of date.
    pub fn has_changes(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Returns the entries that have changed since the last call.
    pub fn take_changes(&mut self) -> Vec<Change> {
        let change = |(key, is_redefined): (String, bool)| {
            let entry = self.entries.get(&key);
            let file = entry.filter(|_| is_redefined).map(|entry| entry.stored.clone());
            Change { key, row: entry.map(Entry::row), file }
        };
        std::mem::take(&mut self.dirty).into_iter().map(change).collect()
    }

    /// Asks for the row and the file of `key` to be stored or deleted again.
    pub fn mark(&mut self, key: String) {
        self.dirty.insert(key, true);
    }

    /// Returns the entry `key`, if `by` may change the state of its checks.
    fn editable(&self, by: &Owner, key: &str) -> Result<Option<&Stored>, Refusal> {
        let Some(Entry { stored, .. }) = self.entries.get(key) else { return Ok(None) };
        let is_allowed = *by == Owner::Operator || by.container() == stored.owner.container();
        if is_allowed { Ok(Some(stored)) } else { Err(Refusal::Foreign(key.replacen('/', " ", 1))) }
    }

    /// Returns the entry `key`, if `by` may redefine or remove it.
    fn replaceable(&self, by: &Owner, key: &str) -> Result<Option<&Stored>, Refusal> {
        match self.editable(by, key)? {
            Some(Stored { owner: owner @ Owner::Registrator(_), .. }) if owner != by => {
                Err(Refusal::Derived(key.replacen('/', " ", 1)))
            }
            found => Ok(found),
        }
    }

    /// Returns the key of a check's entry, its definition and its state.
    fn check(&mut self, id: &str) -> Option<(String, &CheckDefinition, &mut Tracked)> {
        let key = self.checks.get(id)?;
        let Entry { stored, states } = self.entries.get_mut(key)?;
        let (check, state) = stored.checks.iter().zip(states).find(|(check, _)| check.id == id)?;
        Some((key.clone(), check, state))
    }

    fn put(&mut self, stored: Stored, now: u64) -> Result<bool, Refusal> {
        let key = stored.key();
        if self.entries.get(&key).is_some_and(|entry| entry.stored == stored) {
            return Ok(false);
        }
        stored.validate()?;
        self.check_limits(&key, &stored)?;
        if let Owner::Container { id, .. } = &stored.owner
            && !self.entries.contains_key(&key)
        {
            self.count_addition(id, now)?;
        }
        let before = self.entries.get(&key).filter(|entry| entry.stored.owner == stored.owner);
        let mut states = Vec::new();
        for check in &stored.checks {
            let mut old = before.into_iter().flat_map(|entry| entry.stored.checks.iter().zip(&entry.states));
            self.serial += 1;
            states.push(Tracked::new(check, old.find(|(old, _)| old.id == check.id), self.serial, now));
        }
        self.remove(&key);
        self.checks.extend(stored.checks.iter().map(|check| (check.id.clone(), key.clone())));
        self.entries.insert(key.clone(), Entry { stored, states });
        self.mark(key);
        Ok(true)
    }

    fn count_addition(&mut self, container: &str, now: u64) -> Result<(), Refusal> {
        self.added.retain(|_, (until, _)| now < *until);
        let (_, count) =
            self.added.entry(container.to_owned()).or_insert_with(|| (now.saturating_add(ADDED_WITHIN_MS), 0));
        if *count == ADDED_MAX {
            return Err(Refusal::Full("a container", ADDED_MAX, "new services in ten minutes"));
        }
        *count += 1;
        Ok(())
    }

    fn check_limits(&self, key: &str, stored: &Stored) -> Result<(), Refusal> {
        let is_taken = |check: &&CheckDefinition| self.checks.get(&check.id).is_some_and(|other| other != key);
        if let Some(check) = stored.checks.iter().find(is_taken) {
            return Err(Refusal::CheckTaken(check.id.clone()));
        }
        let before = self.entries.get(key);
        if before.is_none() && self.entries.len() >= ENTRIES_MAX {
            return Err(Refusal::Full("a node", ENTRIES_MAX, "services"));
        }
        if self.checks.len() - before.map_or(0, |entry| entry.states.len()) + stored.checks.len() > CHECKS_MAX {
            return Err(Refusal::Full("a node", CHECKS_MAX, "checks"));
        }
        if matches!(stored.owner, Owner::Container { .. }) {
            let others = self.entries.iter().filter(|(other, _)| *other != key).map(|(_, entry)| &entry.stored);
            let own = others.chain([stored]).filter(|other| other.owner == stored.owner);
            if own.map(|own| 1 + own.checks.len()).sum::<usize>() > OF_CONTAINER_MAX {
                return Err(Refusal::Full("a container", OF_CONTAINER_MAX, "services and checks"));
            }
        }
        self.check_share(key, stored, (ENTRIES_MAX, "services on a node"), |_| 1)?;
        self.check_share(key, stored, (CHECKS_MAX, "checks on a node"), |stored| stored.checks.len())
    }

    fn project_of(&self, stored: &Stored) -> Option<&String> {
        let name = &stored.service.as_ref()?.name;
        let mut ends =
            name.match_indices(['_', '-', '.', '/']).map(|(at, _)| at).take(PROJECT_WORDS_MAX).chain([name.len()]);
        ends.find_map(|end| self.projects.get(&name[..end]))
    }

    /// Fails if `stored` makes its project, or all projects, grow beyond their part of `total`.
    fn check_share(
        &self,
        key: &str,
        stored: &Stored,
        (total, kind): (usize, &'static str),
        count: fn(&Stored) -> usize,
    ) -> Result<(), Refusal> {
        let Some(project) = self.project_of(stored) else { return Ok(()) };
        let before = self.entries.get(key).filter(|entry| self.project_of(&entry.stored) == Some(project));
        let added = count(stored).saturating_sub(before.map_or(0, |entry| count(&entry.stored)));
        let all = || self.entries.values().map(|entry| &entry.stored);
        let used = all().map(count).sum::<usize>() + added;
        let share = total / PARTS;
        if added == 0 || used <= share {
            return Ok(());
        }
        if all().filter(|other| self.project_of(other) == Some(project)).map(count).sum::<usize>() + added > share {
            return Err(Refusal::Full("a project", share, kind));
        }
        let unreserved = total - share / 2;
        if used > unreserved {
            return Err(Refusal::Full("together with all others, a project", unreserved, kind));
        }
        Ok(())
    }

    fn remove(&mut self, key: &str) -> bool {
        let Some(entry) = self.entries.remove(key) else { return false };
        for check in &entry.stored.checks {
            self.checks.remove(&check.id);
        }
        self.mark(key.to_owned());
        true
    }

    fn remove_where(&mut self, is_over: impl Fn(&Entry) -> bool) {
        let keys = self.entries.iter().filter(|(_, entry)| is_over(entry)).map(|(key, _)| key.clone());
        for key in Vec::from_iter(keys) {
            self.remove(&key);
        }
    }
}

fn netns(owner: &Owner) -> Option<PathBuf> {
    match owner {
        Owner::Container { netns, .. } => Some(netns.clone()),
        Owner::Operator | Owner::Registrator(_) => None,
    }
}

/// Returns the time at which a service is removed, unless its checks recover.
fn deregistration(entry: &Entry) -> Option<u64> {
    entry.stored.service.as_ref()?;
    entry.stored.checks.iter().zip(&entry.states).filter_map(|(check, state)| state.deregistration(check)).min()
}

#[cfg(test)]
mod tests;
