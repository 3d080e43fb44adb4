//! The containers of one host. They outlive its node, and stop with its power.
//!
//! A container does what its variable `RELEASE` says. One with a volume is a database, which
//! commits numbered rows to a file. A job with the variable `DATABASE` needs to reach that.

mod adapter;
mod proxy;

pub(crate) use adapter::Adapter;

use crate::os;
use container::HealthStatus;
use engine::container::lease::{self, Phase, Term};
use host::traits::ContainersChanged;
use kernel::sync::locked;
use kernel::time::since_boot;
use scheduler::condition::Kind;
use scheduler::workload::{Observed, RunDetails};
use service::Slot;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write as _};
use std::net::IpAddr;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The file in the database's volume.
pub(crate) const ROWS: &str = "rows";
/// An address that no host has.
const NOBODY: &str = "192.0.2.250";
const TICK: Duration = Duration::from_millis(250);
const COMMIT_EVERY: Duration = Duration::from_secs(1);
/// The time after which a container is ready, has crashed, or has done its job.
const START_TIME: Duration = Duration::from_secs(1);
/// The time for which a job tries to reach the database.
const CONNECT_WITHIN: Duration = Duration::from_secs(10);

/// All that the containers of a run have done.
#[derive(Debug, Default)]
pub(crate) struct Records {
    last_row: u64,
    /// The rows that a database has acknowledged, each with its time as [`since_boot`] gives it.
    pub(crate) acknowledged: BTreeMap<u64, Duration>,
    /// The host and the time of the last commit.
    last_commit: Option<(usize, Duration)>,
    /// Each container as it has started, with its host.
    pub(crate) starts: Vec<(usize, Container)>,
    /// The time at which each instance has ended, unless it has ended with its host's power.
    pub(crate) ends: BTreeMap<String, Duration>,
    /// The instances that have exited with code 0 by themselves.
    successes: BTreeSet<String>,
}

impl Records {
    /// Returns the containers of a job that have succeeded.
    pub(crate) fn succeeded(&self, job: &str) -> impl Iterator<Item = &Container> {
        let all = self.starts.iter().map(|(_, container)| container);
        all.filter(move |container| container.service == job && self.successes.contains(&container.instance))
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Container {
    node: String,
    pub(crate) instance: String,
    pub(crate) service: String,
    pub(crate) slot: Slot,
    pub(crate) image: String,
    address: Option<IpAddr>,
    project_id: Option<String>,
    /// Its variables, and the contents of its secrets and configs by their names.
    pub(crate) values: BTreeMap<String, String>,
    pub(crate) volume: Option<String>,
    pub(crate) lease: Option<String>,
    is_job: bool,
    pub(crate) started: Duration,
    pub(crate) health: HealthStatus,
    /// The way in which it has ended.
    end: Option<Observed>,
}

#[derive(Default)]
struct State {
    containers: BTreeMap<String, Container>,
    leases: BTreeMap<String, Term>,
    watcher: Option<ContainersChanged>,
    /// The process that stands for all containers and their monitors.
    process: os::Pid,
    /// The condition that the host gives cause for.
    defect: Option<Kind>,
}

/// No thread waits while it has locked the state, so a killed one never holds that lock.
pub(crate) struct Machine {
    host: usize,
    pub(crate) roots: engine::Roots,
    state: Mutex<State>,
    records: Arc<Mutex<Records>>,
}

impl Container {
    pub(crate) fn runs(&self) -> bool {
        self.end.is_none()
    }

    fn release(&self) -> &str {
        self.values.get("RELEASE").map_or("good", String::as_str)
    }

    fn details(&self) -> RunDetails {
        let oom_kills = u64::from(self.release() == "hungry");
        RunDetails { oom_kills, listening: (self.release() == "deaf").then(BTreeSet::new), ..RunDetails::default() }
    }

    /// Returns the time of an end that is noticed at `now`. The guard of a lease does not wait.
    fn ended(&self, now: Duration, leases: &BTreeMap<String, Term>) -> Duration {
        self.lease.as_ref().and_then(|name| leases.get(name)).map_or(now, |term| term.end.min(now))
    }

    /// Moves on to the time `now`. Returns true if that changes anything.
    fn advance(&mut self, now: Duration, leases: &BTreeMap<String, Term>, reaches_database: bool) -> bool {
        let exit = |code| Some(Observed::Ended { code: Some(code), message: String::new() });
        let has_ended = |name| leases.get(name).is_none_or(|term: &Term| term.phase(now) == Phase::Ended);
        if !self.runs() {
            return false;
        } else if self.lease.as_ref().is_some_and(has_ended) {
            self.end = Some(Observed::Fenced { code: 137, message: lease::ENDED.to_owned() });
        } else if self.health != HealthStatus::Starting || now < self.started + START_TIME {
            return false;
        } else {
            match (self.release(), self.is_job) {
                ("crashing", false) | ("bad-migration", true) => self.end = exit(1),
                ("unready", false) | ("endless", true) => return false,
                (_, true) if reaches_database || !self.values.contains_key("DATABASE") => self.end = exit(0),
                (_, true) if now < self.started + CONNECT_WITHIN => return false,
                (_, true) => self.end = exit(1),
                (_, false) => self.health = HealthStatus::Healthy,
            }
        }
        true
    }
}

impl Machine {
    pub(crate) fn new(top: &Path, host: usize, records: Arc<Mutex<Records>>) -> Arc<Self> {
        Arc::new(Self { host, roots: engine::Roots::below(&os::folder(top, host)), state: Mutex::default(), records })
    }

    /// Starts the host after its power has come back.
    pub(crate) fn boot(self: &Arc<Self>) {
        os::outside(|| drop(std::fs::remove_dir_all(&self.roots.run)));
        let machine = Arc::clone(self);
        let tick = move || {
            loop {
                std::thread::sleep(TICK);
                machine.change(|_| ());
            }
        };
        let (process, _) = os::spawn::<()>(Some(self.host), tick);
        if os::has_lan() {
            let machine = Arc::clone(self);
            os::spawn_in(process, move || machine.run_proxy());
        }
        let mut state = locked(&self.state);
        let mut containers = std::mem::take(&mut state.containers);
        let message = engine::container::record::State::HOST_RESTARTED.to_owned();
        for container in containers.values_mut().filter(|container| container.runs()) {
            container.end = Some(Observed::Ended { code: None, message: message.clone() });
        }
        // The watcher belongs to a node that never runs again.
        std::mem::forget(state.watcher.take());
        *state = State { containers, process, ..State::default() };
    }

    /// Returns all containers by id. Those of a host without power are left out.
    pub(crate) fn containers(&self) -> BTreeMap<String, Container> {
        if os::is_off(self.host) { BTreeMap::new() } else { self.change(|state| state.containers.clone()) }
    }

    /// Returns the containers as its disk has them.
    pub(crate) fn save(&self) -> BTreeMap<String, Container> {
        locked(&self.state).containers.clone()
    }

    pub(crate) fn restore(&self, containers: BTreeMap<String, Container>) {
        locked(&self.state).containers = containers;
    }

    /// Returns the former defect.
    pub(crate) fn set_defect(&self, defect: Option<Kind>) -> Option<Kind> {
        os::drop_overlay(self.host, defect == Some(Kind::PathBroken));
        let volumes = self.roots.data.join("volumes");
        let mounts = format!(":/ {}/shared/_data nfs4 addr={NOBODY} 0 0", volumes.display());
        if defect == Some(Kind::VolumeServerAway) {
            os::outside(|| std::fs::create_dir_all(volumes)).expect("the machine has space");
        }
        let files: &[_] = match defect {
            Some(Kind::KernelLimitReached) => &[("/proc/sys/fs/aio-nr", "100"), ("/proc/sys/fs/aio-max-nr", "100")],
            Some(Kind::VolumeServerAway) => &[("/proc/self/mounts", &mounts)],
            _ => &[],
        };
        os::set_files(self.host, files);
        std::mem::replace(&mut locked(&self.state).defect, defect)
    }

    pub(crate) fn has(&self, defect: Kind) -> bool {
        locked(&self.state).defect == Some(defect)
    }

    /// Brings the containers up to date, tells the node of their changes, and then runs `work`.
    fn change<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *locked(&self.state);
        let now = since_boot();
        let is_reached = |(host, time)| now < time + 2 * COMMIT_EVERY && os::are_linked(self.host, host);
        let reaches_database = locked(&self.records).last_commit.is_some_and(is_reached);
        let advance =
            |(id, it): (&String, &mut Container)| it.advance(now, &state.leases, reaches_database).then(|| id.clone());
        let changed = state.containers.iter_mut().filter_map(advance);
        let changed = Vec::from_iter(changed);
        let has_succeeded = |it: &&Container| matches!(it.end, Some(Observed::Ended { code: Some(0), .. }));
        let successes = changed.iter().map(|id| &state.containers[id]).filter(has_succeeded);
        let ended = changed.iter().map(|id| &state.containers[id]).filter(|container| !container.runs());
        locked(&self.records)
            .ends
            .extend(ended.map(|container| (container.instance.clone(), container.ended(now, &state.leases))));
        locked(&self.records).successes.extend(successes.map(|container| container.instance.clone()));
        if let Some(watcher) = state.watcher.as_ref().filter(|_| !changed.is_empty()) {
            watcher(Some(changed));
        }
        work(state)
    }

    pub(crate) fn kill_replicas(&self) {
        self.containers().iter().filter(|(_, container)| !container.is_job).for_each(|(id, _)| self.end(id, 137));
    }

    fn end(&self, id: &str, code: i32) {
        self.change(|state| {
            let Some(container) = state.containers.get_mut(id).filter(|container| container.runs()) else { return };
            container.end = Some(Observed::Ended { code: Some(code), message: String::new() });
            locked(&self.records).ends.insert(container.instance.clone(), since_boot());
            state.watcher.iter().for_each(|watcher| _ = watcher(Some(vec![id.to_owned()])));
        });
    }

    fn uses(&self, volume: &str) -> bool {
        self.change(|state| state.containers.values().any(|it| it.runs() && it.volume.as_deref() == Some(volume)))
    }

    /// Commits rows in `folder` until the container `id` ends. It exits after an error.
    fn run_database(&self, id: &str, folder: &Path) {
        let health = || self.change(|state| state.containers.get(id).filter(|it| it.runs()).map(|it| it.health));
        let serve = || -> io::Result<()> {
            let mut rows = std::fs::File::options().create(true).append(true).open(folder.join(ROWS))?;
            // A line that a crash has cut off must not join the next one.
            rows.write_all(b"\n")?;
            rows.sync_all()?;
            while let Some(health_now) = health() {
                if health_now == HealthStatus::Healthy {
                    let row = {
                        let mut records = locked(&self.records);
                        records.last_row += 1;
                        records.last_row
                    };
                    rows.write_all(format!("{row}\n").as_bytes())?;
                    rows.sync_data()?;
                    if health().is_some() {
                        let mut records = locked(&self.records);
                        records.acknowledged.insert(row, since_boot());
                        records.last_commit = Some((self.host, since_boot()));
                    }
                }
                std::thread::sleep(COMMIT_EVERY);
            }
            Ok(())
        };
        if serve().is_err() {
            self.end(id, 1);
        }
    }
}
