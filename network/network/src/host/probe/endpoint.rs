//! A network namespace on a bridge that sends and answers probes in the place of a container.
//!
//! Only descriptors hold the namespace, so the kernel removes it when the process is killed.

use crate::host::attach::bridge::port_mode;
use crate::host::interface;
use crate::overlay::{PROBE_PORTS, probe_address};
use crate::{Network, Subnet, dns, plan};
use ipnet::IpNet;
use kernel::netlink::link::{self, VethEnd};
use kernel::netlink::{Family, Socket, preserving_namespace, route};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{Shutdown, shutdown};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::time::Duration;

/// The wait for an answer. TCP repeats its first packet after one second.
const TIMEOUT: Duration = Duration::from_millis(1_200);
/// The version of a peer's answer, which is this byte and then 1 if it could connect back, or 0.
const VERSION: u8 = 1;
/// The number of waiting connections that are closed before a probe. It exceeds the backlog.
const WAITING_MAX: usize = 8_192;
const INTERFACE: &str = "eth0";

/// A kind of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Probe {
    /// A query to the network's resolver.
    Dns,
    /// A connection to a port that this host publishes for the endpoint.
    Port,
    /// A connection to a peer's endpoint.
    Peer,
    /// Like `Peer`. The peer then connects back with the address of an outside client.
    PortOfPeer,
}

impl Probe {
    /// Describes a failure of the probe.
    pub(super) fn effect(self) -> &'static str {
        match self {
            Self::Dns => "DNS queries of containers get no answer",
            Self::Port => "published ports do not reach containers",
            Self::Peer => "traffic to the containers of other nodes fails",
            Self::PortOfPeer => "clients that other nodes forward do not reach containers",
        }
    }
}

pub(super) struct Endpoint {
    /// The host's end of the veth pair.
    pub(super) port: String,
    pub(super) addresses: Vec<(IpAddr, Subnet)>,
    netns: File,
    for_peers: TcpListener,
    published: TcpListener,
}

impl Endpoint {
    /// Connects a new namespace to the network's bridge. It replaces an earlier one of this `id`.
    pub(super) fn open(network: &Network, id: &str, addresses: Vec<(IpAddr, Subnet)>) -> io::Result<Self> {
        let any = if network.ipv6 { IpAddr::V6(Ipv6Addr::UNSPECIFIED) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
        let port = plan::host_interface(id, &network.id);
        let endpoint = preserving_namespace(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            let netns = File::open("/proc/thread-self/ns/net")?;
            let [for_peers, published] = PROBE_PORTS.map(|port| TcpListener::bind((any, port)));
            Ok(Self { port, addresses, netns, for_peers: for_peers?, published: published? })
        })?;
        endpoint.published.set_nonblocking(true)?;
        endpoint.connect(network)?;
        let listener = endpoint.for_peers.try_clone()?;
        let responder = std::thread::Builder::new().name("probe answers".to_owned());
        // A thread starts in the namespace of its creator.
        endpoint.inside(|| responder.spawn(move || answer(&listener)))?;
        Ok(endpoint)
    }

    fn inside<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        preserving_namespace(|| {
            setns(&self.netns, CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| work())
        })
    }

    fn connect(&self, network: &Network) -> io::Result<()> {
        let find = |socket: &mut Socket, name: &str| -> io::Result<link::Link> {
            link::find(socket, name)?.ok_or_else(|| io::Error::other(format!("link {name} is missing")))
        };
        let mut host = Socket::open(Family::Route)?;
        let bridge = find(&mut host, &network.bridge)?;
        let ipv4 = self.addresses.iter().find_map(|(address, _)| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        let outer = VethEnd { name: &self.port, mac: None };
        let inner = VethEnd { name: INTERFACE, mac: Some(plan::container_mac(ipv4, &self.port, &network.id)) };
        link::remove(&mut host, &self.port)?;
        host.acknowledged(&link::veth_request(outer, inner, self.netns.as_fd(), bridge.index, bridge.mtu))?;
        interface::seal(&mut host, &self.port)?;
        link::port_mode(&mut host, &self.port, port_mode(network))?;
        self.inside(|| {
            let mut inside = Socket::open(Family::Route)?;
            let index = find(&mut inside, INTERFACE)?.index;
            interface::disable_router_advertisements(INTERFACE, network.ipv6)?;
            // The namespace inherits the host's setting, and must not route for containers.
            interface::set("/proc/sys/net/ipv4/ip_forward", "0")?;
            link::up(&mut inside, index)?;
            self.addresses.iter().try_for_each(|(address, own)| {
                let address = IpNet::new(*address, own.subnet.prefix_len()).map_err(io::Error::other)?;
                route::address_add(&mut inside, index, address)?;
                route::route_add(&mut inside, &route::Route::default(own.gateway, index))
            })
        })
    }

    /// Returns false if another program has taken the endpoint off its bridge.
    pub(super) fn is_connected(&self) -> bool {
        let found = Socket::open(Family::Route).and_then(|mut host| link::find(&mut host, &self.port));
        found.ok().flatten().is_some_and(|port| port.up && port.master != 0)
    }

    /// Sends a probe to the gateway or peer `to`. The inner error is the traffic that has failed.
    pub(super) fn send(&self, probe: Probe, to: IpAddr) -> io::Result<Result<(), Probe>> {
        let [for_peers, published] = PROBE_PORTS;
        self.published.incoming().take(WAITING_MAX).map_while(Result::ok).for_each(drop);
        self.inside(|| {
            Ok(match probe {
                Probe::Dns => query(to).map_err(|_| probe),
                Probe::Port => dial(to, published).map(drop).map_err(|_| probe),
                Probe::Peer | Probe::PortOfPeer => match dial(to, for_peers) {
                    Err(_) => Err(Probe::Peer),
                    Ok(stream) if probe == Probe::PortOfPeer && reports_failure(&stream) => Err(probe),
                    Ok(_) => Ok(()),
                },
            })
        })
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        // This ends the thread that answers peers. The link would vanish too, but only later.
        let _ = shutdown(self.for_peers.as_raw_fd(), Shutdown::Both);
        let _ = Socket::open(Family::Route).and_then(|mut host| link::remove(&mut host, &self.port));
    }
}

fn dial(to: IpAddr, port: u16) -> io::Result<TcpStream> {
    TcpStream::connect_timeout(&(to, port).into(), TIMEOUT)
}

/// Any reply will do. The resolver refuses the query, because the endpoint is no container.
fn query(gateway: IpAddr) -> io::Result<()> {
    let socket = UdpSocket::bind(if gateway.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
    socket.connect((gateway, 53))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.send(&dns::query(1, "probe.invalid", 1))?;
    socket.recv(&mut [0; 512]).map(drop)
}

/// A peer that is too busy to answer says nothing about this host.
fn reports_failure(mut stream: &TcpStream) -> bool {
    let mut reply = [0; 2];
    let read = stream.set_read_timeout(Some(2 * TIMEOUT)).and_then(|()| stream.read_exact(&mut reply));
    read.is_ok() && reply == [VERSION, 0]
}

/// Connects back to each endpoint that connects, until the listener is shut down. Reads nothing.
fn answer(listener: &TcpListener) {
    loop {
        match listener.accept() {
            Ok((mut stream, from)) => {
                let from = from.ip().to_canonical();
                let subnet = IpNet::new_assert(from, if from.is_ipv4() { 24 } else { 64 });
                if from == probe_address(subnet) {
                    let _ = stream.write_all(&[VERSION, dial(from, PROBE_PORTS[1]).is_ok().into()]);
                }
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
            Err(_) => std::thread::sleep(TIMEOUT),
        }
    }
}
