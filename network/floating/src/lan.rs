//! ARP (RFC 826, RFC 5227) and neighbour discovery (RFC 4861) on the interface of an address.

use ipnet::IpNet;
use kernel::netlink::{self, Family, link, route};
use nix::poll::PollFlags;
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::time::{Duration, Instant};

/// The start of an ARP packet for IPv4 on Ethernet, from the frame's EtherType on.
const ARP: [u8; 8] = [8, 6, 0, 1, 8, 0, 6, 4];
const ARP_REQUEST: u8 = 1;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag with which an advertisement replaces a cached MAC address.
const OVERRIDE: u8 = 0x20;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
/// The most packets that are read from one socket in a row, so that a flood cannot stop heartbeats.
const READS_MAX: usize = 256;
/// The number and the interval of the probes of [`find_owner`].
const SEARCHES: usize = 3;
const SEARCH_FOR: Duration = Duration::from_millis(150);

/// The interface through which this host reaches the LAN of an address.
#[derive(Debug)]
pub(crate) struct Lan {
    pub(crate) link: link::Link,
    /// This host's own IPv4 address on the interface.
    own: Option<Ipv4Addr>,
    /// The IPv4 routers on the interface.
    pub(crate) gateways: Vec<Ipv4Addr>,
    arp: Socket,
    /// Open only for an IPv6 address.
    icmp6: Option<Socket>,
}

impl Lan {
    /// Opens the interface whose subnet contains `address`. With `anywhere`, the interface of the
    /// default route serves if there is none.
    pub(crate) fn open(netlink: &mut netlink::Socket, address: IpAddr, anywhere: bool) -> io::Result<Self> {
        let mut addresses = route::host_addresses(netlink)?;
        addresses.retain(|own| !own.is_leased);
        let contains =
            |own: &&route::HostAddress| IpNet::new(own.address, own.prefix_len).is_ok_and(|net| net.contains(&address));
        let index = match addresses.iter().filter(contains).max_by_key(|own| own.prefix_len) {
            Some(own) => Some(own.interface),
            None if anywhere => route::default_interface(netlink)?,
            None => None,
        };
        let link = link::list(netlink)?.into_iter().find(|link| Some(link.index) == index && link.address.len() == 6);
        let link = link.ok_or_else(|| io::Error::other("no Ethernet interface of this host is in its subnet"))?;
        let own = addresses.iter().filter(|own| own.interface == link.index).find_map(|own| ipv4(own.address));
        let routes = route::list(netlink)?.into_iter().filter(|route| route.interface == link.index);
        let gateways = routes.filter_map(|route| ipv4(route.gateway?)).take(2).collect();
        let icmp6 = address.is_ipv6().then(|| open_icmp6(&link)).transpose()?;
        Ok(Self { arp: open_arp(&link)?, link, own, gateways, icmp6 })
    }

    pub(crate) fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        [&self.arp].into_iter().chain(&self.icmp6).map(AsFd::as_fd)
    }

    /// Asks who has `address`, without changing any machine's cache.
    pub(crate) fn probe(&self, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.send_arp(Ipv4Addr::UNSPECIFIED, address),
            IpAddr::V6(address) => {
                let group = 0xff02_0000_0000_0000_0000_0001_ff00_0000 | (address.to_bits() & 0xff_ffff);
                self.send_icmp6(group.into(), [SOLICITATION, 0, 1], address);
            }
        }
    }

    /// Asks a neighbour for a sign of life. Some routers ignore a request without a sender.
    pub(crate) fn greet(&self, neighbour: Ipv4Addr) {
        self.send_arp(self.own.unwrap_or(Ipv4Addr::UNSPECIFIED), neighbour);
    }

    /// Makes all machines on the LAN send the packets for `address` to this host.
    pub(crate) fn announce(&self, address: IpAddr) {
        match address {
            IpAddr::V4(address) => self.send_arp(address, address),
            IpAddr::V6(address) => self.send_icmp6(ALL_NODES, [ADVERTISEMENT, OVERRIDE, 2], address),
        }
    }

    /// A packet that cannot be sent counts as lost.
    fn send_arp(&self, sender: Ipv4Addr, target: Ipv4Addr) {
        let mac = &self.link.address[..];
        let request = [&[0xff; 6], mac, &ARP, &[0, ARP_REQUEST], mac, &sender.octets(), &[0; 6], &target.octets()];
        let _ = self.arp.send(&request.concat());
    }

    /// `option` is the type of the option that carries this host's MAC address.
    fn send_icmp6(&self, group: Ipv6Addr, [kind, flags, option]: [u8; 3], target: Ipv6Addr) {
        let message = [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &self.link.address];
        let to = SocketAddrV6::new(group, 0, 0, self.link.index);
        let _ = self.icmp6.as_ref().map(|socket| socket.send_to(&message.concat(), &to.into()));
    }

    /// Returns the addresses that other machines have used or claimed, each with its MAC address.
    pub(crate) fn claims(&self) -> Vec<(IpAddr, link::Mac)> {
        let mut claims: Vec<_> = drain(&self.arp, parse_arp).collect();
        claims.extend(self.icmp6.iter().flat_map(|socket| drain(socket, parse_advertisement)));
        claims.retain(|(_, mac)| self.link.address != mac);
        claims
    }
}

fn ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

fn drain<T>(mut socket: &Socket, parse: fn(&[u8]) -> Option<T>) -> impl Iterator<Item = T> {
    let mut buffer = [0; 128];
    std::iter::from_fn(move || socket.read(&mut buffer).ok().map(|length| parse(&buffer[..length])))
        .take(READS_MAX)
        .flatten()
}

fn parse_arp(frame: &[u8]) -> Option<(IpAddr, link::Mac)> {
    let (mac, rest) = frame.get(12..)?.strip_prefix(&ARP)?.get(2..)?.split_first_chunk()?;
    Some((IpAddr::from(*rest.first_chunk::<4>()?), *mac))
}

fn parse_advertisement(message: &[u8]) -> Option<(IpAddr, link::Mac)> {
    let (target, options) = message.strip_prefix(&[ADVERTISEMENT, 0])?.get(6..)?.split_first_chunk::<16>()?;
    let mac = options.strip_prefix(&[2, 1]).and_then(<[u8]>::first_chunk);
    Some((IpAddr::from(*target), mac.copied().unwrap_or_default()))
}

fn open_arp(link: &link::Link) -> io::Result<Socket> {
    let protocol = Protocol::from(i32::from(u16::from_ne_bytes([ARP[0], ARP[1]])));
    let socket = Socket::new(Domain::PACKET, Type::from(libc::SOCK_RAW).nonblocking(), Some(protocol))?;
    let mut interfaces = nix::ifaddrs::getifaddrs()?.filter(|interface| interface.interface_name == link.name);
    let address = interfaces.find_map(|interface| interface.address?.as_link_addr().copied());
    nix::sys::socket::bind(socket.as_raw_fd(), &address.ok_or(io::ErrorKind::NotFound)?)?;
    Ok(socket)
}

fn open_icmp6(link: &link::Link) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV6, Type::from(libc::SOCK_RAW).nonblocking(), Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(link.name.as_bytes()))?;
    // Receivers ignore neighbour discovery with any other hop limit.
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    Ok(socket)
}

/// Returns the MAC address of another machine that answers for `address`. Takes up to half a
/// second, and fails if this host is not on the address's LAN.
pub fn find_owner(address: IpAddr) -> io::Result<Option<link::Mac>> {
    let lan = Lan::open(&mut netlink::Socket::open(Family::Route)?, address, false)?;
    let sources: Vec<_> = lan.descriptors().map(|descriptor| (descriptor, PollFlags::POLLIN, ())).collect();
    for _ in 0..SEARCHES {
        lan.probe(address);
        let deadline = Instant::now() + SEARCH_FOR;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            kernel::poll::ready(&sources, Some(left))?;
            if let Some((_, mac)) = lan.claims().into_iter().find(|(claimed, _)| *claimed == address) {
                return Ok(Some(mac));
            }
        }
    }
    Ok(None)
}
