//! docker's `json-file` log driver. Each line is an object:
//! `{"log":"…\n","stream":"stdout","time":"…"}`.

use super::rotate;
use crate::log::{Stream, pieces};
use std::collections::BTreeMap;
use std::io;
use text::time::{Nanos, rfc3339};

/// A log writer for the `json-file` format.
#[derive(Debug)]
pub struct Writer {
    file: rotate::File,
    buffer: Vec<u8>,
    /// The pre-rendered `,"attrs":{…}` fragment; empty if there are no attributes.
    attributes: String,
}

/// Encoded log records are written to the file once this many bytes have accumulated, to bound
/// memory use.
const BATCH_BYTES: usize = 32 * 1024;

impl Writer {
    pub(super) fn open(file: rotate::File, attributes: &BTreeMap<String, String>) -> Self {
        let attributes = match attributes.is_empty() {
            true => String::new(),
            false => format!(",\"attrs\":{}", serde_json::json!(attributes)),
        };
        Self { file, buffer: Vec::new(), attributes }
    }

    pub(super) fn write(&mut self, stream: Stream, time: Nanos, text: &[u8]) -> io::Result<()> {
        self.file.at(time);
        self.file.track(stream, text);
        let time = rfc3339(time);
        for piece in pieces(text) {
            encode(piece, stream, &self.attributes, &time, &mut self.buffer);
            if self.buffer.len() >= BATCH_BYTES {
                self.flush()?;
            }
        }
        self.flush()
    }

    fn flush(&mut self) -> io::Result<()> {
        let answer = self.file.append(&self.buffer);
        self.buffer.clear();
        answer
    }
}

/// Appends one record to `out`.
pub(super) fn encode(piece: &[u8], stream: Stream, attributes: &str, time: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(b"{\"log\":\"");
    escape(piece, out);
    out.extend_from_slice(b"\",\"stream\":\"");
    out.extend_from_slice(stream.as_str().as_bytes());
    out.push(b'"');
    out.extend_from_slice(attributes.as_bytes());
    out.extend_from_slice(b",\"time\":\"");
    out.extend_from_slice(time.as_bytes());
    out.extend_from_slice(b"\"}\n");
}

/// Appends `bytes` to `out` with JSON string escaping, without the surrounding quotes. Invalid
/// UTF-8 is replaced with U+FFFD, as in docker.
fn escape(bytes: &[u8], out: &mut Vec<u8>) {
    for chunk in bytes.utf8_chunks() {
        for &byte in chunk.valid().as_bytes() {
            match byte {
                b'"' => out.extend_from_slice(b"\\\""),
                b'\\' => out.extend_from_slice(b"\\\\"),
                b'\n' => out.extend_from_slice(b"\\n"),
                b'\r' => out.extend_from_slice(b"\\r"),
                b'\t' => out.extend_from_slice(b"\\t"),
                0..0x20 => out.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
                _ => out.push(byte),
            }
        }
        if !chunk.invalid().is_empty() {
            out.extend_from_slice("\u{fffd}".as_bytes());
        }
    }
}
