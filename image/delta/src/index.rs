//! A hash table of bounded size that finds positions of the base by their first bytes.

use crate::base::{Base, clamp};
use std::io;

/// The number of bytes that are hashed, and so the length of the shortest match.
pub(crate) const KEY: usize = 16;
/// The distance between indexed positions in a base of up to 128 MiB.
const STRIDE_MIN: u64 = 8;
/// An entry holds the number of its sample, counted from one, above this many bits of the hash.
/// These bits reject most wrong candidates without a read of the base.
const CHECK_BITS: u32 = 8;
const CHECK_MASK: u32 = (1 << CHECK_BITS) - 1;
/// The number of indexed positions. With two entries for each, the table takes at most 128 MiB.
const SAMPLES_MAX: u64 = (1 << (u32::BITS - CHECK_BITS)) - 1;
/// The entries of a bucket. A full bucket drops later samples, which bounds the work for a key that
/// occurs often.
const WAYS: usize = 4;
/// The size of one read while the index is built.
const CHUNK: usize = 256 * 1024;

/// The positions of the base that are multiples of the stride.
pub(crate) struct Index {
    stride: u64,
    buckets: Vec<[u32; WAYS]>,
}

impl Index {
    /// Reads the base once, from start to end.
    pub(crate) fn build(base: &dyn Base, size: u64) -> io::Result<Self> {
        Self::with_stride(base, size, size.div_ceil(SAMPLES_MAX).max(STRIDE_MIN))
    }

    fn with_stride(base: &dyn Base, size: u64, stride: u64) -> io::Result<Self> {
        let samples = clamp(size / stride, usize::MAX);
        let mut index = Self { stride, buckets: vec![[0; WAYS]; 2 * samples / WAYS + 1] };
        let mut buffer = vec![0; clamp(size, CHUNK)];
        let mut number = 0;
        loop {
            let offset = u64::from(number) * stride;
            let chunk = &mut buffer[..clamp(size.saturating_sub(offset), CHUNK)];
            if chunk.len() < KEY {
                return Ok(index);
            }
            base.read_exact_at(chunk, offset)?;
            for key in chunk.array_windows().step_by(index.stride()) {
                number += 1;
                index.insert(key, number);
            }
        }
    }

    pub(crate) fn stride(&self) -> usize {
        clamp(self.stride, usize::MAX)
    }

    /// Returns offsets at which the base probably holds `key`.
    pub(crate) fn candidates(&self, key: &[u8; KEY]) -> impl Iterator<Item = u64> {
        let (bucket, check) = self.locate(key);
        let entries = self.buckets[bucket].iter().filter(move |&&entry| entry != 0 && entry & CHECK_MASK == check);
        entries.map(|entry| u64::from((entry >> CHECK_BITS) - 1) * self.stride)
    }

    fn insert(&mut self, key: &[u8; KEY], number: u32) {
        let (bucket, check) = self.locate(key);
        if let Some(entry) = self.buckets[bucket].iter_mut().find(|entry| **entry == 0) {
            *entry = number << CHECK_BITS | check;
        }
    }

    /// Returns the bucket and the check bits of a key.
    fn locate(&self, key: &[u8; KEY]) -> (usize, u32) {
        const MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let product = u128::from_le_bytes(*key).wrapping_mul(MULTIPLIER);
        let hash = ((product ^ product >> 64).wrapping_mul(MULTIPLIER) >> 64) as u64;
        let bucket = ((hash >> 32) * self.buckets.len() as u64) >> 32;
        (bucket as usize, hash as u32 & CHECK_MASK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strides_of_large_bases_find_their_samples() {
        let base: Vec<u8> = (0..200_000u32).flat_map(u32::to_le_bytes).collect();
        for stride in [129, 4096, CHUNK + 1] {
            let index = Index::with_stride(&base, base.len() as u64, stride as u64).unwrap();
            let samples = base.array_windows().zip(0u64..).step_by(stride);
            let lost = samples.filter(|(key, offset)| !index.candidates(key).any(|found| found == *offset));
            assert!(lost.count() <= base.len() / stride / 10, "stride {stride}");
        }
    }
}
