//! The scheduler state machine that runs on every node. It does no I/O and reads no clock.
//!
//! [`Core::handle`] takes events, [`Core::poll_action`] returns actions to perform, and
//! [`Core::poll_timeout`] returns the time of the next [`Event::Tick`]. The logic is
//! level-triggered: an event only marks services for re-evaluation, and decisions depend on the
//! current contents of the replicated tables. Lost, duplicated or late events therefore do not
//! affect the final state.
//!
//! [`Cluster`] holds the rows. The other fields of [`Core`] are mostly deciders, whose methods get
//! `&Cluster` and change only their own state. `Core` has the steps that involve several of them.

mod absence;
mod brake;
pub mod causes;
mod changes;
mod cluster;
pub mod conditions;
mod conflicts;
mod disruption;
mod duties;
mod failure;
mod fallback;
mod fitness;
mod homes;
mod images;
pub mod jobs;
mod leases;
pub mod leaving;
pub mod moves;
mod nodes;
mod preemption;
mod progress;
mod quotas;
mod readiness;
pub mod rebalance;
mod repair;
mod revisions;
pub mod runs;
mod scale;
mod sharing;
mod sides;
mod slots;
mod sources;
mod spare;
mod spread;
mod stacks;
mod startup;
mod stewardship;
mod succession;
mod timers;
mod trials;
mod usage;
pub mod volume_standby;
mod workers;

pub use brake::MassFailure;
pub use changes::Cursor;
pub use cluster::Cluster;
pub use duties::SLOW_START_MS;
pub use readiness::NOT_CHECKED;
pub use scale::SCALED_DOWN;
pub use workers::Handout;

use crate::condition::report::{Observation, Report};
use crate::conflict::{LostVersion, Settlement};
use crate::place::Used;
use crate::trial::meter::Readings;
use crate::workload::Observed;
use container::{Amount, HealthStatus};
use service::random::Rng;
use service::{
    Answer, InstanceRow, Ms, Node, NodeFacts, NodeId, NodeLiveness, NodePolicy, Path, Release, Reserve, RolloutRow,
    Service, ServiceRow, Slot, VolumeHome,
};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

/// How long to wait for the membership protocol to report a node that this scheduler does not know
/// yet. After that, the instances on the unknown node count as lost.
const LISTEN_FIRST_MS: u64 = 10_000;
/// Maximum number of outstanding reservations (requests to a node to run an instance) sent by this
/// node. Each times out after [`RESERVE_MS_MAX`].
const PENDING_MAX: usize = 256;
/// The part of [`PENDING_MAX`] that only services outside projects can use.
const PENDING_RESERVED: usize = 32;
/// The limit that replaces [`PENDING_MAX`] for the replicas of lost nodes. It is higher, so that a
/// large deploy cannot delay a failover.
const PENDING_FAILOVER_MAX: usize = 2 * PENDING_MAX;
/// How long to wait for a node to answer a request to run an instance. If the node accepts, the
/// same timeout applies again while waiting for the instance to appear in the replicated table.
pub const RESERVE_MS_MAX: u64 = 5_000;
/// Maximum time for which the instance records of a node are not trusted after the node was down
/// and has restarted. Its containers may not have survived the restart. The wait ends early when
/// the node publishes new `NodeFacts`, which it does after checking its containers.
const STALE_MS_MAX: u64 = 3_000;
/// When a node refuses or does not answer a request to run an instance, the service is not
/// scheduled on that node for this long.
const AVOID_MS: u64 = 3_000;
/// Number of exited instances whose records and logs a node keeps for each replica slot of a
/// service.
const HISTORY_MAX: usize = 4;

/// An input to the scheduler.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "events are short-lived and not stored in bulk")]
pub enum Event {
    /// A timer tick, sent when the deadline from [`Core::poll_timeout`] is reached.
    Tick,
    /// This host's system clock was read, in ms since 1970. `peers` has the offset of each live
    /// peer's clock from it.
    Clocks { unix_ms: Ms, peers: Vec<i64> },
    /// A node's liveness (alive, suspect, down or left) has changed, as seen by the local node.
    Member { node: NodeId, liveness: NodeLiveness },
    /// The shoal process on a node restarted. An [`Event::Member`] with that node's liveness
    /// follows.
    Restarted(NodeId),
    /// A node's name in the member list. The facts of peers are not stored, so after a restart this
    /// is the only name of a peer that is down.
    MemberName { node: NodeId, name: String },
    /// A node was removed from the mesh's member list.
    MemberGone(NodeId),
    /// A node published its description of itself (name, capacity, volumes and so on).
    Facts(NodeId, NodeFacts),
    /// Probes over the overlay network have determined whether a node is reachable.
    Path(NodeId, Path),
    /// A node published its findings; `None` if its report was removed.
    Report(NodeId, Option<Report>),
    /// This node has finished a round of its own health checks.
    Observation(Observation),
    /// An operator changed a node's policy; `None` if the policy was removed.
    Policy(NodeId, Option<NodePolicy>),
    /// A service was created or updated.
    Service(Box<ServiceRow>),
    /// A service was removed.
    ServiceGone(String),
    /// This version of shoal cannot parse the stored definition of the named service. The service's
    /// instances are left untouched.
    ServiceUnclear(String),
    /// Two nodes edited a service concurrently. The payload is the version that lost the conflict.
    Conflict(Box<LostVersion>),
    /// The conflict with this id is about a row that is no service.
    OtherConflict(String),
    /// The edit conflict with this id was removed from the conflict table, for example because an
    /// operator acknowledged it.
    ConflictGone(String),
    /// An instance's record was replicated from another node or loaded from disk.
    Instance(Box<InstanceRow>),
    /// An instance's record was deleted from the replicated table.
    InstanceGone {
        /// The node that ran the instance.
        node: NodeId,
        id: String,
    },
    /// The rollout state of the named service changed.
    Rollout(String, RolloutRow),
    /// The rollout state of the named service was deleted from the replicated table.
    RolloutGone(String),
    /// Autoscaling chose a count for the named service; `None` if its row was deleted.
    Scale(String, Option<service::ScaleRow>),
    /// The request to rebalance the mesh was written; `None` if it was removed.
    Rebalance(Option<service::RebalanceRow>),
    /// The voters of the class `majority` were recorded; `None` if their row was removed.
    Voters(Option<service::VotersRow>),
    /// The lease of the local instance with this id has changed.
    Lease(String, crate::lease::News),
    /// The releases of the named stack changed; `None` if the stack was removed.
    Stack(String, Option<Box<service::stack::StackRow>>),
    /// The counters of all proxies were read, to judge the canaries of the named services.
    ProxiesRead(Vec<String>, Readings),
    /// The record of which node stores a replica's volume was created or changed.
    Home(Box<VolumeHome>),
    /// A volume was removed, so the record of its location was deleted. The payload is the record's
    /// [`VolumeHome::key`].
    HomeGone(String),
    /// A node's row about a standby copy was written under this key; `None` if it was removed.
    VolumeStandby(NodeId, String, Option<Box<service::StandbyRow>>),
    /// The loss of data with this name was recorded; `None` if it was acknowledged.
    Loss(String, Option<Box<service::LossRow>>),
    /// No standby copy has replaced the volumes of the local instance with this id, so it may
    /// start.
    HomeConfirmed(String),
    /// The quota of the named stack changed; `None` if it was removed.
    Quota(String, Option<service::Quota>),
    /// The quotas of all projects that have one.
    ProjectQuotas(BTreeMap<String, service::Quota>),
    /// The safeguards that operators have turned off, by the id of the project.
    RelaxedSafeguards(BTreeMap<String, Vec<String>>),
    /// The ports that operators have taken from projects, by the name of the project.
    FormerPorts(BTreeMap<String, Vec<access::directory::PortRange>>),
    /// A request to run an instance on this node. The number is a call id for [`Action::Answer`].
    Reserve(u64, Box<Reserve>),
    /// A request to stop an instance on this node.
    Release(u64, Release),
    /// The answer to this node's request to run the instance `id`. A request that failed is
    /// reported as a refusal.
    Reserved { id: String, answer: Answer },
    /// The engine reported the state of a local container.
    Container {
        /// The instance id.
        id: String,
        seen: Observed,
    },
    /// An [`Action::Start`] has been waiting for some seconds.
    StartWaits {
        /// The instance id.
        id: String,
        /// The thing that it needs, such as `its secrets and configs`.
        awaited: String,
    },
    /// An [`Action::Prepare`] has finished.
    Prepared {
        /// The instance id.
        id: String,
        /// The reason why the instance cannot start on this node.
        failure: Option<Observed>,
    },
    /// The last line of output of a local container that has failed. It precedes the
    /// [`Event::Container`] that reports the exit.
    LastLog {
        /// The instance id.
        id: String,
        line: String,
    },
    /// The readiness checks of a local instance have a new result.
    Checked {
        /// The instance id.
        id: String,
        /// The reason why the instance must get no traffic, or `None` if all checks pass.
        failure: Option<String>,
    },
    /// The current set of services that are the target of a route with a check. Their new instances
    /// get no traffic before an [`Event::Checked`].
    CheckedServices(BTreeSet<String>),
    /// The engine has finished listing the local containers at startup. A local instance that has
    /// had no [`Event::Container`] by now has no container.
    ContainersListed,
    /// The replicated tables have been loaded from this node's disk. Until this event, the
    /// scheduler removes no containers, because it cannot tell which ones still belong to a
    /// service.
    TablesRead,
    /// This node's table lacks rows that were lost from its disk (`true`, before any row), or is
    /// complete again (`false`).
    Repairing(bool),
    /// The comparison of this node's table with those of its peers has made progress. The first
    /// such event follows the members and precedes the rows. Without any, the table is current.
    CatchUp {
        /// True until the table has equalled that of another member.
        is_behind: bool,
        /// The nodes whose rows come only from the copies on this node's disk.
        remembered: BTreeSet<NodeId>,
    },
    /// A container could not be stopped; it still runs.
    StopFailed {
        /// The instance id.
        id: String,
        message: String,
    },
    /// This node has the role `worker`. The event should precede the node's rows.
    Worker(NodeId),
    /// The row of the table `assignment` with this key was written; `None` if it was removed.
    WorkerRow(String, Option<Box<service::WorkerRow>>),
    /// This node is leaving the mesh or was evicted. It stops all its instances, refuses new ones,
    /// and no longer schedules instances on other nodes.
    Retire,
    /// Cancels [`Event::Retire`]: this node remains a member.
    Stay,
}

/// A side effect that the scheduler asks its caller to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Write a local instance's record to the replicated table. The write must be on disk before
    /// the instance's container is started or stopped.
    PutInstance(Box<InstanceRow>),
    /// Delete a local instance's record from the replicated table.
    DropInstance(String),
    /// Write the rollout state of the named service.
    PutRollout(String, RolloutRow),
    /// Delete the rollout state of a removed service, if this node wrote it last. That write may
    /// have crossed the removal, and replaced its deletion.
    DropRollout(String),
    /// Write the request to rebalance the mesh, because it has completed.
    PutRebalance(service::RebalanceRow),
    /// Write the voters of the class `majority`.
    PutVoters(service::VotersRow),
    /// Write the row of the table `assignment` with this key, or delete it.
    PutWorkerRow(String, Option<Box<service::WorkerRow>>),
    /// Obtain a lease and keep renewing it. Its changes come as [`Event::Lease`].
    HoldLease(Box<crate::lease::Need>),
    /// Stop renewing the lease of an instance. Release it only if the container `is_dead`.
    EndLease { id: String, is_dead: bool },
    /// Write a service's definition to the replicated table. Used for automatic rollbacks.
    PutService(Box<ServiceRow>),
    /// Resolve a conflict between concurrent edits of a service, by replacing the current version
    /// (first field) with the winning version (second field).
    Settle(Box<ServiceRow>, Box<Settlement>),
    /// Ask a node to run an instance; the answer comes as [`Event::Reserved`].
    Reserve(NodeId, Box<Reserve>),
    /// Ask a node to stop an instance. The answer is ignored: the request is repeated as long as
    /// necessary.
    Release(NodeId, Release),
    /// Answer the [`Event::Reserve`] or [`Event::Release`] with this call id.
    Answer(u64, Answer),
    /// Fetch an instance's image and check its host paths, secrets and configs, without claiming a
    /// volume or creating a container. The result comes as [`Event::Prepared`].
    Prepare(Box<InstanceRow>, Box<Service>),
    /// Start an instance: pull the image, record this node as the owner of any of the instance's
    /// volumes that have no owner yet, then create and start the container.
    ///
    /// The container must not start until those ownership records are on disk. It must not start at
    /// all while another node owns one of its volumes.
    Start(Box<InstanceRow>, Box<Service>),
    /// Register this node as the owner of a running instance's volumes, skipping volumes that
    /// already have an owner.
    Claim(Box<InstanceRow>, Box<Service>),
    /// Send a container its stop signal, then SIGKILL after the grace period.
    Stop {
        /// The instance id.
        id: String,
        grace_ms: Ms,
    },
    /// Remove a container with its log.
    Remove(String),
    /// Publish a message on the node's event stream.
    Note(Note),
}

/// A message for operators, published on the node's event stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Note {
    /// The category, such as `away`, `conflict`, `no-fit`, `rollout` or `ended`.
    pub kind: &'static str,
    /// The service or node that the message concerns.
    pub subject: String,
    pub message: String,
}

/// The initial settings of a [`Core`].
#[derive(Debug, Clone)]
pub struct Config {
    /// The id of the local node.
    pub me: NodeId,
    /// The seed for all random choices.
    pub seed: u64,
}

/// A service's record from the replicated table, together with its validated spec.
#[derive(Debug, Clone)]
struct Known {
    row: ServiceRow,
    service: Service,
}

/// An outstanding request to a node to run an instance.
#[derive(Debug, Clone)]
struct Pending {
    service: String,
    project: Option<String>,
    service_id: String,
    slot: Slot,
    node: NodeId,
    amount: Amount,
    deadline: Ms,
}

/// The progress of the signal that stops a local instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum StopSignal {
    #[default]
    Unsent,
    Sent,
    /// The stop must be repeated, but the container may have got the signal.
    Failed,
}

/// State of a local instance that is kept only in memory and is not replicated.
#[derive(Debug, Clone, Default)]
struct LocalInstance {
    /// The volumes of the instance. They stay known after its service is removed.
    volumes: Option<BTreeSet<String>>,
    /// Time at which to send the stop signal. The signal is delayed so that other nodes can first
    /// stop routing traffic to the instance.
    stop_at: Option<Ms>,
    /// The grace period of its spec, which is still needed after the service has been removed.
    grace_ms: Option<Ms>,
    stop_signal: StopSignal,
    start_sent: bool,
    prepare_sent: bool,
    /// Set to a failure message when this node stops the instance for being unhealthy. The exit is
    /// then recorded as a failure instead of a normal shutdown.
    failing: Option<String>,
    /// Time at which this node first saw that the same replica also runs as another healthy
    /// instance, and that the other instance is the one to keep. The local instance is stopped a
    /// grace period later.
    beaten_since: Option<Ms>,
    /// Time at which the instance began a limited wait for its replacement on another node.
    leaving_since: Option<Ms>,
    /// Time at which the instance's service was first found missing.
    orphan_since: Option<Ms>,
    /// The service definition that came with the request to run this instance. It is used until the
    /// service appears in this node's copy of the replicated table.
    reserved_with: Option<Arc<Known>>,
    running_since: Option<Ms>,
    /// Time by which the peers have heard of this instance of a run.
    announced_at: Option<Ms>,
    /// The last line of output, which is published if the exit turns out to be a failure.
    last_log: Option<String>,
    /// The health that the engine last reported, without the effect of readiness checks.
    health: Option<HealthStatus>,
    /// True once the engine has reported a container for the instance.
    seen: bool,
    /// See [`RunDetails::has_exited`](crate::workload::RunDetails::has_exited).
    has_exited: bool,
    /// True once this node has tried to register itself as the owner of the instance's volumes.
    claimed: bool,
    lease: leases::LocalLease,
    home_check: volume_standby::HomeCheck,
}

/// Per-service timers and placement state. Times are by the local clock.
#[derive(Debug, Clone, Default)]
struct Watch {
    /// For each replica slot that needs a new instance, the time at which this was first noticed.
    missing_since: BTreeMap<Slot, Ms>,
    /// Time of the last change to the service or to one of its instances.
    progress_at: Ms,
    /// Time of the last change to the service's definition, or of a rollout of another revision.
    changed_at: Ms,
    /// Time from which the service may have conditions, if nothing changes.
    examine_at: Option<Ms>,
    /// Set while a rollout is running.
    progress: Option<progress::Progress>,
    /// Set while this node judges the service's canaries.
    metering: Option<trials::Metering>,
    /// The reason why the last placement failed.
    no_fit: Option<String>,
    /// Nodes that recently refused an instance of this service, each with the time until which the
    /// scheduler skips it.
    avoid: BTreeMap<NodeId, Ms>,
    /// The time and the description of the latest refusal.
    refusal: Option<(Ms, String)>,
    /// The results of a job that this node has seen. They restore a rollout row that a concurrent
    /// write has replaced.
    results: jobs::Results,
}

/// The state with which this node places and updates the replicas of services.
#[derive(Debug, Default)]
struct Steward {
    rng: Rng,
    watches: BTreeMap<String, Watch>,
    /// The services that must be reconciled.
    dirty: BTreeSet<String>,
    /// The times at which services become `dirty`.
    wakes: timers::Timers,
    /// The services with a replica that waits for a node or has not started.
    unsettled: BTreeSet<String>,
    /// The time at which all services become `dirty`, after a change to a node.
    review_at: Option<Ms>,
    brake: brake::Brake,
}

/// The state with which this node starts and stops its own instances.
#[derive(Debug, Default)]
struct Duties {
    own: BTreeMap<String, LocalInstance>,
    /// The services whose local instances must be examined.
    dirty: BTreeSet<String>,
    /// The times at which services become `dirty`.
    wakes: timers::Timers,
    /// The earliest time that the current step of [`Core::do_duties`] has asked for.
    wake: Option<Ms>,
}

/// The reserved resources of all nodes, and this node's outstanding requests.
#[derive(Debug, Default)]
struct Usage {
    /// The resources that instances and `pending` reserve on each node.
    used: BTreeMap<NodeId, Used>,
    pending: BTreeMap<String, Pending>,
}

/// Tracks the nodes that return after being down, until their instance records are trusted.
#[derive(Debug, Default)]
struct Returns {
    /// Nodes that published new `NodeFacts` while this node still considered them down. Publishing
    /// shows that a node has checked its containers, so its instance records are trusted as soon as
    /// it is marked alive again.
    announced_while_down: BTreeSet<NodeId>,
    /// Nodes that came back after being down, each with a deadline. Their instances get no traffic
    /// until the node publishes new `NodeFacts` or the deadline passes.
    stale_until: BTreeMap<NodeId, Ms>,
}

/// The scheduler state machine of one node. See the module documentation.
#[derive(Debug, Default)]
pub struct Core {
    cluster: Cluster,
    steward: Steward,
    duties: Duties,
    usage: Usage,
    returns: Returns,
    /// Descriptions and policies received for nodes that are not in the mesh's member list.
    unnamed: nodes::Unnamed,
    startup: startup::Startup,
    /// True after [`Event::Retire`]: this node is leaving the mesh, so it neither runs nor
    /// schedules new instances.
    retired: bool,
    /// Versions of services that lost a conflict with a concurrent edit.
    conflicts: conflicts::Conflicts,
    /// Timers for nodes whose shoal process was stopped deliberately while their containers keep
    /// running.
    absences: absence::Absences,
    side: sides::Side,
    schedules: runs::Schedules,
    sharing: sharing::Sharing,
    rebalance: rebalance::Rebalance,
    health: conditions::Health,
    actions: VecDeque<Action>,
    worker_review: workers::Review,
}

/// There is no `DerefMut`, so each change of the cluster names the field `cluster`.
impl std::ops::Deref for Core {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        &self.cluster
    }
}

impl Core {
    /// Creates a scheduler with empty state.
    #[must_use]
    pub fn new(config: Config, now: Ms) -> Self {
        let cluster = Cluster { me: config.me, now, begun: now, ..Cluster::default() };
        let steward = Steward { rng: Rng::new(config.seed), ..Steward::default() };
        Self { cluster, steward, ..Self::default() }
    }

    /// Applies one event. Evaluation is deferred to [`Self::poll_action`], so a burst of events is
    /// evaluated only once.
    pub fn handle(&mut self, now: Ms, event: Event) {
        let knowledge = |core: &Self| (core.knows_liveness(), core.is_current());
        let before = knowledge(self);
        self.cluster.now = now.max(self.now);
        self.dispatch(event);
        // Many queries depend on this knowledge, which can change with time alone.
        self.cluster.version += u64::from(knowledge(self) != before);
    }

    fn dispatch(&mut self, event: Event) {
        match event {
            Event::Tick => self.tick(),
            Event::Clocks { unix_ms, peers } => self.clocks_read(unix_ms, peers),
            Event::Member { node, liveness } => self.member(node, liveness),
            Event::Restarted(node) => self.restarted(node),
            Event::MemberName { node, name } => {
                // A worker can change this name at any time, so constraints must not see it.
                let is_unnamed = |known: &&mut Node| known.facts.name.is_empty() && !known.is_worker;
                if let Some(known) = self.cluster.nodes.get_mut(&node).filter(is_unnamed) {
                    self.cluster.version += u64::from(!name.is_empty());
                    known.facts.name = name;
                }
            }
            Event::MemberGone(node) => self.member_gone(node),
            Event::Facts(node, facts) => self.facts_claimed(node, facts),
            Event::Path(node, path) => self.path_changed(&node, path),
            Event::Report(node, report) => self.health.report_changed(node, report),
            Event::Observation(observation) => self.observed(observation),
            Event::Policy(node, policy) => self.policy_changed(node, policy),
            Event::Service(row) => self.service_changed(*row),
            Event::ServiceUnclear(name) => {
                self.touch(&name);
                self.cluster.unreadable.insert(name);
            }
            Event::ServiceGone(name) => self.service_gone(&name),
            Event::Conflict(version) => self.conflict_seen(*version),
            Event::OtherConflict(id) => self.conflicts.others.extend([id]),
            Event::ConflictGone(id) => self.conflict_gone(&id),
            Event::Instance(row) => self.instance_claimed(*row),
            Event::InstanceGone { node, id } => self.instance_deleted(&node, &id),
            Event::Worker(node) => self.worker_seen(&node),
            Event::WorkerRow(key, row) => self.worker_row_changed(&key, row.map(|row| *row)),
            Event::Rollout(name, row) => {
                if row.runs.is_some() {
                    self.runs_seen(&name, &row);
                } else if self.cluster.services.get(&name).is_some_and(|known| known.service.revision != row.revision) {
                    // This rollout record is for a different revision of the service than the one
                    // we have, so a service update is probably on its way. Reset `changed_at` to
                    // make the scheduler wait for that update. Otherwise the scheduler would start
                    // a needless rollout of the old revision.
                    self.steward.watches.entry(name.clone()).or_default().changed_at = self.now;
                }
                self.touch(&name);
                self.startup.row_written(&name);
                self.cluster.rollouts.insert(name.clone(), row);
                self.rescale_for_rollout(&name);
            }
            Event::RolloutGone(name) => {
                self.cluster.rollouts.remove(&name);
                self.rescale_for_rollout(&name);
                self.touch(&name);
            }
            Event::Stack(name, row) => self.stack_changed(name, row),
            Event::Rebalance(request) => self.rebalance_requested(request),
            Event::Voters(row) => self.voters_changed(row),
            Event::Lease(id, news) => self.lease_changed(&id, news),
            Event::Scale(name, row) => self.scale_changed(name, row),
            Event::ProxiesRead(names, readings) => {
                names.iter().for_each(|name| self.steward.proxies_read(&self.cluster, name, &readings))
            }
            Event::Home(row) => self.home_changed(*row),
            Event::HomeGone(key) => self.home_gone(&key),
            Event::Loss(name, row) => self.loss_changed(name, row),
            Event::VolumeStandby(node, key, row) => self.volume_standby_changed(node, key, row.map(|row| *row)),
            Event::HomeConfirmed(id) => self.duties.home_confirmed(&self.cluster, &id),
            Event::Quota(stack, quota) => self.quota_changed(stack, quota),
            Event::ProjectQuotas(quotas) => self.project_quotas_changed(quotas),
            Event::RelaxedSafeguards(relaxed) => self.cluster.quotas.relaxed = relaxed,
            Event::FormerPorts(ports) => self.former_ports_changed(ports),
            Event::Reserve(call, reserve) => self.handle_reserve(call, *reserve),
            Event::Release(call, release) => self.handle_release(call, &release),
            Event::Reserved { id, answer } => self.reserve_answered(&id, answer),
            Event::Container { id, seen } => self.container_seen(&id, seen),
            Event::StartWaits { id, awaited } => self.start_waits(&id, &awaited),
            Event::Prepared { id, failure } => self.prepared(&id, failure),
            Event::LastLog { id, line } => self.duties.last_log_read(&id, &line),
            Event::Checked { id, failure } => self.readiness_changed(&id, failure),
            Event::CheckedServices(services) => self.cluster.checked = services,
            Event::ContainersListed => self.containers_listed(),
            Event::TablesRead => self.tables_read(),
            Event::Repairing(is_pending) => self.repair_changed(is_pending),
            Event::CatchUp { is_behind, remembered } => self.catch_up_changed(is_behind, &remembered),
            Event::StopFailed { id, message } => self.stop_failed(&id, &message),
            Event::Retire => self.retire(),
            Event::Stay => {
                self.retired = false;
                self.all_dirty();
            }
        }
    }

    /// Returns the next action, if any. Evaluates dirty services when the queue is empty.
    pub fn poll_action(&mut self) -> Option<Action> {
        if self.actions.is_empty() {
            self.evaluate();
        }
        self.actions.pop_front()
    }

    /// Returns the deadline for the next [`Event::Tick`], or `None` if no timer is set.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Ms> {
        let duties = self.duties.wakes.next().into_iter().chain(self.rebalance.wake).min();
        let pending = self.usage.pending.values().map(|pending| pending.deadline);
        pending
            .chain(self.steward.wakes.next())
            .chain(self.steward.review_at)
            .chain(self.repair.paused_until.filter(|_| self.ready()).or(duties))
            .chain(self.startup.wake)
            .chain(self.startup.listened_from.filter(|at| *at > self.now))
            .chain(self.returns.stale_until.values().copied())
            .chain(self.unnamed.wake())
            .chain(self.absences.wake())
            .min()
    }

    /// Returns the most recent mass failure (many nodes going down at once). Replacement of lost
    /// instances is rate-limited until its `until_ms`.
    #[must_use]
    pub fn mass_failure(&self) -> Option<MassFailure> {
        self.steward.brake.latest()
    }

    fn service_changed(&mut self, row: ServiceRow) {
        let name = row.spec.name.clone();
        self.touch(&name);
        self.startup.row_written(&name);
        match row.accept() {
            Ok(service) => {
                self.cluster.unreadable.remove(&name);
                let watch = self.steward.watches.entry(name.clone()).or_default();
                (watch.progress_at, watch.changed_at) = (self.cluster.now, self.cluster.now);
                watch.metering.take_if(|_| row.open_trial().is_none());
                let service = self.scaled(&row, service);
                self.replace_service(&name, Some(Known { row, service }));
                self.schedule_changed(&name);
            }
            Err(error) => {
                let message = format!("ignoring the service's row and leaving its instances unchanged: {error}");
                self.note("quarantine", &name, message);
                self.cluster.unreadable.insert(name);
            }
        }
    }

    fn service_gone(&mut self, name: &str) {
        if self.cluster.services.contains_key(name) {
            self.actions.push_back(Action::DropRollout(name.to_owned()));
        }
        self.cluster.unreadable.remove(name);
        self.cluster.repair.missing.remove(name);
        self.replace_service(name, None);
        self.schedule_changed(name);
        self.steward.watches.remove(name);
        self.steward.wakes.set(name, None);
        self.conflicts.open.remove(name);
        self.touch(name);
    }

    /// Stores or removes a service, and updates the index of ports.
    fn replace_service(&mut self, name: &str, known: Option<Known>) {
        self.cluster.changes.record(name);
        let old = self.cluster.services.get(name).map(|known| &known.row.spec);
        let new = known.as_ref().map(|known| &known.row.spec);
        self.side.is_stale |= new.is_some_and(|spec| !spec.partition.is_default());
        self.cluster.priorities.replace_service(old, new);
        self.cluster.quotas.replace_service(old, new);
        for port in self.cluster.services.remove(name).iter().flat_map(|old| &old.row.spec.ports) {
            self.cluster.by_port.remove(&(port.published, name.to_owned()));
        }
        let Some(known) = known else { return };
        for port in known.row.spec.ports.iter().filter(|port| port.mode == service::PortMode::Ingress) {
            // The other services may lose the port to this one.
            let rivals: Vec<String> = self.publishers(port.published).map(|row| row.spec.name.clone()).collect();
            self.steward.dirty.extend(rivals);
            self.cluster.by_port.insert((port.published, name.to_owned()));
        }
        self.cluster.services.insert(name.to_owned(), Arc::new(known));
    }

    fn instance_changed(&mut self, row: InstanceRow) {
        if let Some(own) = self.cluster.instances.get(&row.id).filter(|_| row.node == self.me) {
            // The table usually echoes an earlier write of this node. But only a clone of this host
            // reports the end of a container that runs here, and its row must not stay.
            let is_seen = self.duties.own.get(&row.id).is_some_and(|local| local.seen);
            if row.phase.ended() && !own.phase.ended() && is_seen {
                self.actions.push_back(Action::PutInstance(own.clone()));
            }
            return;
        }
        let row = self.withhold_if_superseded(row);
        self.index(row.clone());
        self.note_missing_service(&row);
        self.late_row(&row);
    }

    /// Stores an instance's record, and updates the lookup indexes and the local timestamps that
    /// refer to the instance.
    fn index(&mut self, row: InstanceRow) {
        let id = row.id.clone();
        let now = self.now;
        self.usage.remove_pending(&self.cluster, &id);
        if row.works() {
            self.cluster.works_since.entry(id.clone()).or_insert(now);
        } else {
            self.cluster.works_since.remove(&id);
        }
        if row.phase.ended() {
            self.cluster.ended_seen.entry(id.clone()).or_insert(now);
        }
        self.cluster.by_service.entry(row.service_id.clone()).or_default().insert(id.clone());
        if let Some(watch) = self.steward.watches.get_mut(&row.service) {
            watch.progress_at = now;
        }
        if row.node == self.me {
            self.duties.own.entry(id.clone()).or_default();
        }
        let service = row.service.clone();
        if let Some(old) = self.replace_instance(&id, Some(row)).filter(|old| old.service != service) {
            self.cluster.changes.record(&old.service);
            self.touch(&old.service);
            self.cluster.by_name.remove(&(old.service, id.clone()));
        }
        self.cluster.changes.record(&service);
        self.touch(&service);
        self.cluster.by_name.insert((service, id));
    }

    fn instance_gone(&mut self, id: &str) {
        let Some(row) = self.replace_instance(id, None) else { return };
        self.cluster.works_since.remove(id);
        self.cluster.ended_seen.remove(id);
        self.end_lease(id, None);
        self.duties.own.remove(id);
        if let Some(ids) = self.cluster.by_service.get_mut(&row.service_id) {
            ids.remove(id);
            if ids.is_empty() {
                self.cluster.by_service.remove(&row.service_id);
            }
        }
        self.cluster.changes.record(&row.service);
        self.touch(&row.service);
        self.cluster.by_name.remove(&(row.service, row.id));
    }

    /// Marks a service and its local instances for evaluation.
    fn touch(&mut self, service: &str) {
        self.cluster.version += 1;
        self.steward.dirty.insert(service.to_owned());
        self.duties.dirty.insert(service.to_owned());
    }

    fn all_dirty(&mut self) {
        self.side.is_stale = true;
        self.steward.dirty.extend(self.cluster.services.keys().cloned());
        self.all_own_dirty();
    }

    fn all_own_dirty(&mut self) {
        self.cluster.version += 1;
        let local = self.duties.own.keys().filter_map(|id| self.cluster.instances.get(id));
        self.duties.dirty.extend(local.map(|row| row.service.clone()));
    }

    fn tick(&mut self) {
        let now = self.now;
        self.steward.dirty.extend(self.steward.wakes.expire(now));
        if self.steward.review_at.take_if(|at| *at <= now).is_some() {
            self.steward.dirty.extend(self.cluster.services.keys().cloned());
        }
        self.duties.dirty.extend(self.duties.wakes.expire(now));
        self.tick_nodes();
        self.tick_absences();
        let late: Vec<String> = self
            .usage
            .pending
            .iter()
            .filter(|(_, pending)| pending.deadline <= now)
            .map(|(id, _)| id.clone())
            .collect();
        for id in late {
            self.reserve_answered(&id, Answer::Refused("the request timed out".to_owned()));
        }
    }

    fn evaluate(&mut self) {
        if !self.ready() {
            return;
        }
        self.settle();
        if self.cluster.repair.paused_until.is_some() {
            return;
        }
        self.review_side();
        self.begin_sharing();
        self.do_duties();
        if !self.settled() {
            return;
        }
        self.review_workers();
        let mut dirty = Vec::new();
        for name in std::mem::take(&mut self.steward.dirty) {
            self.update_claim(&name);
            match self.cluster.services.get(&name) {
                Some(known) => {
                    dirty.push(Arc::clone(known));
                    self.steward.unsettled.insert(name);
                }
                None => drop(self.steward.unsettled.remove(&name)),
            }
        }
        // The forecast passes each service once, from the oldest to the youngest.
        dirty.sort_by(|a, b| spread::age(a).cmp(&spread::age(b)));
        let mut forecast = None;
        for known in dirty {
            let name = &known.row.spec.name;
            self.steward(&known, &mut forecast);
            self.steward.watches.entry(name.clone()).or_default().examine_at = Some(0);
            if self.is_placed(&known) {
                self.steward.unsettled.remove(name);
            }
        }
    }

    fn note(&mut self, kind: &'static str, subject: &str, message: String) {
        self.actions.push_back(Action::Note(Note { kind, subject: subject.to_owned(), message }));
    }
}

#[cfg(test)]
mod tests;
