//! The binary ("packed") row format `row/1`, used in memory, on disk and on the wire.
//!
//! The layout is `format|flags · table · [site] · id · version · body`. Integers are LEB128, and
//! strings and bodies are length-prefixed. Lengths are checked before allocation.

use super::row::{ANCESTORS_MAX, Body, KEY_ID_MAX, Key, LastWrite, Row, SITE_MAX, Scope, Table, Version, WRITERS_MAX};
use crate::id::NodeId;

/// The format's version, in the high nibble of the first byte.
pub const ROW_FORMAT: u8 = 1;
const DELETED: u8 = 1;
const SHARED: u8 = 2;
const SITED: u8 = 4;
/// The list of earlier writers follows the ancestors.
const WRITERS: u8 = 8;
/// The size of an encoded [`LastWrite`].
const WRITER_BYTES: usize = 24;

/// Table numbers must be below this value. The limit ensures that the digests of all tables fit
/// into one sync message.
pub const TABLES_MAX: u16 = 1 << 10;
/// Largest epoch (node restart counter) accepted in a row. No real node reaches it; the limit keeps
/// a malicious peer from causing an integer overflow.
pub const EPOCH_MAX: u64 = 1 << 48;
/// Largest write counter (`seq` or `generation`) accepted in a row's version. The limit keeps a
/// malicious peer from causing an integer overflow.
pub const COUNT_MAX: u64 = 1 << 56;

/// An error from decoding a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RowError {
    /// The bytes end early.
    #[error("failed to decode a row: it is truncated")]
    Truncated,
    /// The format version or a flag is unknown, probably because a newer build wrote the row.
    #[error("failed to decode a row: format byte {0:#04x} is not known; upgrade this node")]
    Format(u8),
    /// A field exceeds its size limit.
    #[error("failed to decode a row: {what} has {length} bytes, at most {limit} are allowed")]
    Oversize {
        /// The name of the field.
        what: &'static str,
        /// The declared length.
        length: u64,
        /// The maximum length.
        limit: usize,
    },
    /// A field is invalid, such as non-UTF-8 text, an empty id or an out-of-range number.
    #[error("failed to decode a row: {0} is malformed")]
    Malformed(&'static str),
    /// Extra bytes follow the row.
    #[error("failed to decode a row: {0} trailing bytes")]
    Trailing(usize),
}

/// Appends `value` as LEB128.
pub fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        out.push((value & 0x7f) as u8 | 0x80);
        value >>= 7;
    }
    out.push((value & 0x7f) as u8);
}

/// A cursor over bytes that never reads past their end.
#[derive(Debug, Clone)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of `bytes`.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// Returns the number of unread bytes.
    #[must_use]
    pub fn left(&self) -> usize {
        self.rest.len()
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// [`RowError::Truncated`].
    pub fn byte(&mut self) -> Result<u8, RowError> {
        let (&first, rest) = self.rest.split_first().ok_or(RowError::Truncated)?;
        self.rest = rest;
        Ok(first)
    }

    /// Reads a LEB128 integer.
    ///
    /// # Errors
    /// [`RowError::Truncated`], or [`RowError::Malformed`] beyond 64 bits.
    pub fn varint(&mut self) -> Result<u64, RowError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            let part = u64::from(byte & 0x7f);
            if shift == 63 && part > 1 {
                return Err(RowError::Malformed("integer"));
            }
            value |= part << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(RowError::Malformed("integer"))
    }

    /// Reads `count` bytes.
    ///
    /// # Errors
    /// [`RowError::Truncated`].
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], RowError> {
        let (head, rest) = self.rest.split_at_checked(count).ok_or(RowError::Truncated)?;
        self.rest = rest;
        Ok(head)
    }

    /// Reads a big-endian `u64`.
    ///
    /// # Errors
    /// [`RowError::Truncated`].
    pub fn word(&mut self) -> Result<u64, RowError> {
        Ok(u64::from_be_bytes(self.take(8)?.try_into().expect("eight bytes were taken")))
    }

    /// Reads a length-prefixed byte string of at most `limit` bytes.
    ///
    /// # Errors
    /// Returns [`RowError::Oversize`] or [`RowError::Truncated`].
    pub fn sized(&mut self, what: &'static str, limit: usize) -> Result<&'a [u8], RowError> {
        let length = self.varint()?;
        match usize::try_from(length) {
            Ok(length) if length <= limit => self.take(length),
            _ => Err(RowError::Oversize { what, length, limit }),
        }
    }
}

fn put_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Encodes a row.
#[must_use]
pub fn encode(row: &Row) -> Vec<u8> {
    let mut out = Vec::with_capacity(48 + row.key.id.len() + row.body.0.len());
    let mut first = ROW_FORMAT << 4;
    first |= if row.deleted { DELETED } else { 0 };
    first |= if matches!(row.version, Version::Shared { .. }) { SHARED } else { 0 };
    first |= if matches!(row.key.scope, Scope::Site(_)) { SITED } else { 0 };
    first |= if matches!(&row.version, Version::Shared { writers, .. } if !writers.is_empty()) { WRITERS } else { 0 };
    out.push(first);
    put_varint(&mut out, u64::from(row.key.table.0));
    if let Scope::Site(site) = &row.key.scope {
        put_sized(&mut out, site.as_bytes());
    }
    put_sized(&mut out, row.key.id.as_bytes());
    match &row.version {
        Version::Owned { owner, epoch, seq } => {
            out.extend_from_slice(&owner.0.to_be_bytes());
            put_varint(&mut out, *epoch);
            put_varint(&mut out, *seq);
        }
        Version::Shared { generation, time_ms, writer, id, ancestors, writers } => {
            put_varint(&mut out, *generation);
            put_varint(&mut out, *time_ms);
            out.extend_from_slice(&writer.0.to_be_bytes());
            out.extend_from_slice(&id.to_be_bytes());
            put_varint(&mut out, ancestors.len() as u64);
            for ancestor in ancestors {
                out.extend_from_slice(&ancestor.to_be_bytes());
            }
            if !writers.is_empty() {
                let words = writers.iter().flat_map(|last| [last.writer.0, last.generation, last.time_ms]);
                put_sized(&mut out, &words.flat_map(u64::to_be_bytes).collect::<Vec<u8>>());
            }
        }
    }
    put_sized(&mut out, &row.body.0);
    out
}

/// Returns the checksum of an encoded row, which covers its key, version and body. A row keeps the
/// bytes that its writer encoded, so every intact copy has the writer's checksum.
#[must_use]
pub fn checksum(packed: &[u8]) -> u64 {
    u64::from_be_bytes(blake3::hash(packed).as_bytes()[..8].try_into().expect("eight of 32 bytes"))
}

/// A parsed view of an encoded row that borrows its id and body.
#[derive(Debug, Clone)]
pub struct Head<'a> {
    pub deleted: bool,
    pub table: Table,
    /// The site (group of nearby nodes) within which the row is replicated, or `None` for a
    /// cluster-wide row.
    pub site: Option<&'a str>,
    /// The row's name within its table.
    pub id: &'a str,
    pub version: VersionHead<'a>,
    pub body: &'a [u8],
}

/// A borrowed form of [`Version`]. The list of preceding write ids is left as raw bytes, to avoid
/// an allocation.
#[derive(Debug, Clone, Copy)]
pub enum VersionHead<'a> {
    /// The fields of [`Version::Owned`]: `owner`, `epoch` and `seq`.
    Owned(NodeId, u64, u64),
    /// The fields of [`Version::Shared`]: `generation`, `time_ms`, `writer`, `id`, `ancestors` and
    /// `writers`. The two lists are still encoded, with eight bytes for each number.
    Shared(u64, u64, NodeId, u64, &'a [u8], &'a [u8]),
}

impl VersionHead<'_> {
    /// Returns the owner of the row, unless any member may write it.
    pub fn owner(&self) -> Option<NodeId> {
        if let Self::Owned(owner, ..) = self { Some(*owner) } else { None }
    }

    /// Returns `true` if this version lists the write `id` among the earlier writes that it
    /// supersedes.
    #[must_use]
    pub fn descends_from(&self, id: u64) -> bool {
        match self {
            Self::Owned(..) => false,
            Self::Shared(.., ancestors, _) => ancestors.chunks_exact(8).any(|chunk| chunk == id.to_be_bytes()),
        }
    }

    /// Returns `true` if `old` is too old for the list of ancestors, and its writer has made one of
    /// the preceding writes at that point or later. The writer has then built on `old`, or has
    /// itself recorded the conflict.
    #[must_use]
    pub fn supersedes(&self, old: &Self) -> bool {
        let (Self::Shared(own, .., writers), Self::Shared(generation, time_ms, writer, ..)) = (*self, *old) else {
            return false;
        };
        // A node on an old disk image writes low generations again, but at a later time.
        let covers =
            |last: LastWrite| last.writer == writer && last.generation >= generation && last.time_ms >= time_ms;
        own.saturating_sub(generation) > ANCESTORS_MAX as u64 && decode_writers(writers).any(covers)
    }
}

fn decode_writers(bytes: &[u8]) -> impl Iterator<Item = LastWrite> {
    let mut reader = Reader::new(bytes);
    let mut word = move || reader.word().ok();
    std::iter::from_fn(move || Some(LastWrite { writer: NodeId(word()?), generation: word()?, time_ms: word()? }))
}

/// Parses a row without copying. `bytes` must contain exactly one row.
///
/// # Errors
/// See [`RowError`].
pub fn head(bytes: &[u8]) -> Result<Head<'_>, RowError> {
    let mut reader = Reader::new(bytes);
    let head = read_head(&mut reader)?;
    if reader.left() > 0 { Err(RowError::Trailing(reader.left())) } else { Ok(head) }
}

fn read_head<'a>(reader: &mut Reader<'a>) -> Result<Head<'a>, RowError> {
    let first = reader.byte()?;
    if first >> 4 != ROW_FORMAT || first & (SHARED | WRITERS) == WRITERS {
        return Err(RowError::Format(first));
    }
    let text = |bytes: &'a [u8], what| std::str::from_utf8(bytes).map_err(|_| RowError::Malformed(what));
    let table = reader.varint()?;
    let table = u16::try_from(table).ok().filter(|t| *t < TABLES_MAX && *t > 0).ok_or(RowError::Malformed("table"))?;
    let site = if first & SITED == 0 { None } else { Some(text(reader.sized("site", SITE_MAX)?, "site")?) };
    let id = text(reader.sized("key", KEY_ID_MAX)?, "key")?;
    if id.is_empty() || site == Some("") {
        return Err(RowError::Malformed("key"));
    }
    let version = if first & SHARED == 0 {
        let owner = NodeId(reader.word()?);
        let epoch = reader.varint()?;
        let seq = reader.varint()?;
        if epoch > EPOCH_MAX || seq > COUNT_MAX {
            return Err(RowError::Malformed("version"));
        }
        VersionHead::Owned(owner, epoch, seq)
    } else {
        let generation = reader.varint()?;
        let time = reader.varint()?;
        let writer = reader.word()?;
        let id = reader.word()?;
        if generation > COUNT_MAX {
            return Err(RowError::Malformed("version"));
        }
        let count = reader.varint()?;
        if count > ANCESTORS_MAX as u64 {
            return Err(RowError::Oversize { what: "ancestors", length: count, limit: ANCESTORS_MAX });
        }
        let ancestors = reader.take(usize::try_from(count).expect("at most sixteen") * 8)?;
        let writers = if first & WRITERS == 0 { &[] } else { reader.sized("writers", WRITERS_MAX * WRITER_BYTES)? };
        if first & WRITERS != 0 && (writers.is_empty() || writers.len() % WRITER_BYTES != 0) {
            return Err(RowError::Malformed("version"));
        }
        VersionHead::Shared(generation, time, NodeId(writer), id, ancestors, writers)
    };
    let table = Table(table);
    let body = reader.sized("body", table.body_max())?;
    Ok(Head { deleted: first & DELETED != 0, table, site, id, version, body })
}

/// Decodes a row. `bytes` must contain exactly one row.
///
/// # Errors
/// See [`RowError`].
pub fn decode(bytes: &[u8]) -> Result<Row, RowError> {
    head(bytes).map(|head| head.to_row())
}

impl Head<'_> {
    /// Copies the view into a [`Row`].
    #[must_use]
    pub fn to_row(&self) -> Row {
        let scope = self.site.map_or(Scope::Global, |site| Scope::Site(site.to_owned()));
        let version = match self.version {
            VersionHead::Owned(owner, epoch, seq) => Version::Owned { owner, epoch, seq },
            VersionHead::Shared(generation, time_ms, writer, id, ancestors, writers) => Version::Shared {
                generation,
                time_ms,
                writer,
                id,
                ancestors: ancestors
                    .chunks_exact(8)
                    .map(|chunk| u64::from_be_bytes(chunk.try_into().expect("chunks of eight")))
                    .collect(),
                writers: decode_writers(writers).collect(),
            },
        };
        Row {
            key: Key { scope, table: self.table, id: self.id.to_owned() },
            version,
            deleted: self.deleted,
            body: Body(self.body.to_vec()),
        }
    }

    /// Returns the node id that the key starts with, if any.
    #[must_use]
    pub fn key_owner(&self) -> Option<NodeId> {
        self.id.split('/').next().unwrap_or_default().parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn sample() -> Row {
        Row {
            key: Key::global(Table::KV, "greeting"),
            version: Version::Shared {
                generation: 3,
                time_ms: 1_790_000_000_000,
                writer: NodeId(7),
                id: 99,
                ancestors: vec![5, 6],
                writers: vec![LastWrite { writer: NodeId(8), generation: 2, time_ms: 5 }],
            },
            deleted: false,
            body: Body(b"hello".to_vec()),
        }
    }

    #[test]
    fn rows_round_trip_and_truncated_rows_are_rejected() {
        let owned = Row {
            key: Key { scope: Scope::Site("eu".into()), table: Table::INSTANCE, id: format!("{}/x", NodeId(3)) },
            version: Version::Owned { owner: NodeId(3), epoch: 300, seq: COUNT_MAX },
            deleted: true,
            body: Body(vec![1]),
        };
        for row in [sample(), owned] {
            let bytes = encode(&row);
            assert_eq!(decode(&bytes).unwrap(), row);
            for cut in 0..bytes.len() {
                assert!(decode(&bytes[..cut]).is_err(), "cut at {cut}");
            }
            let mut longer = bytes.clone();
            longer.push(0);
            assert_eq!(decode(&longer), Err(RowError::Trailing(1)));
        }
    }

    #[test]
    fn lengths_are_refused_before_they_are_allocated() {
        let mut bytes = vec![ROW_FORMAT << 4 | SHARED];
        put_varint(&mut bytes, 18);
        put_varint(&mut bytes, u64::MAX / 2);
        assert!(matches!(decode(&bytes), Err(RowError::Oversize { what: "key", .. })));
        assert!(matches!(decode(&[0x20]), Err(RowError::Format(0x20))));
        assert!(matches!(decode(&[0x18]), Err(RowError::Format(0x18))));
    }

    proptest::proptest! {
        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes in proptest::collection::vec(proptest::num::u8::ANY, 0..200)) {
            if let Ok(row) = decode(&bytes) {
                proptest::prop_assert_eq!(decode(&encode(&row)).unwrap(), row);
            }
        }
    }
}
