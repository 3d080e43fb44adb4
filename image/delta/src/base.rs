//! Random access to the base, and a cache of its blocks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The distance between cached blocks. Blocks are small, because candidates for a match lie all
/// over the base, and most need only a few bytes.
const BLOCK: usize = 4096;
/// The number of cached blocks, which take 70 MiB.
const BLOCKS_MAX: u64 = 16 * 1024;
/// Each block repeats this many bytes of the next one, so that a short range is always one slice.
pub(crate) const OVERLAP: usize = 256;

/// Random access to the old bytes, which must not change during use.
pub trait Base {
    /// Returns the number of bytes.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes at `offset`, or fails if the base ends earlier.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

impl Base for Vec<u8> {
    fn size(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let bytes = usize::try_from(offset).ok().and_then(|start| self.get(start..)?.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

impl Base for File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

/// A direct-mapped cache of the base.
pub(crate) struct Cache<'a> {
    base: &'a dyn Base,
    size: u64,
    blocks: Vec<Block>,
}

#[derive(Default)]
struct Block {
    start: Option<u64>,
    bytes: Vec<u8>,
}

impl<'a> Cache<'a> {
    pub(crate) fn new(base: &'a dyn Base, size: u64) -> Self {
        Self { base, size, blocks: (0..BLOCKS_MAX).map(|_| Block::default()).collect() }
    }

    /// Returns the bytes from `offset` to the end of a block. These are more than `OVERLAP`, unless
    /// the base ends earlier.
    pub(crate) fn get(&mut self, offset: u64) -> io::Result<&[u8]> {
        if offset >= self.size {
            return Ok(&[]);
        }
        let number = offset / BLOCK as u64;
        let start = number * BLOCK as u64;
        let block = &mut self.blocks[clamp(number % BLOCKS_MAX, usize::MAX)];
        if block.start != Some(start) {
            block.start = None;
            block.bytes.resize(clamp(self.size - start, BLOCK + OVERLAP), 0);
            self.base.read_exact_at(&mut block.bytes, start)?;
            block.start = Some(start);
        }
        Ok(&block.bytes[clamp(offset - start, BLOCK)..])
    }
}

/// Returns the smaller of `value` and `limit`.
pub(crate) fn clamp(value: u64, limit: usize) -> usize {
    usize::try_from(value).map_or(limit, |value| value.min(limit))
}
