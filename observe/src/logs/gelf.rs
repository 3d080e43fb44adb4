//! Decodes the Graylog Extended Log Format. Senders are not authenticated, so every size is bounded
//! and nothing in a message decides more than the name below `gelf/`.

use super::external::{Address, Record};
use engine::log::Stream;
use engine::log::gelf::{CHUNK_HEADER_BYTES, CHUNK_MAGIC, CHUNKS_MAX};
use flate2::read::{GzDecoder, ZlibDecoder};
use serde_json::Value;
use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io::Read;
use std::net::IpAddr;
use text::time::Nanos;

/// Maximum size of a message, before and after decompression.
pub const MESSAGE_BYTES_MAX: usize = 256 << 10;
/// Maximum number and size of the messages that wait for chunks. Beyond it, the oldest goes.
const PENDING_MAX: usize = 256;
const PENDING_BYTES_MAX: usize = 4 << 20;
/// The specification's time for all chunks of a message.
const CHUNKS_WITHIN: Nanos = 5_000_000_000;
/// Maximum length of each part of a sender's name.
const NAME_CHARS_MAX: usize = 64;
/// The names of syslog's severities, as programs spell them in JSON logs.
const LEVELS: [&str; 8] = ["emergency", "alert", "critical", "error", "warning", "notice", "info", "debug"];

/// The reason why a message is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Invalid {
    #[error("it is larger than 256 KiB")]
    TooLarge,
    #[error("a chunk has a wrong header")]
    Chunk,
    #[error("its compressed data is damaged")]
    Compression,
    #[error("it is not a JSON object")]
    Json,
    #[error("it has no short_message")]
    NoMessage,
}

/// A message of which some chunks have arrived.
#[derive(Debug)]
struct Pending {
    key: (IpAddr, [u8; 8]),
    since: Nanos,
    count: u8,
    chunks: BTreeMap<u8, Vec<u8>>,
    bytes: usize,
}

/// Turns datagrams into messages.
#[derive(Debug, Default)]
pub struct Datagrams {
    /// Oldest first.
    pending: VecDeque<Pending>,
}

impl Datagrams {
    /// Returns the message that a datagram completes, if any.
    ///
    /// # Errors
    /// [`Invalid`] if the datagram or its message is dropped.
    pub fn push(&mut self, from: IpAddr, datagram: &[u8], now: Nanos) -> Result<Option<Record>, Invalid> {
        let payload = match datagram.starts_with(&CHUNK_MAGIC) {
            true => self.assemble(from, datagram, now)?.map(Cow::Owned),
            false => Some(Cow::Borrowed(datagram)),
        };
        payload.map(|payload| decode(from, &inflate(&payload)?, now)).transpose()
    }

    fn assemble(&mut self, from: IpAddr, datagram: &[u8], now: Nanos) -> Result<Option<Vec<u8>>, Invalid> {
        let (&[_, _, id @ .., number, count], body) =
            datagram.split_first_chunk::<CHUNK_HEADER_BYTES>().ok_or(Invalid::Chunk)?;
        self.pending.retain(|pending| now.abs_diff(pending.since) <= CHUNKS_WITHIN);
        let key = (from, id);
        let known = self.pending.iter().position(|pending| pending.key == key);
        if number >= count || usize::from(count) > CHUNKS_MAX || known.is_some_and(|at| self.pending[at].count != count)
        {
            return Err(Invalid::Chunk);
        }
        let at = known.unwrap_or_else(|| {
            self.pending.push_back(Pending { key, since: now, count, chunks: BTreeMap::new(), bytes: 0 });
            self.pending.len() - 1
        });
        let pending = &mut self.pending[at];
        if pending.chunks.contains_key(&number) {
            return Ok(None);
        }
        pending.chunks.insert(number, body.to_vec());
        pending.bytes += body.len();
        if pending.bytes > MESSAGE_BYTES_MAX {
            self.pending.remove(at);
            return Err(Invalid::TooLarge);
        }
        if pending.chunks.len() == usize::from(count) {
            return Ok(self.pending.remove(at).map(|whole| whole.chunks.into_values().flatten().collect()));
        }
        while self.pending.len() > PENDING_MAX || self.pending_bytes() > PENDING_BYTES_MAX {
            self.pending.pop_front();
        }
        Ok(None)
    }

    fn pending_bytes(&self) -> usize {
        self.pending.iter().map(|pending| pending.bytes).sum()
    }
}

/// Turns the bytes of one TCP connection into messages. Each ends with a zero byte.
#[derive(Debug, Default)]
pub struct Frames {
    /// The start of the next message. Of one that is too large, one byte too many is kept.
    held: Vec<u8>,
}

impl Frames {
    /// Returns the size of the unfinished message.
    pub fn held_bytes(&self) -> usize {
        self.held.len()
    }

    /// Returns the messages that `bytes` complete, for [`decode`].
    pub fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        for piece in bytes.split_inclusive(|byte| *byte == 0) {
            let text = piece.strip_suffix(&[0]).unwrap_or(piece);
            self.held.extend_from_slice(&text[..text.len().min(MESSAGE_BYTES_MAX + 1 - self.held.len())]);
            if text.len() < piece.len() {
                let frame = std::mem::take(&mut self.held);
                messages.extend(Some(frame).filter(|frame| !frame.trim_ascii().is_empty()));
            }
        }
        messages
    }
}

fn inflate(payload: &[u8]) -> Result<Cow<'_, [u8]>, Invalid> {
    let decoder: Box<dyn Read> = match *payload {
        [0x1f, 0x8b, ..] => Box::new(GzDecoder::new(payload)),
        // RFC 1950: the method is 8, and the header is a multiple of 31.
        [first, second, ..] if first & 0x0f == 8 && u16::from_be_bytes([first, second]) % 31 == 0 => {
            Box::new(ZlibDecoder::new(payload))
        }
        _ => return Ok(payload.into()),
    };
    let mut json = Vec::new();
    decoder.take(MESSAGE_BYTES_MAX as u64 + 1).read_to_end(&mut json).map_err(|_| Invalid::Compression)?;
    Ok(json.into())
}

/// Converts a message to a JSON line. Its time is that of its arrival, which a sender cannot forge.
///
/// # Errors
/// [`Invalid`] if the message is dropped.
pub fn decode(from: IpAddr, json: &[u8], now: Nanos) -> Result<Record, Invalid> {
    if json.len() > MESSAGE_BYTES_MAX {
        return Err(Invalid::TooLarge);
    }
    // Some senders end a datagram like a frame.
    let json = String::from_utf8_lossy(json.strip_suffix(&[0]).unwrap_or(json));
    let mut given: BTreeMap<String, Value> = serde_json::from_str(&json).map_err(|_| Invalid::Json)?;
    let string = |key: &str| given.get(key)?.as_str().filter(|text| !text.is_empty()).map(name);
    let host = string("host").unwrap_or_else(|| name(&from.to_string()));
    let address = Address::gelf(&string("_container_name").map_or_else(|| host.clone(), |own| format!("{host}/{own}")));
    let level = given.get("level").and_then(|level| level.to_string().trim_matches('"').parse::<usize>().ok());
    let message = given.remove("short_message").or_else(|| given.remove("message")).ok_or(Invalid::NoMessage)?;
    given.remove("version");
    given.remove("message");
    given.insert("sender".to_owned(), from.to_string().into());
    given.extend(level.and_then(|level| LEVELS.get(level)).map(|level| ("level".to_owned(), (*level).into())));
    let mut text = format!("{{\"message\":{message}");
    for (key, value) in &given {
        // An additional field keeps its underscore if it would hide another field.
        let short = key.strip_prefix('_').filter(|short| *short != "message" && !given.contains_key(*short));
        text += &format!(",{}:{value}", Value::from(short.unwrap_or(key)));
    }
    let stream = if level.is_some_and(|level| level <= 3) { Stream::Stderr } else { Stream::Stdout };
    Ok(Record { address, stream, time: now, text: text + "}" })
}

fn name(text: &str) -> String {
    let plain = |letter: char| if letter.is_ascii_alphanumeric() || "._-".contains(letter) { letter } else { '_' };
    text.chars().take(NAME_CHARS_MAX).map(plain).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::log::gelf::datagrams;
    use flate2::Compression;
    use flate2::read::{GzEncoder, ZlibEncoder};

    const FROM: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn message(text: &str) -> Vec<u8> {
        format!(r#"{{"version":"1.1","host":"a","short_message":"{text}"}}"#).into_bytes()
    }

    fn all(mut reader: impl Read) -> Vec<u8> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).unwrap();
        bytes
    }

    #[test]
    fn a_message_becomes_a_json_line_that_cannot_hide_its_sender() {
        let json = r#"{"version":"1.1","host":"../db\n","short_message":"no","full_message":"a\nb","level":3,
            "timestamp":1798000000.120,"_user":{"id":
            7},"sender":"x","_sender":"y","_host":"z","_message":"m","_container_name":"web.1"}"#;
        let record = decode(FROM, json.as_bytes(), 5).unwrap();
        assert_eq!((record.address.name(), record.stream, record.time), ("gelf/.._db_/web.1", Stream::Stderr, 5));
        assert!(record.text.starts_with(r#"{"message":"no","#) && !record.text.contains('\n'));
        let expected = serde_json::json!({
            "message": "no", "full_message": "a\nb", "level": "error", "timestamp": 1_798_000_000.12, "host": "../db\n",
            "user": {"id": 7}, "sender": "127.0.0.1", "_sender": "y", "_host": "z", "_message": "m", "container_name": "web.1",
        });
        assert_eq!(serde_json::from_str::<Value>(&record.text).unwrap(), expected);
        assert_eq!(decode(FROM, b"[]", 0), Err(Invalid::Json));
        assert_eq!(decode(FROM, b"{}", 0), Err(Invalid::NoMessage));
    }

    #[test]
    fn chunks_of_each_compression_arrive_in_any_order_and_twice() {
        let plain = message(&"x".repeat(5_000));
        let gzip = all(GzEncoder::new(&plain[..], Compression::none()));
        let zlib = all(ZlibEncoder::new(&plain[..], Compression::none()));
        for payload in [&plain, &gzip, &zlib] {
            let chunks = datagrams(7, payload);
            let mut decoder = Datagrams::default();
            let results = [3, 1, 1, 0, 2].map(|number| decoder.push(FROM, &chunks[number], 0).unwrap());
            assert_eq!(results, [None, None, None, None, decode(FROM, &plain, 0).ok()]);
            assert!(decoder.pending.is_empty());
        }
    }

    #[test]
    fn sizes_and_waiting_are_bounded() {
        let mut decoder = Datagrams::default();
        let large = message(&"x".repeat(MESSAGE_BYTES_MAX));
        let packed = all(GzEncoder::new(&large[..], Compression::fast()));
        let results: Vec<_> = datagrams(0, &packed).iter().map(|part| decoder.push(FROM, part, 0)).collect();
        assert_eq!(results.last(), Some(&Err(Invalid::TooLarge)));
        let chunks = |id| datagrams(id, &message(&"x".repeat(2_000)));
        (0..1_000).for_each(|id| assert_eq!(decoder.push(FROM, &chunks(id)[0], 0), Ok(None)));
        assert_eq!(decoder.pending.len(), PENDING_MAX);
        assert_eq!(decoder.push(FROM, &chunks(999)[1], CHUNKS_WITHIN + 1), Ok(None));
        assert_eq!(decoder.push(FROM, b"\x1e\x0f12345678\x00\x81", 0), Err(Invalid::Chunk));

        let mut frames = Frames::default();
        let bytes = [&large[..], b"\0\n\0", &message("a"), b"\0"].concat();
        let results = bytes.chunks(1_000).flat_map(|part| frames.push(part)).map(|frame| decode(FROM, &frame, 0));
        assert_eq!(results.collect::<Vec<_>>(), [Err(Invalid::TooLarge), decode(FROM, &message("a"), 0)]);
    }
}
