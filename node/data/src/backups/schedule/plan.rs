//! Decides which tasks exist, which node runs each, and when. The module does no I/O.

use super::replicas::{Activity, Facts, Replica};
use super::status::{Place, Restore, Status, Statuses};
use backup::{Chore, SnapshotInfo};
use scheduler::steward::sort_key;
use service::{BackupTarget, Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const MINUTE_MS: Ms = 60_000;
/// The longest time for which a backup with hooks waits for its replica to become ready.
const READY_MS_MAX: Ms = 5 * MINUTE_MS;
/// The volumes of a replica change their home one by one, and its tasks have other keys meanwhile.
/// The rows of a service therefore stay for this long after a change.
const SETTLE_MS: Ms = 10 * MINUTE_MS;
/// The numbers of backups and of chores that a node runs at once. Each needs a process.
const AT_ONCE: usize = 2;
/// The time for which a project's backup counts towards [`AT_ONCE`]. It then goes on beside the
/// others, which adds at most one process for each project.
const PROJECT_TURN: Duration = Duration::from_secs(120);

/// The backup of one replica to one target.
#[derive(Debug, Clone)]
pub(super) struct Backup {
    pub(super) key: String,
    pub(super) replica: Replica,
    pub(super) target: BackupTarget,
}

/// A repository that holds backups of a policy.
#[derive(Debug, Clone)]
pub(super) struct Used {
    pub(super) place: Place,
    pub(super) target: BackupTarget,
    pub(super) credentials: Option<String>,
    /// The shortest interval of verification in the policies that use the repository.
    pub(super) verify_ms: Option<Ms>,
    /// The node that does the chores. It has the repository, or writes to the bucket.
    pub(super) keeper: Option<NodeId>,
}

#[derive(Debug, Clone)]
pub(super) enum Task {
    Backup(Backup),
    Chore(Chore, Used),
}

/// The tasks of the whole mesh, with their statuses.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(super) facts: Facts,
    pub(super) statuses: Statuses,
    pub(super) backups: Vec<Backup>,
    pub(super) repositories: BTreeMap<String, Used>,
    pub(super) now: Ms,
}

/// The steps of one node.
#[derive(Debug, Default)]
pub(super) struct Steps {
    /// The keys of the tasks that this node may run. It cancels all others.
    pub(super) own: BTreeSet<String>,
    /// The rows to write for the tasks that are new to this node.
    pub(super) new: Vec<(String, Status)>,
    /// The keys of the rows to delete.
    pub(super) obsolete: Vec<String>,
    /// The tasks to run, the longest due first.
    pub(super) due: Vec<Task>,
}

fn hash(text: &str) -> String {
    format!("{:016x}", text::hash::fnv64(text.bytes()))
}

impl Backup {
    /// The key does not depend on the home. It changes with the set of volumes, because an earlier
    /// snapshot says nothing about a new volume.
    fn new(replica: &Replica, target: &BackupTarget) -> Self {
        let slot = replica.slot.map_or_else(|| replica.home.to_string(), |slot| slot.to_string());
        let parts: Vec<&str> = replica.volumes.iter().map(String::as_str).collect();
        let key = format!("backup/{}/{}", replica.service, hash(&format!("{slot}\n{target}\n{}", parts.join("\n"))));
        Self { key, replica: replica.clone(), target: target.clone() }
    }

    /// Returns true if a snapshot that `reader` has found in `target` is one of this backup. Each
    /// node has folders of its own.
    pub(super) fn has_made(&self, snapshot: &SnapshotInfo, target: &BackupTarget, reader: &NodeId) -> bool {
        let Replica { service, slot, home, volumes, .. } = &self.replica;
        *target == self.target
            && (home == reader || !matches!(target, BackupTarget::Directory(_)))
            && snapshot.owner.as_ref().is_some_and(|it| it.service == *service && slot.is_some() && it.slot == *slot)
            && volumes.iter().all(|name| snapshot.volumes.contains_key(name))
    }
}

impl Task {
    pub(super) fn key(&self) -> String {
        match self {
            Self::Backup(backup) => backup.key.clone(),
            Self::Chore(chore, used) => chore.key(&used.place.name),
        }
    }

    /// Returns the id of the project whose backup this is.
    pub(super) fn project_id(&self) -> Option<String> {
        match self {
            Self::Backup(backup) => backup.replica.project_id.clone(),
            Self::Chore(..) => None,
        }
    }

    /// Like [`Self::fits`], with the age of each task. A backup whose turn is over takes no slot.
    pub(super) fn may_start(&self, running: &[(&Self, Duration)]) -> bool {
        let counted = running.iter().filter(|(task, age)| *age < PROJECT_TURN || task.project_id().is_none());
        self.fits(counted.map(|(task, _)| *task)) && running.iter().all(|(task, _)| self.fits(std::iter::once(*task)))
    }

    /// Returns true if the task may start while `running` run. The hooks of one replica never
    /// overlap, and neither do the chores of one repository. A project runs one backup at a time,
    /// because its hooks decide how long that takes.
    pub(super) fn fits<'a>(&self, running: impl Iterator<Item = &'a Self>) -> bool {
        let clashes: Vec<bool> = running
            .filter_map(|other| match (self, other) {
                (Self::Backup(one), Self::Backup(other)) => Some(
                    one.replica.name() == other.replica.name()
                        || (one.replica.project_id.is_some() && one.replica.project_id == other.replica.project_id)
                        || !one.replica.volumes.is_disjoint(&other.replica.volumes),
                ),
                (Self::Chore(_, one), Self::Chore(_, other)) => Some(one.place.name == other.place.name),
                _ => None,
            })
            .collect();
        clashes.len() < AT_ONCE && !clashes.contains(&true)
    }
}

impl Plan {
    pub(super) fn new(facts: Facts, statuses: Statuses, now: Ms) -> Self {
        let mut backups = Vec::new();
        for replica in &facts.replicas {
            backups.extend(replica.policy.targets().iter().map(|target| Backup::new(replica, target)));
        }
        let mut repositories: BTreeMap<String, Used> = BTreeMap::new();
        for backup in &backups {
            let success = statuses.get(&backup.key).and_then(|status| status.success.as_ref());
            let places = success.into_iter().flat_map(|success| &success.places);
            for place in places.filter(|place| exists(&facts, place)) {
                let used = repositories.entry(place.name.clone()).or_insert_with(|| Used {
                    place: place.clone(),
                    target: backup.target.clone(),
                    credentials: None,
                    verify_ms: None,
                    keeper: None,
                });
                used.add(place, &backup.replica, &facts);
            }
        }
        Self { facts, statuses, backups, repositories, now }
    }

    /// Returns true if no service has a policy and this node has no row.
    pub(super) fn is_idle(&self) -> bool {
        self.facts.members.is_empty() && self.statuses.obsolete(|_| false).is_empty()
    }

    /// Returns the status of a backup. Without a row, it counts from its replica's last change.
    pub(super) fn status(&self, backup: &Backup) -> Status {
        self.statuses.get(&backup.key).cloned().unwrap_or_else(|| Status::new(backup.replica.changed_ms))
    }

    /// Returns the rows to write after a snapshot has replaced `volume` on `node`. There are none
    /// unless that node is the volume's home.
    pub(super) fn restored(&self, node: &NodeId, volume: &str, snapshot_ms: Option<Ms>) -> Vec<(String, Status)> {
        let is_affected = |backup: &&Backup| backup.replica.home == *node && backup.replica.volumes.contains(volume);
        let row = |backup: &Backup| {
            let mut status = self.statuses.get(&backup.key)?.clone();
            let restore = Restore { at_ms: self.now, snapshot_ms, replaced_ms: backup.replica.replaced_ms };
            status.restores.insert(volume.to_owned(), restore);
            Some((backup.key.clone(), status))
        };
        self.backups.iter().filter(is_affected).filter_map(row).collect()
    }

    /// Returns a repository that got the last snapshot, and has left the mesh with its node.
    pub(super) fn lost_copy<'a>(&self, status: &'a Status) -> Option<&'a Place> {
        status.success.as_ref()?.copies().find(|place| !exists(&self.facts, place))
    }

    /// Returns true if no suitable store has the last snapshot, and one can take a new one. A
    /// drained or excluded store gets no state of the mesh. The store of the home, to which the
    /// volumes have moved since, would be lost together with them.
    fn needs_new_store(&self, backup: &Backup, status: &Status) -> bool {
        let Facts { members, retired, .. } = &self.facts;
        // Data that has replaced the saved one may be a mistake, so it waits for the schedule.
        let is_beside_data = |node: &NodeId| *node == backup.replica.home && !status.is_replaced(&backup.replica);
        let is_unfit =
            |place: &Place| place.node.as_ref().is_some_and(|node| retired.contains(node) || is_beside_data(node));
        backup.target == BackupTarget::Mesh
            && status.success.as_ref().is_some_and(|it| it.copies().next().is_some() && it.copies().all(is_unfit))
            && members
                .iter()
                .any(|(node, is_alive)| *is_alive && *node != backup.replica.home && !retired.contains(node))
    }

    /// Returns the time of the next attempt.
    pub(super) fn due_ms(&self, backup: &Backup, status: &Status) -> Option<Ms> {
        let policy = &backup.replica.policy;
        if status.failure.is_none() && (self.lost_copy(status).is_some() || self.needs_new_store(backup, status)) {
            return status.succeeded_ms();
        }
        let waits = policy.has_hooks() && matches!(backup.replica.activity, Activity::Starting(_));
        Some(policy.next_due(&status.history())?.saturating_add(if waits { READY_MS_MAX } else { 0 }))
    }

    /// Returns the chores of a repository. A store that takes no backups gets no state either.
    pub(super) fn chores(&self, used: &Used) -> Vec<Chore> {
        let is_retired = used.target == BackupTarget::Mesh
            && used.place.node.as_ref().is_some_and(|node| self.facts.retired.contains(node));
        Chore::ALL.into_iter().filter(|chore| !is_retired || *chore != Chore::State).collect()
    }

    fn tasks(&self) -> impl Iterator<Item = Task> {
        let mut chores = Vec::new();
        for used in self.repositories.values() {
            chores.extend(self.chores(used).into_iter().map(|chore| Task::Chore(chore, used.clone())));
        }
        self.backups.iter().cloned().map(Task::Backup).chain(chores)
    }

    pub(super) fn steps(&self, me: &NodeId) -> Steps {
        let mut steps = Steps::default();
        let mut all = BTreeSet::new();
        let mut due = Vec::new();
        for task in self.tasks() {
            let key = task.key();
            all.insert(key.clone());
            let is_own = match &task {
                Task::Backup(backup) => backup.replica.home == *me && backup.replica.activity != Activity::Moving,
                Task::Chore(_, used) => used.keeper.as_ref() == Some(me),
            };
            if !is_own {
                continue;
            }
            steps.own.insert(key.clone());
            let Some(status) = self.statuses.get(&key) else {
                steps.new.push((key, Status::new(self.now)));
                continue;
            };
            // The row of a former home leaves the mesh with it.
            if matches!(task, Task::Backup(_)) && !self.statuses.has_own_row(&key) {
                steps.new.push((key, status.clone()));
            }
            let due_ms = match &task {
                Task::Backup(backup) => self.due_ms(backup, status),
                Task::Chore(chore, used) => chore.due_ms(status.chore_history(), used.place.used_ms, used.verify_ms),
            };
            due.extend(due_ms.filter(|due_ms| *due_ms <= self.now).map(|due_ms| (due_ms, task)));
        }
        due.sort_by_key(|(due_ms, _)| *due_ms);
        steps.due = due.into_iter().map(|(_, task)| task).collect();
        steps.obsolete = self.statuses.obsolete(|key| all.contains(key) || self.may_return(key));
        steps
    }

    /// Returns true if the backup with this key may be missing only while volumes change homes.
    fn may_return(&self, key: &str) -> bool {
        let service = key.strip_prefix("backup/").and_then(|rest| rest.rsplit_once('/')).map(|(service, _)| service);
        let mut replicas = self.facts.replicas.iter().filter(|replica| Some(replica.service.as_str()) == service);
        replicas.any(|it| it.activity == Activity::Moving || self.now.saturating_sub(it.changed_ms) < SETTLE_MS)
    }
}

fn exists(facts: &Facts, place: &Place) -> bool {
    place.node.as_ref().is_none_or(|node| facts.members.contains_key(node))
}

impl Used {
    fn add(&mut self, place: &Place, replica: &Replica, facts: &Facts) {
        self.place.used_ms = self.place.used_ms.max(place.used_ms);
        let verify_ms = replica.policy.verify_interval();
        self.verify_ms = self.verify_ms.into_iter().chain(verify_ms).min();
        let node = place.node.as_ref().unwrap_or(&replica.home);
        let is_before = |keeper: &NodeId| sort_key(&place.name, node) < sort_key(&place.name, keeper);
        if facts.is_alive(node) && self.keeper.as_ref().is_none_or(is_before) {
            self.keeper = Some(node.clone());
            self.credentials.clone_from(&replica.policy.credentials);
        }
    }
}
