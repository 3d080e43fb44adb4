//! Runs this node's containers: executes scheduler actions as engine calls on a thread pool, and
//! reports container state as events.
//!
//! Operations on one instance run in order. Different instances run concurrently, up to a limit.

mod prepare;
mod pulls;

use crate::templates::Templates;
use base::controller::Activity;
use base::poll::Attempts;
use cluster::Handle;
use host::blocking;
use host::error::{HostError, StartError};
use host::traits::{DataLoss, Engine, Listing, Volumes};
use images::transfers::{ImageError, Transfers};
use p2p::Mesh;
use scheduler::core::{Event, SLOW_START_MS};
use scheduler::home;
use scheduler::workload::{InstanceConfig, LogPart, LogQuery, Observed};
use secrets::Secrets;
use serve::limiter::{Limiter, Party};
use service::{FailureKind, InstanceRow, NodeFacts, NodeId, Service, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};
use storage::volumes::fetches::{Fetches, ImageState};
use storage::volumes::{VolumeError, homes};
use tokio::sync::{Notify, mpsc};
use tracing::{Instrument as _, Span, info, warn};

/// Maximum number of concurrent starts and removals. More would not help, because the kernel is the
/// bottleneck.
const OPERATIONS_MAX: usize = 8;
/// The part of [`OPERATIONS_MAX`] that projects cannot use.
const OPERATIONS_RESERVED: usize = 1;
/// Maximum number of concurrent image pulls. They have their own limit, so that slow pulls cannot
/// block containers whose image is present.
const PULLS_MAX: usize = 10;
/// The part of [`PULLS_MAX`] that projects cannot use.
const PULLS_RESERVED: usize = 2;
/// The owner of an image whose service is not known yet. No project has this name.
const UNKNOWN_PROJECT: &str = "-";
/// Maximum number of containers being stopped at once. The limit is high, because each stop only
/// occupies a thread that waits for the container to exit.
const STOPS_MAX: usize = 128;
/// The part of [`STOPS_MAX`] that projects cannot use.
const STOPS_RESERVED: usize = 16;
/// Capacity of an instance's operation queue. It needs only one start, one stop and one removal.
const QUEUE_MAX: usize = 8;
/// Interval at which all containers are read. This finds the changes whose event was lost, and
/// replicas that no longer listen.
const LIST_EVERY: Duration = Duration::from_secs(30);
/// The pause before containers are read again after a failure, or while events cannot be trusted.
const LIST_AGAIN: Duration = Duration::from_millis(500);
/// The pause before a vanished container is read again, if its instance was busy.
const BUSY_AGAIN: Duration = Duration::from_millis(50);
/// Delay between attempts to register this node as the owner of a service volume.
const CLAIM_AGAIN: Duration = Duration::from_secs(1);
/// Maximum number of attempts to register this node as the owner of a running instance's volumes.
/// If all fail, the node tries again after its next restart.
const CLAIMS_MAX: usize = 600;
/// Maximum number of retries when registering this node as the owner of a new instance's volumes
/// fails. After that, the instance is reported as failed.
const CLAIM_FAILURES_MAX: usize = 10;

/// A handle to the containers of this node; clones share it.
#[derive(Clone)]
pub struct Runner {
    me: NodeId,
    /// This node's description (such as its name), used to expand template variables in service
    /// specs.
    facts: Arc<NodeFacts>,
    engine: Arc<dyn Engine>,
    handle: Handle,
    state: Arc<Mutex<State>>,
    permits: Limiter,
    /// The permits for replacing lost replicas, which must not queue behind a deploy.
    failovers: Limiter,
    pulls: Limiter,
    transfers: Transfers,
    stops: Limiter,
    /// Wakes [`Self::watch`] when a read has become due earlier.
    rescheduled: Arc<Notify>,
    /// Held from listing the engine's containers until the result has been sent to the scheduler,
    /// so that an older listing never arrives after a newer one.
    listing: Arc<tokio::sync::Mutex<()>>,
    mesh: Mesh,
    secrets: Secrets,
    templates: Templates,
    pub leases: Arc<super::leases::Leases>,
}

impl std::fmt::Debug for Runner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Runner").field("me", &self.me).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct State {
    /// Container ids by instance id.
    containers: BTreeMap<String, String>,
    /// The last reported state of each instance.
    seen: BTreeMap<String, Observed>,
    /// The operation queue of each busy instance, drained in order by a dedicated task.
    queues: HashMap<String, mpsc::Sender<Operation>>,
    /// Sequence number of the most recent poll of the engine's container list.
    listings: u64,
    /// The time of the next read, by container id. Containers at rest have no entry.
    due: HashMap<String, Instant>,
    /// The instances whose container is being removed. Reads in between are ignored.
    removing: BTreeSet<String>,
    /// True if events may have been lost since all containers were last read.
    missed_events: bool,
    /// The tracing span of each instance, kept until its container is removed.
    spans: HashMap<String, Span>,
    /// The party of each started instance and each confined container. It outlasts the service.
    parties: HashMap<String, Party>,
    /// Maps an instance id to the number of the last container listing that began before the
    /// instance's latest start, stop or removal finished. That listing and earlier ones may show
    /// the instance's old state, so they are ignored for it.
    acted: HashMap<String, u64>,
}

impl State {
    /// Returns the sequence number for a new poll of the engine's container list.
    fn begin_listing(&mut self) -> u64 {
        self.listings += 1;
        self.listings
    }

    /// Makes sure that a container is read after `pause` at the latest.
    fn read_within(&mut self, container: String, pause: Duration) {
        let time = Instant::now() + pause;
        self.due.entry(container).and_modify(|due| *due = time.min(*due)).or_insert(time);
    }

    /// Records that an operation on an instance has just finished.
    fn act(&mut self, id: &str) {
        let listing = self.listings;
        self.acted.insert(id.to_owned(), listing);
        self.removing.remove(id);
    }

    /// Applies a listing of all containers or of some, and returns the changes.
    fn take(&mut self, listing: u64, listed: Listing, is_full: bool) -> Vec<(String, Observed)> {
        let Listing { replicas, mut projects, gone, again } = listed;
        again.into_iter().for_each(|(container, pause)| self.read_within(container, pause));
        let mut events = Vec::new();
        let mut present = BTreeSet::new();
        let is_old = |acted: &HashMap<String, u64>, id: &str| acted.get(id).is_some_and(|at| *at >= listing);
        for (id, container, seen) in replicas {
            if !is_old(&self.acted, &id) && !self.removing.contains(&id) {
                self.containers.insert(id.clone(), container);
                self.parties.extend(projects.remove(&id).map(|name| (id.clone(), Party::Project(name))));
                if self.seen.get(&id) != Some(&seen) {
                    self.seen.insert(id.clone(), seen.clone());
                    events.push((id.clone(), seen));
                }
            }
            present.insert(id);
        }
        let missing: Vec<String> = match is_full {
            true => self.seen.keys().filter(|id| !present.contains(*id)).cloned().collect(),
            false => {
                let gone = self.containers.iter().filter(|(_, container)| gone.contains(container));
                gone.map(|(id, _)| id.clone()).collect()
            }
        };
        for id in missing {
            // Wait for a queued or running operation, because it reports its own result. Also wait
            // if the instance has changed after the listing began.
            if self.queues.contains_key(&id) || is_old(&self.acted, &id) {
                if let Some(container) = self.containers.get(&id).cloned() {
                    self.read_within(container, BUSY_AGAIN);
                }
                continue;
            }
            self.seen.remove(&id);
            self.containers.remove(&id);
            self.parties.remove(&id);
            events.push((id, Observed::Ended { code: None, message: "its container is gone".to_owned() }));
        }
        self.acted.retain(|_, at| *at >= listing);
        events
    }
}

#[derive(Debug)]
enum Operation {
    Start { config: Box<InstanceConfig>, is_failover: bool },
    Stop(u64),
    Remove,
}

impl Runner {
    #[expect(clippy::too_many_arguments, reason = "each group that an instance needs is one")]
    pub(crate) fn new(
        me: NodeId,
        facts: NodeFacts,
        engine: Arc<dyn Engine>,
        handle: Handle,
        mesh: Mesh,
        secrets: Secrets,
        templates: Templates,
        transfers: Transfers,
    ) -> Self {
        Self {
            me,
            facts: Arc::new(facts),
            engine,
            handle,
            transfers,
            state: Arc::default(),
            permits: Limiter::new(OPERATIONS_MAX, OPERATIONS_RESERVED),
            failovers: Limiter::new(OPERATIONS_MAX, OPERATIONS_RESERVED),
            pulls: Limiter::new(PULLS_MAX, PULLS_RESERVED),
            stops: Limiter::new(STOPS_MAX, STOPS_RESERVED),
            rescheduled: Arc::default(),
            listing: Arc::default(),
            leases: Arc::default(),
            mesh,
            secrets,
            templates,
        }
    }

    /// Returns the rendered configs of this node.
    pub(crate) fn templates(&self) -> &Templates {
        &self.templates
    }

    /// Returns the engine.
    pub(crate) fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.engine)
    }

    /// Returns a tracker for the images that this node fetches before a volume moves here.
    pub fn fetches(&self) -> Fetches {
        let runner = self.clone();
        let fetcher = move |image: String| {
            let runner = runner.clone();
            futures::FutureExt::boxed(async move {
                let fetched = runner.ensure_image(&image).await;
                fetched.map_or_else(|error| ImageState::Failed(error.to_string()), |()| ImageState::Present)
            })
        };
        Fetches::new(self.engine(), Arc::new(fetcher))
    }

    /// Returns the container of an instance.
    pub fn container(&self, id: &str) -> Option<String> {
        self.state.lock().expect("the lock is not poisoned").containers.get(id).cloned()
    }

    /// Queues a start, which fetches the image and then creates and starts the container.
    pub fn start(&self, row: InstanceRow, service: Service, is_failover: bool) {
        let id = row.id.clone();
        self.state.lock().expect("the lock is not poisoned").parties.insert(id.clone(), party_of(&service.spec));
        let config = Box::new(InstanceConfig::new(row, service, NodeFacts::clone(&self.facts)));
        self.queue(&id, Operation::Start { config, is_failover });
    }

    /// Registers this node as the owner of each volume of a running instance that has no owner yet.
    pub fn claim(&self, row: InstanceRow, service: Service) {
        let runner = self.clone();
        let request = Arc::new(InstanceConfig::new(row, service, NodeFacts::clone(&self.facts)));
        self.handle.tasks.spawn("volume claim", async move {
            // Retry until the ownership of the volumes is stored in the replicated table. The
            // instance keeps running in the meantime.
            let mut attempts = Attempts::at_most(CLAIMS_MAX, CLAIM_AGAIN);
            while runner.claim_homes(&request).await.is_err() && attempts.again().await {}
        });
    }

    /// Tries to register this node as the owner of an instance's volumes. Returns false if another
    /// node owns one of them.
    async fn claim_homes(&self, request: &Arc<InstanceConfig>) -> Result<bool, VolumeError> {
        let InstanceRow { slot, service_id, .. } = &request.instance;
        let volumes: Arc<dyn Volumes> = self.engine();
        for volume in home::global_volumes(&request.service.spec, service_id) {
            let volume = request.filled(&volume).map_err(HostError::from)?;
            // An emptied folder is still the right place for new data.
            if homes::integrity(&volumes, &volume).await?.known_loss().is_some_and(|loss| loss != DataLoss::Emptied) {
                return Err(VolumeError::Missing { volume });
            }
        }
        let Some(number) = &slot.volume_number() else { return Ok(true) };
        // Claim all volumes with the same timestamp. The earliest claim wins, so if two nodes start
        // this replica at once, one node gets all of its volumes.
        let now = kernel::time::now_ms();
        for kept in home::kept(&request.service.spec, service_id, slot) {
            let engine = Arc::clone(&self.engine);
            let wanted = Arc::clone(request);
            let mount = kept.mount.clone();
            if !blocking(move || engine.keeps(&wanted, &mount)).await? {
                continue;
            }
            let name = request.filled(&kept.volume).map_err(HostError::from)?;
            if !homes::claim(&self.mesh, &volumes, &kept.volume, &name, *number, now).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether the content of one of the instance's volumes is being moved, copied or
    /// imported.
    async fn waits_for_volume(&self, request: &Arc<InstanceConfig>) -> bool {
        let engine = Arc::clone(&self.engine);
        let request = Arc::clone(request);
        let is_busy = move || {
            let InstanceRow { slot, service_id, .. } = &request.instance;
            let kept = home::kept(&request.service.spec, service_id, slot);
            kept.iter().any(|kept| !kept.volume.starts_with('/') && engine.is_volume_busy(&kept.volume))
        };
        tokio::task::spawn_blocking(is_busy).await.unwrap_or(false)
    }

    /// Stops a container.
    pub fn stop(&self, id: String, grace_ms: u64) {
        self.queue(&id, Operation::Stop(grace_ms));
    }

    /// Removes a container.
    pub fn remove(&self, id: String) {
        self.queue(&id, Operation::Remove);
    }

    /// Returns a section of an instance's log.
    pub async fn logs(&self, id: &str, request: LogQuery) -> Result<LogPart, HostError> {
        // An instance without a container has no log.
        let Some(container) = self.container(id) else { return Ok(LogPart::default()) };
        let engine = Arc::clone(&self.engine);
        blocking(move || engine.logs(&container, &request)).await
    }

    /// Reads the containers that change for as long as the node runs, and reports the changes.
    pub(crate) async fn watch(self, activity: Activity) {
        let watcher = self.watch_engine(activity).await;
        let mut first = true;
        let mut listed = Instant::now();
        let mut list_every = Duration::ZERO;
        loop {
            let (missed_events, due) = {
                let state = self.state.lock().expect("the lock is not poisoned");
                (state.missed_events, state.due.values().min().copied())
            };
            let all_due = listed + if missed_events { list_every.min(LIST_AGAIN) } else { list_every };
            let next = due.map_or(all_due, |due| due.min(all_due));
            if next > Instant::now() {
                let _ = tokio::time::timeout_at(next.into(), self.rescheduled.notified()).await;
            } else if all_due > Instant::now() {
                self.list_once(false).await;
            } else {
                let is_listed = self.list_once(true).await.is_some();
                listed = Instant::now();
                list_every = if is_listed && watcher.strong_count() > 0 { LIST_EVERY } else { LIST_AGAIN };
                if is_listed && std::mem::take(&mut first) {
                    self.handle.event(Event::ContainersListed).await;
                }
            }
        }
    }

    /// Lets the engine schedule reads of the containers that change. The result lives as long as
    /// the engine's watcher does.
    async fn watch_engine(&self, activity: Activity) -> Weak<()> {
        let alive = Arc::new(());
        let watcher = Arc::downgrade(&alive);
        let state = Arc::downgrade(&self.state);
        let rescheduled = Arc::clone(&self.rescheduled);
        let changed = move |containers: Option<Vec<String>>| {
            // This moves `alive` into the closure, which the watcher drops when it ends.
            let _owned = &alive;
            let Some(state) = state.upgrade() else { return false };
            activity.note();
            let mut state = state.lock().expect("the lock is not poisoned");
            match containers {
                Some(containers) if containers.is_empty() => return true,
                Some(containers) => containers.into_iter().for_each(|id| state.read_within(id, Duration::ZERO)),
                None => state.missed_events = true,
            }
            rescheduled.notify_one();
            true
        };
        let engine = self.engine();
        if let Err(error) = blocking(move || engine.watch(Box::new(changed))).await {
            warn!("failed to watch the containers, so they are polled: {error}");
        }
        watcher
    }

    /// Records that an operation on an instance has finished, and reads its container. The read
    /// after a failure is delayed, because its report makes the scheduler repeat the operation.
    async fn finished(&self, id: &str, container: String, has_failed: bool) {
        {
            let mut state = self.state.lock().expect("the lock is not poisoned");
            state.act(id);
            state.read_within(container, if has_failed { LIST_AGAIN } else { Duration::ZERO });
        }
        self.list_once(false).await;
        self.rescheduled.notify_one();
    }

    fn queue(&self, id: &str, operation: Operation) {
        let mut state = self.state.lock().expect("the lock is not poisoned");
        let operation = match state.queues.get(id) {
            Some(queue) => match queue.try_send(operation) {
                // Drop the operation if the queue is full. This should not happen (see
                // `QUEUE_MAX`), and the scheduler would repeat the request anyway.
                Ok(()) | Err(mpsc::error::TrySendError::Full(_)) => return,
                Err(mpsc::error::TrySendError::Closed(operation)) => operation,
            },
            None => operation,
        };
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        sender.try_send(operation).expect("a new queue is not full");
        state.queues.insert(id.to_owned(), sender);
        let span = state.spans.entry(id.to_owned()).or_insert_with(Span::current).clone();
        drop(state);
        self.handle.tasks.spawn("instance", self.clone().work(id.to_owned(), receiver).instrument(span));
    }

    async fn work(self, id: String, mut operations: mpsc::Receiver<Operation>) {
        let mut next: Option<Operation> = None;
        loop {
            let operation = {
                let mut state = self.state.lock().expect("the lock is not poisoned");
                match next.take().map_or_else(|| operations.try_recv(), Ok) {
                    Ok(operation) => operation,
                    Err(_) => {
                        state.queues.remove(&id);
                        return;
                    }
                }
            };
            match operation {
                Operation::Start { config, is_failover } => {
                    let permits = if is_failover { &self.failovers } else { &self.permits };
                    if let Err(failure) = self.do_start(&id, *config, permits, &mut operations, &mut next).await {
                        self.send(&id, failure).await;
                    }
                }
                Operation::Stop(grace_ms) => self.do_stop(&id, grace_ms).await,
                Operation::Remove => self.do_remove(&id).await,
            }
        }
    }

    /// Starts an instance. If another operation arrives during the wait for the image or volumes,
    /// abandons the start and stores that operation in `next`.
    async fn do_start(
        &self,
        id: &str,
        request: InstanceConfig,
        permits: &Limiter,
        operations: &mut mpsc::Receiver<Operation>,
        next: &mut Option<Operation>,
    ) -> Result<(), Observed> {
        let mut interrupted = |operation, awaited: &str| {
            *next = operation;
            Err(ended(format!("stopped while waiting for {awaited}")))
        };
        if request.service.spec.withheld_revision().is_some() {
            return Err(ended("the members have withdrawn it from this worker"));
        }
        self.check_pinned(&request).await?;
        let request = Arc::new(request);
        // Fail early if the source directory of a bind mount is missing on this host. This must
        // happen before the replica's volumes are claimed below, because a claim would tie the
        // replica to this node, where it cannot run.
        let engine = Arc::clone(&self.engine);
        let wanted = Arc::clone(&request);
        if let Ok(Some(path)) = host::spawn_blocking(move || engine.missing_source(&wanted)).await {
            return Err(Observed::NoSource { path });
        }
        let engine = Arc::clone(&self.engine);
        let image = request.instance.image.clone();
        let present = host::spawn_blocking(move || engine.has_image(&image)).await.unwrap_or(false);
        if !present {
            self.send(id, Observed::Preparing).await;
            let runner = self.clone();
            let config = Arc::clone(&request);
            // A separate task owns the pull's permit. If this start is abandoned, the pull must
            // count against the limit until it has stopped.
            let fetch = async move { runner.ensure_image_of(&config).await };
            let mut fetched = self.handle.tasks.run("image fetch", fetch.in_current_span());
            let obtained = tokio::select! {
                obtained = &mut fetched => obtained.unwrap_or(Err(ImageError::Ended)),
                operation = operations.recv() => return interrupted(operation, "its image"),
                never = self.announce_progress(id, &request.instance.image) => match never {},
            };
            obtained.map_err(|error| Observed::NoImage { kind: error.kind(), message: error.to_string() })?;
            // This clears the progress from the instance's message.
            self.send(id, Observed::Preparing).await;
        }
        self.add_tag(&request.instance.image, &party_of(&request.service.spec)).await;
        let mut failures = 0;
        loop {
            match self.claim_homes(&request).await {
                Ok(true) if !self.waits_for_volume(&request).await => break,
                // The instance cannot use its volumes yet, so keep waiting. Either a volume is
                // being transferred, its data is missing, or another node has claimed it. In the
                // last two cases the scheduler will cancel this start.
                Ok(_) => {}
                // Recording this node as the owner of the instance's volumes failed. Retry, because
                // the cause may be temporary, such as a full disk.
                Err(_) if failures < CLAIM_FAILURES_MAX => failures += 1,
                Err(error) => return Err(ended(error)),
            }
            let stopped = tokio::time::timeout(CLAIM_AGAIN, operations.recv()).await;
            if let Ok(operation) = stopped {
                return interrupted(operation, "its volumes");
            }
        }
        let files = tokio::select! {
            biased;
            files = self.announced(id, "its secrets and configs", self.secrets.rendered(&request)) => files,
            operation = operations.recv() => return interrupted(operation, "its secrets and configs"),
        };
        let mut files = files.map_err(ended)?;
        let has_templates = files.iter().any(|content| content.file.rendering.is_some());
        let awaited = "the data of its templates";
        tokio::select! {
            biased;
            rendered = self.announced(id, awaited, self.templates.render(&request, &mut files, None)) => {
                rendered.map_err(ended)?;
            }
            operation = operations.recv() => return interrupted(operation, awaited),
        }
        let party = party_of(&request.service.spec);
        let permit = self.announced(id, "other starts on its node", permits.acquire(&party)).await;
        let policy = cluster::project_policies::of_service(&self.mesh, &request.service.spec).await.map_err(ended)?;
        self.send(id, Observed::Starting).await;
        let engine = Arc::clone(&self.engine);
        let config = Arc::clone(&request);
        let refusals = image::store::reserve::refusals();
        let unwanted = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&unwanted);
        let start = move || image::store::reserve::cancellable(flag, || engine.start(&config, &files, &policy));
        let mut start = std::pin::pin!(blocking(start));
        let started = tokio::select! {
            biased;
            started = &mut start => started,
            // Only the unpacking of a project's image ends early. The operation follows the start.
            Some(operation) = operations.recv() => {
                unwanted.store(!matches!(operation, Operation::Start { .. }), Ordering::Relaxed);
                *next = Some(operation);
                start.await
            }
        };
        drop(permit);
        if started.is_err() {
            // The next replica then has space to unpack its image.
            self.evict_images(refusals, &party_of(&request.service.spec)).await;
        }
        match started {
            // The container has started. The scheduler learns its state only from listings of the
            // engine's containers, so record the container and read it right away.
            Ok(container) => {
                self.state
                    .lock()
                    .expect("the lock is not poisoned")
                    .containers
                    .insert(id.to_owned(), container.clone());
                // The volumes exist now. Checking them again records that.
                let _ = self.claim_homes(&request).await;
                self.finished(id, container, false).await;
                if has_templates {
                    self.templates.follow(id).await;
                }
            }
            Err(StartError { kind, cause }) => {
                // Report a missing executable as exit code 127, as `docker run` does.
                let code = (kind == Some(FailureKind::MissingProgram)).then_some(127);
                self.send(id, Observed::Ended { code, message: cause.to_string() }).await;
            }
        }
        Ok(())
    }

    /// Waits for a step of an instance's start, and tells the scheduler if it is slow.
    async fn announced<T>(&self, id: &str, awaited: &'static str, step: impl Future<Output = T>) -> T {
        let mut step = std::pin::pin!(step);
        if let Ok(result) = tokio::time::timeout(Duration::from_millis(SLOW_START_MS), &mut step).await {
            return result;
        }
        self.handle.event(Event::StartWaits { id: id.to_owned(), awaited: awaited.to_owned() }).await;
        step.await
    }

    /// Reads all containers or those that are due, and reports changes to the scheduler. Returns
    /// `None` if the engine failed.
    async fn list_once(&self, is_full: bool) -> Option<()> {
        let _turn = self.listing.lock().await;
        let (listing, due) = {
            let mut state = self.state.lock().expect("the lock is not poisoned");
            let now = Instant::now();
            state.missed_events &= !is_full;
            let due: Vec<String> = state.due.extract_if(|_, due| *due <= now).map(|(id, _)| id).collect();
            (state.begin_listing(), due)
        };
        if due.is_empty() && !is_full {
            return Some(());
        }
        let engine = Arc::clone(&self.engine);
        let me = self.me.clone();
        let Ok(listed) = blocking(move || engine.list(&me, (!is_full).then_some(&due))).await else {
            // The reads that were due are lost, and only a full listing replaces them.
            self.state.lock().expect("the lock is not poisoned").missed_events = true;
            return None;
        };
        let events = self.state.lock().expect("the lock is not poisoned").take(listing, listed, is_full);
        // All logs are read at once, so that many failures delay the next listing only once.
        let lines = events.iter().map(|(id, seen)| async move {
            if matches!(seen, Observed::Ended { code: Some(1..), .. }) { self.last_log(id).await } else { None }
        });
        let lines = futures::future::join_all(lines).await;
        for ((id, seen), line) in events.into_iter().zip(lines) {
            if let Some(line) = line {
                self.handle.event(Event::LastLog { id: id.clone(), line }).await;
            }
            self.handle.event(Event::Container { id, seen }).await;
        }
        Some(())
    }

    /// Returns the end of an instance's output. The report of its exit waits for the result, so a
    /// slow disk gives `None`.
    async fn last_log(&self, id: &str) -> Option<String> {
        const WITHIN: Duration = Duration::from_millis(500);
        let query = LogQuery { tail: 10, since: None, times: false, after: None };
        let part = tokio::time::timeout(WITHIN, self.logs(id, query)).await.ok()?.ok()?;
        scheduler::core::causes::log_excerpt(&part.lines)
    }

    /// Stores an image for `party`. Setting `unwanted` cancels the transfer.
    async fn obtain(&self, image: &str, party: &Party, unwanted: &Arc<AtomicBool>) -> Result<(), ImageError> {
        let is_trusted = images::is_trusted(&self.handle, image).await;
        let project = (!is_trusted).then(|| project_of(party).unwrap_or(UNKNOWN_PROJECT));
        Box::pin(self.transfers.obtain(image, project, unwanted)).await
    }

    /// Returns the party whose share the stop and the removal of an instance use.
    fn party_of_instance(&self, id: &str) -> Party {
        self.state.lock().expect("the lock is not poisoned").parties.get(id).cloned().unwrap_or(Party::Operators)
    }

    async fn do_stop(&self, id: &str, grace_ms: u64) {
        info!(grace_ms, "stopping");
        let Some(container) = self.container(id) else {
            self.send(id, Observed::Ended { code: None, message: String::new() }).await;
            return;
        };
        let permit = self.stops.acquire(&self.party_of_instance(id)).await;
        let engine = Arc::clone(&self.engine);
        let target = container.clone();
        let stopped = blocking(move || engine.stop(&target, grace_ms)).await;
        drop(permit);
        if let Err(error) = &stopped {
            let message = error.to_string();
            warn!("failed to stop: {message}");
            self.handle.event(Event::StopFailed { id: id.to_owned(), message }).await;
            // Forget the container's last reported state, so that the next read reports it as
            // running again. That makes the scheduler repeat the stop.
            self.state.lock().expect("the lock is not poisoned").seen.remove(id);
        }
        self.finished(id, container, stopped.is_err()).await;
    }

    async fn do_remove(&self, id: &str) {
        let party = self.party_of_instance(id);
        let container = {
            let mut state = self.state.lock().expect("the lock is not poisoned");
            state.seen.remove(id);
            state.spans.remove(id);
            state.parties.remove(id);
            let Some(container) = state.containers.remove(id) else { return };
            state.removing.insert(id.to_owned());
            container
        };
        let permit = self.permits.acquire(&party).await;
        let engine = Arc::clone(&self.engine);
        let target = container.clone();
        let removed = blocking(move || engine.stop(&target, 0).and_then(|()| engine.remove(&target))).await;
        drop(permit);
        match &removed {
            Ok(()) => info!("removed"),
            Err(error) => warn!("failed to remove: {error}"),
        }
        self.finished(id, container, removed.is_err()).await;
    }

    async fn send(&self, id: &str, seen: Observed) {
        if matches!(seen, Observed::Ended { .. } | Observed::NoImage { .. } | Observed::NoSource { .. }) {
            self.state.lock().expect("the lock is not poisoned").seen.insert(id.to_owned(), seen.clone());
        }
        self.handle.event(Event::Container { id: id.to_owned(), seen }).await;
    }
}

/// Returns the party whose share a service uses.
fn party_of(spec: &ServiceSpec) -> Party {
    spec.project().map_or(Party::Operators, |project| Party::Project(project.to_owned()))
}

/// Returns the project whose limits apply to the images of `party`.
fn project_of(party: &Party) -> Option<&str> {
    match party {
        Party::Operators => None,
        Party::Project(name) => Some(name),
        Party::Readers | Party::Unknown => Some(UNKNOWN_PROJECT),
    }
}

/// Describes an instance that ended without an exit code.
fn ended(reason: impl ToString) -> Observed {
    Observed::Ended { code: None, message: reason.to_string() }
}
#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    fn running(id: &str) -> (String, String, Observed) {
        let seen = Observed::Running {
            container: format!("c{id}"),
            health: Default::default(),
            addresses: vec![],
            details: Default::default(),
        };
        (id.to_owned(), format!("c{id}"), seen)
    }

    fn listing(replicas: Vec<(String, String, Observed)>) -> Listing {
        Listing { replicas, ..Listing::default() }
    }

    #[test]
    fn reading_only_the_changed_containers_reports_the_same_as_reading_all() {
        // Each pair of bits is the state of one container. All sequences of three steps are tried.
        let replica = |world: u32, number: u32| {
            let (id, container, seen) = running(&number.to_string());
            let states = [None, Some(Observed::Starting), Some(seen), Some(ended("exit"))];
            states[(world >> (2 * number) & 3) as usize].clone().map(|seen| (id, container, seen))
        };
        for worlds in 0..1 << 12 {
            let mut full = State::default();
            let mut partial = State::default();
            let mut before = 0;
            for (step, world) in (1..).zip([worlds & 15, worlds >> 4 & 15, worlds >> 8]) {
                let mut some = Listing::default();
                for number in (0..2).filter(|number| replica(world, *number) != replica(before, *number)) {
                    match replica(world, number) {
                        Some(replica) => some.replicas.push(replica),
                        None => some.gone.push(format!("c{number}")),
                    }
                }
                let all = listing((0..2).filter_map(|number| replica(world, number)).collect());
                assert_eq!(partial.take(step, some, false), full.take(step, all, true), "{worlds:03x}");
                before = world;
            }
        }
    }

    #[test]
    fn listing_that_overlaps_an_operation_is_ignored_for_that_instance() {
        let mut state = State::default();
        let first = state.begin_listing();
        assert_eq!(state.take(first, listing(vec![running("a"), running("b")]), true).len(), 2);
        // Simulate a race: after the second container listing has begun, instance `a` is removed
        // and instance `b` is started.
        let second = state.begin_listing();
        state.act("a");
        state.act("b");
        assert_eq!(state.take(second, listing(vec![running("a")]), true), []);
        // A listing that begins after those operations is up to date, so its result is applied.
        let third = state.begin_listing();
        let events = state.take(third, listing(vec![running("b")]), true);
        assert!(matches!(events.as_slice(), [(id, Observed::Ended { .. })] if id == "a"), "{events:?}");
    }

    #[test]
    fn a_found_container_counts_for_its_project() {
        let mut state = State::default();
        let projects = [("a".to_owned(), "shop".to_owned())].into();
        state.take(1, Listing { projects, ..listing(vec![running("a"), running("b")]) }, true);
        assert_eq!(Vec::from_iter(state.parties), [("a".to_owned(), Party::named("project:shop"))]);
    }

    #[tokio::test]
    async fn slow_stops_of_a_project_delay_only_its_own() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = testnode::bare_node(folder.path()).await;
        let secrets = secrets::start(&mut node).await.unwrap();
        let locks = cluster::locks::start(&mut node).await.unwrap();
        let templates = Templates::start(&node, locks).await.unwrap();
        let registry = images::registry::start(&mut node).await.unwrap();
        let transfers = Transfers::start(&mut node, registry).await.unwrap();
        let facts = NodeFacts::default();
        let runner = Runner::new(node.me, facts, node.engine, node.handle, node.mesh, secrets, templates, transfers);
        let projects = ["shop", "bank"].map(|name| (name.to_owned(), name.to_owned())).into();
        let found = Listing { projects, ..listing(vec![running("shop"), running("bank")]) };
        runner.state.lock().unwrap().take(1, found, true);

        let shop = Party::named("project:shop");
        let mut slow: Vec<_> = std::iter::from_fn(|| runner.stops.try_acquire(&shop)).collect();
        let mut waiting = std::pin::pin!(runner.do_stop("shop", 0));
        assert!(waiting.as_mut().now_or_never().is_none());
        let within = Duration::from_secs(20);
        tokio::time::timeout(within, runner.do_stop("bank", 0)).await.expect("another project has a slot");
        drop(slow.pop());
        assert!(runner.stops.try_acquire(&shop).is_none(), "the waiting stop takes the project's free slot");
        tokio::time::timeout(within, waiting).await.expect("the stop has its turn");
    }
}
