//! Tests overlay networks, their names, the tunnels between hosts and floating addresses.

mod addresses;
mod filters;
mod floating;
mod kernel;
mod names;
mod neighbours;
mod relays;
mod separation;
mod tunnels;

use crate::mesh::rig::{IMAGE, Node, PATIENCE, SERVE, ask, at};
use integration::{Cmd, Host, eventually, scaled, soon};
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The port of [`SERVE`].
const PORT: u16 = 8000;
/// The port of every [`Inbox`].
const INBOX_PORT: u16 = 9000;
/// The time after which a datagram counts as dropped.
const SILENCE: Duration = Duration::from_millis(300);
/// The time after which a TCP transfer without progress counts as failed.
const STALL: Duration = Duration::from_secs(3);
/// The text that [`Container::transfer`] repeats.
const PAYLOAD: &[u8; 16] = b"a known payload.";

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split_whitespace()).deadline(2 * PATIENCE)
}

/// Asserts that a command fails with an error that contains `text`.
fn refused(node: &Node, line: &str, text: &str) {
    let error = shoal(node, line).run().expect_failure().stderr;
    assert!(error.contains(text), "{line}: no {text:?} in: {error}");
}

/// Returns the command line that creates a service of test servers.
fn service(name: &str, flags: &str) -> String {
    let fast = "--stop-grace-period 0s --update-monitor 100ms";
    format!("service create --name {name} {fast} {flags} {IMAGE} {}", SERVE.join(" "))
}

/// Creates a service of test servers, and waits until it runs.
fn serve(node: &Node, name: &str, flags: &str) {
    shoal(node, &service(name, &format!("--wait {flags}"))).ok();
}

/// Creates an overlay network on the first of `nodes`, and waits until all of them list it.
fn create_network(nodes: &[Node], name: &str, flags: &str) {
    shoal(&nodes[0], &format!("network create -d overlay {flags} {name}")).ok();
    for node in &nodes[1..] {
        let is_known = || shoal(node, &format!("network inspect {name}")).run().status.success();
        eventually(&format!("{} knows network {name}", node.name), PATIENCE, || is_known().then_some(()));
    }
}

/// Runs each line of `commands` with `ip` on `host`.
fn ip(host: &Host, commands: &str) {
    host.cmd("ip").args(["-batch", "-"]).input(commands).ok();
}

/// Returns the global addresses of `eth0`, given the command `ip` in its namespace.
fn addresses_of(ip: Cmd) -> BTreeSet<IpAddr> {
    let output = ip.args(["-brief", "addr", "show", "eth0", "scope", "global"]).ok();
    output.split_whitespace().filter_map(|word| word.split_once('/')?.0.parse().ok()).collect()
}

fn parse(address: &str) -> IpAddr {
    address.parse().expect("an address")
}

/// Returns a host that uses `shoal-tunnel`, even if the kernel has WireGuard.
fn userspace_host() -> Host {
    Host::new("node").with_env("SHOAL_WIREGUARD", "userspace")
}

/// Waits until `check` accepts the field `tunnel` that `mesh members` on `node` shows for `peer`.
fn await_tunnel(node: &Node, peer: &Node, what: &str, check: impl Fn(&Value) -> bool) {
    let holds = || {
        let members = node.json(&["mesh", "members"]);
        check(&members.as_array()?.iter().find(|member| member["name"] == peer.name)?["tunnel"]).then_some(())
    };
    if soon(2 * PATIENCE, holds).is_none() {
        panic!("the tunnel from {} to {} is not {what}: {}", node.name, peer.name, shoal(node, "mesh members").ok());
    }
}

/// Waits until both nodes encrypt their packets to each other and send them through `relay`.
fn await_path(ends: [&Node; 2], relay: Option<&Node>) {
    let via = relay.map(|relay| relay.name.as_str());
    for (node, peer) in [(ends[0], ends[1]), (ends[1], ends[0])] {
        let what = format!("encrypted via {via:?}");
        await_tunnel(node, peer, &what, |tunnel| tunnel["is_encrypted"] == true && tunnel["via"].as_str() == via);
    }
}

/// Makes `host` drop all packets from and to `address`, until [`reconnect`].
fn disconnect(host: &Host, address: Ipv4Addr) {
    let rules = format!(
        "table ip cut {{
            chain arriving {{ type filter hook prerouting priority -400; ip saddr {address} drop; }}
            chain leaving {{ type filter hook postrouting priority 400; ip daddr {address} drop; }}
        }}\n"
    );
    host.cmd("nft").args(["-f", "-"]).input(rules).ok();
}

fn reconnect(host: &Host) {
    host.cmd("nft").arg("delete table ip cut").ok();
}

/// A running container. Tests send and receive packets in its network namespace.
struct Container {
    netns: PathBuf,
    id: String,
}

impl Container {
    fn new(node: &Node, id: &str) -> Self {
        Self { netns: node.host.root().join("run/containers").join(id).join("netns"), id: id.to_owned() }
    }

    /// Starts a test server outside any service.
    fn run(node: &Node, flags: &str) -> Self {
        node.load_image();
        Self::new(node, shoal(node, &format!("run -d {flags} {IMAGE} {}", SERVE.join(" "))).ok().trim())
    }

    /// Waits until `node` runs exactly one replica of `service`, and returns it.
    fn replica(node: &Node, service: &str) -> Self {
        eventually(&format!("{} runs one replica of {service}", node.name), PATIENCE, || {
            let ids = shoal(node, &format!("ps -q --no-trunc --filter label=shoal.service={service}")).ok();
            (ids.lines().count() == 1).then(|| Self::new(node, ids.trim()))
        })
    }

    /// Returns a command that runs a program of this machine in the container's network namespace.
    fn cmd(&self, program: &str) -> Cmd {
        Cmd::new("nsenter").arg(format!("--net={}", self.netns.display())).arg(program)
    }

    fn addresses(&self) -> BTreeSet<IpAddr> {
        addresses_of(self.cmd("ip"))
    }

    /// Returns the answers of the container's resolver to `queries`, one record on each line.
    fn dig(&self, queries: &str) -> String {
        let dig = self.cmd("dig").args(["+short", "+time=1", "+tries=1", "@127.0.0.11"]);
        dig.args(queries.split(' ')).run().stdout
    }

    /// Returns the IPv4 and IPv6 addresses of `name`.
    fn resolve(&self, name: &str) -> BTreeSet<IpAddr> {
        self.dig(&format!("{name}. A {name}. AAAA")).lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Waits until `name` has an address of each family, and returns its addresses.
    fn await_name(&self, name: &str) -> BTreeSet<IpAddr> {
        let is_complete = |all: &BTreeSet<IpAddr>| all.iter().any(IpAddr::is_ipv4) && all.iter().any(IpAddr::is_ipv6);
        eventually(&format!("{name} has IPv4 and IPv6"), PATIENCE, || Some(self.resolve(name)).filter(is_complete))
    }

    fn await_no_name(&self, name: &str) {
        eventually(&format!("{name} is unknown"), PATIENCE, || self.resolve(name).is_empty().then_some(()));
    }

    /// Waits until a test server answers at each address of `name`, and returns the addresses.
    fn reach(&self, name: &str) -> BTreeSet<IpAddr> {
        self.await_answers(name, self.await_name(name))
    }

    /// Like [`Self::reach`], on a network whose names must have no IPv6 addresses.
    fn reach_ipv4(&self, name: &str) -> BTreeSet<IpAddr> {
        let known = || Some(self.resolve(name)).filter(|all| !all.is_empty());
        let addresses = eventually(&format!("{name} is known"), PATIENCE, known);
        assert!(addresses.iter().all(IpAddr::is_ipv4), "{name} is {addresses:?}");
        self.await_answers(name, addresses)
    }

    fn await_answers(&self, name: &str, addresses: BTreeSet<IpAddr>) -> BTreeSet<IpAddr> {
        for address in &addresses {
            eventually(&format!("{name} answers at {address}"), PATIENCE, || ask(&self.netns, *address, PORT));
        }
        addresses
    }

    /// Sends `kibibytes` KiB of [`PAYLOAD`] over TCP to `receiver`, which must get them unchanged.
    fn transfer(&self, receiver: &Self, address: IpAddr, kibibytes: usize) -> io::Result<()> {
        let payload = PAYLOAD.repeat(kibibytes * 1024 / PAYLOAD.len());
        let listener = at(&receiver.netns, move || TcpListener::bind((address, 0)))?;
        let target = listener.local_addr()?;
        let mut sending = at(&self.netns, move || TcpStream::connect_timeout(&target, scaled(STALL)))?;
        // The handshake's last packet can be lost.
        listener.set_nonblocking(true)?;
        let (mut receiving, _) = soon(STALL, || listener.accept().ok()).ok_or(io::ErrorKind::TimedOut)?;
        sending.set_write_timeout(Some(scaled(STALL)))?;
        receiving.set_read_timeout(Some(scaled(STALL)))?;
        let mut received = vec![0; payload.len()];
        std::thread::scope(|scope| {
            scope.spawn(|| sending.write_all(&payload));
            receiving.read_exact(&mut received)
        })?;
        assert!(received == payload, "the bytes changed on their way to {address}");
        Ok(())
    }
}

/// Waits until `kibibytes` KiB pass in both directions, to each address that `wanted` accepts.
fn await_transfers(ends: [&Container; 2], kibibytes: usize, wanted: fn(&IpAddr) -> bool) {
    for (sender, receiver) in [(ends[0], ends[1]), (ends[1], ends[0])] {
        let addresses: Vec<IpAddr> = receiver.addresses().into_iter().filter(wanted).collect();
        assert!(!addresses.is_empty(), "container {} has no such address", receiver.id);
        for address in addresses {
            let what = format!("{kibibytes} KiB arrive at {address}");
            eventually(&what, 2 * PATIENCE, || sender.transfer(receiver, address, kibibytes).ok());
        }
    }
}

/// Sends the datagram `LABEL ADDRESS` to the [`Inbox`] at each address, and returns these texts.
fn send(netns: &Path, label: &str, addresses: &BTreeSet<IpAddr>) -> BTreeSet<String> {
    let datagrams: Vec<(IpAddr, String)> = addresses.iter().map(|to| (*to, format!("{label} {to}"))).collect();
    at(netns, move || {
        for (to, text) in &datagrams {
            let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
            // A sender without a route gets an error, which is one way to be kept out.
            let _ = UdpSocket::bind((any, 0)).expect("a free port").send_to(text.as_bytes(), (*to, INBOX_PORT));
        }
        datagrams.into_iter().map(|(_, text)| text).collect()
    })
}

/// A UDP socket that never answers. It shows a leak even if the way back is closed.
struct Inbox {
    socket: UdpSocket,
    texts: RefCell<BTreeSet<String>>,
}

impl Inbox {
    fn open(netns: &Path) -> Self {
        let socket = at(netns, || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, INBOX_PORT)).expect("the port is free"));
        socket.set_nonblocking(true).expect("the socket is open");
        Self { socket, texts: RefCell::default() }
    }

    /// Returns all texts that have arrived so far.
    fn texts(&self) -> BTreeSet<String> {
        let mut bytes = [0; 256];
        while let Ok(length) = self.socket.recv(&mut bytes) {
            self.texts.borrow_mut().insert(String::from_utf8_lossy(&bytes[..length]).into_owned());
        }
        self.texts.borrow().clone()
    }

    /// Waits until datagrams from `sender` arrive through each of `addresses`.
    fn await_open(&self, sender: &Container, addresses: &BTreeSet<IpAddr>) {
        let label = format!("{:?}", Instant::now());
        let what = format!("datagrams arrive at {addresses:?}");
        eventually(&what, PATIENCE, || send(&sender.netns, &label, addresses).is_subset(&self.texts()).then_some(()));
    }

    /// Returns true if no datagram from `sender` arrives through any of `addresses`.
    fn is_closed(&self, sender: &Container, addresses: &BTreeSet<IpAddr>) -> bool {
        let label = format!("{:?}", Instant::now());
        soon(SILENCE, || (!send(&sender.netns, &label, addresses).is_disjoint(&self.texts())).then_some(())).is_none()
    }

    /// Waits up to `within` until [`Self::is_closed`], and asserts that this lasts.
    fn await_closed(&self, sender: &Container, addresses: &BTreeSet<IpAddr>, within: Duration) {
        let what = format!("no datagram arrives at {addresses:?}");
        eventually(&what, within, || self.is_closed(sender, addresses).then_some(()));
        assert!(self.is_closed(sender, addresses), "datagrams arrive at {addresses:?} again");
    }
}
