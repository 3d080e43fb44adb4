//! The mesh task, which owns the libp2p swarm, the node state machine and the store.
//!
//! It feeds commands, network events and disk progress into the state machine and performs the
//! resulting I/O.

pub(crate) mod absent;
pub mod admit;
pub(crate) mod backup;
pub mod behaviour;
pub mod calls;
pub mod commands;
pub(crate) mod handle;
pub mod inbound;
pub mod lanes;
pub(crate) mod relays;
pub mod start;
mod storage;
pub(crate) mod stream_limits;
pub mod unknown_peers;
pub mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt as _;
use libp2p::identity::{PublicKey, ed25519};
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, DialError, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Swarm, TransportError};
use tokio::sync::{mpsc, oneshot, watch as latest};
use tracing::{debug, info, warn};

use self::commands::Command;
use crate::address;
use crate::disk::store::{Found, Store, StoreEvent};
use crate::disk::{ClusterFile, Folder};
use crate::id::NodeId;
use crate::membership::Role;
use crate::mesh::{Actor, Durability, Error, StoreStatus, Written};
use crate::node::{Input, Node, Now, Output};
use crate::supervisor::{Exit, Supervisor};
use crate::table::{Class, Row, Sum, Table};
use crate::wire::Message;
use behaviour::{Behaviour, BehaviourEvent};
use stream_limits::{Admitted, StreamLimiter};

/// Capacity of the mesh task's event and message queues. While a queue is full, the tasks that read
/// from peer streams wait.
pub const EVENTS_MAX: usize = 2_048;
/// Capacity of the high-priority queue for incoming heartbeats and handshake messages.
pub const BEATS_MAX: usize = 1_024;
/// Interval at which a node that has no peer connections dials its bootstrap addresses.
const BOOTSTRAP_EVERY: Duration = Duration::from_secs(2);
/// When a peer reconnects, its old connection is dropped if it has been silent this long.
const STALE_MS: u64 = 2_000;
/// Maximum number of member addresses saved for finding the cluster after a restart.
const BOOTSTRAP_MAX: usize = 64;

/// A message from a helper task to the mesh task.
#[derive(Debug)]
pub(crate) enum Event {
    Bad(NodeId, String),
    KeyInUse(NodeId),
    LaneClosed(NodeId, crate::wire::Lane, u64),
    StoreOpened(Result<(Store, Found), String>),
    Offer(admit::Ask, oneshot::Sender<Result<admit::Offer, String>>),
    Grant(admit::Ask, oneshot::Sender<Result<Vec<Vec<u8>>, String>>),
    Dial(DialOpts),
}

/// The database thread's report of what has reached the disk. It is sent over a watch channel, so
/// that the thread never blocks.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Progress {
    durable: u64,
    epoch: u64,
    failed: Option<String>,
}

impl Progress {
    /// Updates the progress from a store notification.
    pub(crate) fn record(progress: &latest::Sender<Self>, it: StoreEvent) {
        progress.send_modify(|progress| match it {
            StoreEvent::Batch(upto) => progress.durable = progress.durable.max(upto),
            StoreEvent::Epoch(epoch) => progress.epoch = progress.epoch.max(epoch),
            StoreEvent::Failed(error) => progress.failed = Some(error.to_string()),
        });
    }
}

/// The receiving ends of the mesh task's channels.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) beats: mpsc::Receiver<(NodeId, Message)>,
    pub(crate) messages: mpsc::Receiver<(NodeId, Message)>,
    pub(crate) progress: latest::Receiver<Progress>,
}

/// Returns the node id and public key of a libp2p peer, or `None` if its key is not Ed25519.
#[must_use]
pub fn node_of(peer: &PeerId) -> Option<(NodeId, [u8; 32])> {
    let bytes = peer.to_bytes();
    let key = PublicKey::try_decode_protobuf(bytes.get(2..)?).ok()?.try_into_ed25519().ok()?.to_bytes();
    Some((NodeId::of_key(&key), key))
}

/// Returns the libp2p peer id of an Ed25519 public key.
#[must_use]
pub fn peer_of(key: &[u8; 32]) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(key).ok()?;
    Some(PeerId::from_public_key(&PublicKey::from(key)))
}

/// Table rows waiting to be written to disk, by database key. Only the latest change per key is
/// kept. `None` deletes the row.
type Backlog = BTreeMap<crate::table::Position, Option<Vec<u8>>>;

/// The state of the mesh task.
pub(crate) struct Task {
    pub(crate) swarm: Swarm<Behaviour>,
    pub(crate) control: libp2p_stream::Control,
    pub(crate) node: Node,
    pub(crate) project_of: commands::ProjectOf,
    pub(crate) store: Option<Store>,
    pub(crate) progress: latest::Sender<Progress>,
    pub(crate) storage: storage::Storage,
    pub(crate) store_status: latest::Sender<StoreStatus>,
    /// Write batches that did not fit into the database thread's queue, merged into one: (number of
    /// the newest batch, rows).
    pub(crate) backlog: Option<(u64, Backlog)>,
    /// Set while a new epoch (restart counter) is being saved to disk. The node sends no messages
    /// until the save completes.
    ///
    /// The `u64` is the new epoch. The `bool` is `true` once the write has been queued for the
    /// database thread.
    pub(crate) epoch_awaited: Option<(bool, u64)>,
    pub(crate) folder: Folder,
    pub(crate) cluster: ClusterFile,
    pub(crate) keypair: ed25519::Keypair,
    pub(crate) clock: Clock,
    pub(crate) peers: BTreeMap<NodeId, PeerId>,
    pub(crate) lanes: lanes::Lanes,
    /// The limiters of incoming streams, one per message protocol. When a peer disconnects, the
    /// mesh task uses them to stop the tasks that read that peer's streams.
    pub(crate) limiters: Vec<Arc<StreamLimiter>>,
    /// The open connections of each peer, each with its remote IP address (`None` if relayed). A
    /// peer can have several, because it may reconnect before its old connection has closed. A
    /// connection is removed as soon as this node starts closing it.
    pub(crate) connections: BTreeMap<NodeId, BTreeMap<ConnectionId, Option<IpAddr>>>,
    pub(crate) events: mpsc::Sender<Event>,
    pub(crate) admitted: Admitted,
    /// The digest that the `certificate` table had when the list of known members (`admitted`) was
    /// last rebuilt. If the table's digest has changed since, the list must be rebuilt.
    pub(crate) certified: Sum,
    pub(crate) writes: BTreeMap<u64, (Row, oneshot::Sender<Result<Written, Error>>)>,
    pub(crate) watchers: watch::Watchers,
    pub(crate) advertise: Vec<String>,
    pub(crate) listening: BTreeSet<Multiaddr>,
    pub(crate) bootstrap: Vec<String>,
    pub(crate) bootstrap_at: Instant,
    pub(crate) expelled: Option<String>,
    pub(crate) circuits: relays::Circuits,
    pub(crate) absent: absent::Absent,
    pub(crate) remembered_at: Instant,
    pub(crate) restores: backup::Restores,
    /// Counts of successful and failed hole-punching attempts.
    pub(crate) holes: [u64; 2],
    /// The tasks that accept incoming streams from peers.
    pub(crate) acceptors: Supervisor,
}

/// The source of [`Now`] values, with monotonic time measured from its creation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock {
    start: Instant,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self { start: Instant::now() }
    }

    pub(crate) fn now(&self) -> Now {
        let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        // Add one second, so that the monotonic time is never 0. Other code uses 0 to mean "never".
        Now { ms: ms(self.start.elapsed()) + 1_000, unix_ms: ms(since_epoch) }
    }

    fn at(&self, ms: u64) -> tokio::time::Instant {
        tokio::time::Instant::from_std(self.start + Duration::from_millis(ms.saturating_sub(1_000)))
    }
}

impl Task {
    /// Runs until a stop request arrives, the last handle is dropped, or an acceptor task fails.
    pub(crate) async fn run(mut self, mut commands: mpsc::Receiver<Command>, mut inbox: Inbox) -> Result<(), Exit> {
        loop {
            self.act();
            let now = self.clock.now().ms;
            // After this node has been expelled from the mesh, the state machine no longer advances
            // its timers. Waiting for its expired deadline would cause a busy loop, so wake up once
            // per second instead.
            let due = if self.expelled.is_some() { now + 1_000 } else { self.node.poll_timeout().max(now) };
            let wake = self.clock.at(due);
            // `biased` polls the branches in order, so timers, disk progress and heartbeats are
            // handled before bulk traffic.
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(wake) => {
                    let now = self.clock.now();
                    self.node.handle(now, Input::Tick);
                    self.try_bootstrap();
                    self.check_storage();
                    self.forget_absent();
                    self.watchers.notify_lagged();
                }
                Ok(()) = inbox.progress.changed() => {
                    let progress = inbox.progress.borrow_and_update().clone();
                    self.stored(&progress);
                }
                Some((peer, message)) = inbox.beats.recv() => self.message(peer, message),
                woken = next(
                    &mut self.swarm, &mut commands, &mut inbox.messages, &mut inbox.events, &mut self.acceptors, self.restores.due()
                ) => match woken {
                    TaskEvent::Restore => self.restore_piece(),
                    TaskEvent::Swarm(event) => self.swarm_event(*event),
                    TaskEvent::Message(peer, message) => self.message(peer, message),
                    TaskEvent::Event(event) => self.event(event),
                    TaskEvent::Command(Command::Stop(done)) => {
                        self.act();
                        self.close().await;
                        let _ = done.send(());
                        return Ok(());
                    }
                    TaskEvent::Command(Command::Leave(actor, done)) => {
                        let _ = done.send(self.leave(&actor, &mut inbox).await);
                        return Ok(());
                    }
                    TaskEvent::Command(Command::Run(work)) => work(&mut self),
                    TaskEvent::Alone => {
                        self.close().await;
                        return Ok(());
                    }
                    TaskEvent::Exit(exit) => {
                        self.close().await;
                        return Err(exit);
                    }
                },
            }
        }
    }

    pub(crate) fn message(&mut self, peer: NodeId, message: Message) {
        let now = self.clock.now();
        self.node.handle(now, Input::Message(peer, message));
    }

    /// Performs the pending outputs of the node state machine.
    pub(crate) fn act(&mut self) {
        // Send nothing while a new epoch (restart counter) is still being saved to disk. If this
        // node announced the epoch and then crashed before saving it, the node could use the same
        // epoch again after its restart.
        while self.epoch_awaited.is_none()
            && let Some(output) = self.node.poll_output()
        {
            match output {
                Output::Send(to, message) => self.send(to, &message),
                Output::Dial(peer, addresses) => self.dial(peer, &addresses),
                Output::Hangup(peer, why) => {
                    info!(%peer, "hanging up: {why}");
                    for connection in self.connections.remove(&peer).unwrap_or_default().into_keys() {
                        let _ = self.swarm.close_connection(connection);
                    }
                    self.parted(peer);
                }
                Output::Store(batch, rows) => self.keep(batch, rows),
                Output::Epoch(epoch) => self.keep_epoch(epoch),
                Output::Changed(row) => self.watchers.changed(row),
                Output::Gone(key) => self.watchers.gone(key),
                Output::LivenessChange(node, liveness) => {
                    debug!(peer = %node, "member is {liveness}");
                    self.absent.turned(node, liveness, Instant::now());
                    let epoch = self.node.epoch_of_member(node);
                    self.watchers.turned(node, liveness, epoch, self.clock.now().unix_ms);
                }
                Output::Acked(write, durability) => {
                    if let Some((row, done)) = self.writes.remove(&write) {
                        let _ = done.send(Ok(Written { row, durability }));
                    }
                }
                Output::Unconfirmed(write) => self.fail_write(write),
                Output::Alarm(alarm) => warn!(kind = alarm.kind, "{}", alarm.text),
                Output::Expelled(why) => {
                    info!("this node no longer participates in the mesh: {why}");
                    self.expelled = Some(why);
                    self.watchers.expelled();
                    let peers: Vec<PeerId> = self.swarm.connected_peers().copied().collect();
                    for peer in peers {
                        let _ = self.swarm.disconnect_peer_id(peer);
                    }
                    // All peers have just been disconnected, so the pending writes will get no more
                    // acknowledgements. Tell their callers that the rows are stored only on the
                    // local disk.
                    for (_, (row, done)) in std::mem::take(&mut self.writes) {
                        let _ = done.send(Ok(Written { row, durability: Durability::Local }));
                    }
                }
            }
        }
        self.answer_flushes();
        if self.epoch_awaited.is_none() {
            let status = self.store_status();
            self.store_status.send_if_modified(|known| std::mem::replace(known, status) != *known);
        }
        let linked = || self.node.linked().map(|node| (node, self.node.role(node)));
        let certified = self.node.replica().rows().sum(Class::of(Table::CERTIFICATE, false));
        let clones: BTreeMap<NodeId, u64> = self.node.clones().collect();
        let is_current = {
            let standing = self.admitted.read().expect("the lock is not poisoned");
            standing.linked.iter().map(|(node, role)| (*node, *role)).eq(linked()) && standing.clones == clones
        };
        if !is_current || certified != self.certified {
            let mut standing = self.admitted.write().expect("the lock is not poisoned");
            standing.linked = linked().collect();
            standing.clones = clones;
            standing.certified = self.node.certified().collect();
            self.certified = certified;
        }
    }

    fn send(&mut self, to: NodeId, message: &Message) {
        let Some(peer) = self.peers.get(&to).copied() else { return };
        let events = self.events.clone();
        self.lanes.send(to, peer, message, &self.control, &events);
    }

    pub(crate) fn peer_id(&self, node: NodeId) -> Option<PeerId> {
        self.peers.get(&node).copied().or_else(|| self.node.public_key(node).as_ref().and_then(peer_of))
    }

    fn dial(&mut self, node: NodeId, addresses: &[String]) {
        let Some(peer) = self.peer_id(node) else { return };
        // Choose when libp2p may dial. libp2p treats a peer as connected until its connection has
        // fully closed, and would normally refuse to dial it. `self.connections` drops the peer as
        // soon as closing starts. If the peer is missing there, dial even if libp2p still considers
        // it connected.
        let condition = match self.connections.contains_key(&node) {
            true => PeerCondition::DisconnectedAndNotDialing,
            // A dial over a broken link takes ten seconds to fail. A new relay does not wait.
            false if self.circuits.attempt(node, addresses) => PeerCondition::Always,
            false => PeerCondition::NotDialing,
        };
        self.resolve_and_dial(addresses.to_vec(), move |addresses| {
            DialOpts::peer_id(peer).condition(condition).addresses(addresses).build()
        });
    }

    /// Resolves host names in a separate task, so that DNS cannot block the mesh task.
    fn resolve_and_dial(
        &self,
        addresses: Vec<String>,
        options: impl FnOnce(Vec<Multiaddr>) -> DialOpts + Send + 'static,
    ) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let addresses = address::resolve(&addresses).await;
            let _ = events.send(Event::Dial(options(addresses))).await;
        });
    }

    /// Replaces the relayed connections to the peers that this node monitors with direct ones.
    /// Otherwise the death of a former relay would silence their heartbeats too.
    fn prefer_direct(&mut self) {
        let subjects: Vec<NodeId> = self.node.view().subjects().filter(|node| self.node.is_linked(*node)).collect();
        for node in subjects {
            let Some(connections) = self.connections.get_mut(&node) else { continue };
            let relayed: Vec<ConnectionId> =
                connections.iter().filter(|(_, ip)| ip.is_none()).map(|(id, _)| *id).collect();
            if relayed.len() < connections.len() {
                for connection in relayed {
                    connections.remove(&connection);
                    let _ = self.swarm.close_connection(connection);
                    self.lanes.close(node);
                }
            } else if let Some((peer, facts)) = self.peer_id(node).zip(self.node.facts(node)) {
                self.resolve_and_dial(facts.addresses.clone(), move |mut addresses| {
                    addresses.retain(|at| !address::is_circuit(at));
                    // Both ends dial. From their listening ports, TCP would merge the attempts.
                    let options = DialOpts::peer_id(peer).condition(PeerCondition::NotDialing);
                    options.addresses(addresses).allocate_new_port().build()
                });
            }
        }
    }

    fn try_bootstrap(&mut self) {
        let now = Instant::now();
        let is_unreached = self.node.is_unreached(self.clock.now());
        let is_due = now >= self.bootstrap_at || (is_unreached && !self.circuits.is_unreached);
        if !is_due || self.expelled.is_some() {
            return;
        }
        self.bootstrap_at = now + BOOTSTRAP_EVERY;
        self.prefer_direct();
        self.discover_relays(is_unreached);
        for circuit in self.circuits.waiting() {
            // Ignore a failure to listen through the relay, because this function runs periodically
            // and tries again.
            circuit.listener = self.swarm.listen_on(circuit.address.clone()).ok();
        }
        if self.node.linked().next().is_some() {
            return;
        }
        let addresses = self.bootstrap.clone();
        let events = self.events.clone();
        let own: BTreeSet<Multiaddr> = self.listening.clone();
        tokio::spawn(async move {
            for address in address::resolve(&addresses).await {
                if !own.contains(&address) {
                    let options = DialOpts::unknown_peer_id().address(address).build();
                    let _ = events.send(Event::Dial(options)).await;
                }
            }
        });
    }

    /// Selects members to act as relays for this node if it cannot reach some live member directly.
    /// Releases the relays when they are no longer needed.
    fn discover_relays(&mut self, is_unreached: bool) {
        let node = &self.node;
        let peers = &self.peers;
        for listener in self.circuits.need(is_unreached, Instant::now()) {
            self.swarm.remove_listener(listener);
        }
        let may = |peer: NodeId| node.is_linked(peer) && node.role(peer) >= Role::Member;
        self.circuits.discover(node.id(), &self.listening, Instant::now(), |peer| {
            peers.get(&peer).copied().filter(|_| may(peer))
        });
    }

    /// Evicts members that have been down for longer than `forget_after`.
    fn forget_absent(&mut self) {
        for node in self.absent.due(Instant::now(), self.node.view().peers().len()) {
            let actor = Actor { who: "forget-after".to_owned(), from: "this node".to_owned() };
            // Ignore errors. The eviction fails if this node is a worker, and in that case a member
            // evicts the absent node.
            let _ = self.evict(node, true, &actor);
        }
    }

    fn event(&mut self, event: Event) {
        let now = self.clock.now();
        match event {
            Event::Bad(peer, reason) => self.node.handle(now, Input::Bad(peer, reason)),
            Event::KeyInUse(peer) => self.node.handle(now, Input::KeyInUse(peer)),
            Event::LaneClosed(peer, lane, number) => self.lanes.closed(peer, lane, number),
            Event::StoreOpened(opened) => self.store_opened(opened),
            Event::Offer(ask, answer) => {
                let _ = answer.send(self.offer(&ask));
            }
            Event::Grant(ask, answer) => {
                let granted = self.grant(&ask);
                if granted.is_ok() {
                    let time_ms = u64::try_from(admit::ADMIT_TIME.as_millis()).unwrap_or(0);
                    self.node.await_admission(NodeId::of_key(&ask.key), now.ms + time_ms);
                }
                // Store the use of the token first, or a power cut would make it valid again.
                let (done, flushed) = oneshot::channel();
                self.flush(done);
                tokio::spawn(async move {
                    if granted.is_err() || matches!(flushed.await, Ok(Ok(()))) {
                        let _ = answer.send(granted);
                    }
                });
            }
            Event::Dial(options) => {
                let peer = options.get_peer_id();
                if let Err(error) = self.swarm.dial(options) {
                    self.dial_failed(peer, &error);
                }
            }
        }
    }

    fn dial_failed(&mut self, peer: Option<PeerId>, error: &DialError) {
        let Some((node, _)) = peer.as_ref().and_then(node_of) else { return };
        // A firewall may refuse the direct dials of a peer that answers through a relay.
        if matches!(error, DialError::DialPeerConditionFalse(_)) || self.connections.contains_key(&node) {
            return;
        }
        let refused = nobody_listens(error);
        debug!(peer = %node, refused, "failed to connect: {error}");
        self.node.handle(self.clock.now(), Input::DialFailed { peer: node, refused });
    }

    pub(crate) fn swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        let now = self.clock.now();
        match event {
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                // A connection of an expelled clone would get calls that are for the original.
                let Some((node, _)) = node_of(&peer_id).filter(|_| self.expelled.is_none()) else {
                    let _ = self.swarm.disconnect_peer_id(peer_id);
                    return;
                };
                if self.connections.contains_key(&node) && self.node.silent_for(now, node) > STALE_MS {
                    // The peer has opened a new connection, and its existing ones have been silent
                    // for a while. Assume that they are dead and close them.
                    for old in self.connections.remove(&node).unwrap_or_default().into_keys() {
                        let _ = self.swarm.close_connection(old);
                    }
                    self.parted(node);
                    self.node.handle(now, Input::Disconnected(node));
                }
                self.circuits.connected(node, &endpoint);
                let connections = self.connections.entry(node).or_default();
                connections.insert(connection_id, address::socket(endpoint.get_remote_address()).map(|end| end.ip()));
                if connections.len() == 1 {
                    debug!(peer = %node, "connected");
                    self.peers.insert(node, peer_id);
                    self.node.handle(now, Input::Connected(node));
                }
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, .. } => {
                let Some((node, _)) = node_of(&peer_id) else { return };
                // The peer may have no entry. When this node closes a connection itself, it removes
                // the connection from the map before this event arrives.
                let Some(connections) = self.connections.get_mut(&node) else { return };
                if connections.remove(&connection_id).is_some() && connections.is_empty() {
                    self.connections.remove(&node);
                    self.parted(node);
                    self.node.handle(now, Input::Disconnected(node));
                }
            }
            SwarmEvent::OutgoingConnectionError { peer_id, error, .. } => self.dial_failed(peer_id, &error),
            SwarmEvent::NewListenAddr { address, .. } => {
                info!(%address, "listening");
                self.announce_to_relayed(&address);
                self.listening.insert(address);
                self.readdress();
            }
            SwarmEvent::ListenerClosed { listener_id, addresses, .. } => {
                self.circuits.closed(listener_id);
                for address in &addresses {
                    self.swarm.remove_external_address(address);
                    self.listening.remove(address);
                }
                self.readdress();
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                self.swarm.remove_external_address(&address);
                self.listening.remove(&address);
                self.readdress();
            }
            SwarmEvent::Behaviour(event) => self.behaviour_event(event),
            _ => {}
        }
    }

    /// Cleans up streams and relay state after a peer's last connection closed.
    fn parted(&mut self, node: NodeId) {
        debug!(peer = %node, "disconnected");
        self.lanes.close(node);
        self.circuits.parted(node);
        self.peers.remove(&node);
        for limiter in &self.limiters {
            limiter.clear(node);
        }
    }

    fn behaviour_event(&mut self, event: BehaviourEvent) {
        if let BehaviourEvent::Dcutr(attempt) = &event {
            self.holes[usize::from(attempt.result.is_err())] += 1;
            return;
        }
        // Give libp2p the addresses that the peer reported through the identify protocol, because
        // NAT hole punching needs them. Ordinary dials do not use them: they take the peer's
        // addresses from the replicated `node` table.
        if let BehaviourEvent::Identify(event) = event
            && let libp2p::identify::Event::Received { peer_id, info, .. } = event
            && node_of(&peer_id).is_some_and(|(node, _)| self.node.is_linked(node))
        {
            for address in info.listen_addrs.into_iter().take(8) {
                self.swarm.add_peer_address(peer_id, address);
            }
        }
    }

    /// Registers `address` with libp2p as an external address of this node, unless it is local or
    /// relayed. When this node acts as a relay, it sends these addresses to its clients.
    pub(crate) fn announce_to_relayed(&mut self, address: &Multiaddr) {
        if !address::is_circuit(address) && !address::is_local(address) {
            self.swarm.add_external_address(address.clone());
        }
    }

    fn readdress(&mut self) {
        let addresses = address::advertised(&self.advertise, &self.listening, &address::Bridges::here());
        let now = self.clock.now();
        self.node.handle(now, Input::Addresses(addresses));
    }
}

/// Returns `true` if every direct address refused the connection. Relay failures are ignored.
pub(crate) fn nobody_listens(error: &DialError) -> bool {
    let DialError::Transport(errors) = error else { return false };
    let mut own = errors.iter().filter(|(address, _)| !address::is_circuit(address)).peekable();
    own.peek().is_some() && own.all(|(_, error)| is_refused(error))
}

/// A normal-priority event for the mesh task.
enum TaskEvent {
    Swarm(Box<SwarmEvent<BehaviourEvent>>),
    Message(NodeId, Message),
    Event(Event),
    Command(Command),
    /// A backup is being restored, and it is time to write its next batch of rows.
    Restore,
    /// All `Mesh` handles were dropped.
    Alone,
    /// One of the tasks that accept incoming streams exited.
    Exit(Exit),
}

/// Waits for the next normal-priority event, polling all sources fairly. This is cancel safe.
async fn next(
    swarm: &mut Swarm<Behaviour>,
    commands: &mut mpsc::Receiver<Command>,
    messages: &mut mpsc::Receiver<(NodeId, Message)>,
    events: &mut mpsc::Receiver<Event>,
    acceptors: &mut Supervisor,
    restore: impl Future<Output = ()>,
) -> TaskEvent {
    tokio::select! {
        event = swarm.select_next_some() => TaskEvent::Swarm(Box::new(event)),
        Some((peer, message)) = messages.recv() => TaskEvent::Message(peer, message),
        Some(event) = events.recv() => TaskEvent::Event(event),
        exit = acceptors.exited() => TaskEvent::Exit(exit),
        () = restore => TaskEvent::Restore,
        command = commands.recv() => command.map_or(TaskEvent::Alone, TaskEvent::Command),
    }
}

fn is_refused(error: &TransportError<std::io::Error>) -> bool {
    fn refused(error: &(dyn std::error::Error + 'static)) -> bool {
        let io = error.downcast_ref::<std::io::Error>();
        io.is_some_and(|io| io.kind() == std::io::ErrorKind::ConnectionRefused)
            || io.and_then(|io| io.get_ref()).is_some_and(|inner| refused(inner))
            || error.source().is_some_and(refused)
            || error.to_string().contains("onnection refused")
    }
    matches!(error, TransportError::Other(error) if refused(error))
}

#[cfg(test)]
mod tests;
