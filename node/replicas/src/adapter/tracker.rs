//! Notices which containers have changed, without reading them.
//!
//! One thread waits for the engine's event log, and for a pidfd of each monitor and init process.
//! The pidfds cover the changes that no event reports: a killed monitor, and an exit that a monitor
//! cannot record.

use super::listing::PAUSE_MAX;
use super::proxy::matters_to_proxy;
use ::engine::container::record::Status;
use ::engine::event::Event;
use ::engine::host::events::{self, Follower, Watcher};
use ::engine::{Container, Roots};
use host::traits::ContainersChanged;
use kernel::process::ProcessId;
use kernel::sync::locked;
use network::Advice;
use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};
use rustix::process::{Resource, getrlimit};
use scheduler::workload::LABEL_INSTANCE;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fmt, io};

/// The pause between two reads of the event log, so that a burst of events is read as one.
const PAUSE: Duration = Duration::from_millis(20);
/// The interval at which a host without containers looks for a full event log, which wakes nothing.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// The pidfds may take one in this many of the process's descriptors. More containers are polled.
const DESCRIPTOR_SHARE: u64 = 4;
/// Maximum number of ended processes that one round handles. The next round gets the others.
const READY_MAX: usize = 256;
/// The epoll key of the event log. The key of a pidfd is its pid.
const LOG_KEY: u64 = 0;

type ProxyChanged = Box<dyn Fn(bool) -> bool + Send>;

/// The containers that the node has read, and the means to notice their changes.
pub(super) struct Tracker {
    epoll: Epoll,
    pidfds_max: usize,
    containers: Mutex<HashMap<String, Tracked>>,
    /// The replicas whose loss of a link has lasted, each with whether the thread has named it.
    unlinked: Mutex<HashMap<String, bool>>,
    /// The callbacks of [`host::traits::Proxy::watch_running`].
    proxy: Mutex<Vec<ProxyChanged>>,
}

#[derive(Default)]
struct Tracked {
    instance: Option<String>,
    matters_to_proxy: bool,
    /// The status at the last read, or `None` if an event has arrived since.
    status: Option<Status>,
    pidfds: Vec<(ProcessId, OwnedFd)>,
    /// The time since which the container may change without waking the thread.
    unwatched: Option<Instant>,
}

impl fmt::Debug for Tracker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tracker").finish_non_exhaustive()
    }
}

impl Tracker {
    pub(super) fn new() -> io::Result<Self> {
        let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Ok(Self {
            epoll: Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC)?,
            pidfds_max: usize::try_from(descriptors / DESCRIPTOR_SHARE).unwrap_or(usize::MAX),
            containers: Mutex::default(),
            unlinked: Mutex::default(),
            proxy: Mutex::default(),
        })
    }

    /// Starts the thread that calls `changed`.
    pub(super) fn watch(self: &Arc<Self>, roots: &Roots, changed: ContainersChanged) -> io::Result<()> {
        let run = roots.run.clone();
        let watcher = Watcher::new(&run)?;
        let mut follower = Follower::new(&events::file(&run), false)?;
        self.epoll.add(&watcher, EpollEvent::new(EpollFlags::EPOLLIN, LOG_KEY))?;
        let tracker = Arc::clone(self);
        // Without this watcher, the polls of an idle node only notice new images later.
        let images =
            Some(roots.data.join("images")).filter(|path| path.is_dir()).and_then(|path| Watcher::new(&path).ok());
        let follow = move || {
            let mut ready = [EpollEvent::empty(); READY_MAX];
            let mut pause = PAUSE_MAX;
            loop {
                let timeout = EpollTimeout::try_from(pause).unwrap_or(EpollTimeout::MAX);
                let woken = tracker.epoll.wait(&mut ready, timeout);
                let count = woken.unwrap_or(0);
                // A container that needs a port of the proxy writes a file in the run directory.
                if watcher.drain() {
                    tracker.tell_proxy(false);
                }
                let news = follower.news();
                let ids = tracker.changed(news.as_deref().unwrap_or_default(), &ready[..count]);
                // Events get lost while the log's file system is full.
                let is_full = rustix::fs::statvfs(&run).is_ok_and(|disk| disk.f_blocks > 0 && disk.f_bavail == 0);
                let is_blind = is_full || news.is_err();
                let has_news = images.as_ref().is_some_and(Watcher::drain)
                    || news.iter().flatten().any(|event| event.kind != "container")
                    || !ids.is_empty();
                if (has_news && !changed(Some(ids))) || (is_blind && !changed(None)) {
                    return;
                }
                pause = if is_blind || tracker.has_containers() { PAUSE_MAX } else { LOOK_EVERY };
                std::thread::sleep(if woken == Ok(0) { Duration::ZERO } else { PAUSE });
            }
        };
        std::thread::Builder::new().name("events".to_owned()).spawn(follow).map(drop)
    }

    pub(super) fn has_containers(&self) -> bool {
        !locked(&self.containers).is_empty()
    }

    /// Returns the ids of the containers that `news`, an ended process or a lost link concerns.
    fn changed(&self, news: &[Event], ready: &[EpollEvent]) -> Vec<String> {
        let mut containers = locked(&self.containers);
        let mut ids: Vec<String> = news.iter().filter_map(container_of).cloned().collect();
        for id in &ids {
            if let Some(tracked) = containers.get_mut(id) {
                tracked.status = None;
            }
        }
        for pid in ready.iter().map(EpollEvent::data).filter(|pid| *pid != LOG_KEY) {
            for (id, tracked) in containers.iter_mut() {
                let ended = tracked.pidfds.extract_if(.., |(process, _)| key(*process) == pid);
                ids.extend(ended.map(|_| id.clone()));
            }
        }
        for (id, is_named) in locked(&self.unlinked).iter_mut() {
            if !std::mem::replace(is_named, true) {
                ids.push(id.clone());
            }
        }
        ids
    }

    /// Takes the replicas out of the containers that have `lost` a link, and has them read again.
    pub(super) fn take_unlinked_replicas(&self, lost: &mut BTreeMap<String, Advice>) {
        let containers = locked(&self.containers);
        let mut unlinked = locked(&self.unlinked);
        unlinked.retain(|id, _| lost.contains_key(id));
        for id in lost.keys().filter(|id| containers.get(*id).is_some_and(|own| own.instance.is_some())) {
            unlinked.entry(id.clone()).or_default();
        }
        lost.retain(|id, _| containers.get(id).is_some_and(|own| own.instance.is_none()));
    }

    pub(super) fn is_unlinked(&self, id: &str) -> bool {
        locked(&self.unlinked).contains_key(id)
    }

    /// Records a container that was just read, and watches its processes. If its next change may
    /// not wake the thread, returns how long this has been so.
    pub(super) fn track(&self, container: &Container) -> Option<Duration> {
        let state = &container.state;
        let processes = match state.status {
            Status::Running | Status::Paused => &[state.monitor, state.process][..],
            Status::Restarting => &[state.monitor],
            Status::Created | Status::Exited | Status::Dead | Status::Removing => &[],
        };
        let mut containers = locked(&self.containers);
        let needs_more = containers.get(container.id()).is_none_or(|tracked| tracked.pidfds.len() < processes.len());
        let may_open = !needs_more || containers.values().map(|one| one.pidfds.len()).sum::<usize>() < self.pidfds_max;
        let tracked = containers.entry(container.id().to_owned()).or_insert_with(|| Tracked {
            instance: container.record.config.labels.get(LABEL_INSTANCE).cloned(),
            matters_to_proxy: matters_to_proxy(container),
            ..Tracked::default()
        });
        tracked.pidfds.retain(|(process, _)| processes.contains(process));
        for process in processes {
            if may_open && !tracked.pidfds.iter().any(|(watched, _)| watched == process) {
                tracked.pidfds.extend(self.open(*process).map(|pidfd| (*process, pidfd)));
            }
        }
        let is_watched =
            tracked.pidfds.len() == processes.len() && !container.abandoned && state.status != Status::Removing;
        tracked.unwatched = (!is_watched).then(|| tracked.unwatched.unwrap_or_else(Instant::now));
        let unwatched = tracked.unwatched.map(|since| since.elapsed());
        if tracked.status.replace(state.status) != Some(state.status) && tracked.matters_to_proxy {
            drop(containers);
            self.tell_proxy(true);
        }
        unwatched
    }

    /// Returns a pidfd that wakes the thread when `process` ends, or `None` if it has ended.
    fn open(&self, process: ProcessId) -> Option<OwnedFd> {
        let pidfd = process.open()?;
        self.epoll.add(&pidfd, EpollEvent::new(EpollFlags::EPOLLIN | EpollFlags::EPOLLONESHOT, key(process))).ok()?;
        Some(pidfd)
    }

    /// Drops a container that no longer exists. Returns the id of its instance, unless another
    /// container has that label too.
    pub(super) fn forget(&self, id: &str) -> Option<String> {
        let mut containers = locked(&self.containers);
        let tracked = containers.remove(id)?;
        let instance =
            tracked.instance.filter(|own| containers.values().all(|other| other.instance.as_ref() != Some(own)));
        drop(containers);
        if tracked.matters_to_proxy {
            self.tell_proxy(true);
        }
        instance
    }

    /// Drops all containers but the `present` ones.
    pub(super) fn retain(&self, present: &HashSet<&str>) {
        let gone: Vec<_> = locked(&self.containers).extract_if(|id, _| !present.contains(id.as_str())).collect();
        if gone.iter().any(|(_, tracked)| tracked.matters_to_proxy) {
            self.tell_proxy(true);
        }
    }

    /// Removes from `ids` the containers that are known not to matter to the proxy.
    pub(super) fn retain_for_proxy(&self, ids: &mut Vec<String>) {
        let containers = locked(&self.containers);
        ids.retain(|id| containers.get(id).is_none_or(|tracked| tracked.matters_to_proxy));
    }

    pub(super) fn add_proxy_watcher(&self, changed: ProxyChanged) {
        locked(&self.proxy).push(changed);
    }

    fn tell_proxy(&self, is_container: bool) {
        locked(&self.proxy).retain(|changed| changed(is_container));
    }
}

fn key(process: ProcessId) -> u64 {
    process.pid.unsigned_abs().into()
}

/// Returns the id of the container whose state or networks an event may have changed.
fn container_of(event: &Event) -> Option<&String> {
    match event.kind.as_str() {
        "container" if !event.action.starts_with("exec_") && event.action != "kill" => Some(&event.id),
        "network" => event.attributes.get("container"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::engine::container::record::{Record, State};
    use ::engine::{Engine, Roots};
    use std::process::{Child, Command, Stdio};
    use std::sync::mpsc;

    /// Starts a process that ends with its standard input.
    fn process() -> (Child, ProcessId) {
        let child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let id = ProcessId::of(child.id().try_into().unwrap()).unwrap();
        (child, id)
    }

    fn running(id: &str, monitor: ProcessId, process: ProcessId) -> Container {
        Container {
            record: Box::new(Record { id: id.to_owned(), ..Record::default() }),
            state: State { status: Status::Running, monitor, process, ..State::created() },
            data: Default::default(),
            run: Default::default(),
            monitored: true,
            abandoned: false,
        }
    }

    #[test]
    fn an_exit_a_killed_monitor_and_an_event_each_name_their_container() {
        let root = tempfile::tempdir().unwrap();
        let engine = Engine::open(&Roots::below(root.path())).unwrap();
        let tracker = Arc::new(Tracker::new().unwrap());
        let (sender, named) = mpsc::channel();
        let changed = move |ids: Option<Vec<String>>| ids.into_iter().flatten().all(|id| sender.send(id).is_ok());
        tracker.watch(engine.roots(), Box::new(changed)).unwrap();
        let next = || named.recv_timeout(Duration::from_secs(60)).unwrap();
        let (init, init_id) = process();
        let (monitor, monitor_id) = process();
        let alive = ProcessId::own();
        let resting = running("resting", alive, alive);
        let ending = [(running("exit", alive, init_id), init), (running("monitor", monitor_id, alive), monitor)];
        for (container, mut child) in ending {
            assert_eq!(tracker.track(&container), None);
            child.kill().unwrap();
            assert_eq!(next(), container.id());
            assert!(tracker.track(&container).is_some(), "it is polled until its state shows the end");
            child.wait().unwrap();
        }
        engine.event(&Record::default(), "exec_die", &[]);
        engine.event(&resting.record, "oom", &[]);
        assert_eq!(next(), "resting");
    }

    #[test]
    fn containers_beyond_the_descriptor_limit_are_polled() {
        let tracker = Tracker { pidfds_max: 2, ..Tracker::new().unwrap() };
        let (mut init, init_id) = process();
        let [first, second] = ["first", "second"].map(|id| running(id, ProcessId::own(), init_id));
        assert!(tracker.track(&first).is_none() && tracker.track(&second).is_some());
        tracker.forget("first");
        assert_eq!(tracker.track(&second), None);
        init.wait().unwrap();
    }
}
