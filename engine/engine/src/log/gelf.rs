//! The messages of the `gelf` log driver. Their fields are those that dockerd sends.

use super::Stream;
use std::collections::BTreeMap;
use text::time::Nanos;

/// The first two bytes of a chunk.
pub const CHUNK_MAGIC: [u8; 2] = [0x1e, 0x0f];
/// The magic bytes, the message's ID, the chunk's number and the number of chunks.
pub const CHUNK_HEADER_BYTES: usize = 12;
/// The specification's limit for the chunks of one message.
pub const CHUNKS_MAX: usize = 128;
/// The size of dockerd's datagrams, which pass most tunnels whole.
const DATAGRAM_BYTES: usize = 1_420;

/// Formats the messages of one container.
#[derive(Debug)]
pub(crate) struct Format {
    /// The constant members of a message, after the opening brace.
    start: String,
}

impl Format {
    pub(crate) fn new(host: &str, fields: &BTreeMap<String, String>) -> Self {
        let fields = fields.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let members = [("version", "1.1"), ("host", host)].into_iter().chain(fields);
        let add = |start: String, (name, value)| format!("{start}{}:{},", quoted(name), quoted(value));
        Self { start: members.fold("{".to_owned(), add) }
    }

    /// Returns the message for a line without its line feed.
    pub(crate) fn message(&self, stream: Stream, time: Nanos, line: &[u8]) -> String {
        let text = quoted(&String::from_utf8_lossy(line));
        let level = if stream == Stream::Stderr { 3 } else { 6 };
        let ms = time / 1_000_000;
        format!(r#"{}"short_message":{text},"timestamp":{}.{:03},"level":{level}}}"#, self.start, ms / 1000, ms % 1000)
    }
}

fn quoted(text: &str) -> String {
    serde_json::to_string(text).expect("a string serializes to JSON")
}

/// Splits a payload into datagrams. Returns none if it needs too many chunks.
pub fn datagrams(id: u64, payload: &[u8]) -> Vec<Vec<u8>> {
    if payload.len() <= DATAGRAM_BYTES {
        return vec![payload.to_vec()];
    }
    let chunks = payload.chunks(DATAGRAM_BYTES - CHUNK_HEADER_BYTES);
    let count = u8::try_from(chunks.len()).ok().filter(|count| usize::from(*count) <= CHUNKS_MAX).unwrap_or(0);
    let datagram = |(number, chunk)| [&CHUNK_MAGIC[..], &id.to_be_bytes(), &[number, count], chunk].concat();
    (0..count).zip(chunks).map(datagram).collect()
}
