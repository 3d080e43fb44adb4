//! Hashes blobs and layers with the fastest routine for the processor.
//!
//! `oci::digest::Hasher` cannot make this choice, because `oci` depends on no other workspace crate
//! and contains no `unsafe` code.

#[cfg(target_arch = "x86_64")]
use kernel::sha256::Sha256;
use oci::digest::{self, Algorithm, Digest};
use std::io;

/// Computes a digest incrementally. Implements [`io::Write`], so it can be the target of a copy.
#[derive(Debug, Clone)]
pub(crate) enum Hasher {
    General(Box<digest::Hasher>),
    #[cfg(target_arch = "x86_64")]
    Avx2(Sha256),
}

impl Hasher {
    pub(crate) fn new(algorithm: Algorithm) -> Self {
        #[cfg(target_arch = "x86_64")]
        if algorithm == Algorithm::Sha256
            && let Some(hasher) = Sha256::if_fastest()
        {
            return Self::Avx2(hasher);
        }
        Self::General(Box::new(digest::Hasher::new(algorithm)))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match self {
            Self::General(hasher) => hasher.update(bytes),
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(hasher) => hasher.update(bytes),
        }
    }

    pub(crate) fn finish(self) -> Digest {
        match self {
            Self::General(hasher) => hasher.finish(),
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(hasher) => {
                format!("sha256:{}", hex::encode(hasher.finish())).parse().expect("32 bytes are a SHA-256 digest")
            }
        }
    }
}

impl io::Write for Hasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(target_arch = "x86_64")]
#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Uses the AVX2 routine even if the processor has SHA instructions.
    fn avx2() -> Hasher {
        Sha256::if_supported().map_or_else(|| Hasher::new(Algorithm::Sha256), Hasher::Avx2)
    }

    #[test]
    fn the_avx2_routine_agrees_with_ring_for_every_length_up_to_five_batches() {
        let bytes: Vec<u8> = (0..2600_u32).map(|at| at.wrapping_mul(0x9e37_79b9).to_be_bytes()[0]).collect();
        for length in 0..=bytes.len() {
            let mut hasher = avx2();
            hasher.update(&bytes[..length]);
            assert_eq!(hasher.finish(), Digest::sha256(&bytes[..length]), "{length} bytes");
        }
    }

    proptest! {
        #[test]
        fn the_avx2_routine_agrees_with_ring_however_the_input_is_split(
            parts in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..1300), 0..8),
        ) {
            let mut hasher = avx2();
            for part in &parts {
                hasher.update(part);
            }
            prop_assert_eq!(hasher.finish(), Digest::sha256(&parts.concat()));
        }
    }
}
