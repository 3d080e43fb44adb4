//! Reads a block, whose format `block.rs` describes. It visits only the chunks that hold a wanted
//! metric, and decodes only the values of wanted series.

use super::block::{MAGIC, damaged, decode_times, read_at};
use super::codec::{self, Bytes, Decoder};
use super::filter::Filter;
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Key, Sample, Track};
use crate::series::Millis;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The parsed index of a block.
#[derive(Debug)]
pub(super) struct Index {
    bytes: Vec<u8>,
    symbols: Vec<Box<str>>,
    /// The places of the columns of times in `bytes`.
    times: Vec<Range<usize>>,
    chunks: Vec<Chunk>,
    /// The memory that the index takes.
    pub(super) memory: usize,
}

#[derive(Debug)]
struct Chunk {
    offset: u64,
    frame_sizes: [usize; 2],
    /// The place of the entries of its series in [`Index::bytes`].
    entries: Range<usize>,
    /// The entry before its first one, from which that is stored as a difference.
    previous: Vec<i64>,
    /// The symbols of the names of its metrics.
    metrics: Vec<usize>,
}

impl Index {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let end = file.metadata()?.len().checked_sub(4).filter(|&end| end > 8).ok_or_else(damaged)?;
        let mut length = [0; 4];
        file.read_exact_at(&mut length, end)?;
        let length = u32::from_le_bytes(length);
        let start = end.checked_sub(length.into()).ok_or_else(damaged)?;
        if read_at(file, 0, MAGIC.len())? != MAGIC {
            return Err(damaged());
        }
        codec::decompress(&read_at(file, start, length as usize)?).and_then(Self::parse).ok_or_else(damaged)
    }

    fn parse(bytes: Vec<u8>) -> Option<Self> {
        let [symbols, times, chunk_sizes, entries] = items(&bytes, 0..bytes.len())?.try_into().ok()?;
        let text_bytes = symbols.len();
        let symbols = items(&bytes, symbols)?.into_iter().map(|at| Some(str::from_utf8(&bytes[at]).ok()?.into()));
        let symbols: Vec<Box<str>> = symbols.collect::<Option<_>>()?;
        let times = items(&bytes, times)?;
        let mut sizes = Bytes(&bytes[chunk_sizes]);
        let mut unread = Bytes(&bytes[entries.clone()]);
        let mut entry = Vec::new();
        let mut offset = MAGIC.len() as u64;
        let mut chunks = Vec::new();
        while !unread.0.is_empty() {
            let series = sizes.size()?;
            let frame_sizes = [sizes.size()?, sizes.size()?];
            let start = entries.end - unread.0.len();
            let previous = entry.clone();
            let mut metrics = Vec::new();
            for _ in 0..series {
                next_entry(&mut unread, &mut entry)?;
                let metric = usize::try_from(entry[2]).ok().filter(|&metric| metric < symbols.len())?;
                metrics.extend((metrics.last() != Some(&metric)).then_some(metric));
            }
            chunks.push(Chunk { offset, frame_sizes, entries: start..entries.end - unread.0.len(), previous, metrics });
            offset = frame_sizes.iter().try_fold(offset, |at, &size| at.checked_add(size as u64))?;
        }
        let of_chunk = |chunk: &Chunk| size_of::<Chunk>() + 8 * (chunk.previous.len() + chunk.metrics.len());
        let of_chunks: usize = chunks.iter().map(of_chunk).sum();
        let memory = bytes.len() + text_bytes + 40 * symbols.len() + size_of_val(times.as_slice()) + of_chunks;
        Some(Self { bytes, symbols, times, chunks, memory })
    }

    fn symbol(&self, number: i64) -> Option<&str> {
        Some(self.symbols.get(usize::try_from(number).ok()?)?)
    }

    fn time_column(&self, number: i64) -> Option<Bytes<'_>> {
        Some(Bytes(&self.bytes[self.times.get(usize::try_from(number).ok()?)?.clone()]))
    }
}

/// Reads the tracks of a block in the order of their keys. It holds one chunk at a time.
#[derive(Debug)]
pub(super) struct Reader {
    file: File,
    index: Arc<Index>,
    /// The number of the chunk after the current one.
    next_chunk: usize,
    /// The unread entries of the current chunk.
    entries: Range<usize>,
    /// The current entry: resolution, column of times, and symbols.
    entry: Vec<i64>,
    /// The lengths of the unwanted series between the last decoded series and the current one.
    skipped: Vec<usize>,
    /// The decompressed streams and the number of unread bytes in each, once a series is wanted.
    streams: Option<([Vec<u8>; 2], [usize; 2])>,
    /// The column of times that was decoded last, with its number. Most series share one.
    times: (Option<i64>, Vec<Millis>),
    /// The bytes read and values decoded since the last call of [`Self::take_work`].
    work: usize,
}

impl Reader {
    pub(super) fn new(file: File, index: Arc<Index>) -> Self {
        Self {
            file,
            work: index.bytes.len(),
            index,
            next_chunk: 0,
            entries: 0..0,
            entry: Vec::new(),
            skipped: Vec::new(),
            streams: None,
            times: (None, Vec::new()),
        }
    }

    /// Returns the next wanted track, or `None` at the end of the block.
    pub(super) fn next(&mut self, wanted: Filter<'_>) -> io::Result<Option<Track>> {
        let index = Arc::clone(&self.index);
        let mut parts = Vec::new();
        let mut unwanted_metric = None;
        while !self.entries.is_empty() || self.enter_chunk(wanted) {
            let mut unread = Bytes(&index.bytes[self.entries.clone()]);
            next_entry(&mut unread, &mut self.entry).ok_or_else(damaged)?;
            self.entries.start = self.entries.end - unread.0.len();
            let metric = self.entry[2];
            if unwanted_metric != Some(metric) && (wanted.metric)(index.symbol(metric).ok_or_else(damaged)?) {
                parts.clear();
                for &number in &self.entry[2..] {
                    parts.push(index.symbol(number).ok_or_else(damaged)?);
                }
                if (wanted.series)(&parts) {
                    return self.track(Key::from_parts(&parts), wanted.needs_values).map(Some);
                }
            } else {
                unwanted_metric = Some(metric);
            }
            let count = index.time_column(self.entry[1]).and_then(|mut column| column.size());
            self.skipped.push(count.ok_or_else(damaged)?);
        }
        Ok(None)
    }

    /// Returns the memory that the reader holds.
    pub(super) fn memory(&self) -> usize {
        self.index.memory + self.streams.as_ref().map_or(0, |([tokens, low_bits], _)| tokens.len() + low_bits.len())
    }

    /// Returns the number of bytes read and values decoded since the last call.
    pub(super) fn take_work(&mut self) -> usize {
        std::mem::take(&mut self.work)
    }

    /// Moves to the next chunk that has a wanted metric. Returns false if there is none.
    fn enter_chunk(&mut self, wanted: Filter<'_>) -> bool {
        while let Some(chunk) = self.index.chunks.get(self.next_chunk) {
            self.next_chunk += 1;
            if chunk.metrics.iter().any(|&metric| (wanted.metric)(&self.index.symbols[metric])) {
                self.entries = chunk.entries.clone();
                self.entry.clone_from(&chunk.previous);
                self.skipped.clear();
                self.streams = None;
                return true;
            }
        }
        false
    }

    fn track(&mut self, key: Key, needs_values: bool) -> io::Result<Track> {
        let resolution = Some(self.entry[0]).filter(|resolution| (1..END_OF_TIME).contains(resolution));
        let resolution = resolution.ok_or_else(damaged)?;
        let column = self.entry[1];
        if self.times.0 != Some(column) {
            self.times = (Some(column), self.index.time_column(column).and_then(decode_times).ok_or_else(damaged)?);
            self.work += self.times.1.len();
        }
        let samples = if needs_values {
            self.load_chunk()?;
            self.decode().ok_or_else(damaged)?
        } else {
            let times = &self.times.1;
            times.first().into_iter().chain(times[1..].last()).map(|&time| Sample::new(time, 0.0)).collect()
        };
        Ok(Track { key, resolution, samples })
    }

    fn load_chunk(&mut self) -> io::Result<()> {
        if self.streams.is_none() {
            let Chunk { offset, frame_sizes: [first, second], .. } = self.index.chunks[self.next_chunk - 1];
            let bytes = read_at(&self.file, offset, first.saturating_add(second))?;
            let [tokens, low_bits] = [&bytes[..first], &bytes[first..]].map(codec::decompress);
            let streams = [tokens.ok_or_else(damaged)?, low_bits.ok_or_else(damaged)?];
            let unread = [streams[0].len(), streams[1].len()];
            self.streams = Some((streams, unread));
            self.work += bytes.len();
        }
        Ok(())
    }

    fn decode(&mut self) -> Option<Vec<Sample>> {
        let (streams, unread) = self.streams.as_mut()?;
        let [tokens, low_bits] = [0, 1].map(|at| Bytes(&streams[at][streams[at].len() - unread[at]..]));
        let mut decoder = Decoder { tokens, low_bits };
        for count in self.skipped.drain(..) {
            decoder.skip_floats(count)?;
            if decoder.tokens.byte()? == 1 {
                decoder.skip_floats(count)?;
            }
        }
        let times = &self.times.1;
        let values = decoder.floats(times.len())?;
        let peaks = if decoder.tokens.byte()? == 1 { Some(decoder.floats(times.len())?) } else { None };
        *unread = [decoder.tokens.0.len(), decoder.low_bits.0.len()];
        self.work += times.len();
        let columns = times.iter().zip(&values).zip(peaks.as_ref().unwrap_or(&values));
        Some(columns.map(|((&time, &value), &peak)| Sample { time, value, peak }).collect())
    }
}

/// Replaces `entry` by the entry that follows it.
fn next_entry(unread: &mut Bytes<'_>, entry: &mut Vec<i64>) -> Option<()> {
    let count = unread.size().filter(|count| (3..=unread.0.len()).contains(count))?;
    entry.resize(count, 0);
    for number in entry {
        *number = number.checked_add(unread.signed()?)?;
    }
    Some(())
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
