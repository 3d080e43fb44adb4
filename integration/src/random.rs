//! Seeded choices for generated tests.

use sha2::{Digest, Sha256};

/// A chain of hashes, which gives the same numbers with every version of every library.
#[derive(Debug)]
pub struct Random([u8; 32]);

impl Random {
    /// Starts the chain that `seed` selects.
    pub fn new(seed: &str) -> Self {
        Self(Sha256::digest(seed).into())
    }

    /// Returns one of at most 256 `choices`.
    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Returns a number below `end`, which is at most 256.
    pub fn below(&mut self, end: usize) -> usize {
        self.0 = Sha256::digest(self.0).into();
        usize::from(self.0[0]) % end
    }
}
