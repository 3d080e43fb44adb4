//! Checks overlay network connectivity to each peer with ICMP echo requests. The peer's kernel
//! replies even if its node process is stopped.
//!
//! Results are sent to the scheduler as [`Event::Path`]. A journal entry is written when
//! connectivity breaks or recovers. [`Prober`] decides when to probe, and this module does the
//! socket I/O.

use super::carriers::Ways;
use base::Clock;
use base::controller::{Controller, Next};
use base::journal::{self, Subject};
use base::streams::watched;
use cluster::Handle;
use ipnet::Ipv4Net;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, bind, ipproto, recv, sendto, socket_with,
};
use scheduler::core::{Cluster, Event};
use scheduler::discovery::probe::{Probe, Prober, Target, Watch};
use scheduler::discovery::topology::Member;
use service::{Ms, NodeId, NodeLiveness, Path};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddrV4};
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::sync::watch;

/// Size in bytes of a small ping, which consists of only the IPv4 and ICMP headers.
const SMALL_BYTES: usize = 28;
/// Sizes of an IPv4 header without options and of an ICMP echo header.
const IP_BYTES: usize = 20;
const ECHO_BYTES: usize = 8;
const ECHO_REPLY: u8 = 0;
const ECHO_REQUEST: u8 = 8;
/// Maximum number of ICMP packets read from the socket in one batch. This is enough for one reply
/// from every node of a large mesh.
const READ_MAX: usize = 4_096;
/// How long to wait before trying again to open the raw ICMP socket after a failure.
const OPEN_AGAIN_MS: Ms = 5_000;
/// Interval for sending all ping results to the scheduler again, even unchanged ones. The scheduler
/// forgets a node's result if that node drops out of its node list, even briefly.
const REPORT_EVERY_MS: Ms = 60_000;

/// The peer nodes to ping over the overlay network, and the local address to ping them from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Targets {
    /// The address of this node's own overlay device.
    own: Option<Ipv4Addr>,
    nodes: BTreeMap<NodeId, Target>,
}

/// Returns the peers that this host has an overlay route to, with the addresses to ping on each.
pub(super) fn targets(cluster: &Cluster, own: Ipv4Net, ways: &Ways, members: &[std::sync::Arc<Member>]) -> Targets {
    let mut containers: BTreeMap<&NodeId, Option<Ipv4Addr>> = members.iter().map(|own| (&own.node, None)).collect();
    let mut lacking = ways.peers.len();
    for row in cluster.instances().filter(|row| row.works() && ways.peers.contains_key(&row.node)) {
        let address = row.addresses.iter().find_map(|address| match address {
            IpAddr::V4(address) => Some(*address),
            IpAddr::V6(_) => None,
        });
        let known = containers.entry(&row.node).or_default();
        lacking -= usize::from(known.is_none() && address.is_some());
        *known = known.or(address);
        if lacking == 0 {
            break;
        }
    }
    let nodes = cluster.nodes().filter_map(|node| {
        let way = ways.peers.get(&node.id)?;
        let subnet = way.subnet;
        let container = containers.get(&node.id);
        let watch = match node.liveness {
            _ if container.is_none() => Watch::Seldom,
            NodeLiveness::Alive => Watch::Routed,
            _ => Watch::Away,
        };
        let container = container.copied().flatten().filter(|address| subnet.contains(address));
        Some((
            node.id.clone(),
            Target { device: subnet.network(), container, route: way.route, mtu: way.view.mtu, watch },
        ))
    });
    Targets { own: Some(own.network()), nodes: nodes.collect() }
}

/// The node components used by [`follow`], the task that probes connectivity to peers.
pub(crate) struct Context {
    pub(crate) handle: Handle,
    pub(crate) clock: Clock,
    pub(crate) targets: watch::Receiver<Targets>,
}

/// Pings the peers over the overlay network and reports the results to the scheduler, until the
/// node stops.
pub(crate) async fn follow(mut controller: Controller, mut context: Context) {
    let mut prober = Prober::default();
    let mut echo: Option<Echo> = None;
    let mut open_at = 0;
    let mut reported: BTreeMap<NodeId, Path> = BTreeMap::new();
    let mut report_all_at = 0;
    let mut targets = Targets::default();
    context.targets.mark_changed();
    controller.on(context.targets.clone()).batched(Duration::ZERO);
    loop {
        match &echo {
            Some(socket) => controller.next_or(socket.readable()).await,
            None => controller.next().await,
        };
        let now = context.clock.now();
        if context.targets.has_changed().unwrap_or(false) {
            targets.clone_from(&context.targets.borrow_and_update());
            prober.update(&targets.nodes);
            reported.retain(|node, _| targets.nodes.contains_key(node));
        }
        if echo.as_ref().map(|echo| echo.own) != targets.own {
            echo = None;
        }
        if let Some(own) = targets.own
            && echo.is_none()
            && now >= open_at
        {
            open_at = now + OPEN_AGAIN_MS;
            // Continue without probing if the raw socket cannot be opened, for example for lack of
            // permission. Connectivity to the peers then stays unknown, and traffic is still routed
            // to them.
            echo = Echo::open(own).ok();
        }
        let Some(socket) = &echo else {
            // Retry opening the socket after a pause. If this host has no overlay address to send
            // probes from, wait until the targets change instead.
            let retry = Next::Within(Duration::from_millis(OPEN_AGAIN_MS));
            controller.done(Ok(if targets.own.is_some() { retry } else { Next::OnWake }));
            continue;
        };
        for packet in socket.read() {
            match packet {
                EchoPacket::Answer(from, number) => prober.answered(now, from, number),
                EchoPacket::Request(from) => prober.ping_received(now, from),
            }
        }
        if prober.poll_timeout() <= now {
            prober.poll(now).iter().for_each(|probe| socket.send(probe));
        }
        let tells_all = now >= report_all_at;
        if tells_all {
            report_all_at = now + REPORT_EVERY_MS;
        }
        let is_reported = !tells_all && prober.paths().eq(reported.iter().map(|(node, path)| (node, *path)));
        for (node, path) in prober.paths().filter(|_| !is_reported) {
            let before = reported.get(node).copied();
            if tells_all || before != Some(path) {
                context.handle.event(Event::Path(node.clone(), path)).await;
            }
            if before != Some(path) {
                note(node, before, path);
                reported.insert(node.clone(), path);
            }
        }
        let pause = prober.poll_timeout().saturating_sub(context.clock.now()).min(REPORT_EVERY_MS);
        controller.done(Ok(Next::Within(Duration::from_millis(pause))));
    }
}

/// Writes a journal entry if overlay connectivity to `node` was lost or restored.
fn note(node: &NodeId, before: Option<Path>, path: Path) {
    match path.trouble() {
        Some(trouble) => {
            // The probes notice a dead host before the membership does.
            let unless = if path == Path::Silent { "unless that node is down, " } else { "" };
            journal::fault("path", Subject::Node(node), &format!("{}: {unless}{}", trouble.what, trouble.hint));
        }
        None if before.is_some_and(|before| before.trouble().is_some()) => {
            journal::note("path", Subject::Node(node), "containers there are reached again");
        }
        None => {}
    }
}

/// A received ICMP echo request or reply.
#[derive(Debug, PartialEq, Eq)]
enum EchoPacket {
    /// An echo reply to one of our probes, with the sender's address and the sequence number.
    Answer(Ipv4Addr, u16),
    /// An echo request (ping) from another node, with the sender's address.
    Request(Ipv4Addr),
}

/// The raw ICMP socket. Bound to the address of this node's overlay device, so it receives only
/// packets to that address.
struct Echo {
    socket: AsyncFd<File>,
    own: Ipv4Addr,
    /// The ICMP identifier of our echo requests. Replies carry the same identifier, so that they
    /// can be told apart from replies to other programs.
    id: u16,
}

impl Echo {
    fn open(own: Ipv4Addr) -> std::io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::INET, SocketType::RAW, flags, Some(ipproto::ICMP))?;
        bind(&socket, &SocketAddrV4::new(own, 0))?;
        Ok(Self { socket: watched(socket)?, own, id: rand::random() })
    }

    /// Sends an ICMP echo request. Send errors are ignored, so the probe then simply times out.
    fn send(&self, probe: &Probe) {
        let packet = request(self.id, probe.number, probe.full.map_or(SMALL_BYTES, |bytes| bytes as usize));
        let _ = sendto(&self.socket, &packet, SendFlags::empty(), &SocketAddrV4::new(probe.to, 0));
    }

    async fn readable(&self) {
        if let Ok(mut ready) = self.socket.readable().await {
            ready.clear_ready();
        }
    }

    /// Returns the echo packets that have arrived.
    fn read(&self) -> Vec<EchoPacket> {
        let mut packet = [0; IP_BYTES * 3 + ECHO_BYTES];
        let mut all = Vec::new();
        for _ in 0..READ_MAX {
            match recv(&self.socket, &mut packet[..], RecvFlags::empty()) {
                Ok((length, _)) => all.extend(parse_echo(&packet[..length], self.id)),
                Err(Errno::INTR) => {}
                Err(_) => break,
            }
        }
        all
    }
}

/// Builds an echo request of `bytes` bytes, including the IPv4 header that the kernel adds.
fn request(id: u16, number: u16, bytes: usize) -> Vec<u8> {
    let mut packet = vec![0; bytes.max(IP_BYTES + ECHO_BYTES) - IP_BYTES];
    packet[0] = ECHO_REQUEST;
    packet[4..6].copy_from_slice(&id.to_be_bytes());
    packet[6..8].copy_from_slice(&number.to_be_bytes());
    let sum = kernel::checksum::of(&[&packet]);
    packet[2..4].copy_from_slice(&sum);
    packet
}

/// Parses a raw IPv4 packet. Returns `None` unless it is an ICMP echo request, or an echo reply
/// with the identifier `own_id`.
fn parse_echo(packet: &[u8], own_id: u16) -> Option<EchoPacket> {
    let header = usize::from(packet.first()? & 0xf) * 4;
    let from = Ipv4Addr::from(<[u8; 4]>::try_from(packet.get(12..16)?).ok()?);
    let echo = packet.get(header..header + ECHO_BYTES)?;
    let word = |at: usize| u16::from_be_bytes([echo[at], echo[at + 1]]);
    match echo[0] {
        ECHO_REPLY if word(4) == own_id => Some(EchoPacket::Answer(from, word(6))),
        ECHO_REQUEST => Some(EchoPacket::Request(from)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn icmp_echo_packets_are_built_and_parsed() {
        let packet = request(7, 9, 1_450);
        assert_eq!((packet.len(), kernel::checksum::of(&[&packet])), (1_450 - IP_BYTES, [0, 0]));
        assert_eq!(request(7, 9, SMALL_BYTES).len(), ECHO_BYTES);
        let arrived = |kind: u8| {
            let mut all = vec![0x45, 0, 0, 0, 0, 0, 0, 0, 64, 1, 0, 0, 10, 208, 1, 0, 10, 208, 2, 0];
            all.extend([kind, 0, 0, 0, 0, 7, 0, 9]);
            all
        };
        let peer = Ipv4Addr::new(10, 208, 1, 0);
        assert_eq!(parse_echo(&arrived(ECHO_REPLY), 7), Some(EchoPacket::Answer(peer, 9)));
        assert_eq!(parse_echo(&arrived(ECHO_REPLY), 8), None, "a reply to another program is ignored");
        assert_eq!(parse_echo(&arrived(ECHO_REQUEST), 8), Some(EchoPacket::Request(peer)));
        let whole = arrived(ECHO_REPLY);
        assert!(
            (0..whole.len()).all(|length| parse_echo(&whole[..length], 7).is_none()),
            "truncated packets are ignored"
        );
        assert_eq!(parse_echo(&[0xff; 28], 7), None);
    }
}
