//! The state that the task of HTTP routes shares with the node's other tasks.

use super::plan::Plan;
use super::served::Served;
use kernel::sync::locked;
use routes::demand::{Demand, Signal};
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};

/// The longest wait for a fresh [`State`]. It covers the node's start and that of the proxy.
const REFRESH_WITHIN: Duration = Duration::from_secs(15);
/// A signal counts as an open request for this long. A replaced proxy sends one every second.
const SIGNAL_LASTS: Duration = Duration::from_secs(3);
/// Maximum number of services whose signals are remembered. Removed services are among them.
const SIGNALLED_MAX: usize = 10_000;
/// Maximum number of signalled addresses of one service.
const ADDRESSES_MAX: usize = 4_096;

/// A handle to the task of HTTP routes.
#[derive(Debug, Clone)]
pub struct Edge(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    folder: Option<PathBuf>,
    wake: Notify,
    /// Ends the pause between two rounds, because a caller waits for the next one.
    hurry: Notify,
    /// Counts the reasons to read the table and the containers again.
    invalidations: AtomicU64,
    state: watch::Sender<Option<Arc<State>>>,
    endpoints_changed: watch::Sender<()>,
    own_ports: Mutex<BTreeMap<&'static str, u16>>,
    lan_workers: Mutex<BTreeMap<NodeId, IpAddr>>,
    signals: Mutex<BTreeMap<String, Signals>>,
    /// The time since which this node process reads signals.
    listening: std::sync::OnceLock<Instant>,
}

/// The signals about one service.
#[derive(Debug)]
struct Signals {
    requests: u64,
    latest: Instant,
    /// The time of the last signal with each address.
    addresses: BTreeMap<IpAddr, Instant>,
}

/// The result of one round of the task.
#[derive(Debug)]
pub struct State {
    pub plan: Arc<Plan>,
    /// The routes and backends that the proxy was given.
    pub served: Served,
    /// The process id of the proxy, if it runs.
    pub pid: Option<u32>,
    /// The reason why the proxy does not serve the snapshot.
    pub error: Option<String>,
    /// The ports that routes need and that are not open, each with the reason.
    pub closed: BTreeMap<u16, String>,
    /// The value of [`Edge::invalidations`] at the start of the round.
    pub(super) invalidations: u64,
}

impl Edge {
    /// Creates the handle. `folder` is the proxy's directory, or `None` if no proxy may run.
    pub(crate) fn new(folder: Option<PathBuf>) -> Self {
        Self(Arc::new(Shared { folder, ..Shared::default() }))
    }

    /// Returns the proxy's directory.
    pub fn folder(&self) -> Option<&Path> {
        self.0.folder.as_deref()
    }

    /// Gives a target that the node itself serves, such as the registry, its loopback port.
    pub fn set_own_port(&self, target: &'static str, port: u16) {
        self.0.own_ports.lock().expect("the lock is not poisoned").insert(target, port);
        self.invalidate();
    }

    pub(super) fn own_ports(&self) -> BTreeMap<&'static str, u16> {
        self.0.own_ports.lock().expect("the lock is not poisoned").clone()
    }

    /// Records the addresses at which workers have answered in the LANs of this host.
    pub(crate) fn set_lan_workers(&self, workers: &BTreeMap<NodeId, IpAddr>) {
        let mut known = locked(&self.0.lan_workers);
        if *known != *workers {
            known.clone_from(workers);
            self.wake();
        }
    }

    pub(super) fn lan_workers(&self) -> BTreeMap<NodeId, IpAddr> {
        locked(&self.0.lan_workers).clone()
    }

    /// Starts a round soon.
    pub fn wake(&self) {
        self.0.wake.notify_one();
    }

    /// Returns the latest state, or `None` until the node has loaded its tables.
    pub fn state(&self) -> Option<Arc<State>> {
        self.0.state.borrow().clone()
    }

    /// Returns a receiver that wakes after each round.
    pub fn states(&self) -> watch::Receiver<Option<Arc<State>>> {
        self.0.state.subscribe()
    }

    /// Returns the signal of the first state, and of each with other [`Plan::open_endpoints`].
    pub(crate) fn endpoint_changes(&self) -> watch::Receiver<()> {
        self.0.endpoints_changed.subscribe()
    }

    /// Waits for a round that begins after this call, and returns its state. The proxy then serves
    /// all earlier changes, unless the state has an error. Returns `None` if no round ends in time.
    pub async fn refresh(&self) -> Option<Arc<State>> {
        let wanted = self.invalidate();
        let mut states = self.0.state.subscribe();
        self.0.hurry.notify_one();
        let fresh = states.wait_for(|state| state.as_ref().is_some_and(|state| state.invalidations >= wanted));
        tokio::time::timeout(REFRESH_WITHIN, fresh).await.ok()?.ok()?.clone()
    }

    /// Records that this node process has begun to read signals.
    pub fn set_listening(&self) {
        self.0.listening.get_or_init(Instant::now);
    }

    /// Records a signal of a proxy process, so that the next [`Demand`] includes it.
    pub fn signalled(&self, signal: &Signal) {
        let mut signals = locked(&self.0.signals);
        let latest = Instant::now();
        let (sum, mut addresses) =
            signals.remove(&signal.service).map(|old| (old.requests, old.addresses)).unwrap_or_default();
        addresses.retain(|_, at| latest.duration_since(*at) < SIGNAL_LASTS);
        if addresses.len() < ADDRESSES_MAX {
            addresses.extend(signal.addresses.iter().map(|address| (*address, latest)));
        }
        if signals.len() >= SIGNALLED_MAX {
            signals.clear();
        }
        signals.insert(
            signal.service.clone(),
            Signals { requests: sum.saturating_add(signal.requests), latest, addresses },
        );
    }

    /// Adds the signals about `services` to the answer of the current proxy process.
    pub(super) fn add_signals(&self, services: &BTreeSet<String>, demand: &mut Demand) {
        let is_recent = |at: &Instant| at.elapsed() < SIGNAL_LASTS;
        demand.is_provisional = self.0.listening.get().is_none_or(is_recent);
        for (service, signals) in locked(&self.0.signals).iter().filter(|(name, _)| services.contains(*name)) {
            let own = demand.services.entry(service.clone()).or_default();
            own.requests = own.requests.saturating_add(signals.requests);
            own.open = own.open.saturating_add(is_recent(&signals.latest).into());
            own.addresses.extend(signals.addresses.iter().filter(|(_, at)| is_recent(at)).map(|(address, _)| *address));
        }
    }

    /// Starts a round that reads the table and the containers again. Returns the new count.
    pub(super) fn invalidate(&self) -> u64 {
        let count = self.0.invalidations.fetch_add(1, Ordering::SeqCst) + 1;
        self.wake();
        count
    }

    pub(super) fn invalidations(&self) -> u64 {
        self.0.invalidations.load(Ordering::SeqCst)
    }

    /// Waits for a reason to start a round. Only [`Self::refresh`] ends the wait within `pause`.
    pub(super) async fn woken(&self, pause: Option<Duration>) {
        if let Some(pause) = pause {
            let _ = tokio::time::timeout(pause, self.0.hurry.notified()).await;
        }
        self.0.wake.notified().await;
    }

    pub(super) fn publish(&self, state: State, has_new_endpoints: bool) {
        self.0.state.send_replace(Some(Arc::new(state)));
        self.0.endpoints_changed.send_if_modified(|()| has_new_endpoints);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_demand_includes_the_backends_of_replaced_proxies() {
        let edge = Edge::new(None);
        for line in ["2 0 web 10.0.0.1\n", "2 0 web 10.0.0.2\n", "1 0 web\n"] {
            edge.signalled(&Signal::from_line(line).unwrap());
        }
        let mut demand = Demand::default();
        edge.add_signals(&["web".to_owned()].into(), &mut demand);
        assert_eq!(demand.services["web"].addresses.len(), 2);
        assert!(demand.is_provisional, "the pipe is not open yet");
    }
}
