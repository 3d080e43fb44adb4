//! Runs mirror policies, the rules for periodically copying images between repositories, and
//! publishes their status to the mesh.
//!
//! [`schedule`] decides when this node should run a policy. The engine copies the images.

mod health;
pub mod ledger;
pub(crate) mod logins;
mod schedule;

use base::Clock;
use base::controller::{Controller, Failure, Next, Turn};
use base::journal::{self, Subject};
use base::tables::{Format, Ids, Owner, Record, Table, owned_id, require, split_owned_id};
use cluster::Handle;
use host::blocking;
use host::error::HostError;
use host::traits::{Images, MirrorRun};
use image::progress::Tally;
use image::remote::config::Loopback;
use p2p::Mesh;
use p2p::mesh::Error;
use schedule::{REPORT_INTERVAL_MS, Seen, gives_way, pause, runs_on_push, turn};
use scheduler::core::Core;
use secrets::Secrets;
use service::mirror::{Policy, Report, State, VERSION};
use service::{Ms, Node, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;

/// Interval for checking whether any mirror is due to run.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of mirror jobs that run at once on one node. Each job has its own registry
/// connections and bandwidth limit.
const RUNS_MAX: usize = 4;
/// If a mirror job takes longer than this, the node publishes it as running, so that other nodes do
/// not start the same job.
const PUBLISH_AFTER: Duration = Duration::from_secs(2);
/// The interval at which such a job publishes its progress, if that has changed.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Maximum number of repositories with a pending push notification.
const PUSHES_MAX: usize = 256;

/// The mirror policies, by name.
pub static POLICIES: Record<Policy> = Record {
    table: Table::MIRROR_POLICY,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, policy| {
        require((1..=VERSION).contains(&policy.v) && policy.name == id, "it has another version or name")
    },
    owner: Owner::User,
};
/// The status of each node's last run, by `NODE/POLICY-ID`.
static STATES: Record<State> = Record {
    table: Table::MIRROR_STATE,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Node,
};

/// Push notifications from registries that have not been handled yet.
#[derive(Debug)]
pub struct Pushes {
    repositories: Mutex<BTreeSet<String>>,
    count: watch::Sender<u64>,
}

impl Pushes {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { repositories: Mutex::default(), count: watch::Sender::new(0) })
    }

    /// Records a push to a repository and wakes the mirror tasks.
    pub fn notify(&self, repository: &str) {
        let mut repositories = self.repositories.lock().expect("the lock is not poisoned");
        if repositories.len() < PUSHES_MAX {
            repositories.insert(repository.to_owned());
        }
        drop(repositories);
        self.count.send_modify(|count| *count += 1);
    }

    fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.repositories.lock().expect("the lock is not poisoned"))
    }
}

/// The node components that mirrors use.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) mesh: Mesh,
    pub(crate) images: Arc<dyn Images>,
    pub(crate) secrets: Secrets,
    /// The way to the mesh's own registry.
    pub(crate) loopback: Arc<OnceLock<Loopback>>,
    pub(crate) site: String,
    pub(crate) handle: Handle,
    pub(crate) clock: Clock,
    pub(crate) me: NodeId,
    pub(crate) pushes: Arc<Pushes>,
}

/// The reason why a job ends early.
#[derive(Debug, Clone, Copy)]
enum Stop {
    Removed,
    /// Another node runs the same policy.
    GaveWay,
}

/// Runs each mirror policy whenever it is this node's turn. Its maps are keyed by policy id.
pub(crate) struct Runner {
    context: Context,
    permits: Arc<Semaphore>,
    /// The time at which this node learned of each policy.
    since: BTreeMap<String, Ms>,
    seen: BTreeMap<(NodeId, String), Seen>,
    /// The jobs on this node. Setting a job's reason cancels it.
    running: BTreeMap<String, (AbortHandle, Arc<OnceLock<Stop>>)>,
    /// The policies that should run early, because an image was pushed to their source.
    triggered: BTreeSet<String>,
}

impl Runner {
    /// Runs the passes, and never returns.
    pub(crate) async fn run(mut self, mut controller: Controller) {
        controller.on_record(&self.context.mesh, &POLICIES).on(self.context.pushes.count.subscribe());
        loop {
            let turn = controller.next().await;
            controller.done(self.pass(&turn).await);
        }
    }

    async fn pass(&mut self, turn: &Turn) -> Result<Next, Failure> {
        // This comes before the read, so that the states include the result of each ended job.
        self.running.retain(|_, (task, _)| !task.is_finished());
        let Context { mesh, images, site, clock, pushes, .. } = &self.context;
        let repositories = pushes.take();
        let policies = POLICIES.values(mesh).await?;
        images.use_mirrors(site, &policies);
        let states = read_states(mesh).await?;
        turn.report(health::symptoms(mesh, &policies, &states).await?);
        let now = clock.now();
        note_changes(&mut self.seen, states, now);
        self.forget_removed(&policies);
        for policy in &policies {
            if repositories.iter().any(|repository| policy.reads(repository)) {
                self.triggered.insert(policy.id.clone());
            }
            self.start_if_due(policy, now).await;
        }
        // The status of a removed policy must still be deleted.
        let has_state = self.seen.keys().any(|(node, _)| *node == self.context.me);
        let is_idle = policies.is_empty() && !has_state && self.running.is_empty();
        Ok(if is_idle { Next::OnWake } else { Next::Within(POLL_EVERY) })
    }

    pub(crate) fn new(context: Context) -> Self {
        let (since, seen, running, triggered) = Default::default();
        Self { context, permits: Arc::new(Semaphore::new(RUNS_MAX)), since, seen, running, triggered }
    }

    async fn start_if_due(&mut self, policy: &Policy, now: Ms) {
        let known = *self.since.entry(policy.id.clone()).or_insert(now);
        let states = self.seen.iter().filter(|((_, id), _)| *id == policy.id);
        let mut of_policy: BTreeMap<NodeId, Seen> =
            states.map(|((node, _), seen)| (node.clone(), seen.clone())).collect();
        let me = self.context.me.clone();
        let of = policy.clone();
        let is_triggered = self.triggered.contains(&policy.id);
        let own = of_policy.get(&me).map(|seen| seen.state.clone()).unwrap_or_default();
        let stop = self.running.get(&policy.id).map(|(_, stop)| Arc::clone(stop));
        let query = move |core: &Core, _| {
            of_policy.retain(|node, _| core.is_trusted(node));
            if let Some(stop) = stop.filter(|_| gives_way(&me, core.nodes(), &of_policy, now)) {
                let _ = stop.set(Stop::GaveWay);
            }
            // Compute when this node should run the mirror job. It runs at once if an image was
            // just pushed and this node is responsible for the job. Otherwise it follows the
            // schedule. A node whose table may be outdated runs nothing, because the policy
            // may be gone, or another node may be running the job.
            let places = |node: &&Node| core.is_trusted(&node.id);
            if is_triggered && core.is_current() && runs_on_push(&of, &me, core.nodes().filter(places), &of_policy) {
                return Some(0);
            }
            core.is_current().then(|| turn(&of, &me, core.nodes().filter(places), &of_policy, known)).flatten()
        };
        let Some(due) = self.context.handle.query(query).await.flatten() else { return };
        let starts = due <= now && !self.running.contains_key(&policy.id);
        // Forget the push notification if the mirror job starts now, or if another node is
        // responsible for it. Keep it while the job is still running on any node, because that
        // run may have missed the push, and while this node has no turn, as during its startup.
        if starts || due != 0 {
            self.triggered.remove(&policy.id);
        }
        if starts {
            let stop = Arc::default();
            let job = run(self.context.clone(), policy.clone(), own, Arc::clone(&self.permits), Arc::clone(&stop));
            self.running.insert(policy.id.clone(), (self.context.handle.tasks.spawn("mirror run", job), stop));
        }
    }

    /// Cancels the jobs of removed policies, and then deletes their status and their ledgers.
    fn forget_removed(&mut self, policies: &[Policy]) {
        let exists = |id: &String| policies.iter().any(|policy| policy.id == *id);
        self.since.retain(|id, _| exists(id));
        self.triggered.retain(exists);
        for (_, (_, stop)) in self.running.iter().filter(|(id, _)| !exists(id)) {
            let _ = stop.set(Stop::Removed);
        }
        for (node, id) in self.seen.keys() {
            if *node == self.context.me && !exists(id) && !self.running.contains_key(id) {
                let mesh = self.context.mesh.clone();
                let deletion = STATES.delete(&owned_id(node, id));
                let ledger = ledger::Rows::new(&mesh, id);
                let forget = async move { drop(futures::join!(deletion.apply(&mesh), ledger.clear())) };
                self.context.handle.tasks.spawn("mirror state", forget);
            }
        }
    }
}

/// Returns the mirror status records that the nodes have published.
pub async fn read_states(mesh: &Mesh) -> Result<Vec<(NodeId, State)>, Error> {
    let states = STATES.list(mesh).await?.into_iter();
    Ok(states.filter_map(|(id, state)| Some((NodeId::new(split_owned_id(&id)?.0), state))).collect())
}

/// Updates `seen` with the current mirror status records. New and changed records get the local
/// timestamp `now`, and deleted records are removed.
fn note_changes(seen: &mut BTreeMap<(NodeId, String), Seen>, states: Vec<(NodeId, State)>, now: Ms) {
    let mut present = BTreeSet::new();
    for (node, state) in states {
        let key = (node, state.policy_id.clone());
        present.insert(key.clone());
        if seen.get(&key).is_none_or(|known| known.state != state) {
            seen.insert(key, Seen { state, at: now });
        }
    }
    seen.retain(|key, _| present.contains(key));
}

/// Copies the images of a policy, until `stop` is set.
async fn copy(
    context: &Context,
    policy: Policy,
    stop: Arc<OnceLock<Stop>>,
    tally: Arc<Tally>,
) -> Result<Report, HostError> {
    let logins = logins::read(&context.secrets, &policy).await.map_err(HostError::of)?;
    let own = logins::own(&context.mesh, context.loopback.get(), &policy).await.map_err(HostError::of)?;
    let ledger = ledger::Rows::new(&context.mesh, &policy.id);
    let images = Arc::clone(&context.images);
    blocking(move || {
        let run = MirrorRun { policy: &policy, logins, own, ledger: &ledger, progress: &*tally };
        images.mirror(&run, &|| stop.get().is_some())
    })
    .await
}

/// Runs a policy once and publishes the result.
async fn run(context: Context, policy: Policy, before: State, permits: Arc<Semaphore>, stop: Arc<OnceLock<Stop>>) {
    let mut pushed = context.pushes.count.subscribe();
    let permit = permits.acquire().await;
    if stop.get().is_some() {
        return;
    }
    let mut state = State {
        v: 1,
        policy_id: policy.id.clone(),
        name: policy.name.clone(),
        running: true,
        began_ms: context.clock.unix_ms(),
        bytes_total: before.bytes_total,
        saved_total: before.saved_total,
        changed_ms: before.changed_ms,
        succeeded_ms: before.succeeded_ms,
        extra: before.extra.clone(),
        // Copy the report and error of the previous run into the new status, so that users still
        // see them until this run finishes.
        report: before.report.clone(),
        error: before.error.clone(),
        ..State::default()
    };
    let tally = Arc::new(Tally::default());
    let mut work = std::pin::pin!(copy(&context, policy.clone(), Arc::clone(&stop), Arc::clone(&tally)));
    let mut period = PUBLISH_AFTER;
    let done = loop {
        let since = tokio::time::Instant::now();
        if let Ok(done) = tokio::time::timeout(period, &mut work).await {
            break done;
        }
        let progress = Some(state.progress.unwrap_or_default().after(since.elapsed(), tally.bytes()));
        if std::mem::replace(&mut state.progress, progress) != progress {
            publish(&context, &state).await;
        }
        period = PROGRESS_EVERY;
    };
    state.progress = None;
    drop(permit);
    if let Some(stop) = stop.get() {
        let Policy { name, from, to, .. } = &policy;
        let reason = match stop {
            Stop::Removed => "the mirror was removed",
            Stop::GaveWay => {
                // A run that was cut short is no result, so the previous one stays the last.
                let previous = State { running: false, progress: None, began_ms: before.began_ms, ..state };
                publish(&context, &State { ended_ms: before.ended_ms, ..previous }).await;
                "another node runs the mirror too"
            }
        };
        journal::note("mirror", Subject::Mirror(name), &format!("{reason}: stopped copying from {from} to {to}"));
        return;
    }
    state.running = false;
    state.ended_ms = context.clock.unix_ms();
    (state.report, state.error) = Default::default();
    match done {
        Ok(report) => {
            if report.failed > 0 && report.failed == report.tags {
                state.error = report.reasons.first().cloned().unwrap_or_default();
            }
            state.report = report;
        }
        Err(error) => state.error = error.to_string(),
    }
    if state.error.is_empty() && state.report.failed == 0 {
        state.succeeded_ms = state.began_ms;
    }
    state.bytes_total += state.report.bytes;
    state.saved_total += state.report.saved;
    if state.report.copied == 0 {
        state.report.whole.clone_from(&before.report.whole);
    }
    let has_changed = state.report.copied + state.report.deleted > 0;
    if has_changed || state.changed_ms == 0 {
        state.changed_ms = state.ended_ms;
    }
    let news = has_changed || state.error != before.error || state.report.reasons != before.report.reasons;
    if state.report.copied > 0 {
        let Policy { from, to, .. } = &policy;
        let tags = if state.report.copied == 1 { "tag" } else { "tags" };
        let text = format!("{} {tags}, {} bytes from {from} to {to}", state.report.copied, state.report.bytes);
        journal::note("mirror", Subject::Mirror(&policy.name), &text);
    }
    for reason in state.report.reasons.iter().chain([&state.error]).filter(|reason| !reason.is_empty() && news) {
        journal::fault("mirror", Subject::Mirror(&policy.name), &format!("failed: {reason}"));
    }
    // Publish the mirror's status periodically even if it is unchanged. Otherwise other nodes would
    // assume that this node has stopped running the mirror, and take over.
    let old = before.running || before.v == 0 || state.ended_ms.saturating_sub(before.ended_ms) >= REPORT_INTERVAL_MS;
    if news || old || state.ended_ms.saturating_sub(state.began_ms) >= 2_000 {
        publish(&context, &state).await;
    }
    // Wait before marking the mirror job as finished. Its next run is scheduled from the last
    // published status. If this run published none, the job would otherwise be due again at once
    // and run in a busy loop.
    let pause = pause(&policy, &state).min(REPORT_INTERVAL_MS);
    let _ = tokio::time::timeout(Duration::from_millis(pause), pushed.changed()).await;
}

/// Queues the write of a status, and does not wait for its replication.
async fn publish(context: &Context, state: &State) {
    drop(STATES.put(&owned_id(&context.me, &state.policy_id), state).begin(&context.mesh).await);
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::controller::Controllers;
    use cluster::Input;
    use p2p::supervisor::Spawner;
    use scheduler::core::{Config, Event};
    use service::{NodeFacts, NodeLiveness};
    use std::sync::atomic::Ordering;
    use testnode::idle::Idle;

    async fn eventually(what: impl Fn() -> bool) {
        let wait = async {
            while !what() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.expect("the condition holds within 60 s");
    }

    /// Returns the context of a lone node that settles after it has answered its first query.
    async fn starting_node(folder: &std::path::Path) -> (Context, Arc<Idle>) {
        let config = p2p::mesh::Config {
            dir: folder.join("mesh"),
            listen: vec!["127.0.0.1:0".to_owned()],
            ..p2p::mesh::Config::default()
        };
        let mesh = Mesh::start(config).await.unwrap();
        let clock = Clock::start();
        let me = NodeId::new(mesh.id());
        let mut core = Core::new(Config { me: me.clone(), seed: 1 }, clock.now());
        let alive = Event::Member { node: me.clone(), liveness: NodeLiveness::Alive };
        let facts = Event::Facts(me.clone(), NodeFacts { v: 1, ..NodeFacts::default() });
        let mut startup = vec![alive, facts, Event::TablesRead, Event::ContainersListed];
        let (inputs, mut receiver) = tokio::sync::mpsc::channel(16);
        tokio::spawn(async move {
            while let Some(input) = receiver.recv().await {
                if let Input::Query(query) = input {
                    query(&core, clock.now());
                    for event in std::mem::take(&mut startup) {
                        core.handle(clock.now(), event);
                    }
                    while core.poll_action().is_some() {}
                }
            }
        });
        let idle = Arc::new(Idle::default());
        let images: Arc<dyn Images> = Arc::<Idle>::clone(&idle);
        let handle =
            Handle { inputs, tasks: Spawner::default(), version: Default::default(), barrier: Default::default() };
        let secrets = Secrets::start(&mesh, folder).await.unwrap();
        let site = String::new();
        let pushes = Pushes::new();
        (Context { mesh, images, secrets, loopback: Arc::default(), site, handle, clock, me, pushes }, idle)
    }

    #[tokio::test]
    async fn a_push_during_startup_runs_the_mirror_once_the_node_has_settled() {
        let folder = tempfile::tempdir().unwrap();
        let (context, idle) = starting_node(folder.path()).await;
        let policy = Policy {
            v: 1,
            id: "p".to_owned(),
            name: "web".to_owned(),
            from: "a.example:5000/shop/web".to_owned(),
            to: "b.example:5000/shop/web".to_owned(),
            every_ms: 3_600_000,
            ..Policy::default()
        };
        POLICIES.put("web", &policy).apply(&context.mesh).await.unwrap();
        // The status of an earlier run puts the next scheduled run an hour ahead.
        let state = State { v: 1, policy_id: policy.id, ..State::default() };
        publish(&context, &state).await;
        context.pushes.notify("shop/web");
        tokio::spawn(Runner::new(context.clone()).run(Controllers::default().add("mirror")));
        eventually(|| idle.copying.load(Ordering::SeqCst) == 1).await;
        // The runtime cannot shut down until the copy has ended.
        POLICIES.delete("web").apply(&context.mesh).await.unwrap();
        eventually(|| idle.copying.load(Ordering::SeqCst) == 0).await;
    }

    #[tokio::test]
    async fn removing_a_mirror_cancels_its_run() {
        let folder = tempfile::tempdir().unwrap();
        let (context, idle) = starting_node(folder.path()).await;
        let mesh = context.mesh.clone();
        tokio::spawn(Runner::new(context).run(Controllers::default().add("mirror")));
        let policy = Policy { v: 1, id: "p".to_owned(), name: "web".to_owned(), every_ms: 1_000, ..Policy::default() };
        POLICIES.put("web", &policy).apply(&mesh).await.unwrap();
        let copying = || idle.copying.load(Ordering::SeqCst);
        eventually(|| copying() == 1).await;
        POLICIES.delete("web").apply(&mesh).await.unwrap();
        eventually(|| copying() == 0).await;
    }

    #[test]
    fn state_rows_are_timestamped_when_they_change() {
        let state = |ended_ms| State { policy_id: "p".to_owned(), ended_ms, ..State::default() };
        let mut seen = BTreeMap::new();
        let key = (NodeId::from("a"), "p".to_owned());
        note_changes(&mut seen, vec![("a".into(), state(1))], 10);
        note_changes(&mut seen, vec![("a".into(), state(1))], 20);
        assert_eq!(seen[&key].at, 10);
        note_changes(&mut seen, vec![("a".into(), state(2))], 30);
        assert_eq!(seen[&key].at, 30);
        note_changes(&mut seen, vec![], 40);
        assert!(seen.is_empty());
    }
}
