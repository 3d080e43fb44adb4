//! The format of a block: an immutable file with the samples of many series.
//!
//! A block is [`MAGIC`], the chunks, the index, and the length of the index in four bytes. A chunk
//! holds the values of some neighbouring series in two zstd frames, so a query for one metric reads
//! little else. The index is one frame: the strings of all labels, the distinct columns of times,
//! the sizes of the chunks, and one entry for each series, ordered by key. Every frame has a
//! checksum.

use super::codec::{self, Bytes, Decoder, Encoder, MAX_FRAME_BYTES, MAX_VALUES, put_bytes, put_signed, put_size};
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Key, Sample, Track};
use crate::series::Millis;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// The start of every block. The last byte is the version.
const MAGIC: &[u8; 8] = b"shoalmb1";
/// A chunk with this many values ends with its metric. Smaller chunks compress badly.
const SMALL_CHUNK_VALUES: usize = 8_000;
/// A chunk with this many values ends at once, which bounds the memory of readers.
const FULL_CHUNK_VALUES: usize = 64_000;
/// A block with an index or chunks of this size takes no further series.
const FULL_INDEX_BYTES: usize = 1 << 20;
const FULL_BLOCK_BYTES: usize = 16 << 20;

/// Decides from the parts of its [`Key`] whether a series is wanted.
pub(super) type Filter<'a> = &'a dyn Fn(&[&str]) -> bool;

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

fn decode_times(mut column: Bytes<'_>) -> Option<Vec<Millis>> {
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

/// Reads the tracks of a block in the order of their keys. It holds the index and one chunk.
#[derive(Debug)]
pub(super) struct Reader {
    file: File,
    symbols: Vec<Box<str>>,
    index: Vec<u8>,
    /// The places of the columns of times in `index`.
    times: Vec<Range<usize>>,
    /// The unread parts of `index`.
    chunk_sizes: Range<usize>,
    entries: Range<usize>,
    /// The current entry: resolution, column of times, and symbols.
    entry: Vec<i64>,
    chunk: Chunk,
    /// The bytes read and values decoded since the last call of [`Self::take_work`].
    work: usize,
}

#[derive(Debug, Default)]
struct Chunk {
    offset: u64,
    frame_sizes: [usize; 2],
    series_left: usize,
    /// The lengths of the unwanted series before the current one. They are decoded only to reach a
    /// wanted series.
    skipped: Vec<usize>,
    /// The decompressed streams and the number of unread bytes in each, once a series is wanted.
    streams: Option<([Vec<u8>; 2], [usize; 2])>,
}

impl Reader {
    pub(super) fn open(file: File) -> io::Result<Self> {
        let end = file.metadata()?.len().checked_sub(4).filter(|&end| end > 8).ok_or_else(damaged)?;
        let mut length = [0; 4];
        file.read_exact_at(&mut length, end)?;
        let length = u32::from_le_bytes(length);
        let start = end.checked_sub(length.into()).ok_or_else(damaged)?;
        if read_at(&file, 0, MAGIC.len())? != MAGIC {
            return Err(damaged());
        }
        let index = codec::decompress(&read_at(&file, start, length as usize)?).ok_or_else(damaged)?;
        Self::with_index(file, index).ok_or_else(damaged)
    }

    fn with_index(file: File, index: Vec<u8>) -> Option<Self> {
        let [symbols, times, chunk_sizes, entries] = items(&index, 0..index.len())?.try_into().ok()?;
        let symbols = items(&index, symbols)?.into_iter().map(|at| Some(str::from_utf8(&index[at]).ok()?.into()));
        let symbols = symbols.collect::<Option<_>>()?;
        let times = items(&index, times)?;
        let chunk = Chunk { offset: MAGIC.len() as u64, ..Chunk::default() };
        Some(Self { file, symbols, work: index.len(), index, times, chunk_sizes, entries, entry: Vec::new(), chunk })
    }

    /// Returns the next wanted track, or `None` at the end of the block.
    pub(super) fn next(&mut self, wanted: Filter<'_>) -> io::Result<Option<Track>> {
        while !self.entries.is_empty() {
            self.next_entry().ok_or_else(damaged)?;
            let symbol = |&number: &i64| Some(&**self.symbols.get(usize::try_from(number).ok()?)?);
            let parts = self.entry[2..].iter().map(symbol).collect::<Option<Vec<&str>>>().ok_or_else(damaged)?;
            if wanted(&parts) {
                let key = Key::from_parts(&parts);
                self.load_chunk()?;
                return self.decode(key).map(Some).ok_or_else(damaged);
            }
            let count = self.time_column().and_then(|mut column| column.size()).ok_or_else(damaged)?;
            self.chunk.skipped.push(count);
        }
        Ok(None)
    }

    /// Returns the memory that the reader holds.
    pub(super) fn memory(&self) -> usize {
        let chunk = self.chunk.streams.as_ref().map_or(0, |([tokens, low_bits], _)| tokens.len() + low_bits.len());
        self.index.len() + self.symbols.len() * 64 + chunk
    }

    /// Returns the number of bytes read and values decoded since the last call.
    pub(super) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    fn next_entry(&mut self) -> Option<()> {
        if self.chunk.series_left == 0 {
            let mut sizes = Bytes(&self.index[self.chunk_sizes.clone()]);
            let offset =
                self.chunk.frame_sizes.iter().try_fold(self.chunk.offset, |at, &size| at.checked_add(size as u64))?;
            let series_left = sizes.size()?;
            let frame_sizes = [sizes.size()?, sizes.size()?];
            self.chunk = Chunk { offset, frame_sizes, series_left, skipped: Vec::new(), streams: None };
            self.chunk_sizes.start = self.chunk_sizes.end - sizes.0.len();
        }
        self.chunk.series_left = self.chunk.series_left.checked_sub(1)?;
        let mut entries = Bytes(&self.index[self.entries.clone()]);
        let count = entries.size().filter(|count| (3..=entries.0.len()).contains(count))?;
        self.entry.resize(count, 0);
        for number in &mut self.entry {
            *number = number.checked_add(entries.signed()?)?;
        }
        self.entries.start = self.entries.end - entries.0.len();
        Some(())
    }

    fn time_column(&self) -> Option<Bytes<'_>> {
        Some(Bytes(&self.index[self.times.get(usize::try_from(self.entry[1]).ok()?)?.clone()]))
    }

    fn load_chunk(&mut self) -> io::Result<()> {
        if self.chunk.streams.is_none() {
            let Chunk { offset, frame_sizes: [first, second], .. } = self.chunk;
            let bytes = read_at(&self.file, offset, first.saturating_add(second))?;
            let [tokens, low_bits] = [&bytes[..first], &bytes[first..]].map(codec::decompress);
            let streams = [tokens.ok_or_else(damaged)?, low_bits.ok_or_else(damaged)?];
            let unread = [streams[0].len(), streams[1].len()];
            self.chunk.streams = Some((streams, unread));
            self.work += bytes.len();
        }
        Ok(())
    }

    fn decode(&mut self, key: Key) -> Option<Track> {
        let times = decode_times(self.time_column()?)?;
        let (streams, unread) = self.chunk.streams.as_mut()?;
        let [tokens, low_bits] = [0, 1].map(|at| Bytes(&streams[at][streams[at].len() - unread[at]..]));
        let mut decoder = Decoder { tokens, low_bits };
        let mut columns = (Vec::new(), None);
        for count in self.chunk.skipped.drain(..).chain([times.len()]) {
            let values = decoder.floats(count)?;
            columns = (values, if decoder.tokens.byte()? == 1 { Some(decoder.floats(count)?) } else { None });
            self.work += count;
        }
        *unread = [decoder.tokens.0.len(), decoder.low_bits.0.len()];
        let values = &columns.0;
        let peaks = columns.1.as_ref().unwrap_or(&columns.0);
        let samples = (0..times.len()).map(|at| Sample { time: times[at], value: values[at], peak: peaks[at] });
        let resolution = Some(self.entry[0]).filter(|resolution| (1..END_OF_TIME).contains(resolution))?;
        Some(Track { key, resolution, samples: samples.collect() })
    }
}

/// Returns the places of the byte strings that fill the part `within` of `index`.
fn items(index: &[u8], within: Range<usize>) -> Option<Vec<Range<usize>>> {
    let mut rest = Bytes(&index[within.clone()]);
    let mut items = Vec::new();
    while !rest.0.is_empty() {
        let length = rest.bytes()?.len();
        let end = within.end - rest.0.len();
        items.push(end - length..end);
    }
    Some(items)
}

/// Reads `length` bytes at `offset`. A length beyond the largest frames counts as damage.
pub(super) fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; Some(length).filter(|&length| length <= 2 * MAX_FRAME_BYTES).ok_or_else(damaged)?];
    match file.read_exact_at(&mut bytes, offset) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(damaged()),
        other => other.map(|()| bytes),
    }
}
