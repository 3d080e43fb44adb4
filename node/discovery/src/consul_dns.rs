//! Serves the names `*.consul`: to hosts on a port of the node, and to this host's containers on a
//! loopback port to which their resolvers pass such queries. It forwards nothing.

mod zone;

use base::poll;
use cluster::catalog::{Catalogs, rights_of_container, seen_by};
use cluster::{Handle, Startup};
use container::overlay::NETWORK;
use host::traits::Engine;
use kernel::sync::locked;
use network::dns::records::{Data, Reply};
use network::dns::{self, Code};
use network::host::resolver::delegation;
use rand::seq::SliceRandom as _;
use scheduler::condition::one_line;
use scheduler::condition::report::Symptom;
use scheduler::core::Core;
use scheduler::discovery::parts::Parts;
use serve::{Limits, WhenFull};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use traffic::network::Network;
use zone::{View, ZONE};

/// The number of records for a client without EDNS, as in Consul. They always fit.
const PLAIN_RECORDS_MAX: usize = 3;
/// The longest query, which is what a resolver passes on.
const QUERY_BYTES_MAX: usize = 4096 + 16;
/// The socket for resolvers can queue all pending queries of one resolver.
const QUEUE_BYTES: usize = 4 << 20;
/// The resolvers connect from one address, so this has no limit for each address.
const CONNECTIONS: Limits = Limits { when_full: WhenFull::Close, ..Limits::new(128) };
/// The time for one query and its reply over TCP.
const EXCHANGE_WITHIN: Duration = Duration::from_secs(5);
/// The pause before another attempt to listen.
const LISTEN_PAUSE: Duration = Duration::from_secs(2);
/// The loopback ports for resolvers. Only root can take one of them while the node is down.
const RESOLVER_PORTS: Range<u16> = 860..870;
/// Maximum length of an error, which keeps the published row small.
const ERROR_CHARS_MAX: usize = 400;

/// The way by which a query has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Port {
    Hosts,
    Resolvers,
}

/// The error of each port that does not work.
#[derive(Debug, Clone, Default)]
pub(crate) struct Problems(Arc<Mutex<BTreeMap<Port, String>>>);

impl Problems {
    pub(crate) fn symptoms(&self) -> Vec<Symptom> {
        locked(&self.0).values().map(|error| Symptom::ConsulDns { error: one_line(error, ERROR_CHARS_MAX) }).collect()
    }
}

#[derive(Clone)]
struct Server {
    port: Port,
    catalog: Catalogs,
    network: Network,
    handle: Handle,
    mesh: p2p::Mesh,
    problems: Problems,
}

/// Starts the servers that the node's options ask for.
pub fn start(node: &mut Startup, network: &Network) {
    let catalog = node.catalog.clone();
    let problems = Problems::default();
    node.symptoms.add(&problems, Problems::symptoms);
    let handle = node.handle.clone();
    let mesh = node.mesh.clone();
    let server = |port| Server {
        port,
        catalog: catalog.clone(),
        network: network.clone(),
        handle: handle.clone(),
        mesh: mesh.clone(),
        problems: problems.clone(),
    };
    let engine = Arc::clone(&node.engine);
    if let Some(address) = node.options.consul_dns {
        node.defer("Consul's DNS port", server(Port::Hosts).run(move || bind(address)));
    }
    if node.options.consul_url.is_some() {
        node.defer("Consul's names", server(Port::Resolvers).run(move || bind_for_resolvers(Arc::clone(&engine))));
    } else if let Err(error) = delegate(&*engine, None) {
        locked(&problems.0).insert(Port::Resolvers, text::error::chain(&error));
    }
}

/// Tells the resolvers of this host where to send queries for `*.consul`.
pub(crate) fn delegate(engine: &dyn Engine, port: Option<u16>) -> Result<(), network::Error> {
    engine.roots().map_or(Ok(()), |roots| engine::Engine::open_existing(&roots).networks().delegate_consul(port))
}

async fn bind(address: SocketAddr) -> Result<(UdpSocket, TcpListener), String> {
    let failed = |error| format!("failed to listen for DNS queries on {address}: {error}");
    let udp = UdpSocket::bind(address).await.map_err(failed)?;
    let tcp = TcpListener::bind(udp.local_addr().map_err(failed)?).await.map_err(failed)?;
    Ok((udp, tcp))
}

async fn bind_for_resolvers(engine: Arc<dyn Engine>) -> Result<(UdpSocket, TcpListener), String> {
    let mut bound = Err(String::new());
    for port in RESOLVER_PORTS.chain([0]) {
        bound = bind((Ipv4Addr::LOCALHOST, port).into()).await;
        if bound.is_ok() {
            break;
        }
    }
    let sockets = bound?;
    // Only the host's root may exceed the system's limit.
    rustix::net::sockopt::set_socket_recv_buffer_size_force(&sockets.0, QUEUE_BYTES).ok();
    let port = sockets.0.local_addr().map_err(|error| error.to_string())?.port();
    let delegated = host::spawn_blocking(move || delegate(&*engine, Some(port))).await;
    delegated.map_err(|error| error.to_string())?.map_err(|error| text::error::chain(&error))?;
    Ok(sockets)
}

impl Server {
    async fn run<F: Future<Output = Result<(UdpSocket, TcpListener), String>>>(self, bind: impl Fn() -> F + Sync) {
        let listen = || async { bind().await.map_err(|error| locked(&self.problems.0).insert(self.port, error)) };
        let (udp, tcp) = poll::until_ok(LISTEN_PAUSE, listen).await;
        locked(&self.problems.0).remove(&self.port);
        let connection = |mut stream: TcpStream, peer: SocketAddr, slot| {
            let server = self.clone();
            async move {
                while let Ok(Ok(())) = tokio::time::timeout(EXCHANGE_WITHIN, server.exchange(&mut stream, peer)).await {
                }
                drop(slot);
            }
        };
        let per_address = (self.port == Port::Hosts).then_some(CONNECTIONS.connections / 4);
        let connections = serve::accept(tcp, Limits { per_address, ..CONNECTIONS }, std::future::pending(), connection);
        tokio::join!(connections, self.datagrams(&udp));
    }

    async fn datagrams(&self, socket: &UdpSocket) {
        let mut buffer = vec![0; QUERY_BYTES_MAX];
        loop {
            if let Ok((length, peer)) = socket.recv_from(&mut buffer).await
                && let Some(reply) = self.reply(&buffer[..length], peer, true).await
            {
                // The client asks again.
                let _ = socket.send_to(&reply, peer).await;
            }
        }
    }

    async fn exchange(&self, stream: &mut TcpStream, peer: SocketAddr) -> io::Result<()> {
        let length = usize::from(stream.read_u16().await?);
        let mut message = vec![0; length.min(QUERY_BYTES_MAX)];
        stream.read_exact(&mut message).await?;
        let reply = self.reply(&message, peer, false).await.filter(|_| length <= QUERY_BYTES_MAX);
        let reply = reply.ok_or(io::ErrorKind::InvalidData)?;
        let length = u16::try_from(reply.len()).map_err(io::Error::other)?;
        stream.write_all(&[&length.to_be_bytes(), &reply[..]].concat()).await
    }

    async fn reply(&self, message: &[u8], peer: SocketAddr, is_udp: bool) -> Option<Vec<u8>> {
        let peer = peer.ip().to_canonical();
        let (message, container) = match self.port {
            Port::Hosts => (message, None),
            Port::Resolvers => delegation::unwrap(message)?,
        };
        let query = match dns::parse(message) {
            Ok(query) => query,
            Err(code) => return code.map(|code| dns::refusal(message, code)),
        };
        let offers_recursion = self.port == Port::Resolvers;
        let mut reply =
            Reply { code: Code::NoError, records: Vec::new(), zone: None, is_truncated: false, offers_recursion };
        match zone::labels(&query.name).filter(|_| matches!(query.class, 1 | 255)) {
            None => reply.code = Code::Refused,
            // The source of a datagram can be forged, so this reply is no larger than the query.
            Some(_) if is_udp && !is_private(peer) => reply.is_truncated = true,
            Some(labels) => match self.catalog_for(container.unwrap_or(peer)).await {
                Some(catalog) => self.fill(&mut reply, &catalog, &labels, query.kind, container, peer),
                None => reply.code = Code::ServFail,
            },
        }
        if is_udp && query.edns.is_none() {
            reply.records.truncate(PLAIN_RECORDS_MAX);
        }
        Some(reply.encode(message, &query, if is_udp { query.udp_bytes() } else { u16::MAX.into() }))
    }

    /// Returns the catalog. A container on the networks of one project sees only its part.
    async fn catalog_for(&self, client: IpAddr) -> Option<Arc<catalog::Catalog>> {
        let catalog = self.catalog.current().await.ok()?;
        // Until a starting node has read its containers, any client may belong to a project.
        let has_projects = |core: &Core, _| core.services().any(|(row, _)| row.spec.project().is_some());
        if self.port == Port::Resolvers
            && self.network.may_have_unknown_containers()
            && self.handle.query(has_projects).await?
        {
            return None;
        }
        if let Some(id) = self.project_id_of(client) {
            return Some(seen_by(catalog, &self.rights_of_project(id).await?));
        }
        let networks = self.network.traffic().map_or_else(Vec::new, |traffic| {
            let own = listed(&traffic.parts).filter(|(_, members)| members.contains(&client));
            own.map(|(name, _)| name.to_owned()).collect()
        });
        if networks.is_empty() || networks.iter().any(|name| name == NETWORK) {
            return Some(catalog);
        }
        let query = move |core: &Core, _| {
            let mut projects = core.services().filter_map(|(row, _)| row.spec.project());
            let project = projects.find(|project| networks.iter().all(|name| access::rights::owns(project, name)));
            rights_of_container(project, access::Role::Reader)
        };
        Some(seen_by(catalog, &self.handle.query(query).await?))
    }

    /// Returns the id of the project to which a container of this host is confined.
    fn project_id_of(&self, client: IpAddr) -> Option<String> {
        let traffic = self.network.traffic()?;
        let mut containers = traffic.parts.iter().flat_map(|(_, part)| &part.isolation.containers);
        containers.find(|own| own.addresses.contains(&client))?.project.clone()
    }

    /// A container has no rights after the end of its project, or of all the project's services.
    async fn rights_of_project(&self, id: String) -> Option<access::Rights> {
        let wanted = id.clone();
        let query = move |core: &Core, _| {
            let (row, _) = core.services().find(|(row, _)| row.spec.project_id() == Some(wanted.as_str()))?;
            row.spec.project().map(str::to_owned)
        };
        if let Some(name) = self.handle.query(query).await?
            && cluster::project_policies::is_current(&self.mesh, &name, &id).await.ok()?
        {
            return Some(rights_of_container(Some(name.as_str()), access::Role::Reader));
        }
        Some(access::Rights::default())
    }

    fn fill(
        &self,
        reply: &mut Reply,
        catalog: &catalog::Catalog,
        labels: &[&str],
        kind: u16,
        container: Option<IpAddr>,
        peer: IpAddr,
    ) {
        let serial = u32::try_from(kernel::time::now() / 1_000_000_000).unwrap_or(u32::MAX);
        let traffic = self.network.traffic();
        let hide = |addresses| match &traffic {
            Some(traffic) => hidden(listed(&traffic.parts), container.unwrap_or(peer), container.is_some(), &addresses),
            None => BTreeSet::new(),
        };
        reply.zone = Some((ZONE, serial));
        match (View { catalog, is_host: container.is_none(), hidden: &hide }).records(labels, kind, serial) {
            Some(records) => reply.records = records,
            None => reply.code = Code::NxDomain,
        }
        reply.records.shuffle(&mut rand::rng());
        // A name can have only one alias.
        if reply.records.first().is_some_and(|record| matches!(record.data, Data::Alias(_))) {
            reply.records.truncate(1);
        }
    }
}

/// Returns the addresses on each overlay network. There are none while all are on `mesh` alone.
fn listed(parts: &Parts) -> impl Iterator<Item = (&str, &BTreeSet<IpAddr>)> + Clone {
    parts.iter().flat_map(|(_, part)| &part.isolation.networks).map(|(name, addresses)| (name.as_str(), addresses))
}

/// Returns those of `addresses` that are on overlay networks, but on none of the client's. As in
/// the packet filter, a container that is not listed is on `mesh`.
fn hidden<'a>(
    networks: impl Iterator<Item = (&'a str, &'a BTreeSet<IpAddr>)> + Clone,
    client: IpAddr,
    is_container: bool,
    addresses: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    let own = networks.clone().filter(|(_, members)| members.contains(&client));
    let mut own: BTreeSet<&str> = own.map(|(name, _)| name).collect();
    if own.is_empty() && !is_container {
        return BTreeSet::new();
    }
    own.extend(own.is_empty().then_some(NETWORK));
    let on = |is_shared| -> BTreeSet<IpAddr> {
        let chosen = networks.clone().filter(|(name, _)| own.contains(name) == is_shared);
        chosen.flat_map(|(_, members)| members.intersection(addresses)).copied().collect()
    };
    &on(false) - &on(true)
}

/// Returns true if the Internet does not route to `address`.
fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            ip.is_loopback() || ip.is_private() || ip.is_link_local() || is_shared
        }
        IpAddr::V6(ip) => ip.is_loopback() || ip.is_unique_local() || ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::core::{Config, Event};

    #[test]
    fn a_container_sees_its_own_networks_and_outside_addresses() {
        let ips = |last: &[u8]| BTreeSet::from_iter(last.iter().map(|last| IpAddr::from([10, 0, 0, *last])));
        let networks = [("front", ips(&[1, 2])), ("back", ips(&[2, 3])), (NETWORK, ips(&[4]))];
        let hide = |client: u8, is_container| {
            let listed = networks.iter().map(|(name, members)| (*name, members));
            hidden(listed, [10, 0, 0, client].into(), is_container, &ips(&[2, 3, 4, 99]))
        };
        assert_eq!([hide(1, true), hide(1, false)], [ips(&[3, 4]), ips(&[3, 4])]);
        assert_eq!([hide(50, true), hide(50, false)], [ips(&[2, 3]), ips(&[])]);
    }

    #[tokio::test]
    async fn a_stranger_gets_no_more_bytes_than_it_has_sent() {
        let network = Network::detached();
        let inputs = tokio::sync::mpsc::channel(1).0;
        let handle =
            Handle { inputs, tasks: Default::default(), version: Default::default(), barrier: Default::default() };
        let catalog = Catalogs::default();
        let folder = tempfile::tempdir().unwrap();
        let mesh = p2p::Mesh::start(testnode::options(folder.path()).mesh).await.unwrap();
        let server = Server { port: Port::Hosts, catalog, network, handle, mesh, problems: Problems::default() };
        for (name, flags) in [("web.service.consul", [0x87, 0]), ("example.org", [0x81, 5])] {
            let query = dns::query(7, name, dns::kind::ANY);
            let reply = server.reply(&query, ([203, 0, 113, 1], 53).into(), true).await.unwrap();
            assert_eq!((reply.len(), &reply[2..4]), (query.len(), &flags[..]));
        }
    }

    #[tokio::test]
    async fn a_starting_node_shows_containers_no_catalog_if_there_are_projects() {
        let catalog = Catalogs::default();
        catalog.publish(catalog::Builder::new("n1".to_owned(), 1).catalog(), &[catalog::Topic::All], 0);
        let folder = tempfile::tempdir().unwrap();
        let mesh = p2p::Mesh::start(testnode::options(folder.path()).mesh).await.unwrap();
        for (port, project, is_shown) in
            [(Port::Resolvers, None, true), (Port::Hosts, Some("web"), true), (Port::Resolvers, Some("web"), false)]
        {
            let mut core = Core::new(Config { me: "n1".into(), seed: 0 }, 0);
            core.handle(0, Event::Service(Box::new(testnode::samples::service_row("a:1", project))));
            let (inputs, mut received) = tokio::sync::mpsc::channel(1);
            let handle =
                Handle { inputs, tasks: Default::default(), version: Default::default(), barrier: Default::default() };
            tokio::spawn(async move {
                while let Some(cluster::Input::Query(query)) = received.recv().await {
                    query(&core, 0);
                }
            });
            let server = Server {
                port,
                catalog: catalog.clone(),
                network: Network::detached(),
                handle,
                mesh: mesh.clone(),
                problems: Problems::default(),
            };
            assert_eq!(server.catalog_for([10, 0, 0, 1].into()).await.is_some(), is_shown, "{port:?}, {project:?}");
        }
    }
}
