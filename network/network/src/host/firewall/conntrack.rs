//! Deletes stale conntrack entries after the target of a published port or virtual address changes.
//! The `forget_*` functions return the number of deleted entries.

use kernel::netlink::message::{ACK, Attributes, Buffer, DUMP};
use kernel::netlink::{Family, Socket};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// `NFNL_SUBSYS_CTNETLINK`, shifted into the high byte of the netlink message type.
const SUBSYSTEM: u16 = 1 << 8;
const CT_GET: u16 = SUBSYSTEM | 1;
const CT_DELETE: u16 = SUBSYSTEM | 2;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_ID: u16 = 12;
const CTA_ZONE: u16 = 18;
const CTA_LABELS: u16 = 22;
const CTA_PROTOINFO_TCP: u16 = 1;
const CTA_PROTOINFO_TCP_STATE: u16 = 1;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_IP_V4_SRC: u16 = 1;
const CTA_IP_V4_DST: u16 = 2;
const CTA_IP_V6_SRC: u16 = 3;
const CTA_IP_V6_DST: u16 = 4;
const CTA_PROTO_NUM: u16 = 1;
const CTA_PROTO_DST_PORT: u16 = 3;
const TCP: u8 = 6;
const UDP: u8 = 17;
/// States of TCP connections that have ended: `TCP_CONNTRACK_TIME_WAIT` and `TCP_CONNTRACK_CLOSE`.
const ENDED: [u8; 2] = [7, 8];
/// `TCP_CONNTRACK_ESTABLISHED`.
const ESTABLISHED: u8 = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Established,
    Closed,
    /// A TCP connection that is opening or closing, or a flow of another protocol.
    Other,
}

/// The parts of a conntrack entry that decide whose share it uses.
#[derive(Debug)]
pub(crate) struct Flow {
    pub(crate) source: IpAddr,
    /// The destination after DNAT.
    pub(crate) responder: IpAddr,
    pub(crate) label: Option<[u8; 16]>,
    pub(crate) phase: Phase,
}

/// Passes every entry to `is_unwanted`, and deletes those for which it returns true.
pub(crate) fn forget_flows(mut is_unwanted: impl FnMut(&Flow) -> bool) -> io::Result<usize> {
    forget(|attributes| {
        let sender = |kind| address(Attributes::find(attributes, kind)?, SOURCE);
        let (Some(source), Some(responder)) = (sender(CTA_TUPLE_ORIG), sender(CTA_TUPLE_REPLY)) else { return false };
        let label = Attributes::find(attributes, CTA_LABELS).and_then(|bits| <[u8; 16]>::try_from(bits).ok());
        is_unwanted(&Flow { source, responder, label, phase: phase(attributes) })
    })
}

fn phase(attributes: &[u8]) -> Phase {
    let state = Attributes::find(attributes, CTA_PROTOINFO)
        .and_then(|info| Attributes::find(Attributes::find(info, CTA_PROTOINFO_TCP)?, CTA_PROTOINFO_TCP_STATE));
    match state.and_then(|state| state.first()).copied() {
        Some(ESTABLISHED) => Phase::Established,
        Some(state) if ENDED.contains(&state) => Phase::Closed,
        _ => Phase::Other,
    }
}

/// Deletes the conntrack entries of all UDP flows whose original destination port is in `ports`.
pub(crate) fn forget_udp(ports: &[u16]) -> io::Result<usize> {
    forget(|attributes| Attributes::find(attributes, CTA_TUPLE_ORIG).is_some_and(|tuple| matches(tuple, ports)))
}

/// Like [`forget_udp`], but keeps the flows that have had a reply.
pub(crate) fn forget_unanswered_udp(ports: &[u16]) -> io::Result<usize> {
    const IPS_SEEN_REPLY: u8 = 2;
    forget(|attributes| {
        let low_bits = Attributes::find(attributes, CTA_STATUS).and_then(<[u8]>::last);
        low_bits.is_some_and(|bits| bits & IPS_SEEN_REPLY == 0)
            && Attributes::find(attributes, CTA_TUPLE_ORIG).is_some_and(|tuple| matches(tuple, ports))
    })
}

/// Deletes the conntrack entries of the UDP flows that were sent to `port` of one of `addresses`.
pub(crate) fn forget_udp_to(addresses: &[IpAddr], port: u16) -> io::Result<usize> {
    let is_wanted =
        |tuple: &[u8]| matches(tuple, &[port]) && address(tuple, DESTINATION).is_some_and(|to| addresses.contains(&to));
    forget(|attributes| Attributes::find(attributes, CTA_TUPLE_ORIG).is_some_and(is_wanted))
}

/// Deletes stale conntrack entries of UDP flows to published ports. `ports` maps each port to the
/// addresses of the containers that now serve it. A flow is stale if it goes to any other address.
///
/// Masqueraded flows from a container to an external server on the same port number are kept.
pub(crate) fn forget_udp_beside(ports: &BTreeMap<u16, BTreeSet<IpAddr>>) -> io::Result<usize> {
    forget(|attributes| is_beside(attributes, ports))
}

/// Deletes the conntrack entries of all connections that this host source-NATed to an address in
/// `sources`.
pub(crate) fn forget_from(sources: &BTreeSet<IpAddr>) -> io::Result<usize> {
    forget(|attributes| {
        let of = |kind, place| address(Attributes::find(attributes, kind)?, place);
        let given = of(CTA_TUPLE_REPLY, DESTINATION);
        given != of(CTA_TUPLE_ORIG, SOURCE) && given.is_some_and(|given| sources.contains(&given))
    })
}

/// Deletes the conntrack entries of TCP connections to published ports whose container no longer
/// exists. `is_gone` is called with the published port and the container's address.
///
/// This makes clients notice quickly. Their next packet goes through NAT again and reaches another
/// container or the host, and either one replies with a TCP reset. If the entry stayed, packets
/// would keep going to the dead address, and the client would retransmit for about 15 minutes.
pub(crate) fn forget_tcp(is_gone: impl Fn(u16, IpAddr) -> bool) -> io::Result<usize> {
    forget(|attributes| translated_tcp(attributes).is_some_and(|(port, by)| is_gone(port, by)))
}

/// Parses the conntrack entry of an open TCP connection that went through DNAT. Returns the
/// destination port before DNAT and the destination address after DNAT. Returns `None` for any
/// other entry.
fn translated_tcp(attributes: &[u8]) -> Option<(u16, IpAddr)> {
    let original = Attributes::find(attributes, CTA_TUPLE_ORIG)?;
    let answer = Attributes::find(attributes, CTA_TUPLE_REPLY)?;
    let by = address(answer, SOURCE)?;
    // Skip conntrack entries of connections that are already closed. There may be thousands, and
    // deleting them would gain nothing.
    if phase(attributes) == Phase::Closed {
        return None;
    }
    (address(original, DESTINATION)? != by).then_some((port_of(original, TCP)?, by))
}

/// Deletes stale conntrack entries of UDP flows to the virtual IPs of services. `addresses` maps
/// each virtual IP to the containers that now serve it. A flow is stale if it goes to any other
/// address.
pub(crate) fn forget_udp_behind(addresses: &BTreeMap<IpAddr, BTreeSet<IpAddr>>) -> io::Result<usize> {
    forget(|attributes| is_behind_no_more(attributes, addresses))
}

fn is_behind_no_more(attributes: &[u8], addresses: &BTreeMap<IpAddr, BTreeSet<IpAddr>>) -> bool {
    let tuple = |kind| Attributes::find(attributes, kind);
    let (Some(original), Some(answer)) = (tuple(CTA_TUPLE_ORIG), tuple(CTA_TUPLE_REPLY)) else { return false };
    let containers = address(original, DESTINATION).and_then(|address| addresses.get(&address));
    let by = address(answer, SOURCE);
    port_of(original, UDP).is_some()
        && containers.is_some_and(|containers| by.is_some_and(|by| !containers.contains(&by)))
}

fn is_beside(attributes: &[u8], ports: &BTreeMap<u16, BTreeSet<IpAddr>>) -> bool {
    let tuple = |kind| Attributes::find(attributes, kind);
    let (Some(original), Some(answer)) = (tuple(CTA_TUPLE_ORIG), tuple(CTA_TUPLE_REPLY)) else { return false };
    let (Some(port), Some(by)) = (port_of(original, UDP), address(answer, SOURCE)) else { return false };
    let led_on = address(original, DESTINATION) != Some(by);
    let disguised = address(original, SOURCE) != address(answer, DESTINATION);
    ports.get(&port).is_some_and(|backends| !backends.contains(&by)) && (led_on || !disguised)
}

/// Attribute types of the IPv4 and IPv6 source address.
const SOURCE: (u16, u16) = (CTA_IP_V4_SRC, CTA_IP_V6_SRC);
/// Attribute types of the IPv4 and IPv6 destination address.
const DESTINATION: (u16, u16) = (CTA_IP_V4_DST, CTA_IP_V6_DST);

fn address(tuple: &[u8], (four, six): (u16, u16)) -> Option<IpAddr> {
    let ip = Attributes::find(tuple, CTA_TUPLE_IP)?;
    match (Attributes::find(ip, four), Attributes::find(ip, six)) {
        (Some(bytes), _) => Some(Ipv4Addr::from(<[u8; 4]>::try_from(bytes).ok()?).into()),
        (None, Some(bytes)) => Some(Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).into()),
        (None, None) => None,
    }
}

/// Returns the destination port from the netlink attributes of a conntrack tuple, or `None` if the
/// tuple's IP protocol is not `protocol`.
fn port_of(tuple: &[u8], protocol: u8) -> Option<u16> {
    let found = Attributes::find(tuple, CTA_TUPLE_PROTO)?;
    let port = u16::from_be_bytes(Attributes::find(found, CTA_PROTO_DST_PORT)?.try_into().ok()?);
    (Attributes::find(found, CTA_PROTO_NUM) == Some(&[protocol][..])).then_some(port)
}

fn forget(mut wanted: impl FnMut(&[u8]) -> bool) -> io::Result<usize> {
    let mut socket = Socket::open(Family::Netfilter)?;
    let mut forgotten = 0;
    let mut failure = None;
    Socket::open(Family::Netfilter)?.query_each(&Buffer::message(CT_GET, DUMP, &[0; 4]), |entry| {
        let (Some(header), Some(attributes)) = (entry.payload.get(..4), entry.payload.get(4..)) else { return };
        let Some(tuple) = Attributes::find(attributes, CTA_TUPLE_ORIG) else { return };
        if !wanted(attributes) {
            return;
        }
        let mut b = Buffer::message(CT_DELETE, ACK, header);
        b.nest(CTA_TUPLE_ORIG, |b| b.inline(tuple));
        // Identify the conntrack entry by its id and zone as well. The listed entry may have been
        // replaced by a new connection with the same addresses and ports, and that new connection
        // must not be deleted.
        for kind in [CTA_ID, CTA_ZONE] {
            if let Some(value) = Attributes::find(attributes, kind) {
                b.raw(kind, value);
            }
        }
        match socket.acknowledged(&b) {
            Ok(()) => forgotten += 1,
            // The conntrack entry expired after we listed it, so there is nothing to delete.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            Err(error) => failure = Some(error),
        }
    })?;
    failure.map_or(Ok(forgotten), Err)
}

fn matches(tuple: &[u8], ports: &[u16]) -> bool {
    port_of(tuple, UDP).is_some_and(|port| ports.contains(&port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_udp_entries_of_the_port_match() {
        let tuple = |protocol: u8, port: u16| {
            let mut b = Buffer::new();
            b.nest(CTA_TUPLE_PROTO, |b| {
                b.u8(CTA_PROTO_NUM, protocol);
                b.be16(CTA_PROTO_DST_PORT, port);
            });
            b.bytes().to_vec()
        };
        assert!(matches(&tuple(17, 53), &[53]));
        assert!(!matches(&tuple(6, 53), &[53]));
        assert!(!matches(&tuple(17, 54), &[53]));
        assert!(!matches(&[1, 2, 3], &[53]));
    }

    /// Encodes a conntrack entry. `original` is the `[source, destination]` pair of the original
    /// direction, and `answer` is that of the reply direction.
    fn entry(protocol: u8, original: [[u8; 4]; 2], answer: [[u8; 4]; 2], port: u16) -> Vec<u8> {
        let mut b = Buffer::new();
        for (kind, [from, to]) in [(CTA_TUPLE_ORIG, original), (CTA_TUPLE_REPLY, answer)] {
            b.nest(kind, |b| {
                b.nest(CTA_TUPLE_IP, |b| {
                    b.raw(CTA_IP_V4_SRC, &from);
                    b.raw(CTA_IP_V4_DST, &to);
                });
                b.nest(CTA_TUPLE_PROTO, |b| {
                    b.u8(CTA_PROTO_NUM, protocol);
                    b.be16(CTA_PROTO_DST_PORT, port);
                });
            });
        }
        b.bytes().to_vec()
    }

    #[test]
    fn translated_tcp_matches_only_dnat_connections() {
        let [client, host, container] = [[10, 0, 0, 9], [10, 0, 0, 1], [10, 208, 1, 2]];
        let found = |protocol, original| translated_tcp(&entry(protocol, [client, original], [container, client], 80));
        assert_eq!(found(TCP, host), Some((80, IpAddr::from(container))));
        assert_eq!(found(TCP, container), None, "the client connected directly");
        assert_eq!(found(UDP, host), None);
    }

    #[test]
    fn udp_entries_without_a_current_backend_are_stale() {
        let [client, host, old, new] = [[10, 0, 0, 9], [10, 0, 0, 1], [10, 208, 1, 2], [10, 208, 1, 3]];
        let ports = BTreeMap::from([(53, BTreeSet::from([IpAddr::from(new)]))]);
        let beside = |answered_by: [u8; 4], to: [u8; 4], port| {
            is_beside(&entry(UDP, [client, host], [answered_by, to], port), &ports)
        };
        assert!(beside(old, client, 53) && beside(host, client, 53), "removed backend or no DNAT");
        assert!(!beside(new, client, 53) && !beside(old, client, 54));
        assert!(beside(old, host, 53), "flow from the host's loopback address");
        assert!(!is_beside(&entry(UDP, [client, old], [old, host], 53), &ports), "outgoing masqueraded flow");

        // Flows to a service's virtual IP are checked regardless of their destination port.
        let own = [10, 223, 0, 1];
        let behind = BTreeMap::from([(IpAddr::from(own), BTreeSet::from([IpAddr::from(new)]))]);
        let gone = |original, by| is_behind_no_more(&entry(UDP, [client, original], [by, client], 5000), &behind);
        assert!(gone(own, old) && !gone(own, new) && !gone(host, old));
    }
}
