//! Starts, supervises and stops the node's tasks.
//!
//! Shutdown follows a fixed order. If a long-lived task exits unexpectedly, the node exits with a
//! fatal error.

use crate::NodeError;
use crate::features::{self, Features};
use base::Clock;
use base::controller::{Controller, Next};
use base::journal::Journal;
use base::poll::Attempts;
use client::view::ApiEndpoint;
use cluster::{End, Options, Startup, absence, writer};
use host::error::HostError;
use host::traits::Engine;
use members::operations::disruption;
use operation::Context;
use p2p::Mesh;
use p2p::supervisor::{Exit, Spawner, Supervisor};
use service::{AbsenceKind, NodeId};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tracing::warn;
use traffic::network;
use traffic::routes::edge;

/// After the peer-to-peer layer has stopped, how long to wait for the API to confirm that a
/// `mesh leave` request stopped it. Without that confirmation, the node exits with a fatal error.
const LEFT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time to wait at shutdown for the scheduler's queued writes to reach the replicated
/// table.
const SETTLE_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time for a remote `mesh down` or `mesh leave` to send its result to the client.
const RESULT_WITHIN: Duration = Duration::from_secs(5);
/// Maximum time for a newly joined node to learn the names and liveness of the other members.
const NAMES_WITHIN: Duration = Duration::from_secs(3);
/// The interval at which the memory that a burst of work has freed is returned to the kernel.
const RELEASE_EVERY: Duration = Duration::from_secs(30);

/// A running node.
#[expect(missing_debug_implementations, reason = "it consists of handles")]
pub struct Process {
    features: Features,
    writer: writer::Writer,
    /// The mesh's state directory.
    folder: PathBuf,
    socket: PathBuf,
    /// The long-lived tasks in dependency order, with the API last.
    tasks: Supervisor,
    /// Receives a shutdown request from an operation.
    ended: mpsc::Receiver<End>,
}

impl Process {
    /// Starts a node. `tls` describes the API's TLS listener, if there is one. The caller must have
    /// installed the [layer](Journal::layer) of `journal` in the tracing subscriber.
    pub async fn start(
        options: Options,
        tls: Option<(SocketAddr, ApiEndpoint)>,
        engine: Arc<dyn Engine>,
        journal: Arc<Journal>,
    ) -> Result<Self, NodeError> {
        let clock = Clock::start();
        let observed = engine.roots().map(|roots| observe::Host::open(&roots)).transpose()?;
        if let Some(roots) = engine.roots() {
            cluster::accounts::prepare(&options.mesh, &roots.data).map_err(NodeError::Accounts)?;
        }
        let mesh = Mesh::start(options.mesh.clone()).await?;
        if mesh.joined() {
            refuse_double(&mesh, &options.mesh.name).await?;
        }
        let (mut node, inputs) = Startup::new(options, mesh, engine, clock);
        node.control("heap", release_heap);
        let (features, writer, ended) = features::start(&mut node, inputs, observed, tls, journal).await?;
        let Startup { options, tasks, .. } = node;
        Ok(Self { features, writer, folder: options.mesh.dir, socket: options.socket, tasks, ended })
    }

    /// Returns the handles through which APIs call the node's operations.
    pub fn features(&self) -> &Features {
        &self.features
    }

    /// Returns the long-lived tasks, to which the APIs add theirs. The node exits if one ends.
    pub fn tasks_mut(&mut self) -> &mut Supervisor {
        &mut self.tasks
    }

    /// Calls `ready`, which may spawn further tasks, and then runs until `stop` resolves or an
    /// operation shuts the node down. Fails if a task exits while the node should run.
    pub async fn run(
        mut self,
        stop: impl Future<Output = ()>,
        ready: impl FnOnce(&Mesh, &Spawner),
    ) -> Result<(), NodeError> {
        ready(&self.features.shared.mesh, self.features.shared.tasks());
        let end = self.wait(stop).await;
        self.end(end.as_ref().ok().copied()).await;
        end.map(drop).map_err(NodeError::Task)
    }

    /// Waits for a shutdown request and returns its kind. Returns an error if a task exits
    /// unexpectedly.
    async fn wait(&mut self, stop: impl Future<Output = ()>) -> Result<End, Exit> {
        tokio::select! {
            () = stop => Ok(match absence::of_signal().await {
                AbsenceKind::Process => End::Down,
                AbsenceKind::Reboot => End::Shutdown,
            }),
            end = self.ended.recv() => Ok(end.unwrap_or(End::Down)),
            exit = self.tasks.exited() => {
                if !self.features.shared.mesh.has_stopped() {
                    return Err(exit);
                }
                // A task has exited. If the peer-to-peer layer stopped cleanly, the cause may be a
                // `mesh leave` request. Wait briefly for the API handler to confirm that; otherwise
                // the exit is a fatal error.
                self.features.shared.mesh.stopped().await?;
                let end = tokio::time::timeout(LEFT_WITHIN, self.ended.recv()).await;
                end.map_err(|_| exit).map(|end| end.unwrap_or(End::Down))
            }
        }
    }

    /// Shuts the node down. `end` is `None` after a fatal error.
    async fn end(mut self, end: Option<End>) {
        let Context { mesh, handle, clock, stopping_commands, .. } = &*self.features.shared;
        let engine = self.features.shared.engine();
        let network = &self.features.members.traffic.network;
        network.hand_over(matches!(end, Some(End::Reboot | End::Shutdown | End::Left))).await;
        match end {
            Some(End::Down) => absence::announce(mesh, handle, *clock, AbsenceKind::Process).await,
            Some(End::Reboot) => absence::announce(mesh, handle, *clock, AbsenceKind::Reboot).await,
            // The announcement does not wait for the handover, because the host may stop at any
            // moment, and no standby must take that for a crash.
            Some(End::Shutdown) => {
                let announced = absence::announce(mesh, handle, *clock, AbsenceKind::Reboot);
                tokio::join!(announced, disruption::before_shutdown(&self.features.members));
            }
            // Do not announce the shutdown to peers. Either the node has already left the mesh, or
            // a task has failed and the announcement might not work.
            Some(End::Left) | None => {}
        }
        if matches!(end, Some(End::Reboot | End::Shutdown)) {
            disruption::await_released_leases(&self.features.members).await;
        }
        if end.is_some() {
            // Flush the scheduler's queued writes before stopping the tasks.
            let _ = tokio::time::timeout(SETTLE_WITHIN, self.writer.settled()).await;
        }
        if let Some(roots) = engine.roots().filter(|_| matches!(end, Some(End::Reboot | End::Shutdown))) {
            fleet::backfill::save(roots).await;
        }
        // A command whose connection this node carries waits until the socket is gone.
        let _ = std::fs::remove_file(&self.socket);
        drop(tokio::time::timeout(RESULT_WITHIN, stopping_commands.write()).await);
        self.tasks.stop().await;
        drop(tokio::time::timeout(RESULT_WITHIN, self.features.shared.locks.stop()).await);
        // Ignore the error that occurs if the mesh layer has already stopped, as it has after
        // `mesh leave`.
        let _ = mesh.stop().await;
        let me = NodeId::new(mesh.id());
        if end != Some(End::Left) {
            let _ = tokio::task::spawn_blocking(move || engine.rest()).await;
            return;
        }
        if let Some(folder) = engine.proxy_folder() {
            edge::proxy::stop(&folder).await;
        }
        for failure in crate::forget_mesh(&self.folder, engine.roots().as_ref()) {
            warn!("{failure}");
        }
        let removed = tokio::task::spawn_blocking(move || (clear(&*engine, &me), network::remove(&*engine))).await;
        if let Ok((cleared, unrouted)) = removed {
            for (what, error) in
                [("failed to remove service containers", cleared), ("failed to remove the mesh network", unrouted)]
            {
                if let Err(error) = error {
                    warn!("{what}: {error}");
                }
            }
        }
    }
}

/// Returns free memory to the kernel.
async fn release_heap(mut controller: Controller) {
    loop {
        controller.next().await;
        kernel::heap::release_free_pages();
        controller.done(Ok(Next::After(RELEASE_EVERY)));
    }
}

/// Removes all service containers after this node has left the mesh. Continues after a failure and
/// returns the first error.
fn clear(engine: &dyn Engine, me: &NodeId) -> Result<(), HostError> {
    let mut done = engine.protect_images(&std::collections::BTreeSet::new());
    for (_, container, _) in engine.list(me, None)?.replicas {
        let removed = engine.stop(&container, 0).and_then(|()| engine.remove(&container));
        done = done.and(removed);
    }
    done
}

/// Checks that a newly joined node's name is unique, because operators refer to nodes by name. If a
/// live member already has the name, leaves the mesh again and returns an error.
async fn refuse_double(mesh: &Mesh, name: &str) -> Result<(), NodeError> {
    let mut attempts = Attempts::within(NAMES_WITHIN, Duration::from_millis(20));
    loop {
        let late = !attempts.next().await;
        let members = mesh.members().await?;
        let name_owner = cluster::naming::name_owner(&members);
        // A member with our name was found. Right after joining, even dead members appear alive, so
        // report the clash only once we have a connection to that member or the deadline has
        // passed.
        if name_owner.is_some_and(|name_owner| name_owner.connected || late) {
            let actor = p2p::mesh::Actor { who: "the node".to_owned(), from: "its own start".to_owned() };
            mesh.leave(actor).await?;
            return Err(NodeError::NameTaken { name: name.to_owned() });
        }
        let mut others = members.iter().filter(|member| !member.is_self).peekable();
        let is_known = |member: &p2p::membership::Member| !member.name.is_empty() && member.joined_ms > 0;
        // The list lacks the members whose certificates have not arrived yet.
        let is_complete = mesh.rows(p2p::table::Table::NODE).await?.len() <= members.len();
        if late || (name_owner.is_none() && is_complete && others.peek().is_some() && others.all(is_known)) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base::tables::shared::NODE_FACTS;
    use scheduler::workload::Inventory;
    use testnode::idle::Idle;
    use testnode::options;

    fn journal() -> Arc<Journal> {
        Arc::new(Journal::new(Clock::start()))
    }

    #[tokio::test]
    async fn node_exits_with_the_name_of_a_failed_task() {
        let mut names = vec!["scheduler".to_owned()];
        let mut at = 0;
        while at < names.len() {
            let folder = tempfile::tempdir().unwrap();
            let mut process =
                Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal()).await.unwrap();
            names = process.tasks.names().map(str::to_owned).collect();
            process.tasks.abort(&names[at]);
            let exit = tokio::time::timeout(LEFT_WITHIN, process.wait(std::future::pending())).await.unwrap();
            assert_eq!(exit.unwrap_err().task, names[at]);
            process.end(None).await;
            at += 1;
        }
        assert!(at > 10, "{names:?}");
    }

    #[tokio::test]
    async fn each_controller_is_listed_once_and_supervised() {
        // The others need a host with files, a flag or the role of a worker.
        let expected = "HTTP routes, accounts, alert rows, arrival sweeper, autoscale, backup handover, \
            backup schedule, canaries, capacity, catalog, certificates, checks, condition alerts, \
            conntrack table, consensus rows, disk monitor, disk shares, duplicate changes, forgotten members, \
            health, heap, image copies, image protection, kernel counts, mirror, \
            notifications, one-off tasks, path prober, project limits, project quotas, registered checks, registrations, \
            registry cache, registry copies, registry garbage, registry retention, registry rows, \
            registry settings, releases, rotations, row collector, row writer, rule files, rule groups, \
            secret keys, service keys, session keys, sessions, shadow sweeper, standby comparison, \
            standby confirmations, standby copies, standby renewals, table progress, table watcher, traffic, \
            unused keys, unused rows, volume checker, volume mover";
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal()).await.unwrap();
        let listed = Vec::from_iter(process.features.shared.controllers.statuses().iter().map(|status| status.name));
        assert_eq!(listed, Vec::from_iter(expected.split(", ")));
        for name in listed {
            assert!(process.tasks.names().any(|task| task == name), "{name}");
        }
        process.end(None).await;
    }

    #[tokio::test]
    async fn each_controller_that_fails_or_hangs_is_a_symptom() {
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal()).await.unwrap();
        let controllers = process.features.shared.controllers.clone();
        // A controller chooses its settings when its task first runs, which is before this one.
        tokio::spawn(async {}).await.unwrap();
        process.end(None).await;
        let on_paused_clock = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            runtime.unwrap().block_on(base::controller::testing::fail_and_hang(&controllers));
        };
        std::thread::spawn(on_paused_clock).join().unwrap();
    }

    #[tokio::test]
    async fn host_without_an_overlay_still_publishes_its_images() {
        let folder = tempfile::tempdir().unwrap();
        let idle = Arc::new(Idle::default());
        let engine: Arc<dyn Engine> = Arc::<Idle>::clone(&idle);
        let process = Process::start(options(folder.path()), None, engine, journal()).await.unwrap();
        let pulled = Inventory { images: vec!["sha256:0123".to_owned()], ..Inventory::default() };
        *idle.inventory.lock().unwrap() = pulled;
        let mesh = &process.features.shared.mesh;
        let is_listed =
            async || NODE_FACTS.get(mesh, &mesh.id().to_string()).await.unwrap().unwrap().images.contains("0123");
        let published = async {
            while !is_listed().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), published).await.expect("the facts are refreshed");
        process.end(None).await;
    }

    #[tokio::test]
    async fn a_failure_to_list_the_host_is_journaled_with_its_cause() {
        use tracing_subscriber::layer::SubscriberExt as _;

        let folder = tempfile::tempdir().unwrap();
        let journal = journal();
        // With a single dispatcher, tracing would let the thread of another test disable the event.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        // The node's tasks run on the thread of this test.
        let _log = tracing::subscriber::set_default(tracing_subscriber::registry().with(journal.layer()));
        let engine = Arc::new(Idle::default());
        let cause = "failed to list its images: the index is damaged";
        engine.inventory.lock().unwrap().errors.push(cause.to_owned());
        let process = Process::start(options(folder.path()), None, engine, Arc::clone(&journal)).await.unwrap();
        let journaled = async {
            while !journal.read(1).await.iter().any(|entry| entry.data.contains(cause)) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), journaled).await.expect("the failure is journaled");
        process.end(None).await;
    }

    #[tokio::test]
    async fn node_exits_on_the_stop_signal() {
        let folder = tempfile::tempdir().unwrap();
        let process = Process::start(options(folder.path()), None, Arc::new(Idle::default()), journal()).await.unwrap();
        process.run(async {}, |_, _| {}).await.unwrap();
    }
}
