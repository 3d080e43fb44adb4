//! The wire format and protocol names of the messages between nodes.
//!
//! A frame consists of a LEB128 length, one byte for the message kind, and a body encoded with
//! postcard. Table rows within a body are encoded by [`crate::table::codec`]. Unknown kinds and
//! trailing bytes are ignored, so that newer builds can extend the protocol.
//!
//! A list of rows is followed by the checksum of each row.

use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::id::{ClusterId, NodeId};
use crate::table::Sum;
use crate::table::codec::{Reader, checksum, put_varint};
use crate::table::row::BODY_MAX;

/// The protocol for handshake messages and heartbeats.
pub const MEMBER: &str = "/shoal/member/2";
/// The protocol for broadcasting changed rows of the replicated table.
pub const GOSSIP: &str = "/shoal/gossip/2";
/// The protocol for reconciling two nodes' tables.
pub const REPAIR: &str = "/shoal/repair/2";
/// The protocol for joining a cluster. It is the only one served to non-members. Its name stays
/// when the other protocols change, so that a node of another version gets a reason.
pub const ADMIT: &str = "/shoal/admit/2";
/// The version in the names of [`MEMBER`], [`GOSSIP`] and [`REPAIR`]. It follows each admission
/// message, so that no node joins a cluster whose members it cannot talk to.
const VERSION: u8 = 2;

/// The protocol of all calls and streams of [`crate::Mesh`]. The first frame names the handler.
pub const CALL: &str = "/shoal/call/1";

/// Maximum frame size in bytes. It fits one row of maximum size, or a full batch.
pub const FRAME_MAX: usize = BODY_MAX + 4096;
/// Maximum bytes of table rows batched into one message. A row that is larger than this is sent in
/// a message of its own.
pub const BATCH_MAX: usize = 16 * 1024;

/// Minimum size in bytes of an encoded row or certificate in a received list. Shorter entries are
/// rejected. Otherwise an attacker could send a frame full of empty entries, which would take many
/// times the frame's size in memory once decoded.
const PACKED_MIN: usize = 12;

/// A list of encoded table rows. Deserialisation fails if an entry is shorter than [`PACKED_MIN`]
/// bytes.
#[derive(Deserialize)]
struct Packed(#[serde(deserialize_with = "packed")] Vec<Vec<u8>>);

/// Reads a list of byte strings, none shorter than [`PACKED_MIN`].
fn packed<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<Vec<u8>>, D::Error> {
    struct List;
    impl<'de> Visitor<'de> for List {
        type Value = Vec<Vec<u8>>;
        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "byte strings of at least {PACKED_MIN} bytes")
        }
        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Self::Value, A::Error> {
            let mut out = Vec::new();
            while let Some(bytes) = list.next_element::<Vec<u8>>()? {
                if bytes.len() < PACKED_MIN {
                    return Err(A::Error::custom("too short"));
                }
                out.push(bytes);
            }
            Ok(out)
        }
    }
    from.deserialize_seq(List)
}

/// A class of traffic between nodes. Each class has its own stream, so that heartbeats never queue
/// behind replication data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Lane {
    /// Handshake messages and heartbeats, sent with the [`MEMBER`] protocol.
    Member,
    /// Broadcasts of changed table rows, sent with the [`GOSSIP`] protocol.
    Gossip,
    /// Anti-entropy sync of the replicated table, sent with the [`REPAIR`] protocol.
    Repair,
}

/// All traffic classes.
pub const LANES: [Lane; 3] = [Lane::Member, Lane::Gossip, Lane::Repair];

impl Lane {
    /// Returns the name of the libp2p protocol that carries this class of traffic.
    #[must_use]
    pub fn protocol(self) -> &'static str {
        match self {
            Self::Member => MEMBER,
            Self::Gossip => GOSSIP,
            Self::Repair => REPAIR,
        }
    }
}

/// The first message that each side sends on a connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub cluster: ClusterId,
    /// The sender's certificate chain, leaf first.
    #[serde(deserialize_with = "packed")]
    pub chain: Vec<Vec<u8>>,
    /// A random id generated at each start of the sender's process.
    pub instance: u64,
    /// A counter that increases each time the sender starts.
    pub epoch: u64,
    /// The highest epoch (restart counter) that the sender has seen for the receiver. It lets a
    /// receiver that was restored from a backup notice that its own counter is behind.
    pub your_epoch: u64,
    /// The sender's site: a named group of nearby nodes, such as a datacenter.
    pub site: String,
    /// The last day whose tombstones the sender has dropped. It follows the other fields, and is 0
    /// if it is absent.
    #[serde(skip)]
    pub collected: u32,
}

/// A heartbeat with timestamps for measuring round-trip time and clock offset. Most heartbeats use
/// the smaller [`Message::Alive`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Beat {
    /// The low 32 bits of the random id that the sender's process generated at startup.
    pub instance: u32,
    /// A counter that increases each time the sender starts.
    pub epoch: u64,
    /// The sequence number of the sender's latest self-description in the replicated `node` table.
    pub seq: u64,
    /// The sender's system time in Unix milliseconds, or 0 if it is not measuring.
    pub sent_ms: u64,
    /// The `sent_ms` of the last heartbeat from the receiver, echoed back so that the receiver can
    /// measure the round-trip time. 0 if there was none.
    pub echo_ms: u64,
    /// Milliseconds between receiving the echoed timestamp and sending this heartbeat.
    pub held_ms: u64,
}

/// A key range within one table: all keys whose hash starts with the top `bits` bits of `prefix`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The table number. The top bit is set to select the table's site-local rows instead of its
    /// cluster-wide rows.
    pub class: u16,
    /// The prefix length in bits, at most 64.
    pub bits: u8,
    /// The prefix, in the upper bits.
    pub prefix: u64,
}

/// A summary of the table rows that the sender has in one key range ([`Span`]). The receiver
/// compares it with its own rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Claim {
    /// A digest of the rows.
    Sum(Sum),
    /// One entry per row: (top 64 bits of the hash of its key, low 32 bits of the hash of the whole
    /// row).
    Items(Vec<(u64, u32)>),
}

/// A message between two connected cluster members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    /// See [`Hello`].
    Hello(Hello),
    /// See [`Beat`].
    Beat(Beat),
    /// A request for an immediate heartbeat.
    Ask,
    /// A broadcast of changed table rows. Nodes are arranged in a ring by id, and the receiver
    /// forwards the rows to the nodes that lie between itself and `until`.
    Push {
        /// The receiver must forward the rows to the nodes that follow it on the ring, up to but
        /// excluding this node.
        until: NodeId,
        /// If nonzero, the receiver replies with `Stored(ack)` once the rows are on its disk.
        ack: u64,
        /// Encoded rows.
        rows: Vec<Vec<u8>>,
    },
    /// Acknowledges that the rows of the `Push` message with this `ack` number have been written to
    /// disk.
    Stored(u64),
    /// Starts a table sync. Carries a digest of all the sender's cluster-wide rows and a digest of
    /// all its site-local rows.
    Root(Sum, Sum),
    /// The sender's digest for each table and replication scope. Sent in reply to a `Root` message
    /// whose digests do not match.
    Sums(Vec<(u16, Sum)>),
    /// Descriptions of the sender's rows in key ranges that may differ.
    Spans(Vec<(Span, Claim)>),
    /// Rows that the receiver lacks or has in a different version.
    Rows(Vec<Vec<u8>>),
    /// A request for table rows. Each is identified by its table (encoded as in [`Span::class`])
    /// and the top 64 bits of its key's hash.
    Want(Vec<(u16, u64)>),
    /// A heartbeat without timestamps.
    Alive,
    /// A message kind that this build does not know.
    Unknown(u8),
}

/// Maximum size in bytes of an admission message. It fits the longest certificate chain.
pub const ADMIT_MAX: usize = 16 * 1024;

/// The messages of the [`ADMIT`] protocol, in the order in which they are sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Admission {
    /// The joining node requests admission with a token.
    Ask {
        /// The cluster the token is for.
        cluster: ClusterId,
        /// The token's id.
        token: u64,
        /// A random challenge that prevents the replay of an earlier admission exchange.
        nonce: [u8; 16],
        /// The requested node name.
        name: String,
    },
    /// The admitting member replies with its certificate chain and a nonce that the joining node
    /// must sign.
    Offer {
        /// The member's certificate chain, leaf first.
        chain: Vec<Vec<u8>>,
        /// A random challenge that prevents the replay of an earlier admission exchange.
        nonce: [u8; 16],
    },
    /// The joining node's signature, which proves that it knows the token's secret.
    Proof(Vec<u8>),
    /// The member returns the new node's certificate chain, leaf first.
    Granted(Vec<Vec<u8>>),
    /// The member rejects the request with this reason.
    Refused(String),
}

impl Admission {
    /// Encodes the message, without a length prefix.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_allocvec(&(self, VERSION)).expect("messages are plain data")
    }

    /// Decodes a message from a frame's content.
    ///
    /// # Errors
    /// See [`WireError`].
    pub fn decode(frame: &[u8]) -> Result<Self, WireError> {
        if frame.len() > ADMIT_MAX {
            return Err(WireError::Oversize { length: frame.len() as u64, limit: ADMIT_MAX });
        }
        let (message, rest): (Self, _) = postcard::take_from_bytes(frame).map_err(|_| WireError::Malformed(0))?;
        if rest.first() == Some(&VERSION) { Ok(message) } else { Err(WireError::OtherVersion) }
    }
}

/// An error from decoding a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The frame exceeds its size limit, usually [`FRAME_MAX`].
    #[error("a frame of {length} bytes, at most {limit} are allowed")]
    Oversize { length: u64, limit: usize },
    /// The body is invalid for this message kind.
    #[error("a malformed message of kind {0}")]
    Malformed(u8),
    /// The frame has no bytes.
    #[error("an empty frame")]
    Empty,
    /// An admission message comes from a node that speaks another version of the protocols.
    #[error(
        "the joining node and the member speak different versions of the mesh protocol; install the same build of shoal on both"
    )]
    OtherVersion,
}

impl Message {
    fn kind(&self) -> u8 {
        match self {
            Self::Hello(_) => 1,
            Self::Beat(_) => 2,
            Self::Ask => 3,
            Self::Push { .. } => 4,
            Self::Stored(_) => 5,
            Self::Root(..) => 6,
            Self::Sums(_) => 7,
            Self::Spans(_) => 8,
            Self::Rows(_) => 9,
            Self::Want(_) => 10,
            Self::Alive => 11,
            Self::Unknown(kind) => *kind,
        }
    }

    /// Returns this message's traffic class, which selects the stream that it is sent on.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match self {
            Self::Hello(_) | Self::Beat(_) | Self::Ask | Self::Alive | Self::Unknown(_) => Lane::Member,
            Self::Push { .. } | Self::Stored(_) => Lane::Gossip,
            _ => Lane::Repair,
        }
    }

    /// Encodes the message's kind and body, without a length prefix.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        fn with(out: Vec<u8>, value: &impl Serialize) -> Vec<u8> {
            postcard::to_extend(value, out).expect("messages are plain data")
        }
        let out = vec![self.kind()];
        match self {
            Self::Hello(hello) => with(out, &(hello, hello.collected)),
            Self::Beat(beat) => with(out, beat),
            Self::Ask | Self::Alive | Self::Unknown(_) => out,
            Self::Push { until, ack, rows } => with_checksums(with(out, &(until, ack, rows)), rows),
            Self::Stored(ack) => with(out, ack),
            Self::Root(global, site) => with(out, &(global, site)),
            Self::Sums(sums) => with(out, sums),
            Self::Spans(spans) => with(out, spans),
            Self::Rows(rows) => with_checksums(with(out, rows), rows),
            Self::Want(wants) => with(out, wants),
        }
    }

    /// Decodes a message from a frame's content.
    ///
    /// # Errors
    /// See [`WireError`].
    pub fn decode(frame: &[u8]) -> Result<Self, WireError> {
        if frame.len() > FRAME_MAX {
            return Err(WireError::Oversize { length: frame.len() as u64, limit: FRAME_MAX });
        }
        let (&kind, body) = frame.split_first().ok_or(WireError::Empty)?;
        fn read<'a, T: Deserialize<'a>>(kind: u8, body: &'a [u8]) -> Result<T, WireError> {
            postcard::take_from_bytes(body).map(|(value, _)| value).map_err(|_| WireError::Malformed(kind))
        }
        Ok(match kind {
            1 => {
                let (hello, rest): (Hello, _) =
                    postcard::take_from_bytes(body).map_err(|_| WireError::Malformed(kind))?;
                Self::Hello(Hello { collected: read(kind, rest).unwrap_or(0), ..hello })
            }
            2 => Self::Beat(read(kind, body)?),
            3 => Self::Ask,
            4 => {
                let ((until, ack, Packed(mut rows)), checksums) =
                    postcard::take_from_bytes(body).map_err(|_| WireError::Malformed(kind))?;
                // An acknowledgement would also confirm the dropped rows.
                let ack = if drop_damaged(&mut rows, checksums) { 0 } else { ack };
                Self::Push { until, ack, rows }
            }
            5 => Self::Stored(read(kind, body)?),
            6 => {
                let (global, site) = read(kind, body)?;
                Self::Root(global, site)
            }
            7 => Self::Sums(read(kind, body)?),
            8 => Self::Spans(read(kind, body)?),
            9 => {
                let (Packed(mut rows), checksums) =
                    postcard::take_from_bytes(body).map_err(|_| WireError::Malformed(kind))?;
                drop_damaged(&mut rows, checksums);
                Self::Rows(rows)
            }
            10 => Self::Want(read(kind, body)?),
            11 => Self::Alive,
            _ => Self::Unknown(kind),
        })
    }

    /// Returns the encoded size in bytes, including the length prefix.
    #[must_use]
    pub fn framed_len(&self) -> usize {
        let packed = |rows: &[Vec<u8>]| {
            varint_len(rows.len())
                + rows.iter().map(|row| varint_len(row.len()) + row.len() + size_of::<u64>()).sum::<usize>()
        };
        let content = match self {
            // Compute the size of large messages without encoding them.
            Self::Push { ack, rows, .. } => {
                1 + 8 + varint_len(usize::try_from(*ack).unwrap_or(usize::MAX)) + packed(rows)
            }
            Self::Rows(rows) => 1 + packed(rows),
            _ => self.encode().len(),
        };
        varint_len(content) + content
    }
}

fn with_checksums(mut message: Vec<u8>, rows: &[Vec<u8>]) -> Vec<u8> {
    message.extend(rows.iter().flat_map(|row| checksum(row).to_be_bytes()));
    message
}

/// Removes the rows that do not match their checksums, and returns `true` if there were any. The
/// next table sync fetches them again.
fn drop_damaged(rows: &mut Vec<Vec<u8>>, checksums: &[u8]) -> bool {
    let count = rows.len();
    let mut checksums = Reader::new(checksums);
    rows.retain(|row| checksums.word().is_ok_and(|sent| sent == checksum(row)));
    rows.len() < count
}

/// Returns the size in bytes of `value` encoded as LEB128.
fn varint_len(value: usize) -> usize {
    (usize::BITS - value.leading_zeros()).div_ceil(7).max(1) as usize
}

/// Puts the length in front of a frame's content.
#[must_use]
pub fn frame(content: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(content.len() + 3);
    put_varint(&mut out, content.len() as u64);
    out.extend_from_slice(content);
    out
}

/// Parses a frame's length prefix. Returns (content length, prefix length), or `None` if more bytes
/// are needed.
///
/// # Errors
/// Returns [`WireError::Oversize`] if the length exceeds `limit`.
pub fn frame_length(bytes: &[u8], limit: usize) -> Result<Option<(usize, usize)>, WireError> {
    let mut reader = Reader::new(bytes);
    match reader.varint() {
        Ok(length) if length <= limit as u64 => {
            Ok(Some((usize::try_from(length).expect("bounded by a usize"), bytes.len() - reader.left())))
        }
        Ok(length) => Err(WireError::Oversize { length, limit }),
        Err(_) if bytes.len() >= 10 => Err(WireError::Oversize { length: u64::MAX, limit }),
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples() -> Vec<Message> {
        let span = Span { class: 18, bits: 4, prefix: 0xf000_0000_0000_0000 };
        vec![
            Message::Hello(Hello {
                cluster: ClusterId(5),
                chain: vec![vec![1; 162]],
                instance: 6,
                epoch: 7,
                your_epoch: 8,
                site: "eu".into(),
                collected: 20_000,
            }),
            Message::Beat(Beat { instance: 1, epoch: 2, seq: 3, sent_ms: 4, echo_ms: 5, held_ms: 6 }),
            Message::Ask,
            Message::Alive,
            Message::Push { until: NodeId(9), ack: 10, rows: vec![vec![1; 40], vec![2; PACKED_MIN]] },
            Message::Stored(11),
            Message::Root(Sum { count: 1, print: u64::MAX }, Sum::default()),
            Message::Sums(vec![(18, Sum::default())]),
            Message::Spans(vec![(span, Claim::Sum(Sum::default())), (span, Claim::Items(vec![(1, 2)]))]),
            Message::Rows(vec![vec![0; 300]]),
            Message::Want(vec![(18, 5)]),
        ]
    }

    #[test]
    fn messages_round_trip_and_trailing_bytes_are_ignored() {
        for message in samples() {
            let mut bytes = message.encode();
            assert_eq!(Message::decode(&bytes).unwrap(), message);
            assert_eq!(message.framed_len(), frame(&bytes).len(), "{message:?}");
            bytes.extend_from_slice(&[9, 9, 9]);
            assert_eq!(Message::decode(&bytes).unwrap(), message, "with bytes behind it");
        }
        assert_eq!(Message::decode(&[200, 1, 2]).unwrap(), Message::Unknown(200));
        assert_eq!(Message::decode(&[]), Err(WireError::Empty));
    }

    #[test]
    fn a_row_with_a_wrong_or_missing_checksum_is_dropped() {
        let push = |ack, rows: &[u8]| Message::Push {
            until: NodeId(1),
            ack,
            rows: rows.iter().map(|byte| vec![*byte; 40]).collect(),
        };
        let mut bytes = push(7, &[2, 4]).encode();
        assert_eq!(Message::decode(&bytes[..bytes.len() - 8]), Ok(push(0, &[2])));
        bytes[30] |= 1;
        assert_eq!(Message::decode(&bytes), Ok(push(0, &[4])));
    }

    #[test]
    fn an_admission_message_of_another_version_is_refused() {
        let ask = Admission::Ask { cluster: ClusterId(5), token: 6, nonce: [7; 16], name: "a".into() };
        let mut bytes = ask.encode();
        assert_eq!(Admission::decode(&bytes), Ok(ask));
        assert_eq!(bytes.pop(), Some(VERSION));
        assert_eq!(Admission::decode(&bytes), Err(WireError::OtherVersion));
        bytes.push(VERSION + 1);
        assert_eq!(Admission::decode(&bytes), Err(WireError::OtherVersion));
        assert!(crate::admission::is_of_one_member(&WireError::OtherVersion.to_string()));
        assert!(LANES.iter().all(|lane| lane.protocol().ends_with(&format!("/{VERSION}"))));
    }

    #[test]
    fn a_length_is_refused_before_it_is_allocated() {
        let mut bytes = Vec::new();
        put_varint(&mut bytes, u64::from(u32::MAX));
        let error = frame_length(&bytes, 100).unwrap_err();
        assert_eq!(error.to_string(), "a frame of 4294967295 bytes, at most 100 are allowed");
        assert_eq!(frame_length(&[0x80], FRAME_MAX), Ok(None));
        assert!(frame_length(&[0xff; 10], FRAME_MAX).is_err());
        let framed = frame(&[7; 300]);
        assert_eq!(frame_length(&framed, FRAME_MAX), Ok(Some((300, 2))));
    }

    #[test]
    fn a_frame_of_empty_rows_is_refused_and_not_blown_up_in_memory() {
        for message in [
            Message::Rows(vec![vec![]; 20_000]),
            Message::Push { until: NodeId(1), ack: 0, rows: vec![vec![7; PACKED_MIN - 1]; 9] },
        ] {
            let bytes = message.encode();
            assert_eq!(Message::decode(&bytes), Err(WireError::Malformed(bytes[0])));
        }
    }

    #[test]
    fn an_idle_repair_round_stays_below_a_hundred_bytes() {
        let sum = Sum { count: 100_000, print: u64::MAX };
        assert!(Message::Root(sum, sum).framed_len() <= 40);
    }

    proptest::proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(kind in 0u8..12, body in proptest::collection::vec(proptest::num::u8::ANY, 0..100)) {
            let mut bytes = vec![kind];
            bytes.extend_from_slice(&body);
            let _ = Message::decode(&bytes);
        }

        #[test]
        fn decoding_truncated_messages_never_panics(at in 0usize..11, cut in 0usize..400) {
            let bytes = samples()[at].encode();
            let _ = Message::decode(&bytes[..cut.min(bytes.len())]);
        }
    }
}
