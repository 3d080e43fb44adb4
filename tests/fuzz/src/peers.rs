//! Fuzz targets for the code that parses and handles input from untrusted peers.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use p2p::admission::{Certificate, Revocation, Token, TokenRow, check_chain, check_token};
use p2p::id::{ClusterId, NodeId};
use p2p::membership::Role;
use p2p::membership::view::{Facts, read_watch, watch_body};
use p2p::node::{Input, Node, Now, Output, Setup};
use p2p::table::row::Version;
use p2p::table::{Replica, codec, tombstone};
use p2p::wire::{self, Admission, FRAME_MAX, Hello, Message};

use crate::class;

const ROOT: [u8; 32] = [9; 32];
const UNIX_MS: u64 = 1_800_000_000_000;

fn accept_all(_: &[u8; 32], _: &[u8], _: &[u8; 64]) -> bool {
    true
}

fn chain(key: u8, role: Role) -> Vec<Vec<u8>> {
    let certificate = Certificate {
        cluster: ClusterId::of_root(&ROOT),
        subject: [key; 32],
        issuer: ROOT,
        role,
        token: 0,
        issued_ms: UNIX_MS,
        signature: [0; 64],
    };
    vec![certificate.to_bytes()]
}

/// Returns a cached test node and the id of a connected peer that has `role`. The node accepts
/// every signature, so that fuzzed input reaches the code behind the signature checks.
fn linked(role: Role) -> &'static (Node, NodeId) {
    static NODES: [OnceLock<(Node, NodeId)>; 2] = [OnceLock::new(), OnceLock::new()];
    NODES[usize::from(role == Role::Worker)].get_or_init(|| {
        let me = NodeId::of_key(&[1; 32]);
        let peer = NodeId::of_key(&[2; 32]);
        let facts = Facts {
            name: "n1".into(),
            name_is_new: false,
            is_incomplete: false,
            horizon: Default::default(),
            site: "s".into(),
            key: String::new(),
            addresses: vec![],
            labels: BTreeMap::new(),
            instance: 1,
            version: String::new(),
            level: 1,
            other: serde_json::Map::new(),
        };
        let cluster = ClusterId::of_root(&ROOT);
        let setup =
            Setup { id: me, cluster, chain: chain(1, Role::Member), facts, epoch: 1, verify: accept_all, seed: 1 };
        let now = Now { ms: 1_000, unix_ms: UNIX_MS };
        let mut node = Node::new(setup, [], now);
        node.handle(now, Input::Connected(peer));
        let hello = Hello {
            cluster,
            chain: chain(2, role),
            instance: 2,
            epoch: 1,
            your_epoch: 1,
            site: "s".into(),
            collected: 0,
        };
        node.handle(now, Input::Message(peer, Message::Hello(hello)));
        while node.poll_output().is_some() {}
        assert!(node.is_linked(peer));
        (node, peer)
    })
}

/// Fuzzes framing: oversized lengths are rejected before allocation, and frames round-trip.
pub(crate) fn frame(bytes: &[u8]) -> String {
    match wire::frame_length(bytes, FRAME_MAX) {
        Err(error) => class("refused", &error.to_string()),
        Ok(None) => "more bytes are needed".to_owned(),
        Ok(Some((length, head))) => {
            assert!(length <= FRAME_MAX && head <= bytes.len() && head <= 10);
            let content = &bytes[head..bytes.len().min(head + length)];
            let framed = wire::frame(content);
            assert_eq!(wire::frame_length(&framed, FRAME_MAX), Ok(Some((content.len(), framed.len() - content.len()))));
            format!("head {head} length {:b}", length.next_power_of_two())
        }
    }
}

/// Appends the checksums to a message that ends with a list of rows. Otherwise every mutated row
/// would be dropped, and never reach the node.
fn with_checksums(message: &[u8]) -> Vec<u8> {
    let checksums = || {
        let mut reader = codec::Reader::new(message);
        match reader.byte().ok()? {
            // In `Push`, a node id and a number precede the rows.
            4 => reader.take(8).and_then(|_| reader.varint()).ok().map(drop)?,
            9 => {}
            _ => return None,
        }
        let mut checksums: Vec<u8> = Vec::new();
        for _ in 0..reader.varint().ok()? {
            checksums.extend(codec::checksum(reader.sized("row", FRAME_MAX).ok()?).to_be_bytes());
        }
        (reader.left() == 0).then_some(checksums)
    };
    [message, checksums().unwrap_or_default().as_slice()].concat()
}

/// Fuzzes message decoding: every decoded message must round-trip.
pub(crate) fn message(bytes: &[u8]) -> String {
    match Message::decode(&with_checksums(bytes)) {
        Err(error) => class("refused", &error.to_string()),
        Ok(message) => {
            let again = message.encode();
            assert_eq!(Message::decode(&again).as_ref(), Ok(&message), "round trip changed the value");
            format!("kind {} of {:b} bytes", again[0], again.len().next_power_of_two())
        }
    }
}

/// Fuzzes message handling: passes `bytes` to a node as frames sent by a connected cluster member,
/// and checks the node's outputs.
pub(crate) fn peer(bytes: &[u8]) -> String {
    converse(Role::Member, bytes)
}

/// Fuzzes message handling: passes `bytes` to a node as frames sent by a worker.
pub(crate) fn worker(bytes: &[u8]) -> String {
    converse(Role::Worker, bytes)
}

fn converse(role: Role, bytes: &[u8]) -> String {
    let (node, peer) = linked(role);
    let mut node = node.clone();
    let mut rest = bytes;
    let mut ms = 1_000;
    let mut heard = String::new();
    while let Ok(Some((length, head))) = wire::frame_length(rest, FRAME_MAX) {
        let Some(content) = rest.get(head..head + length) else { break };
        rest = &rest[head + length..];
        ms += 300;
        let now = Now { ms, unix_ms: UNIX_MS + ms };
        let input = match Message::decode(&with_checksums(content)) {
            Ok(message) => {
                heard.push(char::from(b'a' + content[0] % 26));
                Input::Message(*peer, message)
            }
            Err(error) => Input::Bad(*peer, error.to_string()),
        };
        node.handle(now, input);
        node.handle(now, Input::Tick);
        while let Some(output) = node.poll_output() {
            match output {
                Output::Send(_, message) => {
                    assert!(message.encode().len() <= FRAME_MAX, "reply exceeds the frame limit");
                    heard.push(char::from(b'A' + message.encode()[0] % 26));
                }
                Output::Store(batch, rows) => {
                    for packed in rows.iter().filter_map(|(_, packed)| packed.as_ref()) {
                        assert!(codec::decode(packed).is_ok(), "a stored row must decode");
                    }
                    node.handle(now, Input::Durable(batch));
                }
                Output::Changed(row) => {
                    if let Version::Owned { owner, .. } = row.version {
                        assert_eq!(row.key.owner(), Some(owner), "accepted a row with the wrong owner");
                    }
                }
                _ => {}
            }
        }
        if heard.len() > 64 {
            break;
        }
    }
    heard.truncate(8);
    heard
}

/// Fuzzes the decoding and merging of rows of the replicated table. A row must survive an
/// encode/decode round trip, and merging it a second time must change nothing.
pub(crate) fn row(bytes: &[u8]) -> String {
    let row = match codec::decode(bytes) {
        Ok(row) => row,
        Err(error) => return class("refused", &error.to_string()),
    };
    let again = codec::encode(&row);
    assert_eq!(codec::decode(&again).as_ref(), Ok(&row), "round trip changed the value");
    let mut replica = Replica::new(NodeId(1), "s".into(), 1);
    match replica.merge(&again) {
        Err(refusal) => class("unmerged", &refusal.to_string()),
        Ok(stand) => {
            for row in &stand {
                assert_eq!(replica.rows().get(&row.key).as_ref(), Some(row), "a merged row must be in the table");
            }
            assert!(replica.merge(&again).is_ok_and(|stand| stand.is_empty()), "merging must be idempotent");
            format!("merged {} {} {:b}", row.key.table, row.deleted, row.body.0.len().next_power_of_two())
        }
    }
}

/// Fuzzes the parsing of certificates, certificate chains and revocations.
pub(crate) fn certificate(bytes: &[u8]) -> String {
    let mut outcome = String::new();
    if let Ok(certificate) = Certificate::from_bytes(bytes) {
        assert_eq!(Certificate::from_bytes(&certificate.to_bytes()).as_ref(), Ok(&certificate));
        outcome += &format!("certificate {:?} ", certificate.role);
    }
    if let Ok(revocation) = Revocation::from_bytes(bytes) {
        assert_eq!(Revocation::from_bytes(&revocation.to_bytes()).as_ref(), Ok(&revocation));
        outcome += &format!("revocation {} ", revocation.left);
    }
    let size = chain(1, Role::Member)[0].len();
    let parts: Result<Vec<Certificate>, _> = bytes.chunks(size).map(Certificate::from_bytes).collect();
    outcome
        + &match parts {
            Err(error) => class("no chain", &error.to_string()),
            Ok(parts) => match check_chain(&parts, ClusterId::of_root(&ROOT), accept_all) {
                Ok(leaf) => {
                    assert_eq!(Some(leaf), parts.first());
                    format!("chain of {}", parts.len())
                }
                Err(error) => class("no chain", &error.to_string()),
            },
        }
}

/// Fuzzes the messages of the admission protocol.
pub(crate) fn admission(bytes: &[u8]) -> String {
    match Admission::decode(bytes) {
        Err(error) => class("refused", &error.to_string()),
        Ok(words) => {
            assert_eq!(Admission::decode(&words.encode()).as_ref(), Ok(&words), "round trip changed the value");
            match words {
                Admission::Offer { chain, .. } | Admission::Granted(chain) => format!("chain of {}", chain.len()),
                other => format!("{other:?}").chars().take(4).collect(),
            }
        }
    }
}

/// Fuzzes the text form of a join token.
pub(crate) fn token(bytes: &[u8]) -> String {
    match Token::from_text(&String::from_utf8_lossy(bytes)) {
        Err(error) => class("refused", &error.to_string()),
        Ok(token) => {
            assert_eq!(Token::from_text(&token.to_text()).as_ref(), Ok(&token), "round trip changed the value");
            format!("{:?} {} addresses", token.role, token.addresses.len())
        }
    }
}

/// Fuzzes the parsers of the mesh's internal records: failure reports, node descriptions, join
/// tokens and tombstone summaries.
pub(crate) fn body(bytes: &[u8]) -> String {
    let mut outcome = String::new();
    if let Some((verdict, of)) = read_watch(bytes) {
        assert_eq!(read_watch(&watch_body(verdict, of).0), Some((verdict, of)));
        outcome += &format!("{verdict:?} ");
    }
    if let Ok(facts) = serde_json::from_slice::<Facts>(bytes) {
        let text = serde_json::to_vec(&facts).expect("facts are plain data");
        assert!(serde_json::from_slice::<Facts>(&text).is_ok_and(|again| again == facts));
        outcome += &format!("facts with {} addresses ", facts.addresses.len().min(9));
    }
    if let Ok(row) = serde_json::from_slice::<TokenRow>(bytes) {
        outcome += &format!("token {:?} ", check_token(&row, UNIX_MS).err());
    }
    let days = tombstone::published(bytes);
    assert!(days.len() <= tombstone::PERIODS_MAX);
    assert_eq!(tombstone::published(&tombstone::publish(&days).0), days);
    let _ = tombstone::period_of(bytes);
    format!("{outcome}{} days", days.len().min(9))
}
