//! Clients that use all services through every node and through the floating address, and record
//! their commits and failures.

use crate::mesh::rig::{self, Mesh, PATIENCE};
use crate::operator::plan::Service;
use crate::operator::postgres::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant, SystemTime};

/// The end of the floating address.
pub(crate) const FLOATING: u8 = 100;

/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Successes in a row that end an outage. One bad replica of three rarely allows as many.
const RECOVERY_STREAK: u32 = 10;

static NEXT_WRITE: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Port(Service),
    Route(Service),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    pub(crate) entry: Entry,
    /// The index of the node that the client connects to, or `None` for the floating address.
    pub(crate) node: Option<usize>,
}

impl Client {
    pub(crate) fn service(self) -> Service {
        let (Entry::Port(service) | Entry::Route(service)) = self.entry;
        service
    }

    /// Returns the services that its requests pass. nginx answers those at its port by itself.
    pub(crate) fn needs(self) -> impl Iterator<Item = Service> {
        std::iter::once(self.service()).chain((self.entry == Entry::Route(Service::Web)).then_some(Service::App))
    }
}

/// A write that the database has acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Commit {
    pub(crate) number: u64,
    pub(crate) sent: SystemTime,
    pub(crate) acknowledged: SystemTime,
}

/// A period in which some or all requests of a client fail.
#[derive(Debug, Clone)]
pub(crate) struct Outage {
    /// The starts of the first and the latest failed request.
    pub(crate) first: Instant,
    pub(crate) latest: Instant,
    pub(crate) error: String,
    streak: u32,
}

#[derive(Default)]
struct Log {
    is_closed: bool,
    nodes: usize,
    acknowledged: Vec<Commit>,
    outages: BTreeMap<Client, Outage>,
    /// The start of each client's latest finished request.
    progress: BTreeMap<Client, Instant>,
    stopped: BTreeSet<Service>,
}

impl Log {
    fn record(&mut self, client: Client, began: Instant, result: io::Result<()>) {
        self.progress.insert(client, began);
        if let Err(error) = result {
            let first = self.outages.get(&client).map_or(began, |outage| outage.first);
            self.outages.insert(client, Outage { first, latest: began, error: error.to_string(), streak: 0 });
            // A port without replicas refuses connections. A timeout may be a slow replica.
            if error.kind() == ErrorKind::ConnectionRefused && self.is_down(client.service(), None) {
                self.stopped.insert(client.service());
            }
        } else if let Some(outage) = self.outages.get_mut(&client) {
            outage.streak += 1;
            if outage.streak == RECOVERY_STREAK {
                self.outages.remove(&client);
            }
        }
    }

    fn is_down(&self, service: Service, after: Option<Instant>) -> bool {
        let outage = |node| self.outages.get(&Client { entry: Entry::Port(service), node: Some(node) });
        (0..self.nodes).all(|node| outage(node).is_some_and(|outage| outage.streak == 0 && Some(outage.latest) > after))
    }
}

/// The running clients. Their threads end when this is dropped.
pub(crate) struct Clients(Arc<Mutex<Log>>);

impl Clients {
    pub(crate) fn start(mesh: &Mesh) -> Self {
        let clients = Self(Arc::new(Mutex::new(Log { nodes: mesh.nodes.len(), ..Log::default() })));
        let entries = [&Service::ALL.map(Entry::Port)[..], &[Service::App, Service::Web].map(Entry::Route)].concat();
        let at = |node| entries.iter().map(move |entry| Client { entry: *entry, node: Some(node) });
        let floating =
            [Entry::Port(Service::Database), Entry::Route(Service::Web)].map(|entry| Client { entry, node: None });
        for client in (0..mesh.nodes.len()).flat_map(at).chain(floating) {
            clients.log().progress.insert(client, Instant::now());
            let address = client.node.map_or_else(|| mesh.on_lan(FLOATING), |node| mesh.nodes[node].address);
            let log = Arc::clone(&clients.0);
            let netns = mesh.client.netns_path();
            std::thread::spawn(move || {
                rig::enter(&netns);
                run(client, address, &log);
            });
        }
        clients
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("no client panics")
    }

    pub(crate) fn acknowledged(&self) -> Vec<Commit> {
        self.log().acknowledged.clone()
    }

    /// Stops expecting commits that a stated loss has given up.
    pub(crate) fn forget(&self, lost: &[Commit]) {
        let numbers: BTreeSet<u64> = lost.iter().map(|commit| commit.number).collect();
        self.log().acknowledged.retain(|commit| !numbers.contains(&commit.number));
    }

    pub(crate) fn outages(&self) -> BTreeMap<Client, Outage> {
        self.log().outages.clone()
    }

    /// Returns true if every client has finished a request that began after `time`.
    pub(crate) fn have_tried_since(&self, time: Instant) -> bool {
        self.log().progress.values().all(|began| *began > time)
    }

    /// Returns true if the latest request through every node began after `time` and failed.
    pub(crate) fn is_down_after(&self, service: Service, time: Instant) -> bool {
        self.log().is_down(service, Some(time))
    }

    /// Returns the services that had no serving replica at some time since the previous call.
    pub(crate) fn take_stopped(&self) -> BTreeSet<Service> {
        std::mem::take(&mut self.log().stopped)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.log().is_closed = true;
        if std::thread::panicking() {
            for (client, outage) in self.outages() {
                println!("{client:?} has failed for {:.1?}: {}", outage.latest - outage.first, outage.error);
            }
        }
    }
}

fn run(client: Client, address: Ipv4Addr, shared: &Mutex<Log>) {
    let log = || shared.lock().expect("no client panics");
    let mut session = None;
    while !log().is_closed {
        let began = Instant::now();
        let result = match client.entry {
            Entry::Port(Service::Database) => {
                write(&mut session, address).map(|commit| log().acknowledged.push(commit))
            }
            Entry::Port(service) => get(address, service.port(), service, "/own"),
            Entry::Route(service) => get(address, 80, service, "/"),
        };
        log().record(client, began, result);
        integration::pace(PAUSE);
    }
}

fn connect(address: Ipv4Addr, port: u16, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&(address, port).into(), timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// Inserts a new number. Keeps the session unless it fails.
fn write(kept: &mut Option<Session>, address: Ipv4Addr) -> io::Result<Commit> {
    let mut session = kept.take().map_or_else(|| open(address, TIMEOUT), Ok)?;
    let number = NEXT_WRITE.fetch_add(1, Ordering::Relaxed);
    let sent = SystemTime::now();
    session.query(&format!("insert into writes values ({number})"))?;
    *kept = Some(session);
    Ok(Commit { number, sent, acknowledged: SystemTime::now() })
}

fn open(address: Ipv4Addr, timeout: Duration) -> io::Result<Session> {
    Session::open(connect(address, Service::Database.port(), timeout)?)
}

fn get(address: Ipv4Addr, port: u16, service: Service, path: &str) -> io::Result<()> {
    let mut stream = connect(address, port, TIMEOUT)?;
    stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", service.host()).as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let status = response.lines().next().unwrap_or("no response");
    if status.contains(" 200 ") { Ok(()) } else { Err(io::Error::other(status)) }
}

/// Reads all numbers in the database through the node at `address`.
pub(crate) fn stored(mesh: &Mesh, address: Ipv4Addr) -> io::Result<BTreeSet<u64>> {
    rig::at(&mesh.client.netns_path(), move || {
        let rows = open(address, PATIENCE)?.query("select number from writes")?;
        rows.iter().map(|row| row.parse().map_err(io::Error::other)).collect()
    })
}
