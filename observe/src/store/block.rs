//! The format of a block: an immutable file with the samples of many series.
//!
//! A block is [`MAGIC`], the chunks, the index, and the length of the index in four bytes. A chunk
//! holds the values of some neighbouring series in two zstd frames, so a query for one metric reads
//! little else. The index is one frame: the strings of all labels, the distinct columns of times,
//! the sizes of the chunks, and one entry for each series, ordered by key. Every frame has a
//! checksum.

use super::codec::{self, Bytes, Decoder, Encoder, MAX_FRAME_BYTES, MAX_VALUES, put_bytes, put_signed, put_size};
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Sample, Track};
use crate::series::Millis;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The start of every block. The last byte is the version.
pub(super) const MAGIC: &[u8; 8] = b"shoalmb1";
/// A chunk with this many values ends with its metric. Smaller chunks compress badly.
const SMALL_CHUNK_VALUES: usize = 8_000;
/// A chunk with this many values ends at once, which bounds the memory of readers.
const FULL_CHUNK_VALUES: usize = 64_000;
/// A block with an index or chunks of this size takes no further series.
const FULL_INDEX_BYTES: usize = 1 << 20;
const FULL_BLOCK_BYTES: usize = 16 << 20;

/// Builds a block in memory.
#[derive(Debug, Default)]
pub(super) struct Builder {
    symbols: Table,
    times: Table,
    chunk_sizes: Vec<u8>,
    entries: Vec<u8>,
    /// The numbers of the previous entry. Each entry is stored as its difference from them.
    previous: Vec<i64>,
    chunks: Vec<u8>,
    open: Encoder,
    open_series: usize,
    open_values: usize,
    open_metric: String,
    range: Option<(Millis, Millis)>,
}

/// Byte strings that are stored once and referred to by number.
#[derive(Debug, Default)]
struct Table {
    numbers: HashMap<Vec<u8>, i64>,
    bytes: Vec<u8>,
}

impl Table {
    fn number(&mut self, item: &[u8]) -> i64 {
        if let Some(&number) = self.numbers.get(item) {
            return number;
        }
        let number = self.numbers.len() as i64;
        self.numbers.insert(item.to_vec(), number);
        put_bytes(&mut self.bytes, item);
        number
    }
}

impl Builder {
    /// Adds a track whose key is greater than all keys so far.
    pub(super) fn add(&mut self, track: &Track) -> io::Result<()> {
        let samples = &track.samples[..track.samples.len().min(MAX_VALUES)];
        let (Some(first), Some(last)) = (samples.first(), samples.last()) else { return Ok(()) };
        let (since, until) = self.range.unwrap_or((first.time, last.time));
        self.range = Some((since.min(first.time), until.max(last.time)));

        let parts = track.key.parts();
        let is_new_metric = parts[0] != self.open_metric;
        if self.open_values >= if is_new_metric { SMALL_CHUNK_VALUES } else { FULL_CHUNK_VALUES } {
            self.close_chunk()?;
        }
        parts[0].clone_into(&mut self.open_metric);
        self.open.floats(&samples.iter().map(|sample| sample.value).collect::<Vec<_>>());
        let has_peaks = samples.iter().any(|sample| sample.peak.to_bits() != sample.value.to_bits());
        self.open.tokens.push(u8::from(has_peaks));
        if has_peaks {
            self.open.floats(&samples.iter().map(|sample| sample.peak).collect::<Vec<_>>());
        }
        self.open_series += 1;
        self.open_values += samples.len();

        let mut numbers = vec![track.resolution, self.times.number(&encode_times(samples))];
        numbers.extend(parts.iter().map(|part| self.symbols.number(part.as_bytes())));
        put_size(&mut self.entries, numbers.len());
        self.previous.resize(numbers.len(), 0);
        for (number, previous) in numbers.iter().zip(&self.previous) {
            put_signed(&mut self.entries, number - previous);
        }
        self.previous = numbers;
        Ok(())
    }

    /// Returns true if further series belong in another block.
    pub(super) fn is_full(&self) -> bool {
        self.symbols.bytes.len() + self.times.bytes.len() + self.entries.len() >= FULL_INDEX_BYTES
            || self.chunks.len() >= FULL_BLOCK_BYTES
    }

    /// Returns the times of the first and the last sample, or `None` if the block is empty.
    pub(super) fn range(&self) -> Option<(Millis, Millis)> {
        self.range
    }

    /// Returns the content of the file.
    pub(super) fn finish(mut self) -> io::Result<Vec<u8>> {
        self.close_chunk()?;
        let mut index = Vec::new();
        for section in [&self.symbols.bytes, &self.times.bytes, &self.chunk_sizes, &self.entries] {
            put_bytes(&mut index, section);
        }
        let index = codec::compress(&index)?;
        let length = u32::try_from(index.len()).map_err(io::Error::other)?;
        Ok([MAGIC.as_slice(), &self.chunks, &index, &length.to_le_bytes()].concat())
    }

    fn close_chunk(&mut self) -> io::Result<()> {
        let Encoder { tokens, low_bits } = std::mem::take(&mut self.open);
        put_size(&mut self.chunk_sizes, self.open_series);
        for stream in [tokens, low_bits] {
            let frame = codec::compress(&stream)?;
            put_size(&mut self.chunk_sizes, frame.len());
            self.chunks.extend(frame);
        }
        (self.open_series, self.open_values) = (0, 0);
        Ok(())
    }
}

fn encode_times(samples: &[Sample]) -> Vec<u8> {
    let mut encoder = Encoder::default();
    encoder.integers(&samples.iter().map(|sample| sample.time).collect::<Vec<_>>());
    let mut column = Vec::new();
    put_size(&mut column, samples.len());
    put_bytes(&mut column, &encoder.tokens);
    column.extend(encoder.low_bits);
    column
}

pub(super) fn decode_times(mut column: Bytes<'_>) -> Option<Vec<Millis>> {
    let count = column.size()?;
    let tokens = Bytes(column.bytes()?);
    let times = Decoder { tokens, low_bits: column }.integers(count)?;
    let valid = *times.first()? >= 0 && *times.last()? < END_OF_TIME && times.is_sorted_by(|a, b| a < b);
    valid.then_some(times)
}

/// Returns the error for a file whose content is not valid.
pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged, or a newer version of shoal wrote it")
}

/// Reads `length` bytes at `offset`. A length beyond the largest frames counts as damage.
pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; Some(length).filter(|&length| length <= 2 * MAX_FRAME_BYTES).ok_or_else(damaged)?];
    match file.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged()),
        other => other.map(|()| bytes),
    }
}
