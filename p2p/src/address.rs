//! Converts between user-written addresses (`HOST:PORT`, `[V6]:PORT`) and libp2p multiaddresses.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

/// An error from parsing an address.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// The text starts with `/` but is not a valid multiaddress.
    #[error("address {text:?}: {source}")]
    Multiaddress { text: String, source: libp2p::multiaddr::Error },
    /// The text matches none of the supported address forms.
    #[error("address {text:?}: expected HOST:PORT, [IPV6]:PORT or a multiaddress")]
    Form { text: String },
}

/// Parses an address. A host name becomes `/dns/NAME/tcp/PORT` and is resolved when dialled.
pub fn parse(text: &str) -> Result<Multiaddr, AddressError> {
    if text.starts_with('/') {
        return text.parse().map_err(|source| AddressError::Multiaddress { text: text.to_owned(), source });
    }
    if let Ok(socket) = text.parse::<SocketAddr>() {
        return Ok(from_socket(socket));
    }
    let bad = || AddressError::Form { text: text.to_owned() };
    let (host, port) = text.rsplit_once(':').ok_or_else(bad)?;
    let port: u16 = port.parse().map_err(|_| bad())?;
    if host.is_empty() || host.len() > 253 || !host.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-' || b == b'.')
    {
        return Err(bad());
    }
    Ok(Multiaddr::empty().with(Protocol::Dns(host.into())).with(Protocol::Tcp(port)))
}

/// Returns `true` if the address reaches its node through a libp2p relay instead of directly.
#[must_use]
pub fn is_circuit(address: &Multiaddr) -> bool {
    address.iter().any(|part| matches!(part, Protocol::P2pCircuit))
}

/// Returns `true` for loopback and IPv6 link-local addresses.
#[must_use]
pub fn is_local(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => IpAddr::from(ip).is_loopback(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback() || (ip.segments()[0] & 0xffc0) == 0xfe80,
        _ => false,
    }
}

/// Returns the IP address and TCP port, or `None` for relayed and DNS addresses.
#[must_use]
pub fn socket(address: &Multiaddr) -> Option<SocketAddr> {
    if is_circuit(address) {
        return None;
    }
    let mut parts = address.iter();
    let ip = match parts.next()? {
        Protocol::Ip4(ip) => IpAddr::from(ip),
        Protocol::Ip6(ip) => IpAddr::from(ip),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

/// Formats an address as `IP:PORT` if possible, and as a multiaddress otherwise.
#[must_use]
pub fn shown(address: &Multiaddr) -> String {
    socket(address).map_or_else(|| address.to_string(), |socket| socket.to_string())
}

/// Converts a socket address to a TCP multiaddress.
pub(crate) fn from_socket(socket: SocketAddr) -> Multiaddr {
    Multiaddr::from(socket.ip()).with(Protocol::Tcp(socket.port()))
}

/// Parses addresses and resolves their host names, skipping any that fail.
pub async fn resolve(texts: &[String]) -> Vec<Multiaddr> {
    let mut found = Vec::new();
    for text in texts {
        let Ok(address) = parse(text) else { continue };
        let mut parts = address.iter();
        let named = match (parts.next(), parts.next()) {
            (Some(Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name)), Some(Protocol::Tcp(port))) => {
                Some((name.to_string(), port))
            }
            _ => None,
        };
        match named {
            None => found.push(address),
            Some((name, port)) => {
                let rest: Vec<Protocol<'_>> = address.iter().skip(2).collect();
                let Ok(sockets) = tokio::net::lookup_host((name.as_str(), port)).await else { continue };
                for socket in sockets.take(4) {
                    found.push(rest.iter().cloned().fold(from_socket(socket), Multiaddr::with));
                }
            }
        }
    }
    found
}

/// The IPv4 subnets of this host's bridge interfaces, such as `docker0`.
///
/// Other hosts often use the same subnets for their own bridges. An address in one of these subnets
/// is therefore usually useless to peers that want to reach this node.
#[derive(Debug, Clone, Default)]
pub struct Bridges(Vec<(u32, u32)>);

impl Bridges {
    /// Reads the bridge subnets of the current network namespace.
    #[must_use]
    pub fn here() -> Self {
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        Self::read(&routes, |link| std::path::Path::new("/sys/class/net").join(link).join("bridge").exists())
    }

    /// Parses the bridge subnets from `/proc/net/route`, which prints addresses in host byte order.
    fn read(routes: &str, is_bridge: impl Fn(&str) -> bool) -> Self {
        let network = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let number = |at: usize| u32::from_str_radix(words.get(at)?, 16).ok().map(u32::from_be);
            let link = words.first()?;
            let gateway = number(2)?;
            let address = number(1)?;
            let mask = number(7)?;
            (gateway == 0 && mask != 0 && is_bridge(link)).then_some((address, mask))
        };
        Self(routes.lines().skip(1).filter_map(network).collect())
    }

    fn has(&self, address: &Multiaddr) -> bool {
        match address.iter().next() {
            Some(Protocol::Ip4(ip)) => self.0.iter().any(|(network, mask)| u32::from(ip) & mask == *network),
            _ => false,
        }
    }
}

/// Maximum number of automatically detected addresses that a node advertises.
const ADVERTISED_MAX: usize = 8;

/// Returns the addresses at which peers should dial this node, best first.
///
/// If the configured list `advertise` is not empty, the result is that list followed by the relay
/// addresses. Otherwise the result is taken from `listening`, in this order: ordinary addresses,
/// relay addresses, addresses on bridge interfaces, loopback addresses.
#[must_use]
pub fn advertised(advertise: &[String], listening: &BTreeSet<Multiaddr>, bridges: &Bridges) -> Vec<String> {
    // A relay that has relays itself also offers those addresses, which libp2p cannot dial.
    let usable =
        listening.iter().filter(|at| at.iter().filter(|part| matches!(part, Protocol::P2pCircuit)).count() < 2);
    let (relayed, mut found): (Vec<&Multiaddr>, Vec<&Multiaddr>) = usable.partition(|at| is_circuit(at));
    if !advertise.is_empty() {
        let own = advertise.iter().map(|text| parse(text).map_or_else(|_| text.clone(), |address| address.to_string()));
        return own.chain(relayed.into_iter().map(ToString::to_string)).collect();
    }
    found.sort_by_key(|address| (is_local(address), bridges.has(address)));
    let plain = found.partition_point(|address| !is_local(address) && !bridges.has(address)).min(ADVERTISED_MAX / 2);
    found.splice(plain..plain, relayed);
    found.into_iter().take(ADVERTISED_MAX).map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_host_port_and_multiaddresses() {
        assert_eq!(parse("10.0.0.1:4700").unwrap().to_string(), "/ip4/10.0.0.1/tcp/4700");
        assert_eq!(parse("[::]:4700").unwrap().to_string(), "/ip6/::/tcp/4700");
        assert_eq!(shown(&parse("[::1]:4700").unwrap()), "[::1]:4700");
        assert_eq!(shown(&parse("node-1:4700").unwrap()), "/dns/node-1/tcp/4700");
        assert_eq!(parse("node-1.example:4700").unwrap().to_string(), "/dns/node-1.example/tcp/4700");
        assert_eq!(parse("/ip4/1.2.3.4/tcp/5").unwrap().to_string(), "/ip4/1.2.3.4/tcp/5");
        for bad in ["", "host", "host:99999", ":4700", "ho st:1", "/nonsense/1"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn loopback_is_advertised_last_and_configured_addresses_replace_detected_ones() {
        let listening = ["/ip4/127.0.0.1/tcp/1", "/ip4/192.0.2.1/tcp/1"].iter().map(|a| a.parse().unwrap()).collect();
        let none = Bridges::default();
        assert_eq!(advertised(&[], &listening, &none), ["/ip4/192.0.2.1/tcp/1", "/ip4/127.0.0.1/tcp/1"]);
        assert_eq!(advertised(&["192.0.2.9:1".into()], &listening, &none), ["/ip4/192.0.2.9/tcp/1"]);
        let peer = libp2p::PeerId::random();
        let relay = format!("/ip4/203.0.113.1/tcp/1/p2p/{peer}/p2p-circuit");
        let mut behind = listening;
        behind.insert(relay.parse().unwrap());
        behind.insert(format!("{relay}/p2p/{peer}/p2p-circuit").parse().unwrap());
        assert_eq!(advertised(&[], &behind, &none), ["/ip4/192.0.2.1/tcp/1", &relay, "/ip4/127.0.0.1/tcp/1"]);
        assert_eq!(advertised(&["me:1".into()], &behind, &none), ["/dns/me/tcp/1", &relay]);
    }

    #[test]
    fn bridge_addresses_are_advertised_after_other_interfaces() {
        let routes = "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\n\
            eth0\t00000000\t0101A8C0\t0003\t0\t0\t0\t00000000\n\
            eth0\t0001A8C0\t00000000\t0001\t0\t0\t0\t00FFFFFF\n\
            docker0\t000011AC\t00000000\t0001\t0\t0\t0\t0000FFFF\n\
            sh-default\t00005C0A\t00000000\t0001\t0\t0\t0\t0000FFFF\ntorn\n";
        let bridges = Bridges::read(routes, |link| link != "eth0");
        let all = ["/ip4/10.92.0.1/tcp/1", "/ip4/172.17.0.1/tcp/1", "/ip4/192.168.1.5/tcp/1", "/ip4/127.0.0.1/tcp/1"];
        let listening: BTreeSet<Multiaddr> = all.iter().map(|address| address.parse().unwrap()).collect();
        assert_eq!(advertised(&[], &listening, &bridges), [all[2], all[0], all[1], all[3]]);
    }
}
