//! The Ethernet of the hosts, as far as floating addresses use it: `rtnetlink(7)`, ARP (RFC 826)
//! and their heartbeats. A broken link drops the heartbeats but not ARP, as a firewall does. The
//! last host is the router. The overlay network carries only pings.

use super::calls::{Call, error};
use super::tcp::{address, read_address, write_address};
use super::{Kind, MS, State, now, with};
use container::overlay::{Channel, PORT};
use kernel::netlink::message::{Attributes, ne32};
use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{IntoRawFd as _, RawFd};
use std::os::unix::net::UnixDatagram;

pub(crate) const PREFIX_LEN: u8 = 24;
const INTERFACE: u32 = 2;
/// Stands for the family of a raw socket for ICMP.
const ICMP: libc::c_int = -1;
const NETLINK_HEADER: usize = 16;
/// The offsets in an ARP frame of the operation, the sender's MAC address, and both IP addresses.
const OPERATION: usize = 20;
const SENDER_MAC: usize = 22;
const SENDER: usize = 28;
const TARGET: usize = 38;

struct Socket {
    host: usize,
    /// The address family, or [`ICMP`].
    family: libc::c_int,
    far: UnixDatagram,
    /// The sender of each datagram that the program has not read yet.
    senders: VecDeque<usize>,
}

#[derive(Default)]
pub(super) struct Lan {
    pub(super) is_present: bool,
    sockets: BTreeMap<RawFd, Socket>,
    /// The added addresses by host, each with its end and the message that has added it.
    leases: BTreeMap<(usize, Ipv4Addr), (u64, Vec<u8>)>,
    /// The host of each subnet of containers, by the first three bytes of that.
    subnets: BTreeMap<u32, usize>,
    /// The router's cache: the host that has last sent an ARP packet from each address.
    pub(super) neighbours: BTreeMap<Ipv4Addr, usize>,
}

fn mac(host: usize) -> Vec<u8> {
    [&[2, 0][..], &address(host).octets()].concat()
}

fn ip_at(bytes: &[u8], at: usize) -> Ipv4Addr {
    u32::from_be(ne32(bytes, at)).into()
}

/// Returns a family's header, followed by attributes.
fn payload(header: &[&[u8]], attributes: &[(u16, &[u8])]) -> Vec<u8> {
    let mut bytes = header.concat();
    for (kind, value) in attributes {
        let length = u16::try_from(4 + value.len()).expect("it is short");
        bytes.extend([&length.to_ne_bytes(), &kind.to_ne_bytes(), *value].concat());
        bytes.resize(bytes.len().next_multiple_of(4), 0);
    }
    bytes
}

impl Lan {
    pub(super) fn close(&mut self, fd: RawFd) {
        self.sockets.remove(&fd);
    }

    pub(super) fn forget(&mut self, host: usize) {
        self.leases.retain(|(own, _), _| *own != host);
        self.subnets.retain(|_, own| *own != host);
    }

    pub(super) fn has(&self, host: usize, ip: Ipv4Addr) -> bool {
        ip == address(host) || self.leases.get(&(host, ip)).is_some_and(|(end, _)| now() < *end)
    }

    fn deliver(&mut self, from: usize, to: usize, family: libc::c_int, bytes: &[u8]) {
        for socket in self.sockets.values_mut().filter(|socket| (socket.host, socket.family) == (to, family)) {
            socket.senders.extend(socket.far.send(bytes).ok().map(|_| from));
        }
    }

    /// Returns the type and the payload of each answer to a request.
    fn route(&mut self, host: usize, router: usize, kind: u16, request: &[u8]) -> Vec<(u16, Vec<u8>)> {
        let interface = INTERFACE.to_ne_bytes();
        let ipv4 = u8::try_from(libc::AF_INET).expect("it is small");
        let attribute = |kind| Attributes::find(&request[8..], kind).expect("the request has it");
        match kind {
            libc::RTM_GETLINK => {
                let flags = (libc::IFF_UP | libc::IFF_LOWER_UP).to_ne_bytes();
                let header = [&[0, 0], &libc::ARPHRD_ETHER.to_ne_bytes()[..], &interface, &flags, &[0; 4]];
                let attributes = [(libc::IFLA_IFNAME, &b"eth0\0"[..]), (libc::IFLA_ADDRESS, &mac(host))];
                vec![(libc::RTM_NEWLINK, payload(&header, &attributes))]
            }
            libc::RTM_GETADDR => {
                let header = [&[ipv4, PREFIX_LEN, 0, 0], &interface[..]];
                let own = payload(&header, &[(libc::IFA_ADDRESS, &address(host).octets())]);
                let leases = self.leases.iter().filter(|((own, _), (end, _))| *own == host && now() < *end);
                let all = [own].into_iter().chain(leases.map(|(_, (_, message))| message.clone()));
                all.map(|message| (libc::RTM_NEWADDR, message)).collect()
            }
            libc::RTM_GETROUTE if request[0] == ipv4 => {
                let header = [ipv4, 0, 0, 0, libc::RT_TABLE_MAIN, 0, 0, libc::RTN_UNICAST, 0, 0, 0, 0];
                let attributes = [(libc::RTA_OIF, &interface[..]), (libc::RTA_GATEWAY, &address(router).octets())];
                vec![(libc::RTM_NEWROUTE, payload(&[&header], &attributes))]
            }
            libc::RTM_NEWADDR => {
                let end = now() + u64::from(ne32(attribute(libc::IFA_CACHEINFO), 4)) * 1_000 * MS;
                self.leases.insert((host, ip_at(attribute(libc::IFA_LOCAL), 0)), (end, request.to_vec()));
                Vec::new()
            }
            libc::RTM_DELADDR => {
                self.leases.remove(&(host, ip_at(attribute(libc::IFA_LOCAL), 0)));
                Vec::new()
            }
            _ => Vec::new(),
        }
    }
}

impl State {
    fn send_netlink(&mut self, fd: RawFd, host: usize, bytes: &[u8]) {
        let [kind, flags] = [4, 6].map(|at| u16::from_ne_bytes([bytes[at], bytes[at + 1]]));
        let is_dump = i32::from(flags) & libc::NLM_F_DUMP == libc::NLM_F_DUMP;
        let mut answers = self.lan.route(host, self.hosts.len() - 1, kind, &bytes[NETLINK_HEADER..]);
        let small = |value: libc::c_int| u16::try_from(value).expect("it is small");
        if is_dump || answers.is_empty() {
            answers.push((small(if is_dump { libc::NLMSG_DONE } else { libc::NLMSG_ERROR }), vec![0; 20]));
        }
        let flags = small(if is_dump { libc::NLM_F_MULTI } else { 0 }).to_ne_bytes();
        let message = |(kind, payload): &(u16, Vec<u8>)| {
            let length = u32::try_from(NETLINK_HEADER + payload.len()).expect("it is short").to_ne_bytes();
            [&length[..], &kind.to_ne_bytes(), &flags, &bytes[8..12], &[0; 4], payload].concat()
        };
        drop(self.lan.sockets[&fd].far.send(&Vec::from_iter(answers.iter().flat_map(message))));
    }

    fn send_arp(&mut self, host: usize, frame: &[u8]) {
        self.lan.neighbours.insert(ip_at(frame, SENDER), host);
        for other in (0..self.hosts.len()).filter(|other| *other != host) {
            self.lan.deliver(host, other, libc::AF_PACKET, frame);
            let is_awake = !self.hosts[other].is_off && !self.hosts[other].is_paused;
            let wanted = ip_at(frame, TARGET);
            // Linux does not answer a packet from one of its own addresses.
            if is_awake && self.lan.has(other, wanted) && !self.lan.has(other, ip_at(frame, SENDER)) {
                let head = [&mac(host), &mac(other), &frame[12..OPERATION], &[0, 2]].concat();
                let reply = [&head, &mac(other), &wanted.octets()[..], &frame[SENDER_MAC..SENDER + 4]].concat();
                self.lan.deliver(other, host, libc::AF_PACKET, &reply);
            }
        }
    }

    /// Answers an echo request (RFC 792). It takes a relay at once, if it needs one.
    fn send_ping(&mut self, host: usize, to: Ipv4Addr, request: &[u8]) {
        let Some(&target) = self.lan.subnets.get(&(to.to_bits() >> 8)) else { return };
        let is_linked =
            |first, second| [(first, second), (second, first)].iter().all(|it| !self.network.cuts.contains(it));
        let forwards = |own: &usize| !self.hosts[*own].is_paused && !self.hosts[*own].drops_overlay;
        let leads_there = |via: &usize| is_linked(host, *via) && is_linked(*via, target);
        if [host, target].iter().all(forwards) && self.lan.subnets.values().any(|via| forwards(via) && leads_there(via))
        {
            let reply = [&[0x45][..], &[0; 11], &to.octets(), &[0; 5], &request[1..8]].concat();
            self.lan.deliver(target, host, ICMP, &reply);
        }
    }

    fn send_heartbeat(&mut self, host: usize, to: SocketAddrV4, bytes: &[u8]) {
        let target = (0..self.hosts.len()).find(|other| address(*other) == *to.ip());
        if let Some(target) = target.filter(|target| !self.network.cuts.contains(&(host, *target))) {
            self.lan.deliver(host, target, libc::AF_INET, bytes);
        }
    }
}

/// Answers `socket(2)` for a socket that is neither of Unix nor of TCP.
pub(super) fn open(call: &Call) -> i64 {
    let family = if (call.int(0), call.int(2)) == (libc::AF_INET, libc::IPPROTO_ICMP) { ICMP } else { call.int(0) };
    let is_known = [libc::AF_PACKET, ICMP].contains(&family)
        || (family, call.int(1) & 0xff) == (libc::AF_INET, libc::SOCK_DGRAM)
        || (family, call.int(2)) == (libc::AF_NETLINK, libc::NETLINK_ROUTE);
    let host = with(|state| state.own_host().filter(|_| is_known && state.lan.is_present));
    let Some(host) = host else { return error(libc::EAFNOSUPPORT) };
    let (near, far) = UnixDatagram::pair().expect("there are enough descriptors");
    near.set_nonblocking(call.int(1) & libc::SOCK_NONBLOCK != 0).expect("it is a socket");
    far.set_nonblocking(true).expect("it is a socket");
    let fd = near.into_raw_fd();
    with(|state| state.lan.sockets.insert(fd, Socket { host, family, far, senders: VecDeque::new() }));
    Call::opened(fd.into(), Kind::Lan)
}

/// Answers a call that sets such a socket up, sends or receives.
pub(super) fn answer(call: &Call) -> i64 {
    let fd = call.int(0);
    let (host, family) = with(|state| (state.lan.sockets[&fd].host, state.lan.sockets[&fd].family));
    let is_udp = family == libc::AF_INET;
    match call.number {
        libc::SYS_bind if is_udp && ![0, Channel::HEARTBEATS.local_port].contains(&read_address(call, 1).port()) => {
            error(libc::EACCES)
        }
        libc::SYS_bind if family == ICMP => {
            // The packets keep going to the original of a clone.
            with(|state| _ = state.lan.subnets.entry(read_address(call, 1).ip().to_bits() >> 8).or_insert(host));
            0
        }
        libc::SYS_bind | libc::SYS_setsockopt => 0,
        // A node connects such a socket to learn whether it has a route to a host.
        libc::SYS_connect if read_address(call, 1).ip().octets()[..3] == address(host).octets()[..3] => 0,
        libc::SYS_getsockname if is_udp => {
            write_address(call, 1, SocketAddrV4::new(address(host), 0));
            0
        }
        libc::SYS_getsockname => {
            call.pointee::<libc::sockaddr_nl>(1).into_iter().for_each(|own| own.nl_pid = 0);
            0
        }
        libc::SYS_sendto => {
            with(|state| match family {
                libc::AF_NETLINK => state.send_netlink(fd, host, call.slice(1)),
                libc::AF_PACKET => state.send_arp(host, call.slice(1)),
                ICMP => state.send_ping(host, *read_address(call, 4).ip(), call.slice(1)),
                _ => state.send_heartbeat(host, read_address(call, 4), call.slice(1)),
            });
            call.arguments[2]
        }
        libc::SYS_read | libc::SYS_recvfrom | libc::SYS_recvmsg => {
            let count = call.transfer(libc::POLLIN);
            let sender = with(|state| state.lan.sockets.get_mut(&fd).filter(|_| count >= 0)?.senders.pop_front());
            if let Some(sender) = sender.filter(|_| is_udp) {
                write_address(call, 4, SocketAddrV4::new(address(sender), PORT));
            } else if call.number == libc::SYS_recvmsg
                && let Some(header) = call.pointee::<libc::msghdr>(1)
            {
                // SAFETY: only netlink sockets use `recvmsg`, with such an address or none.
                unsafe { header.msg_name.cast::<libc::sockaddr_nl>().as_mut() }
                    .into_iter()
                    .for_each(|it| it.nl_pid = 0);
            }
            count
        }
        _ => error(libc::ENETUNREACH),
    }
}
