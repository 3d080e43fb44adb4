//! The files of the log archive.
//!
//! A segment holds a part of one log file, byte for byte, as zstd frames. The header, a word filter
//! before each frame and the index are skippable frames, so `zstd -dc` restores the log. The file's
//! name has everything that a search needs to skip it.

use super::block::{self, BLOCK_BYTES_MAX};
use super::origin::Origin;
use super::{readable, words};
use kernel::file::absent;
use kernel::file::{Draft, Unsynced, sync_folder};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use text::time::Nanos;

/// The content of the first skippable frame. It ends with the version of the format.
const HEADER: &[u8] = b"shoal log archive 1";
/// The magic number of a skippable frame (RFC 8878, section 3.1.2).
const SKIPPABLE: u32 = 0x184D_2A50;
/// The name of a segment until its real name is known. It counts as the name of a draft.
const UNNAMED: &str = ".new-segment";
const EXTENSION: &str = ".zst";
/// Level 1 is the fastest of zstd's ordinary levels, and logs gain little from higher ones.
const LEVEL: i32 = 1;
/// The budget deletes whole segments, so they are small: about 3 MB after compression.
const FRAMES_MAX: usize = 16;
/// Limits for sizes that are read from a file, which may be damaged.
const INDEX_BYTES_MAX: u32 = 64 << 10;
const PACKED_BYTES_MAX: usize = 2 * BLOCK_BYTES_MAX;

/// Identifies a log file wherever it is moved: the time of its first record, and its inode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FileId {
    pub(super) first: Nanos,
    pub(super) inode: u64,
}

/// A file of the archive, as its name describes it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Segment {
    /// The ID of the container.
    pub(super) container: String,
    /// Orders the archived log files of a container as they were written.
    pub(super) sequence: u64,
    /// The offsets in the log file at which the segment begins and ends.
    pub(super) start: u64,
    pub(super) end: u64,
    pub(super) file: FileId,
    /// The earliest and the latest time of its lines.
    pub(super) oldest: Nanos,
    pub(super) newest: Nanos,
    /// See [`Origin::owner`].
    pub(super) owner: u64,
}

/// The last skippable frame: this value as JSON, followed by its length in four bytes.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Index {
    pub(super) origin: Origin,
    pub(super) frames: Vec<Frame>,
}

/// One compressed block.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Frame {
    /// The offset of the block in the log file.
    pub(super) start: u64,
    pub(super) oldest: Nanos,
    pub(super) newest: Nanos,
    /// The offset of the word filter in the segment. The compressed block follows it.
    at: u64,
    filter_bytes: usize,
    packed_bytes: usize,
}

/// Returns the segments in `folder`, ordered by container and then as they were written.
pub(super) fn list(folder: &Path) -> io::Result<Vec<Segment>> {
    let Some(entries) = absent(fs::read_dir(folder))? else { return Ok(Vec::new()) };
    let mut segments: Vec<_> =
        entries.flatten().filter_map(|entry| Segment::parse(entry.file_name().to_str()?)).collect();
    segments.sort();
    Ok(segments)
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is damaged, or a newer version of shoal wrote it")
}

fn skippable(content: &[u8]) -> io::Result<Vec<u8>> {
    Ok([&SKIPPABLE.to_le_bytes(), &length(content)?, content].concat())
}

fn length(content: &[u8]) -> io::Result<[u8; 4]> {
    u32::try_from(content.len()).map(u32::to_le_bytes).map_err(io::Error::other)
}

fn read(file: &File, at: u64, bytes: usize) -> io::Result<Vec<u8>> {
    let mut content = vec![0; bytes];
    file.read_exact_at(&mut content, at).map(|()| content)
}

impl Segment {
    fn parse(name: &str) -> Option<Self> {
        let (container, numbers) = name.strip_suffix(EXTENSION)?.split_once('-')?;
        let numbers: Vec<u64> =
            numbers.split('-').map(|part| u64::from_str_radix(part, 16).ok()).collect::<Option<_>>()?;
        let [sequence, start, end, first, inode, oldest, newest, owner] = numbers[..] else { return None };
        let file = FileId { first, inode };
        Some(Self { container: container.to_owned(), sequence, start, end, file, oldest, newest, owner })
    }

    pub(super) fn path(&self, folder: &Path) -> PathBuf {
        folder.join(self.name())
    }

    fn name(&self) -> String {
        let Self { container, sequence, start, end, file: FileId { first, inode }, oldest, newest, owner } = self;
        let numbers = format!("{sequence:x}-{start:x}-{end:x}-{first:x}-{inode:x}-{oldest:x}-{newest:x}-{owner:x}");
        format!("{container}-{numbers}{EXTENSION}")
    }
}

impl Index {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let header = skippable(HEADER)?;
        let end = file.metadata()?.len().checked_sub(4).ok_or_else(damaged)?;
        let mut bytes = [0; 4];
        file.read_exact_at(&mut bytes, end)?;
        let bytes = u32::from_le_bytes(bytes);
        let start = end.checked_sub(bytes.into()).filter(|_| bytes <= INDEX_BYTES_MAX).ok_or_else(damaged)?;
        let index: Self = serde_json::from_slice(&read(file, start, bytes as usize)?).map_err(|_| damaged())?;
        let is_sound = |frame: &Frame| {
            frame.at < start && frame.filter_bytes <= words::BYTES_MAX && frame.packed_bytes <= PACKED_BYTES_MAX
        };
        if read(file, 0, header.len())? == header && index.frames.iter().all(is_sound) {
            Ok(index)
        } else {
            Err(damaged())
        }
    }
}

impl Frame {
    pub(super) fn filter(&self, file: &File) -> io::Result<Vec<u8>> {
        read(file, self.at, self.filter_bytes)
    }

    /// Decompresses the block into `buffer`, and returns its length.
    pub(super) fn unpack(&self, file: &File, buffer: &mut [u8]) -> io::Result<usize> {
        zstd::bulk::decompress_to_buffer(&read(file, self.at + self.filter_bytes as u64, self.packed_bytes)?, buffer)
    }
}

/// Compresses the log file `raw`, from the end of the segment `previous` towards the offset `end`,
/// into the next segment. The segment gets its name only when it is complete and on the disk.
pub(super) fn write(folder: &Path, origin: &Origin, raw: &File, previous: &Segment, end: u64) -> io::Result<Segment> {
    let mut segment = Segment { start: previous.end, oldest: Nanos::MAX, newest: 0, ..previous.clone() };
    let unnamed = folder.join(UNNAMED);
    let mut draft = Draft::private(&unnamed)?;
    let mut compressor = zstd::bulk::Compressor::new(LEVEL)?;
    compressor.include_checksum(true)?;
    draft.file.write_all(&skippable(HEADER)?)?;
    let mut frames = Vec::new();
    while segment.end < end && frames.len() < FRAMES_MAX {
        let rest = usize::try_from(end - segment.end).unwrap_or(usize::MAX);
        let mut bytes = read(raw, segment.end, rest.min(BLOCK_BYTES_MAX))?;
        if rest > BLOCK_BYTES_MAX {
            bytes.truncate(block::forced_cut(&bytes));
        }
        let (filter, oldest, newest) = summarize(&bytes);
        let packed = compressor.compress(&bytes)?;
        draft.file.write_all(&skippable(&filter)?)?;
        let at = draft.file.metadata()?.len() - filter.len() as u64;
        draft.file.write_all(&packed)?;
        let filter_bytes = filter.len();
        let packed_bytes = packed.len();
        frames.push(Frame { start: segment.end, oldest, newest, at, filter_bytes, packed_bytes });
        (segment.oldest, segment.newest) = (segment.oldest.min(oldest), segment.newest.max(newest));
        segment.end += bytes.len() as u64;
    }
    let index = serde_json::to_vec(&Index { origin: origin.clone(), frames })?;
    draft.file.write_all(&skippable(&[&index[..], &length(&index)?].concat())?)?;
    draft.place_unsynced(Unsynced::FolderFollows)?;
    fs::rename(unnamed, segment.path(folder))?;
    sync_folder(folder).map(|()| segment)
}

/// Returns the word filter of a block, and the earliest and the latest time of its lines.
fn summarize(bytes: &[u8]) -> (Vec<u8>, Nanos, Nanos) {
    let mut filter = words::empty(bytes.len());
    let mut oldest = Nanos::MAX;
    let mut newest = 0;
    let _ = block::scan(bytes, None, &mut |_, entry| {
        let text = readable::visible(&entry.text);
        // The rest of the line may have any word.
        if block::is_unfinished(entry) {
            filter.fill(u8::MAX);
        }
        words::insert(&mut filter, &text);
        words::insert(&mut filter, &readable::unescaped(&text).unwrap_or_default());
        (oldest, newest) = (oldest.min(entry.time), newest.max(entry.time));
        ControlFlow::Continue(())
    });
    (filter, oldest, newest)
}
