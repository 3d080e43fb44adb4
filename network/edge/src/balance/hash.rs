//! Hash functions that give equal results on all nodes and in all versions. A change here moves
//! every hashed client and invalidates every sticky cookie.

use text::hash::{fnv64, mix};

/// Hashes `bytes` with FNV-1a, followed by [`mix`].
pub(super) fn of(bytes: &[u8]) -> u64 {
    mix(fnv64(bytes.iter().copied()))
}

/// Returns the score of a candidate in weighted rendezvous hashing. The highest score wins.
///
/// A score does not depend on the other candidates. Adding or removing one therefore moves only
/// the keys that it wins.
pub(super) fn score(key: u64, candidate: u64, weight: u64) -> f64 {
    let uniform = ((mix(key ^ candidate) >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    weight as f64 / -uniform.ln()
}
