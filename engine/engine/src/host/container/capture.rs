//! Captures volumes at one moment, by freezing all containers that use them.

use super::{Container, Engine, Locked};
use crate::container::record::Status;
use crate::error::EngineError;
use crate::host::cgroup::{self, freezer::Freezer};
use crate::host::monitor::freeze::{Guard, Report};
use crate::host::volume::{Hold, check_project_reserve, is_of_project};
use crate::volume::Volume;
use snapshot::{Entry, Error, Moment, Tree};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// The longest freeze, unless `SHOAL_FREEZE_MAX` says otherwise. Most clients wait longer than
/// this for an answer.
const FREEZE_MAX: Duration = Duration::from_secs(10);

/// Open volumes, which `volume rm` refuses to remove until this value is dropped.
#[derive(Debug)]
pub struct HeldVolumes {
    engine: Engine,
    /// The volumes, in the order in which they were named.
    pub volumes: Vec<Volume>,
    /// The live content of each volume.
    pub trees: Vec<Tree>,
    /// Whether staging leaves a node's whole reserve. True for the volumes of projects.
    pub keeps_reserve: bool,
    /// The memory from which the listings of all `trees` take.
    pub share: kernel::memory::MemoryShare,
    staging: std::path::PathBuf,
    holds: Vec<Hold>,
}

impl Engine {
    /// Opens volumes for reading and for [`HeldVolumes::capture`].
    pub fn hold_volumes(&self, names: &[impl AsRef<str>]) -> Result<HeldVolumes, EngineError> {
        let store = self.volumes();
        let held = names.iter().map(|name| store.hold(name.as_ref()));
        let (volumes, trees, holds) = held.collect::<Result<(Vec<_>, Vec<_>, Vec<_>), _>>()?;
        let keeps_reserve = volumes.iter().any(|volume: &Volume| is_of_project(&volume.labels));
        let share = store.memory_share(volumes.iter().map(|volume| &volume.labels))?;
        Ok(HeldVolumes {
            engine: self.clone(),
            volumes,
            trees: trees.into_iter().map(|tree: Tree| tree.within(share.sibling())).collect(),
            keeps_reserve,
            share,
            staging: store.staging().to_owned(),
            holds,
        })
    }

    fn running_cgroup(&self, container: &Container) -> String {
        cgroup::actual(&self.cgroup_of(&container.record), container.id(), container.state.process.pid)
    }

    /// Thaws a container if a capture was killed together with its guard and the monitor.
    pub(super) fn thaw_leftover(&self, container: &Container) {
        Freezer::open(&self.running_cgroup(container)).and_then(|freezer| freezer.thaw()).ok();
    }
}

impl HeldVolumes {
    /// Returns the folder below which the files of a moment are staged.
    pub fn staging(&self) -> &Path {
        &self.staging
    }

    /// Opens a file for each volume. Readers with the same `purpose` take turns by locking them.
    pub fn turn_files(&self, purpose: &str) -> Vec<std::fs::File> {
        self.holds.iter().filter_map(|hold| hold.turn_file(purpose)).collect()
    }

    /// Returns true if all volumes are staged by reflinks, so that a first pass gains nothing.
    pub fn has_reflinks(&self) -> bool {
        self.trees.iter().all(|tree| snapshot::has_reflinks(tree, &self.staging))
    }

    /// Captures the volumes while their containers are frozen. See [`snapshot::capture`] for
    /// `has`. The caller must not hold the lock of one of these containers.
    pub fn capture(&self, has: impl Fn(usize, &Entry) -> bool) -> Result<Moment, Error> {
        let limit = time_limit("SHOAL_FREEZE_MAX", FREEZE_MAX).map_err(unreadable)?;
        let mut users = Users { held: self, limit, frozen: Vec::new(), idle: BTreeMap::new() };
        let has_space = || !self.keeps_reserve || check_project_reserve(&self.staging, 0).is_ok();
        snapshot::capture_within(&self.trees, &self.staging, has, &mut users, &has_space)
    }
}

/// Reads a duration from an environment variable.
pub(super) fn time_limit(variable: &str, default: Duration) -> Result<Duration, EngineError> {
    let Some(text) = std::env::var(variable).ok().filter(|text| !text.is_empty()) else { return Ok(default) };
    let limit = text::quantity::parse_duration_nanos(&text).ok().map(Duration::from_nanos);
    let invalid = || EngineError::Invalid(format!("{variable} is {text:?}, but must be a duration such as 30s"));
    limit.filter(|limit| !limit.is_zero()).ok_or_else(invalid)
}

/// The containers that use the held volumes.
struct Users<'a> {
    held: &'a HeldVolumes,
    limit: Duration,
    /// The guard stands first, so that it ends before the lock is released.
    frozen: Vec<(Guard, Locked)>,
    /// The time of the last start of each container that had no process at the freeze.
    idle: BTreeMap<String, u64>,
}

impl Users<'_> {
    /// Returns the sorted ids. Locking in this order keeps two captures from a deadlock.
    fn ids(&self) -> Result<BTreeSet<String>, EngineError> {
        let mut ids = BTreeSet::new();
        for volume in &self.held.volumes {
            ids.extend(self.held.engine.volumes().users(&volume.name)?);
        }
        Ok(ids)
    }

    /// Locks the containers that have processes, and notes the others.
    fn lock_running(&mut self) -> Result<Vec<Locked>, EngineError> {
        let mut running = Vec::new();
        self.idle.clear();
        for id in self.ids()? {
            match self.held.engine.lock(&id) {
                Ok(locked) if matches!(locked.container.state.status, Status::Running | Status::Paused) => {
                    running.push(locked)
                }
                Ok(locked) => _ = self.idle.insert(id, locked.container.state.started),
                Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(running)
    }

    fn guard(&self, locked: &Locked) -> Result<Guard, Error> {
        let engine = &self.held.engine;
        let container = &locked.container;
        let failed = |reason: String| match container.state.process.is_ending() {
            true => disturbed(container, "has exited"),
            false => Error::Freeze { what: format!("container {}", container.name()), reason },
        };
        let group = engine.running_cgroup(container);
        let is_inside = |freezer: Freezer| cgroup::processes_in(&freezer.folder).contains(&container.state.process.pid);
        if !Freezer::open(&group).is_ok_and(is_inside) {
            let reason = "it has no cgroup with a freezer; stop it first, or without root use cgroup v2 with systemd";
            return Err(failed(reason.to_owned()));
        }
        let monitor = engine.monitor().map_err(|error| failed(error.to_string()))?;
        let is_paused = container.state.status == Status::Paused;
        Guard::spawn(&monitor, &container.run, &locked.lock, &group, self.limit, is_paused)
            .map_err(|error| failed(error.to_string()))
    }

    /// Fails if a writer that is not frozen may have run.
    fn check_others(&self) -> Result<(), Error> {
        let engine = &self.held.engine;
        if let Some(volume) = self.held.volumes.iter().find(|volume| engine.volumes().is_importing(&volume.name)) {
            return Err(Error::Disturbed { reason: format!("content is being unpacked into volume {}", volume.name) });
        }
        let is_frozen = |id: &String| self.frozen.iter().any(|(_, locked)| locked.container.id() == id);
        for id in self.ids().map_err(unreadable)?.iter().filter(|id| !is_frozen(id)) {
            let container = match engine.load(id) {
                Err(EngineError::NoSuchContainer { .. }) => continue,
                other => other.map_err(unreadable)?,
            };
            // The monitor records a start only when the process already runs.
            let is_starting = container.monitored
                && (container.state.status != Status::Restarting
                    || !cgroup::processes(&engine.cgroup_of(&container.record)).is_empty());
            if is_starting || container.state.started != self.idle.get(id).copied().unwrap_or(0) {
                return Err(disturbed(&container, "has started"));
            }
        }
        Ok(())
    }
}

impl snapshot::Freezer for Users<'_> {
    fn limit(&self) -> Duration {
        self.limit
    }

    fn freeze(&mut self) -> Result<(), Error> {
        let mut frozen = Vec::new();
        for locked in self.lock_running().map_err(unreadable)? {
            frozen.push((self.guard(&locked)?, locked));
        }
        expect(&frozen, Report::Ready, self.limit)?;
        frozen.iter().for_each(|(guard, _)| guard.advance());
        expect(&frozen, Report::Frozen, self.limit)?;
        self.frozen = frozen;
        Ok(())
    }

    fn thaw(&mut self) -> Result<(), Error> {
        let others = self.check_others();
        let frozen = std::mem::take(&mut self.frozen);
        frozen.iter().for_each(|(guard, _)| guard.advance());
        expect(&frozen, Report::Held, self.limit).and(others)
    }
}

fn expect(frozen: &[(Guard, Locked)], wanted: Report, limit: Duration) -> Result<(), Error> {
    frozen.iter().try_for_each(|(guard, Locked { container, .. })| match guard.report() {
        report if report == wanted => Ok(()),
        Report::Expired if wanted == Report::Held => Err(Error::TooSlow { limit }),
        Report::Expired => Err(Error::Freeze {
            what: format!("container {}", container.name()),
            reason: format!("its processes did not stop within {limit:?}; one may be waiting for a disk"),
        }),
        _ => Err(disturbed(container, "was stopped or resumed")),
    })
}

fn disturbed(container: &Container, event: &str) -> Error {
    Error::Disturbed { reason: format!("container {} {event} during the freeze", container.name()) }
}

fn unreadable(error: EngineError) -> Error {
    Error::Freeze { what: "the containers of the volumes".to_owned(), reason: error.to_string() }
}
