//! The task that owns the scheduler and performs its actions.

use base::Clock;
use base::controller::{Controllers, Ranking, Stage};
use base::journal::{self, Subject};
use cluster::writer::{self, Writer};
use cluster::{Handle, Input, Startup, requests};
use container::HealthStatus;
use p2p::Mesh;
use replicas::instances::runner::Runner;
use scheduler::core::{Action, Config, Core, Event, Note};
use scheduler::reconcile::NodeEffect;
use scheduler::workload::Observed;
use service::{Answer, InstanceRow, NodeFacts, NodeId, Phase};
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tracing::{Span, debug, info, info_span, warn};
use traffic::network::Network;
use traffic::routes::edge::Edge;

/// The scheduler task wakes up at least this often, even if no timer is due. If it ever misses a
/// timer, the work is delayed by at most this long.
const SLEEP_MAX: Duration = Duration::from_secs(1);

/// The exit code of a program that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// Maximum number of inputs that the scheduler takes before it checks its timers and acts. A steady
/// stream of inputs therefore cannot delay a failover.
const BATCH_MAX: usize = 256;

/// Maximum time to wait at startup for the scheduler to load the tables and list the local
/// containers. After that the API starts anyway, so that users can diagnose a broken engine.
const READY_WITHIN: Duration = Duration::from_secs(20);

/// Starts the scheduler, waits until it has loaded its state, and announces this node to its peers.
pub async fn start(
    node: &mut Startup,
    inputs: mpsc::Receiver<Input>,
    facts: &NodeFacts,
    runner: Runner,
    edge: Edge,
    network: Network,
    writer: &Writer,
) -> Result<(), p2p::mesh::Error> {
    let (ready_tx, mut ready) = tokio::sync::watch::channel(false);
    let seed = service::random::mix(&node.me, &node.clock.now().to_string());
    let mut core = Core::new(Config { me: node.me.clone(), seed }, node.clock.now());
    // The scheduler must know the lost ports before the services, or it would forward them.
    let policies = cluster::project_policies::read(&node.mesh).await?;
    core.handle(node.clock.now(), Event::FormerPorts(policies.former_ports));
    let driver = Driver {
        core,
        clock: node.clock,
        me: node.me.clone(),
        handle: node.handle.clone(),
        writer: writer.clone(),
        mesh: node.mesh.clone(),
        runner,
        calls: HashMap::new(),
        call_serial: 0,
        edge,
        network,
        ready: ready_tx,
        controllers: node.controllers.clone(),
        is_ranking_stale: true,
    };
    node.tasks.spawn("scheduler", driver.run(inputs));
    // Without the tables and the list of local containers, the API would show incomplete data.
    let _ = tokio::time::timeout(READY_WITHIN, ready.wait_for(|ready| *ready)).await;
    // Peers trust a restarted node's instance rows once they see its announcement, so the updated
    // rows must be stored first.
    writer.settled().await;
    cluster::facts::announce(&node.mesh, &node.handle, &node.me, facts).await
}

/// The scheduler, with the handles that perform its actions.
struct Driver {
    core: Core,
    clock: Clock,
    me: NodeId,
    handle: Handle,
    writer: Writer,
    mesh: Mesh,
    runner: Runner,
    calls: HashMap<u64, oneshot::Sender<Answer>>,
    call_serial: u64,
    /// Woken when the scheduler's state has changed, to update the backends of HTTP routes.
    edge: Edge,
    network: Network,
    /// Set to true once the scheduler has loaded the replicated tables and the list of local
    /// containers.
    ready: tokio::sync::watch::Sender<bool>,
    controllers: Controllers,
    /// True after a node's report, which changes the ranking but not the scheduler's version.
    is_ranking_stale: bool,
}

impl Driver {
    async fn run(mut self, mut inputs: mpsc::Receiver<Input>) {
        loop {
            while let Some(action) = self.core.poll_action() {
                self.act(action).await;
            }
            self.notify_progress();
            let now = self.clock.now();
            let sleep = self.core.poll_timeout().map_or(SLEEP_MAX, |at| Duration::from_millis(at.saturating_sub(now)));
            let limit = self.controllers.activity().until_tick(SLEEP_MAX);
            match tokio::time::timeout(sleep.min(limit), inputs.recv()).await {
                Ok(Some(input)) => {
                    // Take the queued inputs too, so that the scheduler plans once for all of them.
                    let queued = std::iter::from_fn(|| inputs.try_recv().ok());
                    std::iter::once(input).chain(queued).take(BATCH_MAX).for_each(|input| self.take(input));
                }
                Ok(None) => return,
                Err(_) => {}
            }
            self.core.handle(self.clock.now(), Event::Tick);
        }
    }

    /// Wakes the tasks that wait for the scheduler to load its state, or for that state to change.
    fn notify_progress(&mut self) {
        if self.core.ready() && !*self.ready.borrow() {
            self.ready.send_replace(true);
        }
        let version = self.core.version();
        if std::mem::take(&mut self.is_ranking_stale) || *self.handle.version.borrow() != version {
            self.publish_ranking();
        }
        self.controllers.set_stage(Stage::of(&self.core));
        if self.handle.version.send_if_modified(|published| std::mem::replace(published, version) != version) {
            self.edge.wake();
        }
    }

    fn publish_ranking(&mut self) {
        let acting = || self.core.acting().map(|node| (&node.id, node.name()));
        // The members rarely change, so compare them before copying them.
        let published = self.controllers.ranking();
        if !acting().eq(published.candidates.iter().map(|(id, name)| (id, name.as_str()))) {
            let candidates = acting().map(|(id, name)| (id.clone(), name.to_owned())).collect();
            self.controllers.set_ranking(Ranking { me: self.me.clone(), candidates });
        }
    }

    fn take(&mut self, input: Input) {
        let now = self.clock.now();
        match input {
            Input::Event(event) => {
                if let Event::Container { id, seen } | Event::Prepared { id, failure: Some(seen) } = &event {
                    let is_stopping = self.core.instance(id).is_some_and(|row| row.phase == Phase::Stopping);
                    self.span(id).in_scope(|| log_state(seen, is_stopping));
                }
                self.is_ranking_stale |= matches!(event, Event::Report(..));
                let note = super::events::describe(&self.core, &event, now);
                self.core.handle(now, event);
                if let Some(note) = note {
                    self.note(&note);
                }
            }
            Input::Reserve(reserve, answer) => {
                let call = self.call(answer);
                self.core.handle(now, Event::Reserve(call, reserve));
            }
            Input::Release(release, answer) => {
                let call = self.call(answer);
                self.core.handle(now, Event::Release(call, release));
            }
            Input::Query(query) => query(&self.core, now),
        }
    }

    fn call(&mut self, answer: oneshot::Sender<Answer>) -> u64 {
        self.call_serial += 1;
        self.calls.insert(self.call_serial, answer);
        self.call_serial
    }

    /// Returns the tracing span for an instance id.
    fn span(&self, id: &str) -> Span {
        self.core.instance(id).map_or_else(|| info_span!("instance", id), instance_span)
    }

    /// Records one of the scheduler's explanatory messages (a [`Note`]) in the event journal.
    fn note(&self, note: &Note) {
        let name = &note.subject;
        let subject = match self.core.service(name) {
            Some((_, service)) => Subject::Service(name, Some(&service.revision)),
            None if name.parse::<p2p::NodeId>().is_ok() || name == "mesh" => Subject::Node(name),
            None if self.core.nodes().any(|node| node.name() == name) => Subject::Node(name),
            None => Subject::Service(name, None),
        };
        journal::note(note.kind, subject, &note.message);
    }

    /// Stops an instance's container once no new connections are sent to it.
    fn stop(&self, id: String, grace_ms: u64) {
        let span = self.span(&id);
        let has_no_wait = |row: &InstanceRow| row.addresses.is_empty() || self.core.hands_over_alone(row);
        if self.core.instance(&id).is_none_or(|row| row.phase.ended() || has_no_wait(row)) {
            return span.in_scope(|| self.runner.stop(id, grace_ms));
        }
        let network = self.network.clone();
        let runner = self.runner.clone();
        let is_surplus = self.core.instance(&id).and_then(|row| super::draining::limit(&self.core, row)).is_some();
        let proxies = is_surplus.then(|| (self.mesh.clone(), self.edge.clone(), self.handle.clone()));
        self.handle.tasks.spawn("instance stop", async move {
            network.drained().await;
            if let Some((mesh, edge, handle)) = proxies {
                super::draining::wait(&mesh, &edge, &handle, &id).await;
            }
            span.in_scope(|| runner.stop(id, grace_ms));
        });
    }

    async fn act(&mut self, action: Action) {
        match action {
            Action::PutInstance(row) => self.writer.put_instance(&row).await,
            Action::DropInstance(id) => self.writer.drop_instance(&self.me, &id).await,
            Action::PutRollout(name, row) => {
                debug!(service = name, revision = row.revision, generation = row.generation, "rollout written");
                self.writer.put_rollout(&name, &row).await;
            }
            Action::DropRollout(name) => self.writer.drop_rollout(name).await,
            Action::PutRebalance(row) => self.writer.put_rebalance(&row).await,
            Action::PutVoters(row) => self.writer.put_voters(&row).await,
            Action::PutWorkerRow(key, row) => self.writer.put_worker_row(&key, row.as_deref()).await,
            Action::HoldLease(need) => self.runner.leases.hold(*need),
            Action::EndLease { id, is_dead } => self.runner.leases.end(&id, is_dead),
            Action::PutService(row) => self.writer.put_service(&row).await,
            Action::Settle(stands, settlement) => {
                let mesh = self.mesh.clone();
                let settle = async move { writer::settle(&mesh, &stands, *settlement).await };
                self.handle.tasks.spawn("conflict", settle);
            }
            Action::Reserve(to, reserve) => {
                let mesh = self.mesh.clone();
                let handle = self.handle.clone();
                let me = self.me.clone();
                self.handle.tasks.spawn("reservation", async move {
                    let id = reserve.id.clone();
                    let answer = requests::ask_reserve(&mesh, &handle, &me, &to, reserve).await;
                    handle.event(Event::Reserved { id, answer }).await;
                });
            }
            Action::Release(to, release) => {
                let mesh = self.mesh.clone();
                let handle = self.handle.clone();
                let me = self.me.clone();
                let release = async move { drop(requests::ask_release(&mesh, &handle, &me, &to, release).await) };
                self.handle.tasks.spawn("release", release);
            }
            Action::Answer(call, answer) => {
                if let Some(sender) = self.calls.remove(&call) {
                    let _ = sender.send(answer);
                }
            }
            // Call the runner inside the instance's tracing span. The runner saves the span and
            // uses it for all later log lines about this instance.
            Action::Start(row, service) => {
                let mut of_slot = self.core.instances_of(&row.service_id).filter(|other| other.slot == row.slot);
                let is_failover = of_slot.any(|other| self.core.standing_of(&service, other) == NodeEffect::Lost);
                instance_span(&row).in_scope(|| self.runner.start(*row, *service, is_failover));
            }
            Action::Prepare(row, service) => instance_span(&row).in_scope(|| self.runner.prepare(*row, *service)),
            Action::Claim(row, service) => instance_span(&row).in_scope(|| self.runner.claim(*row, *service)),
            Action::Stop { id, grace_ms } => self.stop(id, grace_ms),
            Action::Remove(id) => self.span(&id).in_scope(|| self.runner.remove(id)),
            Action::Note(note) => self.note(&note),
        }
    }
}

/// Returns the tracing span for an instance. The span has `service` and `revision` fields, so that
/// users can search the logs of all nodes for one deployment.
fn instance_span(row: &InstanceRow) -> Span {
    let instance = row.slot.task_name(&row.service);
    info_span!("instance", service = row.service, revision = row.revision, instance, id = row.id)
}

/// Logs a change of container state.
fn log_state(seen: &Observed, is_stopping: bool) {
    match seen {
        Observed::Preparing => info!("fetching the image"),
        Observed::Starting => info!("starting"),
        Observed::Running { container, health, .. } => match health {
            HealthStatus::Starting => info!(container, "runs, not healthy yet"),
            HealthStatus::Unhealthy => warn!(container, "runs, and is unhealthy"),
            HealthStatus::None | HealthStatus::Healthy => info!(container, "runs"),
        },
        Observed::NoImage { message, .. } => warn!("failed to get the image: {message}"),
        Observed::NoSource { path } => warn!("failed to start: {path} does not exist on this host"),
        Observed::Fenced { code, message } => warn!(code, "ended: {message}"),
        Observed::Ended { code: Some(0), .. } => info!("ended"),
        Observed::Ended { code: Some(TERMINATED), .. } if is_stopping => info!(code = TERMINATED, "ended"),
        Observed::Ended { code: Some(code), message } if message.is_empty() => warn!(code, "ended"),
        Observed::Ended { code: Some(code), message } => warn!(code, "ended: {message}"),
        Observed::Ended { code: None, message } => info!("ended: {message}"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Observed, TERMINATED, log_state};
    use std::sync::{Arc, OnceLock};
    use tracing::{Event, Level, Subscriber};
    use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

    struct FirstLevel(Arc<OnceLock<Level>>);

    impl<S: Subscriber> Layer<S> for FirstLevel {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.get_or_init(|| *event.metadata().level());
        }
    }

    #[test]
    fn sigterm_is_no_warning_if_the_node_has_sent_it() {
        let cases = [(TERMINATED, true, Level::INFO), (TERMINATED, false, Level::WARN), (137, true, Level::WARN)];
        // With only one subscriber, another test's thread could disable a log line for all threads.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        for (code, is_stopping, expected) in cases {
            let level = Arc::new(OnceLock::new());
            let log = tracing_subscriber::registry().with(FirstLevel(Arc::clone(&level)));
            let seen = Observed::Ended { code: Some(code), message: String::new() };
            tracing::subscriber::with_default(log, || log_state(&seen, is_stopping));
            assert_eq!(level.get(), Some(&expected), "{code}, {is_stopping}");
        }
    }
}
