//! Clients that use both services through every node, and record their writes and failures.

use crate::mesh::rig::{self, Mesh, PATIENCE};
use crate::operator::plan::Service;
use crate::operator::postgres::Session;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub(crate) const DATABASE_PORT: u16 = 5432;
pub(crate) const WEB_PORT: u16 = 8080;
pub(crate) const ROUTE_HOST: &str = "shop.example.com";

/// The pause between two requests of one client.
const PAUSE: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_secs(2);
/// Successes in a row that end an outage. One bad replica of three rarely allows as many.
const RECOVERY_STREAK: u32 = 10;

static NEXT_WRITE: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Port(Service),
    Route,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Client {
    pub(crate) entry: Entry,
    /// The index of the node that the client connects to.
    pub(crate) node: usize,
}

impl Client {
    pub(crate) fn service(self) -> Service {
        match self.entry {
            Entry::Port(service) => service,
            Entry::Route => Service::Web,
        }
    }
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
    acknowledged: BTreeSet<u64>,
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
        let outage = |node| self.outages.get(&Client { entry: Entry::Port(service), node });
        (0..self.nodes).all(|node| outage(node).is_some_and(|outage| outage.streak == 0 && Some(outage.latest) > after))
    }
}

/// The running clients. Their threads end when this is dropped.
pub(crate) struct Clients(Arc<Mutex<Log>>);

impl Clients {
    pub(crate) fn start(mesh: &Mesh) -> Self {
        let clients = Self(Arc::new(Mutex::new(Log { nodes: mesh.nodes.len(), ..Log::default() })));
        for (node, address) in mesh.nodes.iter().map(|node| node.address).enumerate() {
            for entry in [Entry::Port(Service::Database), Entry::Port(Service::Web), Entry::Route] {
                let client = Client { entry, node };
                clients.log().progress.insert(client, Instant::now());
                let log = Arc::clone(&clients.0);
                let netns = mesh.client.netns_path();
                std::thread::spawn(move || {
                    rig::enter(&netns);
                    run(client, address, &log);
                });
            }
        }
        clients
    }

    fn log(&self) -> MutexGuard<'_, Log> {
        self.0.lock().expect("no client panics")
    }

    pub(crate) fn acknowledged(&self) -> BTreeSet<u64> {
        self.log().acknowledged.clone()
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
    }
}

fn run(client: Client, address: Ipv4Addr, shared: &Mutex<Log>) {
    let log = || shared.lock().expect("no client panics");
    let mut session = None;
    while !log().is_closed {
        let began = Instant::now();
        let result = match client.entry {
            Entry::Port(Service::Database) => {
                write(&mut session, address).map(|number| log().acknowledged.extend([number]))
            }
            Entry::Port(Service::Web) => get(address, WEB_PORT),
            Entry::Route => get(address, 80),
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

/// Inserts a new number and returns it. Keeps the session unless it fails.
fn write(kept: &mut Option<Session>, address: Ipv4Addr) -> io::Result<u64> {
    let mut session = kept.take().map_or_else(|| Session::open(connect(address, DATABASE_PORT, TIMEOUT)?), Ok)?;
    let number = NEXT_WRITE.fetch_add(1, Ordering::Relaxed);
    session.query(&format!("insert into writes values ({number})"))?;
    *kept = Some(session);
    Ok(number)
}

fn get(address: Ipv4Addr, port: u16) -> io::Result<()> {
    let mut stream = connect(address, port, TIMEOUT)?;
    stream.write_all(format!("GET / HTTP/1.0\r\nHost: {ROUTE_HOST}\r\n\r\n").as_bytes())?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    let status = response.lines().next().unwrap_or("no response");
    if status.contains(" 200 ") { Ok(()) } else { Err(io::Error::other(status)) }
}

/// Reads all numbers in the database through the node at `address`.
pub(crate) fn stored(mesh: &Mesh, address: Ipv4Addr) -> io::Result<BTreeSet<u64>> {
    rig::at(&mesh.client.netns_path(), move || {
        let rows = Session::open(connect(address, DATABASE_PORT, PATIENCE)?)?.query("select number from writes")?;
        rows.iter().map(|row| row.parse().map_err(io::Error::other)).collect()
    })
}
