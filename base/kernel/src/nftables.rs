//! Encodes nf_tables transactions (tables, chains, rules, sets, maps and elements) as netlink
//! messages, without I/O.
//!
//! The encoder is hand-written, because no crate with a suitable licence supports maps and the
//! `fib` and `numgen` expressions. Constants come from `include/uapi/linux/netfilter/nf_tables.h`.
//! Tests verify the encoding with `nft list ruleset`.

mod limits;
mod ruleset;
mod types;

pub use ruleset::Ruleset;
pub use types::Type;

use crate::netlink::message::{APPEND, Buffer, CREATE, EXCL};
use ipnet::IpNet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

/// `NFNL_SUBSYS_NFTABLES`, shifted into the high byte of the netlink message type.
pub const SUBSYSTEM: u16 = 10 << 8;
/// The elements of one message share an attribute, which netlink limits to 64 KiB.
const ELEMENTS_MAX: usize = 500;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEWTABLE: u16 = SUBSYSTEM;
const DELTABLE: u16 = SUBSYSTEM | 2;
const NEWCHAIN: u16 = SUBSYSTEM | 3;
const DELCHAIN: u16 = SUBSYSTEM | 5;
const NEWRULE: u16 = SUBSYSTEM | 6;
const DELRULE: u16 = SUBSYSTEM | 8;
const NEWSET: u16 = SUBSYSTEM | 9;
const DELSET: u16 = SUBSYSTEM | 11;
const NEWSETELEM: u16 = SUBSYSTEM | 12;
const DELSETELEM: u16 = SUBSYSTEM | 14;

/// `NFPROTO_INET`: one table for IPv4 and IPv6.
pub const INET: u8 = 1;
/// `NFPROTO_BRIDGE`: a table for the frames on the ports of bridges.
const BRIDGE: u8 = 7;
/// The IPv4 family (`NFPROTO_IPV4`).
pub const IPV4: u8 = 2;
/// The IPv6 family (`NFPROTO_IPV6`).
pub const IPV6: u8 = 10;

/// Zero-pads one component of a concatenated key to a multiple of 4 bytes, the size of an nftables
/// register.
pub fn part(bytes: &[u8]) -> Vec<u8> {
    let mut padded = bytes.to_vec();
    padded.resize(bytes.len().next_multiple_of(4), 0);
    padded
}

/// Encodes an interface name, zero-padded to 16 bytes.
pub fn ifname(name: &str) -> Vec<u8> {
    let mut padded = name.as_bytes().to_vec();
    padded.resize(16, 0);
    padded
}

/// Returns an address's bytes in network order.
pub fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

/// Offset and length of a field of the network header.
pub type Field = (u32, u32);
/// The source address in an IPv4 header.
pub const SOURCE4: Field = (12, 4);
/// The destination address in an IPv4 header.
pub const DESTINATION4: Field = (16, 4);
/// The source address in an IPv6 header.
pub const SOURCE6: Field = (8, 16);
/// The destination address in an IPv6 header.
pub const DESTINATION6: Field = (24, 16);

/// The kind of a set or map.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A plain set of keys.
    Set,
    /// A set of key ranges (an interval set).
    Ranges,
    /// A map with values of this type.
    Map(Type),
    /// A map whose elements expire after the given time unless they are rewritten.
    Leased(Type, Duration),
    /// A map from keys to verdicts.
    VerdictMap,
    /// A set that rules fill, with at most this many keys.
    Dynamic(u32),
    /// A dynamic set whose keys expire after the given time unless a rule renews them.
    Recent(u32, Duration),
}

/// The value of an element.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// No value, for plain sets.
    None,
    Value(Vec<u8>),
    /// A jump to a chain.
    Jump(String),
}

/// One element of a set or map.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Element {
    /// The key's bytes.
    pub key: Vec<u8>,
    pub data: Data,
    /// True if this key is the exclusive end of a range.
    pub range_end: bool,
}

impl Element {
    /// Creates a set element.
    pub fn key(key: Vec<u8>) -> Self {
        Self { key, data: Data::None, range_end: false }
    }

    /// Creates a map element.
    pub fn value(key: Vec<u8>, value: Vec<u8>) -> Self {
        Self { key, data: Data::Value(value), range_end: false }
    }

    /// Creates the elements of a range. Without `end`, the range extends to the maximum key.
    pub fn range(start: Vec<u8>, end: Option<Vec<u8>>) -> Vec<Self> {
        let mut elements = vec![Self::key(start)];
        elements.extend(end.map(|key| Self { key, data: Data::None, range_end: true }));
        elements
    }
}

/// The netfilter hook of a base chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hook {
    /// `filter`, `nat` or `route`.
    pub kind: &'static str,
    /// The netfilter hook number: 0 is prerouting, 1 input, 2 forward, 3 output and 4 postrouting.
    pub number: u32,
    /// Chains with a lower value run first.
    pub priority: i32,
}

/// The verdict of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict<'a> {
    /// Discard the packet.
    Drop,
    /// Accept the packet and skip the rest of this base chain.
    Accept,
    /// Return to the calling chain.
    Return,
    /// Evaluate another chain, then continue in this one.
    Jump(&'a str),
}

/// A rule, built as a sequence of expressions.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Rule {
    expressions: Vec<Buffer>,
}

/// The first 16-byte nftables register. It overlaps the four 4-byte registers [`R32`] to `R32 + 3`.
pub const R1: u32 = 1;
/// The second 16-byte register.
pub const R2: u32 = 2;
/// The first 4-byte register.
pub const R32: u32 = 8;

/// Constants for the nftables `fib` expression, which looks up a packet's address in the routing
/// tables.
mod fib {
    /// Look up the source address.
    pub(super) const SOURCE: u32 = 1;
    /// Look up the destination address.
    pub(super) const DESTINATION: u32 = 2;
    /// Restrict the lookup to the incoming interface.
    pub(super) const INCOMING: u32 = 8;
    /// Makes the lookup return the index of the route's outgoing interface, or 0 if there is no
    /// route.
    pub(super) const INTERFACE: u32 = 1;
    /// Makes the lookup return the type of the address, such as [`LOCAL`] or [`UNICAST`].
    pub(super) const TYPE: u32 = 3;
    /// `RTN_UNICAST`: a unicast address that does not belong to this host.
    pub(super) const UNICAST: u32 = 1;
    /// `RTN_LOCAL`: an address of this host.
    pub(super) const LOCAL: u32 = 2;
}

/// Keys of the nftables `meta` expression, which reads or sets packet metadata.
pub mod meta {
    /// The packet's length in bytes.
    pub const LEN: u32 = 0;
    /// The EtherType of the packet.
    pub const PROTOCOL: u32 = 1;
    /// The packet's priority (`skb->priority`).
    pub const PRIORITY: u32 = 2;
    /// The packet's mark.
    pub const MARK: u32 = 3;
    /// The index of the incoming interface.
    pub const IIF: u32 = 4;
    /// The incoming interface's name.
    pub const IIFNAME: u32 = 6;
    /// The outgoing interface's name.
    pub const OIFNAME: u32 = 7;
    /// The user id that owns the packet's socket. A rule that loads it never matches a packet
    /// without a socket.
    pub const SKUID: u32 = 10;
    /// The packet's network protocol: IPv4 or IPv6.
    pub const NFPROTO: u32 = 15;
    /// The transport protocol.
    pub const L4PROTO: u32 = 16;
    /// The group of the incoming interface.
    pub const IIFGROUP: u32 = 21;
    /// The type of the incoming interface, such as `bridge` or `veth`.
    pub const IIFKIND: u32 = 26;
}

/// Keys and flag bits of the nftables `ct` expression, which reads or sets connection tracking
/// data.
pub mod ct {
    /// The key for a connection's state bits, such as new or established.
    pub const STATE: u32 = 0;
    /// The key for a packet's direction: one byte, which is 1 for a reply.
    pub const DIRECTION: u32 = 1;
    /// The key for a connection's status bits, which record for example whether NAT was applied.
    pub const STATUS: u32 = 2;
    /// The connection's mark.
    pub const MARK: u32 = 3;
    /// The conntrack zone. Connections in different zones are tracked separately.
    pub const ZONE: u32 = 17;
    /// State bit of a connection that has had no reply yet.
    pub const NEW: u32 = 8;
    /// State bit of ICMP errors and other packets that belong to another connection.
    pub const RELATED: u32 = 4;
    /// State bits of established and related connections.
    pub const ESTABLISHED_RELATED: u32 = 2 | 4;
    /// Status bit that is set once a connection's first packet has passed (`IPS_CONFIRMED`).
    pub const CONFIRMED: u32 = 8;
    /// Status bits for source and destination NAT (`IPS_SRC_NAT | IPS_DST_NAT`).
    pub const NAT: u32 = 16 | 32;
    /// Status bit for destination NAT (`IPS_DST_NAT`).
    pub const DNAT: u32 = 32;
}

impl Rule {
    /// Starts an empty rule.
    pub fn new() -> Self {
        Self::default()
    }

    fn push(mut self, name: &str, fill: impl FnOnce(&mut Buffer)) -> Self {
        let mut b = Buffer::new();
        b.text(1, name);
        b.nest(2, fill);
        self.expressions.push(b);
        self
    }

    /// Loads the packet metadata field `key` (a constant from the `meta` module) into `register`.
    pub fn meta(self, key: u32, register: u32) -> Self {
        self.push("meta", |b| {
            b.be32(2, key);
            b.be32(1, register);
        })
    }

    /// Loads the constant `value` into `register`.
    pub fn load(self, value: &[u8], register: u32) -> Self {
        self.push("immediate", |b| {
            b.be32(1, register);
            b.nest(2, |b| b.raw(1, value));
        })
    }

    /// Sets the packet metadata field `key` to the constant `value`.
    pub fn meta_set_value(self, key: u32, value: u32) -> Self {
        self.load(&value.to_ne_bytes(), R1).meta_set(key, R1)
    }

    /// Starts or ends the tracing of the packet through all chains.
    pub fn trace(self, is_on: bool) -> Self {
        const NFT_META_NFTRACE: u32 = 12;
        self.load(&[is_on.into()], R1).meta_set(NFT_META_NFTRACE, R1)
    }

    /// Writes packet metadata from a register.
    pub fn meta_set(self, key: u32, register: u32) -> Self {
        self.push("meta", |b| {
            b.be32(2, key);
            b.be32(3, register);
        })
    }

    /// Loads the connection tracking field `key` (a constant from the `ct` module) into `register`.
    pub fn ct(self, key: u32, register: u32) -> Self {
        self.push("ct", |b| {
            b.be32(2, key);
            b.be32(1, register);
        })
    }

    /// Sets the connection tracking field `key` to the value in `register`.
    pub fn ct_set(self, key: u32, register: u32) -> Self {
        self.push("ct", |b| {
            b.be32(2, key);
            b.be32(4, register);
        })
    }

    /// Sets the conntrack zone of the original direction from a register. Replies stay in the
    /// default zone.
    pub fn ct_zone_of_origin(self, register: u32) -> Self {
        const ORIGINAL: u8 = 0;
        self.push("ct", |b| {
            b.be32(2, ct::ZONE);
            b.u8(3, ORIGINAL);
            b.be32(4, register);
        })
    }

    /// Loads `length` bytes at `offset` in the packet's link-layer (Ethernet) header into
    /// `register`.
    pub fn link_header(self, offset: u32, length: u32, register: u32) -> Self {
        self.payload(0, offset, length, register)
    }

    /// Matches packets from an Ethernet device, and loads their source MAC address into `R1`.
    /// Without that match, `nft` takes the address for an integer in the family inet.
    pub fn source_mac(self) -> Self {
        const IIFTYPE: u32 = 8;
        const ETHERNET: u16 = 1;
        self.meta(IIFTYPE, R1).equals(R1, &ETHERNET.to_ne_bytes()).link_header(6, 6, R1)
    }

    /// Loads `length` bytes at `offset` in the packet's IP header into `register`. `nft` can load
    /// a lookup of them only if the same rule has matched the IP version.
    pub fn network_header(self, offset: u32, length: u32, register: u32) -> Self {
        self.payload(1, offset, length, register)
    }

    /// Loads `length` bytes at `offset` in the packet's transport (TCP, UDP or ICMP) header into
    /// `register`.
    pub fn transport_header(self, offset: u32, length: u32, register: u32) -> Self {
        self.payload(2, offset, length, register)
    }

    fn payload(self, base: u32, offset: u32, length: u32, register: u32) -> Self {
        self.push("payload", |b| {
            b.be32(1, register);
            b.be32(2, base);
            b.be32(3, offset);
            b.be32(4, length);
        })
    }

    /// Writes an IPv4 address from `register` to `offset` in the IP header, and corrects the
    /// checksums. Unlike NAT, this keeps no state.
    pub fn set_address4(self, offset: u32, register: u32) -> Self {
        const WITH_PSEUDO_HEADER: u32 = 1;
        self.set_payload(1, (offset, 4), register, Some((10, WITH_PSEUDO_HEADER)))
    }

    /// Changes the source port of a UDP packet that has a checksum, without keeping state.
    pub fn set_udp_source(self, port: u16) -> Self {
        self.load(&port.to_be_bytes(), R1).set_payload(2, (0, 2), R1, Some((6, 0)))
    }

    /// Changes the destination port of a UDP packet over IPv4, and removes its checksum.
    pub fn set_udp_destination(self, port: u16) -> Self {
        let changed = self.load(&port.to_be_bytes(), R1).set_payload(2, (2, 2), R1, None);
        changed.load(&[0, 0], R1).set_payload(2, (6, 2), R1, None)
    }

    /// `checksum` is the offset of the header's checksum, with the flags for its update.
    fn set_payload(self, base: u32, (offset, length): Field, register: u32, checksum: Option<(u32, u32)>) -> Self {
        self.push("payload", |b| {
            b.be32(5, register);
            b.be32(2, base);
            b.be32(3, offset);
            b.be32(4, length);
            if let Some((offset, flags)) = checksum {
                b.be32(6, 1);
                b.be32(7, offset);
                b.be32(8, flags);
            }
        })
    }

    /// Lowers the maximum segment size in a TCP SYN to what the routes of both directions carry.
    pub fn clamp_mss(self) -> Self {
        const SYN: u8 = 2;
        const MSS_OF_ROUTE: u32 = 3;
        const MSS_OPTION: u8 = 2;
        let syn = self.protocol(6).transport_header(13, 1, R1).mask(R1, &[SYN]).differs(R1, &[0]);
        let loaded = syn.push("rt", |b| {
            b.be32(1, R1);
            b.be32(2, MSS_OF_ROUTE);
        });
        loaded.in_network_order(2).push("exthdr", |b| {
            b.be32(7, R1);
            b.u8(2, MSS_OPTION);
            b.be32(3, 2);
            b.be32(4, 2);
            b.be32(6, 1);
        })
    }

    /// Matches packets of the transport protocol with this number.
    pub fn protocol(self, number: u8) -> Self {
        self.meta(meta::L4PROTO, R1).equals(R1, &[number])
    }

    /// Matches packets of a local socket. The comparison is always true, but `nft` would not list
    /// the load without it.
    pub fn has_socket(self) -> Self {
        self.meta(meta::SKUID, R1).differs(R1, &[0xff; 4])
    }

    /// Matches packets that are longer than `bytes`.
    pub fn longer_than(self, bytes: u32) -> Self {
        const GREATER: u32 = 4;
        self.meta(meta::LEN, R1).in_network_order(4).compare(GREATER, R1, &bytes.to_be_bytes())
    }

    /// Converts the number of `bytes` bytes in `R1`.
    fn in_network_order(self, bytes: u32) -> Self {
        const HOST_TO_NETWORK: u32 = 1;
        self.push("byteorder", |b| {
            b.be32(1, R1);
            b.be32(2, R1);
            b.be32(3, HOST_TO_NETWORK);
            b.be32(4, bytes);
            b.be32(5, bytes);
        })
    }

    /// Matches if the register equals `value`.
    pub fn equals(self, register: u32, value: &[u8]) -> Self {
        self.compare(0, register, value)
    }

    /// Matches if the register differs from `value`.
    pub fn differs(self, register: u32, value: &[u8]) -> Self {
        self.compare(1, register, value)
    }

    fn compare(self, operation: u32, register: u32, value: &[u8]) -> Self {
        self.push("cmp", |b| {
            b.be32(1, register);
            b.be32(2, operation);
            b.nest(3, |b| b.raw(1, value));
        })
    }

    /// Applies a bitwise AND with `mask` to a register.
    pub fn mask(self, register: u32, mask: &[u8]) -> Self {
        let length = u32::try_from(mask.len()).expect("a mask is at most 16 bytes");
        self.push("bitwise", |b| {
            b.be32(1, register);
            b.be32(2, register);
            b.be32(3, length);
            b.nest(4, |b| b.raw(1, mask));
            b.nest(5, |b| b.raw(1, &vec![0; mask.len()]));
        })
    }

    /// Matches if the conntrack field `key` has any of `bits` set.
    pub fn ct_any(self, key: u32, bits: u32) -> Self {
        self.ct(key, R1).mask(R1, &bits.to_ne_bytes()).differs(R1, &0u32.to_ne_bytes())
    }

    /// Matches packets of one address family.
    pub fn family(self, family: u8) -> Self {
        self.meta(meta::NFPROTO, R1).equals(R1, &[family])
    }

    /// Matches if the interface name or kind selected by `key` equals `name`.
    pub fn interface(self, key: u32, name: &str) -> Self {
        self.meta(key, R1).equals(R1, &ifname(name))
    }

    /// Matches if the interface name selected by `key` starts with `prefix`.
    pub fn interface_prefix(self, key: u32, prefix: &str) -> Self {
        self.meta(key, R1).equals(R1, prefix.as_bytes())
    }

    /// Matches if the address at `offset` in the network header is in `network`.
    pub fn within(self, offset: u32, network: IpNet) -> Self {
        let length = if network.addr().is_ipv4() { 4 } else { 16 };
        let mask = octets(network.netmask());
        let address = octets(network.network());
        self.network_header(offset, length, R1).mask(R1, &mask).equals(R1, &address)
    }

    /// Matches IPv4 packets whose address in this field is in 127.0.0.0/8.
    pub fn loopback4(self, (offset, _): Field) -> Self {
        let loopback = IpNet::new_assert(Ipv4Addr::new(127, 0, 0, 0).into(), 8);
        self.family(IPV4).within(offset, loopback)
    }

    /// Matches if a field of the network header is in the set.
    pub fn header_in(self, (offset, length): Field, set: &str) -> Self {
        self.network_header(offset, length, R1).in_set(set, R1)
    }

    /// Matches if the destination is a local address.
    pub fn destined_here(self) -> Self {
        self.fib(fib::TYPE, fib::DESTINATION).equals(R1, &fib::LOCAL.to_ne_bytes())
    }

    /// Matches if the destination is an address of the incoming interface.
    pub fn destined_to_its_interface(self) -> Self {
        self.fib(fib::TYPE, fib::DESTINATION | fib::INCOMING).equals(R1, &fib::LOCAL.to_ne_bytes())
    }

    /// Matches if the destination is not an address of the incoming interface.
    pub fn destined_beside_its_interface(self) -> Self {
        self.fib(fib::TYPE, fib::DESTINATION | fib::INCOMING).differs(R1, &fib::LOCAL.to_ne_bytes())
    }

    /// Matches packets delivered to this host: local, broadcast and multicast destinations.
    pub fn taken_here(self) -> Self {
        self.fib(fib::TYPE, fib::DESTINATION).differs(R1, &fib::UNICAST.to_ne_bytes())
    }

    /// Matches if the source is a local address, including 127.0.0.0/8.
    pub fn claims_this_host(self) -> Self {
        self.fib(fib::TYPE, fib::SOURCE).equals(R1, &fib::LOCAL.to_ne_bytes())
    }

    /// Matches if the reverse path check fails: there is no route to the source through the
    /// incoming interface.
    pub fn fails_reverse_path(self) -> Self {
        self.fib(fib::INTERFACE, fib::SOURCE | fib::INCOMING).equals(R1, &0u32.to_ne_bytes())
    }

    /// Looks up an address of the packet in the routing tables and loads `result` into `R1`.
    fn fib(self, result: u32, flags: u32) -> Self {
        self.push("fib", |b| {
            b.be32(1, R1);
            b.be32(2, result);
            b.be32(3, flags);
        })
    }

    /// Matches if the register's value is in the set.
    pub fn in_set(self, set: &str, register: u32) -> Self {
        self.push("lookup", |b| {
            b.text(1, set);
            b.be32(2, register);
        })
    }

    /// Matches if the register's value is not in the set.
    pub fn not_in_set(self, set: &str, register: u32) -> Self {
        self.push("lookup", |b| {
            b.text(1, set);
            b.be32(2, register);
            b.be32(5, 1);
        })
    }

    /// Looks up the register's value in a map and stores the result in register `into` (0 for the
    /// verdict). The rule does not match if the key is missing.
    pub fn map(self, map: &str, register: u32, into: u32) -> Self {
        self.push("lookup", |b| {
            b.text(1, map);
            b.be32(2, register);
            b.be32(3, into);
        })
    }

    /// Loads a random number from 0 to `modulus - 1` into `register`.
    pub fn random(self, modulus: u32, register: u32) -> Self {
        self.random_from(0, modulus, register)
    }

    /// Loads a random number from `first` to `first + modulus - 1` into `register`.
    pub fn random_from(self, first: u32, modulus: u32, register: u32) -> Self {
        self.push("numgen", |b| {
            b.be32(1, register);
            b.be32(2, modulus);
            b.be32(3, 1);
            b.be32(4, first);
        })
    }

    /// Applies destination NAT, reading the address and port from registers.
    pub fn dnat(self, family: u8, address: u32, port: u32) -> Self {
        self.push("nat", |b| {
            b.be32(1, 1);
            b.be32(2, u32::from(family));
            b.be32(3, address);
            b.be32(5, port);
        })
    }

    /// Applies source NAT, reading the address from a register.
    pub fn snat(self, family: u8, address: u32) -> Self {
        self.push("nat", |b| {
            b.be32(1, 0);
            b.be32(2, u32::from(family));
            b.be32(3, address);
        })
    }

    /// Matches if there is no route to the destination.
    pub fn has_no_route(self) -> Self {
        self.fib(fib::INTERFACE, fib::DESTINATION).equals(R1, &0u32.to_ne_bytes())
    }

    /// Rejects a TCP packet with a reset.
    pub fn reset(self) -> Self {
        const TCP: u8 = 6;
        const TCP_RST: u32 = 1;
        self.meta(meta::L4PROTO, R1).equals(R1, &[TCP]).push("reject", |b| b.be32(1, TCP_RST))
    }

    /// Refuses a packet with "port unreachable".
    pub fn reject(self) -> Self {
        const ICMP_OF_EITHER_FAMILY: u32 = 2;
        const PORT_UNREACHABLE: u8 = 1;
        self.push("reject", |b| {
            b.be32(1, ICMP_OF_EITHER_FAMILY);
            b.u8(2, PORT_UNREACHABLE);
        })
    }

    /// Applies destination NAT to the address in a register, keeping the port.
    pub fn dnat_address(self, family: u8, address: u32) -> Self {
        self.push("nat", |b| {
            b.be32(1, 1);
            b.be32(2, u32::from(family));
            b.be32(3, address);
        })
    }

    /// Applies source NAT with the outgoing interface's address.
    pub fn masquerade(self) -> Self {
        self.push("masq", |_| {})
    }

    /// Ends the rule with a verdict.
    pub fn verdict(self, verdict: Verdict<'_>) -> Self {
        self.push("immediate", |b| {
            b.be32(1, 0);
            b.nest(2, |b| encode_verdict(b, verdict));
        })
    }
}

fn encode_verdict(b: &mut Buffer, verdict: Verdict<'_>) {
    const NFT_RETURN: i32 = -5;
    const NFT_JUMP: i32 = -3;
    let (code, chain) = match verdict {
        Verdict::Drop => (0, None),
        Verdict::Accept => (1, None),
        Verdict::Return => (NFT_RETURN, None),
        Verdict::Jump(chain) => (NFT_JUMP, Some(chain)),
    };
    b.nest(2, |b| {
        b.be32(1, code.cast_unsigned());
        if let Some(chain) = chain {
            b.text(2, chain);
        }
    });
}

/// An atomic transaction on one table.
#[derive(Debug)]
pub struct Batch<'a> {
    family: u8,
    table: &'a str,
    buffer: Buffer,
    next_set: u32,
}

impl<'a> Batch<'a> {
    /// Begins a transaction on a table of the family inet.
    pub fn new(table: &'a str) -> Self {
        let mut buffer = Buffer::new();
        buffer.begin(BATCH_BEGIN, 0, &frame());
        Self { family: INET, table, buffer, next_set: 1 }
    }

    /// Makes the following operations apply to the table of this name in the family bridge.
    pub fn in_bridge_family(&mut self) -> &mut Self {
        self.family = BRIDGE;
        self
    }

    /// Finishes the transaction and returns the buffer and the sequence number of the last expected
    /// reply.
    ///
    /// Only the last message requests an acknowledgement, because hundreds of acknowledgements
    /// would overflow the socket buffer. The kernel still reports errors for the other messages.
    pub fn finish(mut self) -> (Buffer, u32) {
        let last = self.buffer.count();
        self.buffer.request_acknowledgement();
        self.buffer.begin(BATCH_END, 0, &frame());
        (self.buffer, last)
    }

    /// Returns the sequence number that the next message will get.
    pub fn next_sequence(&self) -> u32 {
        self.buffer.count() + 1
    }

    fn begin(&mut self, kind: u16, flags: u16) {
        self.buffer.begin(kind, flags, &[self.family, 0, 0, 0]);
    }

    /// Creates the table. With `exclusive`, the transaction fails if it already exists.
    pub fn table(&mut self, exclusive: bool) -> &mut Self {
        self.begin(NEWTABLE, if exclusive { CREATE | EXCL } else { CREATE });
        self.buffer.text(1, self.table);
        self.buffer.be32(2, 0);
        self
    }

    /// Creates a table that the kernel removes when the sending socket closes. Needs Linux 5.12.
    pub fn table_of_socket(&mut self) -> &mut Self {
        const NFT_TABLE_F_OWNER: u32 = 2;
        self.begin(NEWTABLE, CREATE | EXCL);
        self.buffer.text(1, self.table);
        self.buffer.be32(2, NFT_TABLE_F_OWNER);
        self
    }

    /// Removes the table and its contents.
    pub fn table_remove(&mut self) -> &mut Self {
        self.begin(DELTABLE, 0);
        self.buffer.text(1, self.table);
        self
    }

    /// Creates a base chain if `hook` is given, otherwise a regular chain.
    pub fn chain(&mut self, name: &str, hook: Option<Hook>) -> &mut Self {
        self.begin(NEWCHAIN, CREATE);
        let b = &mut self.buffer;
        b.text(1, self.table);
        b.text(3, name);
        if let Some(hook) = hook {
            b.nest(4, |b| {
                b.be32(1, hook.number);
                b.be32(2, hook.priority.cast_unsigned());
            });
            b.be32(5, 1);
            b.text(7, hook.kind);
        }
        self
    }

    /// Removes every rule of the table.
    pub fn rules_remove(&mut self) -> &mut Self {
        self.begin(DELRULE, 0);
        self.buffer.text(1, self.table);
        self
    }

    /// Removes every rule of one chain.
    pub fn chain_flush(&mut self, chain: &str) -> &mut Self {
        self.begin(DELRULE, 0);
        self.buffer.text(1, self.table);
        self.buffer.text(2, chain);
        self
    }

    /// Removes an empty chain that nothing jumps to.
    pub fn chain_remove(&mut self, chain: &str) -> &mut Self {
        self.begin(DELCHAIN, 0);
        self.buffer.text(1, self.table);
        self.buffer.text(3, chain);
        self
    }

    /// Removes a set. The transaction fails if a rule still references the set.
    pub fn set_remove(&mut self, set: &str) -> &mut Self {
        self.begin(DELSET, 0);
        self.buffer.text(1, self.table);
        self.buffer.text(2, set);
        self
    }

    /// Adds a rule at the end of a chain.
    pub fn rule(&mut self, chain: &str, rule: &Rule) -> &mut Self {
        self.begin(NEWRULE, CREATE | APPEND);
        let b = &mut self.buffer;
        b.text(1, self.table);
        b.text(2, chain);
        b.nest(4, |b| {
            for expression in &rule.expressions {
                b.nest(1, |b| b.inline(expression.bytes()));
            }
        });
        self
    }

    /// Creates a set or map.
    pub fn set(&mut self, name: &str, key: Type, kind: Kind) -> &mut Self {
        const INTERVAL: u32 = 4;
        const MAP: u32 = 8;
        const TIMEOUT: u32 = 16;
        const EVAL: u32 = 32;
        const VERDICT_TYPE: u32 = 0xffff_ff00;
        self.begin(NEWSET, CREATE);
        let id = self.next_set;
        self.next_set += 1;
        let b = &mut self.buffer;
        b.text(1, self.table);
        b.text(2, name);
        b.be32(
            3,
            match kind {
                Kind::Set => 0,
                Kind::Ranges => INTERVAL,
                Kind::Map(_) | Kind::VerdictMap => MAP,
                Kind::Leased(..) => MAP | TIMEOUT,
                Kind::Dynamic(_) => EVAL,
                Kind::Recent(..) => EVAL | TIMEOUT,
            },
        );
        b.be32(4, key.number);
        b.be32(5, key.bytes);
        match kind {
            Kind::Map(data) | Kind::Leased(data, _) => {
                b.be32(6, data.number);
                b.be32(7, data.bytes);
            }
            Kind::VerdictMap => {
                b.be32(6, VERDICT_TYPE);
                b.be32(7, 0);
            }
            Kind::Dynamic(size) | Kind::Recent(size, _) => b.nest(9, |b| b.be32(1, size)),
            Kind::Set | Kind::Ranges => {}
        }
        b.be32(10, id);
        if let Kind::Leased(_, time) | Kind::Recent(_, time) = kind {
            b.raw(11, &u64::try_from(time.as_millis()).unwrap_or(u64::MAX).to_be_bytes());
        }
        b.raw(13, &types::user_data(key, kind));
        self
    }

    /// Adds elements to a set or map. With `exclusive`, the transaction fails with `EEXIST` if one
    /// of the keys already exists.
    pub fn add(&mut self, set: &str, elements: &[Element], exclusive: bool) -> &mut Self {
        for some in elements.chunks(ELEMENTS_MAX) {
            self.begin(NEWSETELEM, if exclusive { CREATE | EXCL } else { CREATE });
            self.elements(set, some, true);
        }
        self
    }

    /// Removes elements from a set or map. The transaction fails with `ENOENT` if one of the keys
    /// does not exist.
    pub fn remove(&mut self, set: &str, elements: &[Element]) -> &mut Self {
        for some in elements.chunks(ELEMENTS_MAX) {
            self.begin(DELSETELEM, 0);
            self.elements(set, some, false);
        }
        self
    }

    /// Removes every element of a set.
    pub fn set_flush(&mut self, set: &str) -> &mut Self {
        self.begin(DELSETELEM, 0);
        self.buffer.text(1, self.table);
        self.buffer.text(2, set);
        self
    }

    fn elements(&mut self, set: &str, elements: &[Element], with_data: bool) {
        encode_elements(&mut self.buffer, self.table, set, elements, with_data);
    }
}

/// Encodes the attributes of a message that adds, removes or queries set elements.
pub fn encode_elements(b: &mut Buffer, table: &str, set: &str, elements: &[Element], with_data: bool) {
    const INTERVAL_END: u32 = 1;
    b.text(1, table);
    b.text(2, set);
    b.nest(3, |b| {
        for element in elements {
            b.nest(1, |b| {
                b.nest(1, |b| b.raw(1, &element.key));
                match &element.data {
                    Data::Value(value) if with_data => b.nest(2, |b| b.raw(1, value)),
                    Data::Jump(chain) if with_data => b.nest(2, |b| encode_verdict(b, Verdict::Jump(chain))),
                    _ => {}
                }
                if element.range_end {
                    b.be32(3, INTERVAL_END);
                }
            });
        }
    });
}

/// Returns the `nfgenmsg` header of a batch's begin and end messages.
fn frame() -> [u8; 4] {
    [0, 0, 0, 10]
}
