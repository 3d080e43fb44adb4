//! Runs mirror policies, the rules for periodically copying images between repositories, and
//! publishes their status to the mesh.
//!
//! [`scheduler::mirror`] decides when this node should run a policy. The engine copies the images.

pub(super) mod health;
mod ledger;
pub(crate) mod logins;

use crate::error::HostError;
use crate::host::traits::{Images, MirrorRun};
use crate::journal::{self, Subject};
use crate::secrets::Secrets;
use crate::{Clock, Handle, blocking};
use image::remote::config::Loopback;
use p2p::Mesh;
use p2p::table::{Body, Key, Table};
use scheduler::core::Core;
use scheduler::mirror::{Policy, REPORT_INTERVAL_MS, Report, Seen, State, pause, runs_on_push, turn};
use service::{Ms, Node, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

/// Interval for checking whether any mirror is due to run.
const POLL_EVERY: Duration = Duration::from_secs(1);
/// Maximum number of mirror jobs that run at once on one node. Each job has its own registry
/// connections and bandwidth limit.
const RUNS_MAX: usize = 4;
/// If a mirror job takes longer than this, the node publishes it as running, so that other nodes do
/// not start the same job.
const PUBLISH_AFTER: Duration = Duration::from_secs(2);

/// Maximum number of repositories with a pending push notification.
const PUSHES_MAX: usize = 256;

/// Push notifications from registries that have not been handled yet.
#[derive(Debug)]
pub(crate) struct Pushes {
    repositories: Mutex<BTreeSet<String>>,
    count: watch::Sender<u64>,
}

impl Pushes {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self { repositories: Mutex::default(), count: watch::Sender::new(0) })
    }

    /// Records a push to a repository and wakes the mirror tasks.
    pub(crate) fn notify(&self, repository: &str) {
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

/// The mirror jobs running on this node, by policy id. Setting a job's flag cancels it.
type Running = BTreeMap<String, Arc<AtomicBool>>;

/// The node components used by [`follow`], the task that runs image mirrors.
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

/// Runs each mirror policy whenever it is this node's turn, until the node stops.
pub(crate) async fn follow(context: Context) {
    let Ok(mut changes) = context.mesh.watch(Table::MIRROR_POLICY).await else { return };
    let mut since: BTreeMap<String, Ms> = BTreeMap::new();
    let mut seen: BTreeMap<(NodeId, String), Seen> = BTreeMap::new();
    let running: Arc<Mutex<Running>> = Arc::default();
    let permits = Arc::new(Semaphore::new(RUNS_MAX));
    let mut pushed = context.pushes.count.subscribe();
    // The ids of mirror policies that should run early because an image was pushed to their source
    // repository.
    let mut triggered: BTreeSet<String> = BTreeSet::new();
    loop {
        pushed.mark_unchanged();
        let repositories = context.pushes.take();
        let Some(policies) = policies(&context.mesh).await else { return };
        context.images.use_mirrors(&context.site, &policies);
        let now = context.clock.now();
        since.retain(|id, _| policies.iter().any(|policy| policy.id == *id));
        let Some(states) = read_states(&context.mesh).await else { return };
        let news = |policy: &&Policy| repositories.iter().any(|repository| policy.reads(repository));
        triggered.extend(policies.iter().filter(news).map(|policy| policy.id.clone()));
        triggered.retain(|id| policies.iter().any(|policy| policy.id == *id));
        note_changes(&mut seen, states, now);
        end_unwanted(&policies, &running);
        forget(&context, &policies, &seen, &running).await;
        for policy in &policies {
            let known = *since.entry(policy.id.clone()).or_insert(now);
            let mut of_policy: BTreeMap<NodeId, Seen> = seen
                .iter()
                .filter(|((_, id), _)| *id == policy.id)
                .map(|((node, _), seen)| (node.clone(), seen.clone()))
                .collect();
            let me = context.me.clone();
            let of = policy.clone();
            let is_triggered = triggered.contains(&policy.id);
            let own = of_policy.get(&context.me).map(|seen| seen.state.clone());
            let query = move |core: &Core, _| {
                of_policy.retain(|node, _| core.is_trusted(node));
                // Compute when this node should run the mirror job. It runs at once if an image was
                // just pushed and this node is responsible for the job. Otherwise it follows the
                // schedule. A node whose table may be outdated runs nothing, because the policy
                // may be gone, or another node may be running the job.
                let places = |node: &&Node| core.is_trusted(&node.id);
                if is_triggered && core.is_current() && runs_on_push(&of, &me, core.nodes().filter(places), &of_policy)
                {
                    return Some(0);
                }
                core.is_current().then(|| turn(&of, &me, core.nodes().filter(places), &of_policy, known)).flatten()
            };
            let Some(due) = context.handle.query(query).await else { return };
            let unwanted = Arc::new(AtomicBool::new(false));
            let free = {
                let mut running = running.lock().expect("the lock is not poisoned");
                let free = due.is_some_and(|at| at <= now) && !running.contains_key(&policy.id);
                if free {
                    running.insert(policy.id.clone(), Arc::clone(&unwanted));
                }
                free
            };
            // Forget the push notification if the mirror job starts now, or if another node is
            // responsible for it. Keep it while the job is still running on any node, because that
            // run may have missed the push, and while this node has no turn, as during its startup.
            if free || due.is_some_and(|at| at != 0) {
                triggered.remove(&policy.id);
            }
            if free {
                let context = context.clone();
                let policy = policy.clone();
                let running = Arc::clone(&running);
                let permits = Arc::clone(&permits);
                let tasks = context.handle.tasks.clone();
                tasks.spawn("mirror run", async move {
                    run(&context, &policy, own.unwrap_or_default(), &permits, &unwanted).await;
                    running.lock().expect("the lock is not poisoned").remove(&policy.id);
                });
            }
        }
        // Stop polling and sleep until a mirror policy is added, but only if there is nothing to
        // do: no policies, no running jobs, and no status records of removed policies that this
        // node must delete.
        let has_state = seen.keys().any(|(node, _)| *node == context.me);
        if policies.is_empty() && !has_state && running.lock().expect("the lock is not poisoned").is_empty() {
            if changes.recv().await.is_none() {
                return;
            }
        } else {
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                _ = pushed.changed() => {}
                () = tokio::time::sleep(POLL_EVERY) => {}
            }
        }
    }
}

/// Reads all valid mirror policies from the replicated table, and flags invalid entries as
/// quarantined. Returns `None` if the node is shutting down.
pub(crate) async fn policies(mesh: &Mesh) -> Option<Vec<Policy>> {
    let mut policies = Vec::new();
    for row in mesh.rows_with(Table::MIRROR_POLICY, "", true).await.ok()?.into_iter().filter(|row| !row.deleted) {
        match row.body.parse::<Policy>() {
            Ok(policy) if (1..=scheduler::mirror::VERSION).contains(&policy.v) && policy.name == row.key.id => {
                policies.push(policy)
            }
            Ok(policy) => {
                let reason = format!("the row of {} names {} and has version {}", row.key.id, policy.name, policy.v);
                let _ = mesh.quarantine(row.key, reason).await;
            }
            Err(error) => {
                let _ = mesh.quarantine(row.key, error.to_string()).await;
            }
        }
    }
    Some(policies)
}

/// Returns the mirror status records that the nodes have published, or `None` if this node is
/// shutting down.
pub(crate) async fn read_states(mesh: &Mesh) -> Option<Vec<(NodeId, State)>> {
    let rows = mesh.rows_with(Table::MIRROR_STATE, "", true).await.ok()?;
    let live = rows.into_iter().filter(|row| !row.deleted);
    Some(live.filter_map(|row| Some((NodeId::new(row.key.owner()?), row.body.parse::<State>().ok()?))).collect())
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

/// Cancels running mirror jobs whose policy has been removed.
fn end_unwanted(policies: &[Policy], running: &Mutex<Running>) {
    for (id, unwanted) in running.lock().expect("the lock is not poisoned").iter() {
        if !policies.iter().any(|policy| policy.id == *id) {
            unwanted.store(true, Ordering::Relaxed);
        }
    }
}

/// Deletes this node's status records of policies that no longer exist, and their ledgers.
async fn forget(
    context: &Context,
    policies: &[Policy],
    seen: &BTreeMap<(NodeId, String), Seen>,
    running: &Mutex<Running>,
) {
    let is_gone = |id: &String| {
        !policies.iter().any(|policy| policy.id == *id)
            && !running.lock().expect("the lock is not poisoned").contains_key(id)
    };
    let gone: Vec<String> =
        seen.keys().filter(|(node, id)| *node == context.me && is_gone(id)).map(|(_, id)| id.clone()).collect();
    for id in gone {
        let key = Key::owned(Table::MIRROR_STATE, context.me.parse().expect("the mesh's own id"), &id);
        let mesh = context.mesh.clone();
        context.handle.tasks.spawn("mirror state", async move {
            let ledger = ledger::Rows::new(&mesh, &id);
            let _ = futures::join!(mesh.delete(key, None), ledger.clear());
        });
    }
}

/// Copies the images of a policy, until `unwanted` is set.
async fn copy(context: &Context, policy: Policy, unwanted: Arc<AtomicBool>) -> Result<Report, HostError> {
    let logins = logins::read(&context.secrets, &policy).await.map_err(HostError::of)?;
    let own = logins::own(&context.mesh, context.loopback.get(), &policy).await.map_err(HostError::of)?;
    let ledger = ledger::Rows::new(&context.mesh, &policy.id);
    let images = Arc::clone(&context.images);
    blocking(move || {
        images
            .mirror(&MirrorRun { policy: &policy, logins, own, ledger: &ledger }, &|| unwanted.load(Ordering::Relaxed))
    })
    .await
}

/// Runs a policy once and publishes the result.
async fn run(context: &Context, policy: &Policy, before: State, permits: &Semaphore, unwanted: &Arc<AtomicBool>) {
    let mut pushed = context.pushes.count.subscribe();
    let permit = permits.acquire().await;
    let ended = || unwanted.load(Ordering::Relaxed);
    if ended() {
        return;
    }
    let mut state = State {
        v: 1,
        policy_id: policy.id.clone(),
        name: policy.name.clone(),
        running: true,
        began_ms: context.clock.unix_ms(),
        bytes_total: before.bytes_total,
        changed_ms: before.changed_ms,
        succeeded_ms: before.succeeded_ms,
        extra: before.extra.clone(),
        // Copy the report and error of the previous run into the new status, so that users still
        // see them until this run finishes.
        report: before.report.clone(),
        error: before.error.clone(),
        ..State::default()
    };
    let mut work = std::pin::pin!(copy(context, policy.clone(), Arc::clone(unwanted)));
    let done = tokio::select! {
        done = &mut work => done,
        () = tokio::time::sleep(PUBLISH_AFTER) => {
            publish(context, &state).await;
            work.await
        }
    };
    drop(permit);
    if ended() {
        let Policy { name, from, to, .. } = policy;
        journal::note(
            "mirror",
            Subject::Mirror(name),
            &format!("the mirror was removed: stopped copying from {from} to {to}"),
        );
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
    let has_changed = state.report.copied + state.report.deleted > 0;
    if has_changed || state.changed_ms == 0 {
        state.changed_ms = state.ended_ms;
    }
    let news = has_changed || state.error != before.error || state.report.reasons != before.report.reasons;
    if state.report.copied > 0 {
        let Policy { from, to, .. } = policy;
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
        publish(context, &state).await;
    }
    // Wait before marking the mirror job as finished. Its next run is scheduled from the last
    // published status. If this run published none, the job would otherwise be due again at once
    // and run in a busy loop.
    let pause = pause(policy, &state).min(REPORT_INTERVAL_MS);
    tokio::select! {
        () = tokio::time::sleep(Duration::from_millis(pause)) => {}
        _ = pushed.changed() => {}
    }
}

async fn publish(context: &Context, state: &State) {
    let key = Key::owned(Table::MIRROR_STATE, context.me.parse().expect("the mesh's own id"), &state.policy_id);
    let body = Body::json(state).expect("the value serializes to JSON");
    let mesh = context.mesh.clone();
    let mut put = Box::pin(async move { mesh.put(key, body).await });
    // Poll the write of the mirror's status once, so that it is queued now. If it does not finish
    // at once, let a background task wait for its replication.
    if futures::poll!(&mut put).is_pending() {
        context.handle.tasks.spawn("mirror state", async move { drop(put.await) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Input;
    use crate::host::idle::Idle;
    use p2p::supervisor::Spawner;
    use scheduler::core::{Config, Event};
    use service::{NodeFacts, NodeLiveness};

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
        let key = Key::global(Table::MIRROR_POLICY, "web");
        context.mesh.put(key, Body::json(&policy).unwrap()).await.unwrap();
        // The status of an earlier run puts the next scheduled run an hour ahead.
        let state = State { v: 1, policy_id: policy.id, ..State::default() };
        let key = Key::owned(Table::MIRROR_STATE, context.me.parse().unwrap(), &state.policy_id);
        context.mesh.put(key, Body::json(&state).unwrap()).await.unwrap();
        context.pushes.notify("shop/web");
        tokio::spawn(follow(context.clone()));
        eventually(|| idle.copying.load(Ordering::SeqCst) == 1).await;
        // The runtime cannot shut down until the copy has ended.
        context.mesh.delete(Key::global(Table::MIRROR_POLICY, "web"), None).await.unwrap();
        eventually(|| idle.copying.load(Ordering::SeqCst) == 0).await;
    }

    #[tokio::test]
    async fn removing_a_mirror_cancels_its_run() {
        let folder = tempfile::tempdir().unwrap();
        let (context, idle) = starting_node(folder.path()).await;
        let mesh = context.mesh.clone();
        tokio::spawn(follow(context));
        let policy = Policy { v: 1, id: "p".to_owned(), name: "web".to_owned(), every_ms: 1_000, ..Policy::default() };
        let key = Key::global(Table::MIRROR_POLICY, "web");
        mesh.put(key.clone(), Body::json(&policy).unwrap()).await.unwrap();
        let copying = || idle.copying.load(Ordering::SeqCst);
        eventually(|| copying() == 1).await;
        mesh.delete(key, None).await.unwrap();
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
