//! Compresses a stream in independent blocks on several threads.
//!
//! The block size is fixed, so the output does not depend on the number of threads. Gzip output is
//! a single member whose blocks end with a sync flush. Zstd output has one frame for each block.
//!
//! A [delta](crate::deltas) repeats this compression. After a change of the output, the deltas
//! between an old and a new build fail, and those blobs travel whole.

use flate2::{Compress, Crc, FlushCompress};
use std::collections::VecDeque;
use std::io::{self, Read, Write};

/// Size of the uncompressed blocks. Zstd's window at [`ZSTD_LEVEL`] is as large.
const BLOCK_BYTES: usize = 2 << 20;
/// Maximum number of blocks in work. One SHA-256 cannot feed more, and each takes about 5 MB.
const THREADS_MAX: usize = 8;
const GZIP_LEVEL: u8 = 4;
const GZIP_LEVEL_MAX: u8 = 9;
const ZSTD_LEVEL: u8 = 3;
/// A gzip header without name or time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// An empty deflate block that is marked as the last.
const DEFLATE_END: [u8; 2] = [3, 0];

/// Writes `input` to `out` as gzip.
pub(crate) fn gzip(input: &mut dyn Read, out: &mut dyn Write, level: Option<u8>) -> io::Result<()> {
    let level = flate2::Compression::new(level.unwrap_or(GZIP_LEVEL).min(GZIP_LEVEL_MAX).into());
    let mut whole = Crc::new();
    out.write_all(&GZIP_HEADER)?;
    in_blocks(input, &|block| deflate(block, level), |(bytes, crc)| {
        whole.combine(&crc);
        out.write_all(&bytes)
    })?;
    out.write_all(&[&DEFLATE_END[..], &whole.sum().to_le_bytes(), &whole.amount().to_le_bytes()].concat())
}

/// Writes `input` to `out` as zstd.
pub(crate) fn zstd(input: &mut dyn Read, out: &mut dyn Write, level: Option<u8>) -> io::Result<()> {
    let level = level.unwrap_or(ZSTD_LEVEL).into();
    in_blocks(input, &|block| zstd::bulk::compress(block, level), |frame| out.write_all(&frame))
}

fn deflate(block: &[u8], level: flate2::Compression) -> io::Result<(Vec<u8>, Crc)> {
    let mut crc = Crc::new();
    crc.update(block);
    // Deflate expands no input by more than an eighth, so one call suffices.
    let mut bytes = Vec::with_capacity(block.len() + block.len() / 4 + 1024);
    let mut state = Compress::new(level, false);
    state.compress_vec(block, &mut bytes, FlushCompress::Sync).map_err(io::Error::other)?;
    if state.total_in() != block.len() as u64 || bytes.len() == bytes.capacity() {
        return Err(io::Error::other("a compressed block exceeds its buffer"));
    }
    Ok((bytes, crc))
}

/// Runs `work` on each block of `input` in parallel, and passes the results to `emit` in order.
fn in_blocks<T: Send>(
    input: &mut dyn Read,
    work: &(dyn Fn(&[u8]) -> io::Result<T> + Sync),
    mut emit: impl FnMut(T) -> io::Result<()>,
) -> io::Result<()> {
    // One more than there are cores, so that none idles while the oldest block is awaited.
    let threads = std::thread::available_parallelism().map_or(1, |cores| cores.get() + 1).min(THREADS_MAX);
    std::thread::scope(|scope| {
        let mut running = VecDeque::new();
        let mut is_first = true;
        loop {
            let mut block = Vec::with_capacity(BLOCK_BYTES);
            let is_end = input.take(BLOCK_BYTES as u64).read_to_end(&mut block)? < BLOCK_BYTES;
            if std::mem::take(&mut is_first) || !block.is_empty() {
                running.push_back(std::thread::Builder::new().spawn_scoped(scope, move || work(&block))?);
            }
            while (is_end || running.len() >= threads)
                && let Some(oldest) = running.pop_front()
            {
                emit(oldest.join().map_err(|_| io::Error::other("a compressing thread panicked"))??)?;
            }
            if is_end {
                return Ok(());
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_any_length_round_trip() {
        let text: Vec<u8> = b"a line of text\n".repeat(2 * BLOCK_BYTES / 15 + 100);
        for length in [0, 1, BLOCK_BYTES, text.len()] {
            let input = &text[..length];
            let mut packed = Vec::new();
            let mut plain = Vec::new();
            gzip(&mut &*input, &mut packed, (length == BLOCK_BYTES).then_some(0)).unwrap();
            // This decoder reads a single member only, and checks the CRC and the length.
            flate2::read::GzDecoder::new(packed.as_slice()).read_to_end(&mut plain).unwrap();
            assert!(plain == input, "gzip of {length} bytes");
            packed.clear();
            zstd(&mut &*input, &mut packed, None).unwrap();
            assert!(::zstd::decode_all(packed.as_slice()).unwrap() == input, "zstd of {length} bytes");
        }
    }
}
