//! Tracks the connections of clients, so that idle ones can be closed in favour of new ones, and
//! so that one address or project cannot take all of them.

use crate::activity::{Activity, Idle};
use access::rights::{SEPARATORS, owns};
use kernel::sync::locked;
use routes::route::Source;
use routes::{Route, Snapshot};
use serve::limiter::Party;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::task::AbortHandle;
use tokio::time::Instant;

/// A connection without a request is safe for this time, so that its client can send one.
const UNUSED_MIN: Duration = Duration::from_secs(1);
/// A connection with an open request or tunnel is safe for this time after its last traffic.
const SILENT_MIN: Duration = Duration::from_secs(10);
/// One pass looks at one of this many connections, or at the excess if that is more.
const BATCH_DIVISOR: usize = 32;
/// The shortest time between two passes, each of which reads all connections.
pub(crate) const PASS_INTERVAL: Duration = Duration::from_millis(40);
/// The longest wait of a new connection for a place. It outlasts the safe time of unused ones.
pub(crate) const ADMISSION_WITHIN: Duration = UNUSED_MIN.saturating_mul(2);
/// The connections that one address may have once two thirds of all are in use. The descriptors
/// then still suffice for one backend connection each.
const CROWDED_ADDRESS_MAX: usize = 64;
/// The open requests of one address, if a project sends or serves them. Each holds its headers and
/// buffers outside the project's quota. WebSockets count too.
const PROJECT_REQUESTS_MAX: usize = 4096;
/// The open requests to the routes of one project get this many bytes of the usable memory each.
/// That is four times the most that a request holds.
const MEMORY_PER_REQUEST: u64 = 1200 << 10;
/// A project may have this many open requests on any host.
const PROJECT_REQUESTS_MIN: usize = 1024;
/// One in this many of them may be compressed. An encoder takes over 1 MiB.
const COMPRESSED_ONE_IN: usize = 16;

/// The most open requests to the routes of one project.
static PROJECT_MAX: LazyLock<usize> = LazyLock::new(|| {
    let bytes = kernel::machine::usable_memory_bytes();
    usize::try_from(bytes / MEMORY_PER_REQUEST).unwrap_or(usize::MAX).max(PROJECT_REQUESTS_MIN)
});

/// The clients that count as one address.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
enum Share {
    /// An IPv4 address or an IPv6 /64.
    Address(IpAddr),
    Project(String),
    UnknownContainers,
    /// All clients of the routes of a project.
    Routes(String),
}

impl Share {
    fn of(snapshot: &Snapshot, peer: SocketAddr) -> Option<Self> {
        let ip = peer.ip().to_canonical();
        let is_container = snapshot.container_ranges.iter().any(|range| range.contains(&ip));
        match snapshot.owners.get(&ip) {
            Some(Some(project)) if is_container => Some(Self::Project(project.clone())),
            None if is_container => Some(Self::UnknownContainers),
            Some(_) | None => <tokio::net::TcpListener as serve::Listener>::address(&peer).map(Self::Address),
        }
    }
}

/// The number of connections of each [`Share`]. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Addresses(Arc<Mutex<HashMap<Share, usize>>>);

/// Counts one connection of an address until it is dropped.
#[derive(Debug)]
pub(crate) struct Admitted(Addresses, Share);

impl Addresses {
    /// Counts a new connection. Refuses it if the address `is_limited` and has its share.
    pub(crate) fn admit(&self, snapshot: &Snapshot, peer: SocketAddr, is_limited: bool) -> Option<Admitted> {
        self.count(Share::of(snapshot, peer)?, if is_limited { CROWDED_ADDRESS_MAX } else { usize::MAX })
    }

    /// Counts a request to a route of `party`, unless `client` has [`address_max`].
    fn admit_request(&self, snapshot: &Snapshot, client: IpAddr, party: &Party) -> Option<Admitted> {
        let peer = SocketAddr::new(client, 0);
        let share = Share::of(snapshot, peer)?;
        let is_to_project = project(party, snapshot).is_some();
        let is_limited = (is_to_project || !matches!(share, Share::Address(_))) && !stands_for_many(snapshot, peer);
        self.count(share, if is_limited { address_max(*PROJECT_MAX) } else { usize::MAX })
    }

    fn count(&self, share: Share, max: usize) -> Option<Admitted> {
        let mut counts = locked(&self.0);
        let count = counts.entry(share.clone()).or_default();
        if *count >= max {
            return None;
        }
        *count += 1;
        Some(Admitted(self.clone(), share))
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut counts = locked(&self.0.0);
        if let Some(count) = counts.remove(&self.1).filter(|count| *count > 1) {
            counts.insert(self.1.clone(), count - 1);
        }
    }
}

/// The open requests of HTTP/2 and HTTP/3. Each can need a descriptor for its backend.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    connections_max: usize,
    open: AtomicUsize,
    /// Counts only the requests that began in a crowded proxy, so that the others take no lock.
    crowded: Addresses,
    /// In a mesh with projects, counts all requests, also those of HTTP/1.1.
    requests: Addresses,
}

/// Counts a request for its client, and for the project of its route, until it is dropped.
pub(crate) type RequestShares = (Admitted, Option<Admitted>);

/// Counts one request until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenStream {
    streams: Arc<Streams>,
    _admitted: Option<Admitted>,
}

impl Streams {
    pub(crate) fn new(connections_max: usize) -> Arc<Self> {
        // This reads files, which can fail once clients have taken the descriptors.
        LazyLock::force(&PROJECT_MAX);
        Arc::new(Self { connections_max, ..Self::default() })
    }

    /// Counts a request to a route of `party`, unless `client` or that project has its share.
    pub(crate) fn admit_request(&self, snapshot: &Snapshot, client: IpAddr, party: &Party) -> Option<RequestShares> {
        let of_client = self.requests.admit_request(snapshot, client, party)?;
        let Some(project) = project(party, snapshot) else { return Some((of_client, None)) };
        Some((of_client, Some(self.requests.count(Share::Routes(project.to_owned()), *PROJECT_MAX)?)))
    }

    /// Adds the requests to a number of connections, each of which stands for two descriptors.
    pub(crate) fn with_connections(&self, connections: usize) -> usize {
        connections.saturating_add(self.open.load(Relaxed) / 2)
    }

    /// Returns the [`excess_percent`] of the connections with their requests.
    pub(crate) fn excess_percent(&self, snapshot: &Snapshot, client: IpAddr, connections: usize) -> Option<usize> {
        excess_percent(snapshot, SocketAddr::new(client, 0), self.with_connections(connections), self.connections_max)
    }

    /// Counts a new request, unless the proxy is crowded and `client` has its share.
    pub(crate) fn admit(
        self: &Arc<Self>,
        snapshot: &Snapshot,
        client: IpAddr,
        connections: usize,
    ) -> Option<OpenStream> {
        let peer = SocketAddr::new(client, 0);
        let is_crowded = is_limited(snapshot, peer, self.with_connections(connections), self.connections_max);
        let admitted = if is_crowded { Some(self.crowded.admit(snapshot, peer, true)?) } else { None };
        self.open.fetch_add(1, Relaxed);
        Some(OpenStream { streams: Arc::clone(self), _admitted: admitted })
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.streams.open.fetch_sub(1, Relaxed);
    }
}

/// Returns the most open requests of one address, which must not use all those of a project.
fn address_max(project_max: usize) -> usize {
    PROJECT_REQUESTS_MAX.min(project_max / 2)
}

/// Counts a compressed response of a project's route, unless the project has its share.
pub(crate) fn admit_encoder(project: &str) -> Option<Admitted> {
    static ENCODERS: LazyLock<Addresses> = LazyLock::new(Addresses::default);
    ENCODERS.count(Share::Routes(project.to_owned()), *PROJECT_MAX / COMPRESSED_ONE_IN)
}

/// Returns the party whose shares a route uses. Outside `projects`, the first
/// word of the name decides, which is the same for all routes of a project without services.
pub(crate) fn party(route: &Route, projects: &BTreeSet<String>) -> Party {
    let name = if let Source::Compose(owner) | Source::Traefik(owner) = &route.source { owner } else { &route.name };
    let project = projects.iter().map(String::as_str).find(|project| owns(project, name));
    Party::Project(project.or_else(|| name.split(SEPARATORS).next()).unwrap_or_default().to_owned())
}

/// Returns the name of the project that `party` is. The routes of operators form parties too.
pub(crate) fn project<'a>(party: &'a Party, snapshot: &Snapshot) -> Option<&'a str> {
    let Party::Project(name) = party else { return None };
    snapshot.projects.contains(name).then_some(name)
}

/// Returns true if `peer` gets only its share while `open` of `max` connections are in use.
pub(crate) fn is_limited(snapshot: &Snapshot, peer: SocketAddr, open: usize, max: usize) -> bool {
    open >= threshold(max) && !stands_for_many(snapshot, peer)
}

/// Returns true for other proxies and local tunnels, which have no limit of their own.
fn stands_for_many(snapshot: &Snapshot, peer: SocketAddr) -> bool {
    let ip = peer.ip().to_canonical();
    let senders = snapshot.entry_points.iter().flat_map(|entry_point| &entry_point.proxy_protocol);
    let mut proxies = senders.chain(&snapshot.settings.trusted_proxies);
    ip.is_loopback() || proxies.any(|network| network.contains(&ip))
}

fn threshold(max: usize) -> usize {
    max / 3 * 2
}

/// Returns the percentage of `open` to close, from shortly before [`is_limited`] is true. Unused
/// connections must not keep out an address with many clients.
pub(crate) fn excess_percent(snapshot: &Snapshot, peer: SocketAddr, open: usize, max: usize) -> Option<usize> {
    let lower = max - max / 10;
    is_limited(snapshot, peer, open, lower).then(|| (open - threshold(lower)).saturating_mul(100).div_ceil(open.max(1)))
}

/// Connections that one thread serves and that count towards the same limit.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    open: RefCell<HashMap<u64, (Rc<Activity>, AbortHandle)>>,
    next_id: Cell<u64>,
    last_pass: Cell<Option<Instant>>,
}

/// Removes a connection from [`Clients`] when its task ends.
struct Registration(Rc<Clients>, u64);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.open.borrow_mut().remove(&self.1);
    }
}

impl Clients {
    /// Starts the task of a new connection.
    pub(crate) fn spawn<F>(self: &Rc<Self>, serve: impl FnOnce(Rc<Activity>) -> F + 'static)
    where
        F: Future<Output = ()> + 'static,
    {
        let id = self.next_id.replace(self.next_id.get() + 1);
        let registration = Registration(self.clone(), id);
        let activity = Activity::new();
        let shared = activity.clone();
        let task = tokio::task::spawn_local(async move {
            serve(shared).await;
            drop(registration);
        });
        self.open.borrow_mut().insert(id, (activity, task.abort_handle()));
    }

    /// Returns the number of connections that no pass has closed.
    pub(crate) fn count(&self) -> usize {
        self.open.borrow().len()
    }

    /// Closes some of the connections that have been idle longest.
    pub(crate) fn close_idle(&self) {
        self.close(true, 0);
    }

    /// Closes about `percent` of the connections, but spares all open requests and tunnels.
    pub(crate) fn close_unused(&self, percent: usize) {
        self.close(false, percent);
    }

    fn close(&self, silent_too: bool, percent: usize) {
        let now = Instant::now();
        if self.last_pass.get().is_some_and(|last| now < last + PASS_INTERVAL) {
            return;
        }
        self.last_pass.set(Some(now));
        let all = self.open.borrow().iter().map(|(id, (activity, _))| (activity.idle(), *id)).collect();
        for id in select(all, now, silent_too, percent) {
            let removed = self.open.borrow_mut().remove(&id);
            if let Some((_, task)) = removed {
                task.abort();
            }
        }
    }
}

/// Returns the ids of the connections to close. Silent requests and tunnels are closed only if
/// hardly any connection is unused.
fn select(mut all: Vec<(Idle, u64)>, now: Instant, silent_too: bool, percent: usize) -> impl Iterator<Item = u64> {
    let batch = all.len().div_ceil(BATCH_DIVISOR).max(all.len() * percent / 100);
    if batch < all.len() {
        all.select_nth_unstable(batch);
    }
    all.into_iter().take(batch).filter_map(move |(idle, id)| match idle {
        Idle::Unused(since) => (since + UNUSED_MIN <= now).then_some(id),
        Idle::Silent(since) => (silent_too && since + SILENT_MIN <= now).then_some(id),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_unused_connection_is_closed_before_a_silent_tunnel() {
        let now = Instant::now() + Duration::from_secs(100);
        let unused = |seconds| Idle::Unused(now - Duration::from_secs(seconds));
        let silent = |seconds| Idle::Silent(now - Duration::from_secs(seconds));
        let closed = |all: &[Idle]| select(all.iter().copied().zip(0..).collect(), now, true, 0).next();
        assert_eq!(closed(&[silent(90), unused(2), unused(5)]), Some(2));
        assert_eq!(closed(&[silent(90), unused(0)]), None);
        assert_eq!(closed(&[silent(20), silent(90)]), Some(1));
        assert_eq!(closed(&[silent(5)]), None);
    }

    #[test]
    fn a_crowded_proxy_refuses_only_the_address_with_many_connections() {
        let addresses = Addresses::default();
        let admit = |last: u8, is_limited: bool| {
            addresses.admit(&Snapshot::default(), SocketAddr::from(([10, 0, 0, last], 1)), is_limited)
        };
        let held: Vec<_> = (0..CROWDED_ADDRESS_MAX).map(|_| admit(1, true).unwrap()).collect();
        assert!(admit(1, true).is_none() && admit(1, false).is_some() && admit(2, true).is_some());
        drop(held);
        assert!(locked(&addresses.0).is_empty());
    }

    #[test]
    fn more_containers_give_a_project_no_further_share() {
        let ip = |last: u8| IpAddr::from([10, 0, 0, last]);
        let owners = [(1, Some("a")), (2, Some("a")), (3, Some("b")), (4, None)];
        let snapshot = Snapshot {
            container_ranges: vec!["10.0.0.0/25".parse().unwrap()],
            owners: owners.map(|(last, project)| (ip(last), project.map(str::to_owned))).into(),
            ..Snapshot::default()
        };
        let addresses = Addresses::default();
        let admit = |last: u8| addresses.admit(&snapshot, SocketAddr::new(ip(last), 1), true);
        let held: Vec<_> = (0..CROWDED_ADDRESS_MAX).map(|_| [1, 5, 200].map(|last| admit(last).unwrap())).collect();
        assert_eq!([2, 6, 3, 4, 201].map(|last| admit(last).is_some()), [false, false, true, true, true]);
        drop(held);
    }

    #[test]
    fn the_requests_of_one_address_leave_descriptors_to_others() {
        let snapshot = Snapshot::default();
        let streams = Streams::new(600);
        let admit = |last: u8| streams.admit(&snapshot, IpAddr::from([10, 0, 0, last]), 100);
        let held: Vec<_> = (0..2000).map_while(|_| admit(1)).collect();
        assert_eq!((held.len(), admit(2).is_some()), (600 + CROWDED_ADDRESS_MAX, true));
        drop(held);
        assert_eq!(streams.with_connections(0), 0);
    }

    #[test]
    fn only_unused_connections_are_closed_before_an_address_is_limited() {
        let snapshot = Snapshot::default();
        let peer = SocketAddr::from(([10, 0, 0, 1], 1));
        assert!(excess_percent(&snapshot, peer, 360, 600).is_some() && !is_limited(&snapshot, peer, 399, 600));
        let since = Instant::now();
        let closed = |idle: Idle| select(vec![(idle, 0)], since + SILENT_MIN, false, 0).count();
        assert_eq!([Idle::Unused(since), Idle::Silent(since)].map(closed), [1, 0]);
    }

    #[test]
    fn one_pass_closes_the_whole_excess() {
        let percent = excess_percent(&Snapshot::default(), SocketAddr::from(([10, 0, 0, 1], 1)), 600, 600).unwrap();
        let since = Instant::now();
        let all = (0..600).map(|id| (Idle::Unused(since), id)).collect();
        assert_eq!(select(all, since + UNUSED_MIN, false, percent).count(), 600 - 360);
    }

    #[test]
    fn the_requests_from_and_to_a_project_are_limited_in_an_empty_proxy() {
        let snapshot = Snapshot {
            container_ranges: vec!["10.0.0.0/24".parse().unwrap()],
            owners: [(IpAddr::from([10, 0, 0, 1]), Some("shop".to_owned()))].into(),
            projects: ["shop".to_owned()].into(),
            ..Snapshot::default()
        };
        let requests = Addresses::default();
        for (client, party, is_limited) in [
            ("10.0.0.1", "ops", true),
            ("192.0.2.1", "shop", true),
            ("192.0.2.1", "ops", false),
            ("127.0.0.1", "shop", false),
        ] {
            let party = Party::Project(party.to_owned());
            let admit = |client: &str| requests.admit_request(&snapshot, client.parse().unwrap(), &party);
            let _held: Vec<_> = (0..address_max(*PROJECT_MAX)).map(|_| admit(client).unwrap()).collect();
            assert_eq!((admit(client).is_none(), admit("192.0.2.2").is_some()), (is_limited, true), "{client}");
        }
    }

    #[test]
    fn a_project_gets_a_bounded_number_of_encoders() {
        let held = Vec::from_iter(std::iter::from_fn(|| admit_encoder("busy")));
        assert!(held.len() < *PROJECT_MAX && admit_encoder("other").is_some());
        drop(held);
        assert!(admit_encoder("busy").is_some());
    }

    #[test]
    fn many_addresses_together_get_a_bounded_share_of_a_project() {
        let snapshot = Snapshot { projects: ["shop", "blog"].map(String::from).into(), ..Snapshot::default() };
        let streams = Streams::default();
        let admit = |client: u8, party: &str| {
            streams.admit_request(&snapshot, [192, 0, 2, client].into(), &Party::Project(party.to_owned()))
        };
        let _held = Vec::from_iter((1..=255).flat_map(|client| std::iter::from_fn(move || admit(client, "shop"))));
        assert_eq!(["shop", "blog", "ops"].map(|party| admit(0, party).is_some()), [false, true, true]);
    }

    #[test]
    fn more_routes_give_a_project_no_further_share() {
        let projects = BTreeSet::from(["team-a".to_owned(), "team-b".to_owned()]);
        for (name, expected) in [("team-a_x", "team-a"), ("team-b", "team-b"), ("new-x", "new"), ("new.y", "new")] {
            let route = Route { name: name.to_owned(), ..Route::from_address("example.com").unwrap() };
            assert_eq!(party(&route, &projects), Party::Project(expected.to_owned()));
        }
    }
}
