//! A minimal DNS codec that parses single-question queries and encodes replies. It does no I/O and
//! never panics on malformed input. Upstream records are relayed without being parsed.
//!
//! Source: RFC 1035 "4. Messages", RFC 2308 (negative answers), RFC 6891 (EDNS).

pub mod records;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Bytes of a message header.
const HEADER_BYTES: usize = 12;
/// Maximum size of an encoded name, with its closing zero (RFC 1035, section 2.3.4).
const NAME_BYTES_MAX: usize = 255;
/// Maximum UDP message size for clients without EDNS.
pub const PLAIN_BYTES: usize = 512;
/// Maximum UDP message size that this resolver advertises, chosen to avoid fragmentation.
pub const EDNS_BYTES: usize = 1232;
/// Maximum size of an answer over UDP. It is large because HAProxy never asks again over TCP, and
/// bounded because the source of a query can be forged.
const ANSWER_BYTES_MAX: usize = 16 << 10;
/// TTL of answers. It is short because containers change often.
pub const TTL_SECONDS: u32 = 5;

/// Record types.
pub mod kind {
    /// IPv4 address.
    pub const A: u16 = 1;
    /// Name server.
    pub const NS: u16 = 2;
    /// Alias.
    pub const CNAME: u16 = 5;
    /// Start of authority.
    pub const SOA: u16 = 6;
    /// Reverse lookup.
    pub const PTR: u16 = 12;
    /// Text.
    pub const TXT: u16 = 16;
    /// IPv6 address.
    pub const AAAA: u16 = 28;
    /// The host and port of a service (RFC 2782).
    pub const SRV: u16 = 33;
    /// EDNS.
    pub const OPT: u16 = 41;
    /// Every type.
    pub const ANY: u16 = 255;
}

/// A response code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    NoError = 0,
    /// The query is malformed.
    FormErr = 1,
    /// No upstream answered.
    ServFail = 2,
    /// The name does not exist.
    NxDomain = 3,
    /// The operation is not implemented.
    NotImp = 4,
    /// The client is not allowed to make this query.
    Refused = 5,
}

/// A parsed query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    /// The transaction id chosen by the client.
    pub id: u16,
    /// The name, lower case, without the closing dot; empty for the root.
    pub name: String,
    /// The record type asked for.
    pub kind: u16,
    /// The class asked for: 1 is IN.
    pub class: u16,
    /// Offset of the end of the question section.
    question_end: usize,
    /// The RD (recursion desired) flag of the query's header.
    recursion: bool,
    /// The UDP payload size advertised by the client; `None` without EDNS.
    pub edns: Option<usize>,
}

/// Parses a query. The error is the response code to send, or `None` if the message should be
/// ignored.
pub fn parse(message: &[u8]) -> Result<Query, Option<Code>> {
    let word = |at: usize| message.get(at..at + 2).map(|b| u16::from_be_bytes([b[0], b[1]]));
    let (Some(id), Some(flags)) = (word(0), word(2)) else { return Err(None) };
    if message.len() < HEADER_BYTES || flags & 0x8000 != 0 {
        return Err(None);
    }
    if flags & 0x7800 != 0 {
        return Err(Some(Code::NotImp));
    }
    if word(4) != Some(1) {
        return Err(Some(Code::FormErr));
    }
    let (name, at) = name(message).ok_or(Some(Code::FormErr))?;
    let kind = word(at).ok_or(Some(Code::FormErr))?;
    let class = word(at + 2).ok_or(Some(Code::FormErr))?;
    Ok(Query {
        id,
        name,
        kind,
        class,
        question_end: at + 4,
        recursion: flags & 0x0100 != 0,
        edns: edns(message, at + 4),
    })
}

/// Returns the question's name in lower case and its end offset. Rejects compression pointers,
/// which cannot occur in the first name.
fn name(message: &[u8]) -> Option<(String, usize)> {
    let mut text = String::new();
    let mut at = HEADER_BYTES;
    loop {
        let length = usize::from(*message.get(at)?);
        at += 1;
        if length == 0 {
            return Some((text, at));
        }
        if length > 63 || at + length - HEADER_BYTES >= NAME_BYTES_MAX {
            return None;
        }
        if !text.is_empty() {
            text.push('.');
        }
        for byte in message.get(at..at + length)? {
            // Decode each byte as Latin-1. The exact decoding of non-ASCII bytes does not matter,
            // because container and service names are ASCII and can never match them.
            text.push(char::from(byte.to_ascii_lowercase()));
        }
        at += length;
    }
}

/// Returns the UDP size from a query's OPT record, assuming that the record directly follows the
/// question.
fn edns(message: &[u8], at: usize) -> Option<usize> {
    let count = u16::from_be_bytes([*message.get(10)?, *message.get(11)?]);
    let record = message.get(at..at + 11)?;
    if count == 0 || record[0] != 0 || u16::from_be_bytes([record[1], record[2]]) != kind::OPT {
        return None;
    }
    Some(usize::from(u16::from_be_bytes([record[3], record[4]])).clamp(PLAIN_BYTES, 65_535))
}

impl Query {
    /// Returns the maximum size of a UDP reply to this query.
    pub fn udp_bytes(&self) -> usize {
        self.edns.map_or(PLAIN_BYTES, |bytes| bytes.min(ANSWER_BYTES_MAX))
    }

    /// Returns the address that a PTR question asks about.
    pub fn reverse(&self) -> Option<IpAddr> {
        if let Some(labels) = self.name.strip_suffix(".in-addr.arpa") {
            let mut octets = [0u8; 4];
            let mut parts = labels.split('.');
            for octet in octets.iter_mut().rev() {
                *octet = parts.next()?.parse().ok()?;
            }
            return parts.next().is_none().then(|| IpAddr::V4(Ipv4Addr::from(octets)));
        }
        let labels = self.name.strip_suffix(".ip6.arpa")?;
        let mut value = 0u128;
        let mut count = 0;
        for label in labels.rsplit('.') {
            let digit = u128::from_str_radix(label, 16).ok().filter(|_| label.len() == 1)?;
            value = (value << 4) | digit;
            count += 1;
        }
        (count == 32).then(|| IpAddr::V6(Ipv6Addr::from(value)))
    }
}

/// The contents of a reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// The addresses to return as A or AAAA records, in the order in which they appear in the
    /// reply.
    Addresses(Vec<IpAddr>),
    /// The result of a reverse lookup.
    Name(String),
    /// SRV records.
    Servers(Vec<Server>),
    /// No records, with the given response code.
    Negative(Code),
}

/// The contents of an SRV record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Server {
    /// Clients use the servers with the lowest number that work.
    pub priority: u16,
    pub port: u16,
    pub name: String,
}

/// Encodes a reply of at most `bytes` bytes. Omits records that do not fit and sets the
/// truncation flag.
pub fn reply(message: &[u8], query: &Query, answer: &Answer, bytes: usize) -> Vec<u8> {
    let code = match answer {
        Answer::Negative(code) => *code,
        Answer::Addresses(_) | Answer::Name(_) | Answer::Servers(_) => Code::NoError,
    };
    let mut out = Vec::with_capacity(bytes.min(PLAIN_BYTES));
    out.extend_from_slice(&query.id.to_be_bytes());
    out.extend_from_slice(&[0, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    out.extend_from_slice(&message[HEADER_BYTES..query.question_end]);
    let limit = bytes.saturating_sub(if query.edns.is_some() { 11 } else { 0 });
    let mut records = 0u16;
    let values: Vec<(u16, Vec<u8>)> = match answer {
        Answer::Addresses(addresses) => addresses.iter().map(|address| encode_address(*address)).collect(),
        Answer::Name(name) => vec![(kind::PTR, encode_name(name))],
        Answer::Servers(servers) => servers.iter().map(encode_server).collect(),
        Answer::Negative(_) => Vec::new(),
    };
    for (kind, value) in &values {
        let length = out.len();
        push_header(&mut out, *kind, value.len());
        out.extend_from_slice(value);
        if out.len() > limit {
            out.truncate(length);
            break;
        }
        records += 1;
    }
    let truncated = usize::from(records) < values.len();
    let authority = u8::from(matches!(answer, Answer::Negative(Code::NoError | Code::NxDomain)));
    if authority == 1 {
        push_soa(&mut out);
    }
    if query.edns.is_some() {
        let [high, low] = u16::try_from(EDNS_BYTES).unwrap_or(u16::MAX).to_be_bytes();
        out.extend_from_slice(&[0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]);
        out[11] = 1;
    }
    // Fill in the DNS header flags. Byte 2 holds QR (response), AA (authoritative), TC (truncated)
    // and the query's RD (recursion desired). Byte 3 holds RA (recursion available) and the
    // response code.
    out[2] = 0x80 | 0x04 | (u8::from(truncated) << 1) | u8::from(query.recursion);
    out[3] = 0x80 | code as u8;
    out[6..8].copy_from_slice(&records.to_be_bytes());
    out[9] = authority;
    out
}

/// Encodes a header-only error reply to an unparsable message.
pub fn refusal(message: &[u8], code: Code) -> Vec<u8> {
    let mut out = vec![0; HEADER_BYTES];
    out[..2].copy_from_slice(message.get(..2).unwrap_or(&[0, 0]));
    out[2] = 0x80 | (message.get(2).copied().unwrap_or_default() & 0x79);
    out[3] = 0x80 | code as u8;
    out
}

/// Encodes a non-authoritative error reply to a query.
pub fn failure(message: &[u8], query: &Query, code: Code) -> Vec<u8> {
    let mut out = reply(message, query, &Answer::Negative(code), PLAIN_BYTES);
    out[2] &= !0x04;
    out
}

fn encode_address(address: IpAddr) -> (u16, Vec<u8>) {
    match address {
        IpAddr::V4(address) => (kind::A, address.octets().into()),
        IpAddr::V6(address) => (kind::AAAA, address.octets().into()),
    }
}

/// All servers get the highest weight, because HAProxy divides weights by 256.
fn encode_server(Server { priority, port, name }: &Server) -> (u16, Vec<u8>) {
    (kind::SRV, [[*priority, u16::MAX, *port].map(u16::to_be_bytes).as_flattened(), &encode_name(name)].concat())
}

/// Appends the header of a resource record. Its name field is a compression pointer to the name in
/// the question section.
fn push_header(out: &mut Vec<u8>, kind: u16, length: usize) {
    out.extend_from_slice(&[0xc0, 0x0c]);
    out.extend_from_slice(&kind.to_be_bytes());
    out.extend_from_slice(&[0, 1]);
    out.extend_from_slice(&TTL_SECONDS.to_be_bytes());
    out.extend_from_slice(&u16::try_from(length).unwrap_or(u16::MAX).to_be_bytes());
}

/// Appends the SOA record that limits caching of a negative answer.
fn push_soa(out: &mut Vec<u8>) {
    push_header(out, kind::SOA, 22);
    out.extend_from_slice(&[0, 0]);
    for number in [1, 3600, 600, 86_400, TTL_SECONDS] {
        out.extend_from_slice(&number.to_be_bytes());
    }
}

fn encode_name(name: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(name.len() + 2);
    for label in name.split('.').filter(|label| !label.is_empty()) {
        let bytes = &label.as_bytes()[..label.len().min(63)];
        out.push(u8::try_from(bytes.len()).expect("at most 63"));
        out.extend_from_slice(bytes);
    }
    out.push(0);
    out
}

/// Encodes a client query. Tests also use it to generate load.
pub fn query(id: u16, name: &str, kind: u16) -> Vec<u8> {
    let mut out = id.to_be_bytes().to_vec();
    out.extend_from_slice(&[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    out.extend_from_slice(&encode_name(name));
    out.extend_from_slice(&kind.to_be_bytes());
    out.extend_from_slice(&[0, 1]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(kind: u16, answer: &Answer, bytes: usize) -> Vec<u8> {
        let message = query(7, "Web.Example", kind);
        reply(&message, &parse(&message).expect("a query"), answer, bytes)
    }

    #[test]
    fn a_name_has_at_most_253_characters() {
        let name = "a.".repeat(126) + "a";
        assert!(parse(&query(1, &name, kind::A)).is_ok());
        assert_eq!(parse(&query(1, &(name + "a"), kind::A)), Err(Some(Code::FormErr)));
    }

    #[test]
    fn a_question_is_read_in_lower_case_and_echoed_as_asked() {
        let message = query(7, "Web.Example", kind::A);
        let query = parse(&message).expect("a query");
        assert_eq!((query.id, query.name.as_str(), query.kind, query.class), (7, "web.example", kind::A, 1));
        let out = reply(&message, &query, &Answer::Addresses(vec!["10.0.0.1".parse().expect("an address")]), 512);
        assert_eq!(&out[12..message.len()], &message[12..]);
        assert_eq!(&out[2..8], [0x85, 0x80, 0, 1, 0, 1]);
        assert_eq!(&out[out.len() - 6..], [0, 4, 10, 0, 0, 1]);
    }

    #[test]
    fn oversized_reply_is_truncated() {
        let many: Vec<IpAddr> = (0..100u8).map(|last| IpAddr::from([10, 0, 0, last])).collect();
        let out = answer(kind::A, &Answer::Addresses(many.clone()), 512);
        assert!(out.len() <= 512 && out[2] & 2 != 0);
        assert_eq!(u16::from_be_bytes([out[6], out[7]]), 30);
        let out = answer(kind::A, &Answer::Addresses(many), 65_535);
        assert_eq!((out[2] & 2, u16::from_be_bytes([out[6], out[7]])), (0, 100));
    }

    #[test]
    fn nodata_and_nxdomain_differ_and_include_soa() {
        let nodata = answer(kind::AAAA, &Answer::Negative(Code::NoError), 512);
        let nothing = answer(kind::AAAA, &Answer::Negative(Code::NxDomain), 512);
        assert_eq!((nodata[3] & 15, nothing[3] & 15), (0, 3));
        assert_eq!((nodata[9], nodata[7]), (1, 0));
        let failed = answer(kind::AAAA, &Answer::Negative(Code::ServFail), 512);
        assert_eq!((failed[3] & 15, failed[9]), (2, 0));
    }

    #[test]
    fn edns_is_answered_and_its_size_honoured() {
        let mut message = query(1, "a", kind::A);
        message[11] = 1;
        message.extend_from_slice(&[0, 0, 41, 16, 0, 0, 0, 0, 0, 0, 0]);
        let query = parse(&message).expect("a query");
        assert_eq!((query.edns, query.udp_bytes()), (Some(4096), 4096));
        assert_eq!(Query { edns: Some(65_535), ..parse(&message).expect("a query") }.udp_bytes(), 16_384);
        let out = reply(&message, &query, &Answer::Addresses(vec![]), query.udp_bytes());
        assert_eq!((out[11], out[out.len() - 9]), (1, 41));
    }

    #[test]
    fn parses_reverse_lookup_names() {
        let reverse =
            |name: &str| parse(&query(1, name, kind::PTR)).expect("a query").reverse().map(|ip| ip.to_string());
        assert_eq!(reverse("4.3.2.1.in-addr.arpa").as_deref(), Some("1.2.3.4"));
        assert_eq!(reverse("3.2.1.in-addr.arpa"), None);
        assert_eq!(reverse(&format!("2.{}d.f.ip6.arpa", "0.".repeat(29))).as_deref(), Some("fd00::2"));
        assert_eq!(reverse("x.ip6.arpa"), None);
    }

    #[test]
    fn malformed_queries_are_rejected_without_panic() {
        assert_eq!(parse(&[]), Err(None));
        assert_eq!(parse(&[0; 12]), Err(Some(Code::FormErr)));
        let mut reply = query(1, "a", kind::A);
        reply[2] |= 0x80;
        assert_eq!(parse(&reply), Err(None));
        let mut update = query(1, "a", kind::A);
        update[2] |= 0x28;
        assert_eq!(parse(&update), Err(Some(Code::NotImp)));
        let mut loops = query(1, "a", kind::A);
        loops[12] = 0xc0;
        assert_eq!(parse(&loops), Err(Some(Code::FormErr)));
        let full = query(1, &"abcdefgh.".repeat(40), kind::A);
        assert_eq!(parse(&full), Err(Some(Code::FormErr)));
        let good = query(9, "some.name", kind::A);
        for cut in 0..good.len() {
            let _ = parse(&good[..cut]);
            let _ = refusal(&good[..cut], Code::FormErr);
        }
    }
}
