//! The types of sets, and their description for the `nft` program.
//!
//! The kernel checks only lengths. But `nft` loads its own listing only if a set has the type of
//! each expression that looks it up. Plain integers have no type name, so `nft` declares such a set
//! by expressions (`typeof`), which it reads from the set's user data.

use super::{Field, Kind, ct, meta};

/// The most parts of a concatenation that `nft` reads from user data.
const PARTS_MAX: usize = 4;
/// The type id of a plain integer.
const INTEGER: u32 = 4;

/// The data type of a set's keys or values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Type {
    /// The type id used by `nft`.
    pub(super) number: u32,
    pub(super) bytes: u32,
    /// For each part, any expression of that type.
    parts: [Option<Expression>; PARTS_MAX],
}

impl Type {
    /// An IPv4 address.
    pub const IPV4_ADDR: Self = Self::new(7, 4, Expression::IP_DADDR);
    /// An IPv6 address.
    pub const IPV6_ADDR: Self = Self::new(8, 16, Expression::IP6_DADDR);
    /// A hardware address.
    pub const ETHER_ADDR: Self = Self::new(9, 6, Expression::ETHER_SADDR);
    /// A transport protocol.
    pub const PROTOCOL: Self = Self::new(12, 1, Expression::Meta(meta::L4PROTO));
    /// A port.
    pub const PORT: Self = Self::new(13, 2, Expression::TCP_DPORT);
    /// A packet or connection mark.
    pub const MARK: Self = Self::new(19, 4, Expression::Meta(meta::MARK));
    /// An interface's name.
    pub const IFNAME: Self = Self::new(41, 16, Expression::Meta(meta::IIFNAME));
    /// An address family, such as [`super::IPV4`].
    pub const FAMILY: Self = Self::new(2, 1, Expression::Meta(meta::NFPROTO));
    /// A conntrack zone.
    pub const ZONE: Self = Self::new(INTEGER, 2, Expression::Zone);

    const fn new(number: u32, bytes: u32, expression: Expression) -> Self {
        Self { number, bytes, parts: [Some(expression), None, None, None] }
    }

    /// Returns the type of a random number below `modulus`.
    pub fn random(modulus: u32) -> Self {
        Self::new(INTEGER, 4, Expression::Random(modulus))
    }

    /// Returns the type of bytes in or after the transport header for which `nft` has no name.
    pub fn transport_bytes(offset: u32, length: u32) -> Self {
        Self::new(INTEGER, length, Expression::TransportBytes((offset, length)))
    }

    /// Concatenates up to four simple types, padding each to a multiple of 4 bytes.
    pub fn concat(parts: &[Self]) -> Self {
        let mut sum = Self { number: 0, bytes: 0, parts: [None; PARTS_MAX] };
        for (index, part) in parts.iter().enumerate() {
            sum.number = (sum.number << 6) | part.number;
            sum.bytes += part.bytes.next_multiple_of(4);
            sum.parts[index] = part.parts[0];
        }
        sum
    }

    fn has_name(self) -> bool {
        self.parts.iter().flatten().all(|part| matches!(part, Expression::Header { .. } | Expression::Meta(_)))
    }

    fn byte_order(self) -> u32 {
        const HOST: u32 = 1;
        const NETWORK: u32 = 2;
        if [Self::IFNAME, Self::MARK, Self::ZONE].contains(&self) { HOST } else { NETWORK }
    }

    fn encode(self) -> Vec<u8> {
        const CONCATENATION: u32 = 13;
        match self.parts {
            [Some(only), None, ..] => only.encode(),
            parts => expression(CONCATENATION, parts.into_iter().flatten().map(Expression::encode)),
        }
    }
}

/// Encodes the user data of a set: the byte orders and, if a type has no name, the expressions.
pub(super) fn user_data(key: Type, kind: Kind) -> Vec<u8> {
    // The entry for a map's values has the number after that for its keys.
    const KEY_BYTE_ORDER: u8 = 0;
    const KEY_TYPEOF: u8 = 3;
    let types = match kind {
        Kind::Map(value) | Kind::Leased(value, _) => vec![key, value],
        _ => vec![key],
    };
    let mut data = entries(KEY_BYTE_ORDER, types.iter().map(|own| own.byte_order().to_ne_bytes()));
    if !types.iter().copied().all(Type::has_name) {
        data.extend(entries(KEY_TYPEOF, types.into_iter().map(Type::encode)));
    }
    data
}

/// An expression in a `typeof`. All numbers are those that `nft` 1.0.6 and 1.1.3 send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Expression {
    Header { protocol: u32, field: u32 },
    TransportBytes(Field),
    Meta(u32),
    Zone,
    Random(u32),
}

impl Expression {
    /// With `th dport`, `nft` refuses a NAT rule whose map already exists. With this field, it
    /// limits the loaded copy of that rule to TCP.
    const TCP_DPORT: Self = Self::Header { protocol: 8, field: 2 };
    const IP_DADDR: Self = Self::Header { protocol: 12, field: 12 };
    const IP6_DADDR: Self = Self::Header { protocol: 13, field: 9 };
    const ETHER_SADDR: Self = Self::Header { protocol: 17, field: 2 };

    fn encode(self) -> Vec<u8> {
        const PAYLOAD: u32 = 7;
        const META: u32 = 9;
        const CT: u32 = 12;
        const NUMGEN: u32 = 23;
        const TRANSPORT_HEADER: u32 = 3;
        const NO_DIRECTION: u32 = u32::MAX;
        const RANDOM: u32 = 1;
        let (kind, operands) = match self {
            Self::Header { protocol, field } => (PAYLOAD, vec![protocol, field]),
            Self::TransportBytes((offset, length)) => (PAYLOAD, vec![0, 0, TRANSPORT_HEADER, 8 * offset, 8 * length]),
            Self::Meta(key) => (META, vec![key]),
            Self::Zone => (CT, vec![ct::ZONE, NO_DIRECTION]),
            Self::Random(modulus) => (NUMGEN, vec![RANDOM, modulus, 0]),
        };
        expression(kind, operands.into_iter().map(u32::to_ne_bytes))
    }
}

fn expression(kind: u32, operands: impl Iterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    entries(0, [kind.to_ne_bytes().to_vec(), entries(0, operands)])
}

/// Encodes each value after its number and its length. The numbers count up from `first`.
fn entries(first: u8, values: impl IntoIterator<Item: AsRef<[u8]>>) -> Vec<u8> {
    let mut data = Vec::new();
    for (number, value) in (first..).zip(values) {
        let value = value.as_ref();
        data.extend([number, u8::try_from(value.len()).expect("four expressions fit in an entry")]);
        data.extend(value);
    }
    data
}
