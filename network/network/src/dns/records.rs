//! Replies with records of any name, for the node's server of `*.consul`. Their TTL is always 0.
//! The resolver uses nothing of this module, so it is not part of `shoal-monitor`.

use super::{Code, EDNS_BYTES, HEADER_BYTES, Query, encode_address, encode_name, kind};
use std::net::IpAddr;

/// The size of an OPT record without options.
const OPT_BYTES: usize = 11;
/// The longest string in a TXT record.
const TEXT_BYTES_MAX: usize = 255;

/// The contents of a record.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Data {
    /// A or AAAA.
    Address(IpAddr),
    /// CNAME.
    Alias(String),
    /// SRV, with the priority 1.
    Server { weight: u16, port: u16, target: String },
    /// TXT.
    Text(String),
    /// NS.
    NameServer(String),
    /// SOA.
    Authority { zone: &'static str, serial: u32 },
}

/// An answer to the question, with the address of the host that it names.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    pub data: Data,
    /// Goes into the additional section.
    pub glue: Option<(String, IpAddr)>,
}

/// An authoritative reply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reply {
    pub code: Code,
    pub records: Vec<Record>,
    /// The zone and its serial number, for the SOA record of a negative answer.
    pub zone: Option<(&'static str, u32)>,
    /// True if the client should ask again over TCP, even if all records fit.
    pub is_truncated: bool,
    pub offers_recursion: bool,
}

impl Reply {
    /// Encodes the reply to `message`. Records that exceed `bytes` are left out, which sets TC.
    pub fn encode(&self, message: &[u8], query: &Query, bytes: usize) -> Vec<u8> {
        let mut out = message[..query.question_end].to_vec();
        let limit = bytes.saturating_sub(if query.edns.is_some() { OPT_BYTES } else { 0 });
        let mut additional = Vec::new();
        let mut glued = std::collections::BTreeSet::new();
        let mut answers = 0_u16;
        for Record { data, glue } in &self.records {
            // The name is a pointer to the question.
            let answer = record(&[0xc0, 0x0c], data);
            let glue = glue.as_ref().filter(|glue| !glued.contains(glue));
            let extra = glue.map(|(name, ip)| record(&encode_name(name), &Data::Address(*ip))).unwrap_or_default();
            if out.len() + answer.len() + additional.len() + extra.len() > limit {
                break;
            }
            out.extend(answer);
            additional.extend(extra);
            glued.extend(glue);
            answers += 1;
        }
        let is_truncated = self.is_truncated || usize::from(answers) < self.records.len();
        let zone = self.zone.filter(|_| self.records.is_empty());
        if let Some((zone, serial)) = zone {
            out.extend(record(&encode_name(zone), &Data::Authority { zone, serial }));
        }
        out.extend(additional);
        if query.edns.is_some() {
            let [high, low] = short(EDNS_BYTES).to_be_bytes();
            out.extend([0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]);
        }
        let is_authoritative = matches!(self.code, Code::NoError | Code::NxDomain);
        out[2] = 0x80 | u8::from(is_authoritative) << 2 | u8::from(is_truncated) << 1 | u8::from(query.recursion);
        out[3] = u8::from(self.offers_recursion) << 7 | self.code as u8;
        let counts = [answers, zone.is_some().into(), short(glued.len()) + u16::from(query.edns.is_some())];
        out[6..HEADER_BYTES].copy_from_slice(counts.map(u16::to_be_bytes).as_flattened());
        out
    }
}

fn short(number: usize) -> u16 {
    u16::try_from(number).unwrap_or(u16::MAX)
}

fn record(name: &[u8], data: &Data) -> Vec<u8> {
    let (kind, value) = match data {
        Data::Address(address) => encode_address(*address),
        Data::Alias(target) => (kind::CNAME, encode_name(target)),
        Data::NameServer(target) => (kind::NS, encode_name(target)),
        Data::Server { weight, port, target } => {
            (kind::SRV, [[1, *weight, *port].map(u16::to_be_bytes).as_flattened(), &encode_name(target)].concat())
        }
        Data::Text(text) => {
            let strings = text.as_bytes().chunks(TEXT_BYTES_MAX);
            (kind::TXT, strings.flat_map(|part| [&[short(part.len()).to_be_bytes()[1]], part].concat()).collect())
        }
        Data::Authority { zone, serial } => {
            let names = ["ns", "hostmaster"].map(|label| encode_name(&format!("{label}.{zone}"))).concat();
            (kind::SOA, [&names, [*serial, 3600, 600, 86_400, 0].map(u32::to_be_bytes).as_flattened()].concat())
        }
    };
    [name, [kind, 1, 0, 0, short(value.len())].map(u16::to_be_bytes).as_flattened(), &value].concat()
}

/// Returns the A and AAAA records among the answers of a reply, up to the first malformed one.
pub fn addresses(reply: &[u8]) -> Vec<IpAddr> {
    let word = |at: usize| reply.get(at..)?.first_chunk().map(|bytes| u16::from_be_bytes(*bytes));
    let after_name = |mut at: usize| loop {
        match *reply.get(at)? {
            0 => return Some(at + 1),
            0xc0.. => return Some(at + 2),
            length => at += 1 + usize::from(length),
        }
    };
    let mut found = Vec::new();
    let mut read = || {
        let mut at = after_name(HEADER_BYTES)? + 4;
        for _ in 0..word(6)? {
            let fields = after_name(at)?;
            at = fields + 10 + usize::from(word(fields + 8)?);
            let value = reply.get(fields + 10..at)?;
            match word(fields)? {
                kind::A => found.push(<[u8; 4]>::try_from(value).ok()?.into()),
                kind::AAAA => found.push(<[u8; 16]>::try_from(value).ok()?.into()),
                _ => {}
            }
        }
        Some(())
    };
    read();
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::{parse, query};

    fn encode(records: Vec<Record>, bytes: usize) -> Vec<u8> {
        let message = query(7, "Web.service.consul", kind::ANY);
        let zone = Some(("consul", 1));
        let reply = Reply { code: Code::NoError, records, zone, is_truncated: false, offers_recursion: false };
        reply.encode(&message, &parse(&message).unwrap(), bytes)
    }

    #[test]
    fn a_server_and_its_address_fit_together_or_not_at_all() {
        let server = |port| Record {
            data: Data::Server { weight: 1, port, target: "n1.node.dc1.consul".to_owned() },
            glue: Some(("n1.node.dc1.consul".to_owned(), [10, 0, 0, 1].into())),
        };
        let all = encode(vec![server(1), server(2)], 512);
        assert_eq!(all[2..12], [0x85, 0, 0, 1, 0, 2, 0, 0, 0, 1]);
        assert_eq!(encode(vec![server(1), server(2)], all.len() - 1)[2..12], [0x87, 0, 0, 1, 0, 1, 0, 0, 0, 1]);
        assert_eq!(encode(Vec::new(), 512)[2..12], [0x85, 0, 0, 1, 0, 0, 0, 1, 0, 0]);
    }

    #[test]
    fn addresses_are_read_from_any_part_of_a_reply() {
        let ips: [IpAddr; 2] = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());
        let data = [Data::Alias("a.b".to_owned()), Data::Address(ips[0]), Data::Address(ips[1])];
        let reply = encode(data.map(|data| Record { data, glue: None }).into(), 512);
        assert_eq!(addresses(&reply), ips);
        assert!((0..reply.len()).all(|cut| addresses(&reply[..cut]).len() < 2));
    }
}
