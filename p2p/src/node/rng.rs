//! A seeded random number generator that keeps the node state machine deterministic.

/// A small deterministic generator (SplitMix64). It is not cryptographically secure.
#[derive(Debug, Clone)]
pub struct Rng(pub u64);

impl Rng {
    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        text::hash::next_random(&mut self.0)
    }

    /// Returns a random index below `length`, or 0 if `length` is 0.
    pub fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).unwrap_or(0)
    }

    /// Returns a random number below `end`, or 0 if `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        if end == 0 { 0 } else { self.next_u64() % end }
    }
}
