//! Hashes and copies the bytes of a file, without reading or filling its holes.
//!
//! Both take the size from the caller. A log that grows during the build is therefore copied as it
//! was when it was listed.

use super::entry::{Entry, Hash, Stamp};
use super::error::{changed, proceed};
use super::view::View;
use crate::progress::Cancel;
use rustix::fs::SeekFrom;
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

/// The unit of hashing. It is part of the definition of the hash.
const BLOCK_BYTES: u64 = 64 << 10;
/// The most bytes that are copied between two checks for cancellation.
const COPY_BYTES: u64 = 4 << 20;

/// Hashes the first `size` bytes. Blocks of zeros enter only by their position, so the result does
/// not depend on which of them are holes.
pub(super) fn hash(file: &File, size: u64, cancel: &Cancel) -> io::Result<Hash> {
    static ZEROS: [u8; length(BLOCK_BYTES)] = [0; length(BLOCK_BYTES)];
    let mut hasher = blake3::Hasher::new();
    let mut positions = blake3::Hasher::new();
    let mut buffer = vec![0; length(size.min(BLOCK_BYTES))];
    let mut at = 0;
    while at < size {
        proceed(cancel)?;
        let block = &mut buffer[..length((size - at).min(BLOCK_BYTES))];
        read(file, block, at)?;
        let is_zero = *block == ZEROS[..block.len()];
        if !is_zero {
            hasher.update(block);
            positions.update(&at.to_le_bytes());
        }
        at += block.len() as u64;
        if is_zero && at < size {
            at = next_data(file, at, size)?.map_or(size, |data| data - data % BLOCK_BYTES);
        }
    }
    Ok(positions.update(&size.to_le_bytes()).update(hasher.finalize().as_bytes()).finalize().into())
}

/// Copies the bytes of `entry` into the empty file `to`, which must be readable too. Fails if they
/// are not the bytes that were hashed.
pub(super) fn copy(view: &View, entry: &Entry, to: &File, cancel: &Cancel) -> io::Result<()> {
    let from = view.open_file(entry)?;
    let size = entry.stamp.size;
    if size <= BLOCK_BYTES {
        copy_range(&from, to, 0..size, cancel)?;
    } else {
        to.set_len(size)?;
        let mut at = 0;
        while let Some(start) = next_data(&from, at, size)? {
            at = rustix::fs::seek(&from, SeekFrom::Hole(start)).unwrap_or(size).clamp(start + 1, size);
            copy_range(&from, to, start..at, cancel)?;
        }
    }
    match entry.content {
        Some(content) if !is_unchanged(&from, entry)? && hash(to, size, cancel)? != content.hash => Err(changed()),
        _ => Ok(()),
    }
}

/// Returns true if the stamp of `file` proves that it still has the bytes that were hashed.
pub(super) fn is_unchanged(file: &File, entry: &Entry) -> io::Result<bool> {
    let Some(content) = entry.content else { return Ok(true) };
    Ok(content.is_settled && Stamp::of(&rustix::fs::fstat(file)?) == entry.stamp)
}

/// Returns the first offset from `at` on that is below `size` and not in a hole.
fn next_data(file: &File, at: u64, size: u64) -> io::Result<Option<u64>> {
    let data = match rustix::fs::seek(file, SeekFrom::Data(at)) {
        Ok(data) => data.max(at),
        Err(Errno::NXIO) => size,
        Err(Errno::INVAL | Errno::NOTSUP) => at,
        Err(error) => return Err(error.into()),
    };
    Ok((data < size).then_some(data))
}

/// Copies inside the kernel, which shares the blocks on a file system that has reflinks.
fn copy_range(from: &File, to: &File, range: std::ops::Range<u64>, cancel: &Cancel) -> io::Result<()> {
    let mut at = range.start;
    while at < range.end {
        proceed(cancel)?;
        let count = length((range.end - at).min(COPY_BYTES));
        let mut from_at = at;
        let mut to_at = at;
        at += match rustix::fs::copy_file_range(from, Some(&mut from_at), to, Some(&mut to_at), count) {
            Ok(0) | Err(Errno::XDEV | Errno::INVAL | Errno::NOSYS | Errno::NOTSUP | Errno::PERM | Errno::INTR) => {
                let mut buffer = vec![0; count.min(length(BLOCK_BYTES))];
                read(from, &mut buffer, at)?;
                to.write_all_at(&buffer, at)?;
                buffer.len()
            }
            copied => copied?,
        } as u64;
    }
    Ok(())
}

fn read(file: &File, buffer: &mut [u8], at: u64) -> io::Result<()> {
    file.read_exact_at(buffer, at)
        .map_err(|error| if error.kind() == io::ErrorKind::UnexpectedEof { changed() } else { error })
}

#[expect(clippy::cast_possible_truncation, reason = "callers pass at most COPY_BYTES")]
const fn length(bytes: u64) -> usize {
    bytes as usize
}
