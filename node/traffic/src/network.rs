//! The overlay networks between the containers of all nodes, and the floating addresses.
//!
//! One controller, [`traffic::Upkeep`], owns all state. The other modules are its parts.

pub mod addresses;
mod carriers;
mod direct;
mod filters;
mod key;
mod link;
mod members;
mod paths;
mod polling;
pub mod rows;
mod subnet;
pub mod traffic;
mod tunnels;
mod wanted;

use crate::routes::edge::Edge;
use client::view::TunnelView;
use cluster::Startup;
use host::error::HostError;
use host::traits::Engine;
use key::Key;
use scheduler::discovery::traffic::Traffic;
use service::{Node, NodeFacts, NodeId, NodeLiveness};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use traffic::State;

/// The most requests of containers and operations that wait for the task.
const REQUESTS_MAX: usize = 256;

/// The time that other nodes get to stop sending connections to an instance, after this node has.
/// It matters only if the node is so busy that the scheduler's own delay has passed by then.
const PEERS_WITHIN: Duration = Duration::from_millis(500);
/// The longest time for which a busy task delays the stop of an instance, or a change of ports.
const DRAINED_WITHIN: Duration = Duration::from_secs(5);
/// The longest time for which a hung disk delays a change of networks. Clients give up after 60 s.
const REFRESHED_WITHIN: Duration = Duration::from_secs(20);

/// A handle to the task that maintains the networks.
#[derive(Debug, Clone)]
pub struct Network {
    stale_rows: watch::Sender<()>,
    refreshes: mpsc::Sender<oneshot::Sender<()>>,
    state: watch::Receiver<State>,
    keeper: addresses::Keeper,
}

impl Network {
    /// Waits until the engine knows the networks that are in the table now. Otherwise returns the
    /// reason why it does not.
    pub async fn refresh(&self) -> Option<String> {
        self.stale_rows.send_replace(());
        let mut state = self.state.clone();
        let stored = async {
            self.updated().await;
            let _ = state.wait_for(|state| !state.is_storing).await;
        };
        let is_late = tokio::time::timeout(REFRESHED_WITHIN, stored).await.is_err();
        let error = self.state.borrow().store_error.clone();
        error.or_else(|| is_late.then(|| "the node is busy".to_owned()))
    }

    /// Returns once this host's containers may publish the ports that services have given up.
    pub async fn ports_released(&self) {
        let _ = tokio::time::timeout(DRAINED_WITHIN, self.refresh()).await;
    }

    /// Returns once the instances that are stopping now get no new connections.
    pub async fn drained(&self) {
        let _ = tokio::time::timeout(DRAINED_WITHIN, self.updated()).await;
        let withdrawn = self.state.borrow().withdrawn;
        if let Some(at) = withdrawn {
            tokio::time::sleep_until(at + PEERS_WITHIN).await;
        }
    }

    /// Returns after an update that begins after this call.
    async fn updated(&self) {
        let (done, refreshed) = oneshot::channel();
        let _ = self.refreshes.send(done).await;
        let _ = refreshed.await;
    }

    /// Returns the way to a peer's containers, if there is one.
    pub fn tunnel(&self, peer: &NodeId) -> Option<TunnelView> {
        self.state.borrow().tunnels.get(peer).cloned()
    }

    /// Returns the configuration that is in effect.
    pub fn traffic(&self) -> Option<Arc<Traffic>> {
        self.state.borrow().applied.clone()
    }

    /// Returns true if the node may have containers on overlay networks that it does not know yet.
    pub fn may_have_unknown_containers(&self) -> bool {
        let state = self.state.borrow();
        state.applied.is_none() && !state.has_no_subnet
    }

    /// Gives the floating addresses to other nodes. With `for_good`, none stays if nobody takes it.
    pub async fn hand_over(&self, for_good: bool) {
        let keeper = self.keeper.clone();
        let _ = host::spawn_blocking(move || keeper.stop(for_good)).await;
    }

    /// Returns a handle without a task, for tests.
    pub fn detached() -> Self {
        let keeper = addresses::Keeper::default();
        Self {
            stale_rows: watch::Sender::default(),
            refreshes: mpsc::channel(1).0,
            state: watch::channel(State::default()).1,
            keeper,
        }
    }
}

/// Claims this node's subnet, loads its key, and records both in `facts`.
pub async fn prepare(node: &Startup, facts: &mut NodeFacts) -> Key {
    subnet::claim(&node.mesh, &node.options, &node.engine, &node.me, facts).await;
    // Peers refuse the key of this host's former node, which may have left while it was stopped.
    if let Some(Err(error)) = node.engine.roots().filter(|_| node.mesh.joined()).as_ref().map(Key::forget) {
        tracing::warn!("failed to delete the former key of the tunnel: {error}");
    }
    let key = Key::load(node.engine.roots().filter(|_| facts.overlay.is_some()), node.clock.unix_ms());
    if facts.overlay.is_some() {
        facts.tunnel = Some(key.facts(node.options.is_lan_trusted));
    }
    key
}

/// Starts maintaining and probing the networks.
pub async fn start(node: &mut Startup, facts: NodeFacts, key: Key, edge: Edge) -> Result<Network, p2p::mesh::Error> {
    let (targets_tx, targets) = watch::channel(paths::Targets::default());
    let (state_tx, state) = watch::channel(State::default());
    let (refreshes_tx, refreshes) = mpsc::channel(REQUESTS_MAX);
    let (joins_tx, joins) = mpsc::channel(REQUESTS_MAX);
    let stale_rows = watch::Sender::default();
    let mut row_signals = rows::signals(&node.mesh).await?;
    row_signals.push(stale_rows.subscribe());
    let probes = direct::Probes::default();
    let keeper = addresses::Keeper::default();
    node.control("path prober", |controller| {
        paths::follow(controller, paths::Context { handle: node.handle.clone(), clock: node.clock, targets })
    });
    if facts.overlay.is_some() {
        node.defer("network joins", members::serve(Arc::clone(&node.engine), node.handle.tasks.clone(), joins_tx));
        node.defer("direct paths", probes.clone().serve());
    }
    let context = traffic::Context {
        mesh: node.mesh.clone(),
        options: Arc::new(node.options.clone()),
        engine: Arc::clone(&node.engine),
        handle: node.handle.clone(),
        me: node.me.clone(),
        facts,
        clock: node.clock,
        targets: targets_tx,
        edge,
        state: state_tx,
        row_signals,
        keeper: keeper.clone(),
    };
    node.control("traffic", |controller| {
        traffic::Upkeep::new(context, carriers::Carriers::new(key, probes), joins, refreshes).run(controller)
    });
    Ok(Network { stale_rows, refreshes: refreshes_tx, state, keeper })
}

/// Returns true if the tunnel of `node` runs without its node process, and so learns no new key.
/// A worker never counts, because it could keep the whole mesh from replacing its keys.
pub fn is_unattended(node: &Node) -> bool {
    !node.is_worker
        && !matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Left)
        && node.facts.tunnel.is_some()
        && node.answers()
}

/// Removes the tunnel, its key and the mesh's network from a host that has left.
pub fn remove(engine: &dyn Engine) -> Result<(), HostError> {
    let stopped = engine
        .roots()
        .map_or(Ok(()), |roots| engine.tunnel(None).and_then(|_| Key::forget(&roots).map_err(HostError::of)));
    let forgotten = engine.set_overlays(None);
    engine.unroute().and(stopped).and(forgotten)
}
