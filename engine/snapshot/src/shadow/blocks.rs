//! The blocks of a file, and their checksums.

use crate::next_data;
use rustix::fs::FallocateFlags;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The unit of comparing and sending. Smaller blocks would need more memory for their checksums.
pub(super) const BLOCK_BYTES: u64 = 64 << 10;
pub(super) const SUM_BYTES: usize = 16;
/// A stored or sent checksum is preceded by the index of its block.
pub(super) const RECORD_BYTES: usize = 8 + SUM_BYTES;

/// The start of a block's BLAKE3 hash.
pub(super) type Sum = [u8; SUM_BYTES];
/// The checksums of a file's blocks by index. A hole has none.
pub(super) type Sums = BTreeMap<u64, Sum>;

pub(super) fn sum(data: &[u8]) -> Sum {
    *blake3::hash(data).as_bytes().first_chunk().expect("a hash is longer")
}

/// Returns false for a file of one block, which is always sent whole.
pub(super) fn is_large(size: u64) -> bool {
    size > BLOCK_BYTES
}

pub(super) fn count(size: u64) -> u64 {
    size.div_ceil(BLOCK_BYTES)
}

/// Returns the length of a block in a file of `size` bytes, or 0 if it is beyond the end.
pub(super) fn length(index: u64, size: u64) -> usize {
    usize::try_from(size.saturating_sub(index.saturating_mul(BLOCK_BYTES)).min(BLOCK_BYTES)).unwrap_or(0)
}

pub(super) fn encode(sums: &Sums) -> Vec<u8> {
    sums.iter().flat_map(|(index, sum)| index.to_be_bytes().into_iter().chain(*sum)).collect()
}

pub(super) fn decode(bytes: &[u8]) -> Sums {
    let parse = |record: &[u8]| Some((u64::from_be_bytes(*record.first_chunk()?), *record.last_chunk()?));
    bytes.chunks_exact(RECORD_BYTES).filter_map(parse).collect()
}

/// Reads the blocks of a file that are not holes.
pub(super) struct Reader<'a> {
    file: &'a File,
    size: u64,
    next: u64,
    /// The end of the current range of data.
    data_end: u64,
    buffer: Vec<u8>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(file: &'a File, size: u64) -> Self {
        Self { file, size, next: 0, data_end: 0, buffer: Vec::new() }
    }

    pub(super) fn next(&mut self) -> io::Result<Option<(u64, &[u8])>> {
        if self.next * BLOCK_BYTES >= self.data_end {
            let Some(data) = next_data(self.file, self.next * BLOCK_BYTES)? else { return Ok(None) };
            (self.next, self.data_end) = (data.start / BLOCK_BYTES, data.end);
        }
        let index = self.next;
        self.next += 1;
        self.buffer.resize(length(index, self.size), 0);
        match self.file.read_exact_at(&mut self.buffer, index * BLOCK_BYTES) {
            // The file has shrunk, so its stamp has changed too.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| (!self.buffer.is_empty()).then_some((index, self.buffer.as_slice()))),
        }
    }
}

/// Makes a block a hole, or fills it with zeros if the file system has no holes.
pub(super) fn clear(file: &File, index: u64, size: u64) -> io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(file, flags, index * BLOCK_BYTES, BLOCK_BYTES)
        .or_else(|_| file.write_all_at(&vec![0; length(index, size)], index * BLOCK_BYTES))
}
