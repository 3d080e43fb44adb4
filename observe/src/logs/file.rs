//! Reads one file of a container's log in blocks, whether it is plain or archived.
//!
//! No file stays open between two blocks, so a search of thousands of logs needs one descriptor.
//! A read fails with `NotFound` if the file was renamed or archived since it was described.

use super::block::{self, BLOCK_BYTES_MAX};
use super::need::Need;
use super::segment::{FileId, Index, Segment};
use super::{trace, words};
use kernel::file::absent;
use std::fs::File;
use std::io::{self, Seek};
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use text::time::Nanos;

/// The sizes that are tried to find the first and the last record. The second holds any record.
const PEEK_BYTES: [usize; 2] = [2 << 10, 256 << 10];
/// The size of the first block that is read from the end of a file. It is small because most
/// searches want only the last lines.
pub(super) const BLOCK_BYTES_MIN: usize = 128 << 10;
/// The size of the look at the records before a block. It holds [`trace::NEAR`] ordinary ones.
const GLANCE_BYTES: usize = 16 << 10;
/// An unfinished long line at the end of a log stays hidden until the log is this old.
const LINE_WAIT: Duration = Duration::from_secs(1);

/// One file of a container's log, as it was when it was described.
#[derive(Debug, Clone)]
pub(super) struct LogFile {
    pub(super) id: FileId,
    /// The offset behind the last line.
    pub(super) end: u64,
    /// No line of the file has a later time.
    pub(super) newest: Nanos,
    pub(super) place: Place,
}

#[derive(Debug, Clone)]
pub(super) enum Place {
    /// `is_sorted` is false if the clock may have been set back while the file was written.
    Plain { path: PathBuf, is_sorted: bool },
    /// The segments are in order. The budget may have deleted the first ones.
    Archived { folder: PathBuf, segments: Vec<Segment> },
}

/// Records that can be searched by themselves.
pub(super) struct Block {
    /// The offset of `bytes` in the log file.
    pub(super) start: u64,
    /// The records' place in the buffer. It is empty if none of them can match.
    pub(super) bytes: Range<usize>,
    /// No line before `start` has a later time.
    pub(super) newest_before: Nanos,
}

/// The lines that a search wants. Archived frames without such lines are not decompressed.
pub(super) struct Wanted<'a> {
    pub(super) since: Nanos,
    pub(super) until: Nanos,
    pub(super) need: &'a Need,
}

/// Returns a buffer that holds any block.
pub(super) fn buffer() -> Vec<u8> {
    vec![0; BLOCK_BYTES_MAX]
}

/// Reads a range of at most the buffer's size.
fn read<'a>(file: &File, range: Range<u64>, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
    let length = distance(range.start, range.end).min(buffer.len());
    file.read_exact_at(&mut buffer[..length], range.start)?;
    Ok(&buffer[..length])
}

fn distance(from: u64, to: u64) -> usize {
    usize::try_from(to.saturating_sub(from)).unwrap_or(usize::MAX)
}

/// Returns the sizes to try for a block: `size`, then twice as much, up to the maximum.
fn sizes(size: usize) -> impl Iterator<Item = usize> {
    std::iter::successors(Some(size), |size| (*size < BLOCK_BYTES_MAX).then(|| (size * 2).min(BLOCK_BYTES_MAX)))
}

/// Reads a block of about `size` bytes that ends at `end`, and returns its offset in the file and
/// its place in the buffer.
fn plain_before(file: &File, end: u64, size: usize, buffer: &mut [u8]) -> io::Result<(u64, Range<usize>)> {
    let mut found = 0..0;
    for size in sizes(size) {
        let start = end.saturating_sub(size as u64);
        let bytes = read(file, start..end, buffer)?;
        let cut = if start == 0 { Some(0) } else { block::first_cut(bytes) };
        found = cut.or_else(|| block::first_record(bytes)).unwrap_or(0)..bytes.len();
        if cut.is_some() {
            break;
        }
    }
    Ok((end - found.len() as u64, found))
}

impl LogFile {
    /// Describes a plain file. Returns `None` if it does not exist or has no record yet.
    pub(super) fn plain(path: &Path, is_sorted: bool, buffer: &mut [u8]) -> io::Result<Option<Self>> {
        let Some(file) = absent(File::open(path))? else { return Ok(None) };
        let metadata = file.metadata()?;
        let size = metadata.len();
        let mut first = None;
        let mut last = None;
        for bytes in PEEK_BYTES.map(|bytes| size.min(bytes as u64)) {
            if first.is_none() {
                first = block::first_time(block::records(read(&file, 0..bytes, buffer)?));
            }
            if last.is_none() {
                let tail = read(&file, size - bytes..size, buffer)?;
                let whole = &tail[if bytes == size { 0 } else { block::first_record(tail).unwrap_or(tail.len()) }..];
                let end = size - bytes + block::last_record_end(tail) as u64;
                last = block::first_time(block::records(whole).rev()).map(|time| (time, end));
            }
        }
        if first.is_none() && size < PEEK_BYTES[1] as u64 {
            return Ok(None);
        }
        let (newest, end) = last.unwrap_or((Nanos::MAX, size));
        let id = FileId { first: first.unwrap_or(0), inode: metadata.ino() };
        let place = Place::Plain { path: path.to_owned(), is_sorted };
        Ok(Some(Self { id, end, newest: if is_sorted { newest } else { Nanos::MAX }, place }))
    }

    /// Describes the segments of one file.
    pub(super) fn archived(folder: &Path, segments: &[Segment]) -> Option<Self> {
        let last = segments.last()?;
        let newest = segments.iter().map(|segment| segment.newest).max()?;
        let place = Place::Archived { folder: folder.to_owned(), segments: segments.to_vec() };
        Some(Self { id: last.file, end: last.end, newest, place })
    }

    /// Moves the end before a long line that the container is still writing.
    pub(super) fn settle(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        let Place::Plain { path, .. } = &self.place else { return Ok(()) };
        let file = self.open(path)?;
        if file.metadata()?.modified()?.elapsed().is_ok_and(|age| age < LINE_WAIT) {
            let (start, bytes) = plain_before(&file, self.end, BLOCK_BYTES_MIN, buffer)?;
            self.end = start + block::last_cut(&buffer[bytes]) as u64;
        }
        Ok(())
    }

    /// Returns true if a short read shows that no trace reaches across the offset `end`.
    pub(super) fn has_no_anchor_before(&self, end: u64) -> bool {
        let Place::Plain { path, .. } = &self.place else { return false };
        let mut buffer = [0; GLANCE_BYTES];
        let range = end.saturating_sub(GLANCE_BYTES as u64)..end;
        let Ok(bytes) = self.open(path).and_then(|file| read(&file, range, &mut buffer)) else { return false };
        block::records(bytes).rev().take_while(|record| !trace::is_anchor_record(record)).nth(trace::NEAR).is_some()
    }

    /// Opens the plain file, unless rotation has given its name to another one.
    fn open(&self, path: &Path) -> io::Result<File> {
        let file = File::open(path)?;
        let mut buffer = [0; PEEK_BYTES[0]];
        let length = file.read_at(&mut buffer, 0)?;
        // A new file may reuse the inode of a deleted one.
        let is_other = block::first_time(block::records(&buffer[..length])).is_some_and(|time| time != self.id.first);
        let metadata = file.metadata()?;
        let is_same = metadata.ino() == self.id.inode && metadata.len() >= self.end && !is_other;
        if is_same { Ok(file) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    /// Returns an offset behind which all lines are later than `until`.
    pub(super) fn end_until(&self, until: Nanos) -> io::Result<u64> {
        match &self.place {
            Place::Plain { is_sorted: true, .. } if self.id.first > until => Ok(0),
            Place::Plain { path, is_sorted: true } if self.newest > until => {
                let mut file = self.open(path)?;
                engine::host::log::skip_before(&mut file, engine::log::decode, until + 1)?;
                // The bisection ends a little early, and the last line may be long.
                Ok(self.end.min(file.stream_position()? + BLOCK_BYTES_MAX as u64))
            }
            _ => Ok(self.end),
        }
    }

    /// Reads a block of about `size` bytes that ends at `end`.
    pub(super) fn read_before(
        &self,
        end: u64,
        size: usize,
        wanted: &Wanted<'_>,
        buffer: &mut [u8],
    ) -> io::Result<Block> {
        match &self.place {
            Place::Plain { path, is_sorted } => {
                let (start, bytes) = plain_before(&self.open(path)?, end, size, buffer)?;
                let first = block::first_time(block::records(&buffer[bytes.clone()])).filter(|_| *is_sorted);
                Ok(Block { start, bytes, newest_before: first.unwrap_or(self.newest) })
            }
            Place::Archived { folder, segments } => archived_before(folder, segments, end, wanted, buffer),
        }
    }

    /// Reads a block of about `size` bytes that begins at `start`, and returns its offset in the
    /// file and its place in the buffer. The offset is larger than `start` if the budget has
    /// deleted the bytes there.
    pub(super) fn read_from(&self, start: u64, size: usize, buffer: &mut [u8]) -> io::Result<(u64, Range<usize>)> {
        let (start, range) = match &self.place {
            Place::Plain { path, .. } => {
                let file = self.open(path)?;
                let mut length = 0;
                for size in sizes(size) {
                    let bytes = read(&file, start..self.end.min(start + size as u64), buffer)?;
                    length = cut(bytes, start + bytes.len() as u64 == self.end);
                    if length > 0 {
                        break;
                    }
                }
                (start, 0..length)
            }
            Place::Archived { folder, segments } => {
                let segment = segments.iter().find(|segment| segment.end > start).ok_or(io::ErrorKind::NotFound)?;
                let file = File::open(segment.path(folder))?;
                let start = start.max(segment.start);
                let frames = Index::read(&file)?.frames;
                let frame = frames.iter().rfind(|frame| frame.start <= start).ok_or(io::ErrorKind::InvalidData)?;
                let end = frame.unpack(&file, buffer)?;
                let from = distance(frame.start, start).min(end);
                let mut lengths = sizes(size).map(|size| cut(&buffer[from..end.min(from + size)], from + size >= end));
                (start, from..from + lengths.find(|length| *length > 0).unwrap_or(0))
            }
        };
        if range.is_empty() { Err(io::ErrorKind::InvalidData.into()) } else { Ok((start, range)) }
    }
}

/// Returns the length of the first block of `bytes`, or 0 if more bytes are needed.
fn cut(bytes: &[u8], is_last: bool) -> usize {
    match bytes.len() {
        length if is_last => length,
        BLOCK_BYTES_MAX => block::forced_cut(bytes),
        _ => block::last_cut(bytes),
    }
}

/// Reads the last frame before `end` that may have wanted lines, looking at one segment at most.
fn archived_before(
    folder: &Path,
    segments: &[Segment],
    end: u64,
    wanted: &Wanted<'_>,
    buffer: &mut [u8],
) -> io::Result<Block> {
    let overlaps = |oldest, newest| oldest <= wanted.until && newest >= wanted.since;
    let Some(at) = segments.iter().rposition(|segment| segment.start < end && overlaps(segment.oldest, segment.newest))
    else {
        return Ok(Block { start: 0, bytes: 0..0, newest_before: 0 });
    };
    let newest_before = segments[..at].iter().map(|segment| segment.newest).max().unwrap_or(0);
    let file = File::open(segments[at].path(folder))?;
    let mut frames = Index::read(&file)?.frames;
    frames.retain(|frame| frame.start < end && overlaps(frame.oldest, frame.newest));
    while let Some(frame) = frames.pop() {
        let filter = frame.filter(&file)?;
        if wanted.need.is_possible(&|text| words::may_contain(&filter, text)) {
            let length = frame.unpack(&file, buffer)?.min(distance(frame.start, end));
            let newest_before = frames.iter().map(|frame| frame.newest).fold(newest_before, Nanos::max);
            return Ok(Block { start: frame.start, bytes: 0..length, newest_before });
        }
    }
    Ok(Block { start: segments[at].start, bytes: 0..0, newest_before })
}
