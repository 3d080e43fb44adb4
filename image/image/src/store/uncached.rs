//! Writes a large file without leaving it in the page cache.
//!
//! Most of a layer's tar is never read, and detached containers read it with direct I/O. Caching it
//! would claim a fresh page for every 4 KiB. With `RWF_DONTCACHE` (`pwritev2(2)`), the kernel frees
//! each page once it is on disk, and the next write reuses it. Unlike `O_DIRECT`, the flag needs no
//! alignment, and a write does not wait for its data to reach the disk.

use rustix::io::{ReadWriteFlags, pwritev2};
use std::fs::File;
use std::io::{self, IoSlice, Write};

/// Number of bytes at the start of a file that stay cached. Small layers thus start no disk I/O.
const CACHED_BYTES: u64 = 4 << 20;
const DONTCACHE: ReadWriteFlags = ReadWriteFlags::from_bits_retain(libc::RWF_DONTCACHE.cast_unsigned());
/// The offset that makes `pwritev2` use and advance the file's position.
const AT_POSITION: u64 = u64::MAX;

/// A sequential writer that keeps only the start of a file cached, where the kernel allows that.
#[derive(Debug)]
pub(crate) struct Uncached<'a> {
    file: &'a File,
    written: u64,
    is_refused: bool,
}

impl<'a> Uncached<'a> {
    pub(crate) fn new(file: &'a File) -> Self {
        Self { file, written: 0, is_refused: false }
    }

    fn write_once(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.written >= CACHED_BYTES && !self.is_refused {
            match pwritev2(self.file, &[IoSlice::new(bytes)], AT_POSITION, DONTCACHE) {
                Ok(count) => return Ok(count),
                // Older kernels and some file systems refuse the flag. The plain write below
                // reports any other error, such as a full disk.
                Err(_) => self.is_refused = true,
            }
        }
        self.file.write(bytes)
    }
}

impl Write for Uncached<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.write_once(bytes)?;
        self.written += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{MemfdFlags, memfd_create};
    use std::io::{Read, Seek};

    #[test]
    fn all_bytes_arrive_whether_or_not_the_file_system_takes_the_flag() {
        let bytes: Vec<u8> = (0..=250).cycle().take(usize::try_from(CACHED_BYTES).unwrap() + 1_000_000).collect();
        let in_memory = File::from(memfd_create("uncached", MemfdFlags::CLOEXEC).unwrap());
        for mut file in [tempfile::tempfile().unwrap(), in_memory] {
            let mut writer = Uncached::new(&file);
            bytes.chunks(100_003).for_each(|chunk| writer.write_all(chunk).unwrap());
            let mut read = Vec::new();
            file.rewind().and_then(|()| file.read_to_end(&mut read)).unwrap();
            assert!(read == bytes);
        }
    }
}
