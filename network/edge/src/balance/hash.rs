//! Hash functions that give equal results on all nodes and in all versions. A change here moves
//! every hashed client and invalidates every sticky cookie.

/// Hashes `bytes` with FNV-1a, followed by [`mix`].
pub(super) fn of(bytes: &[u8]) -> u64 {
    mix(bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)))
}

/// Spreads every input bit over the result. This is the output function of SplitMix64.
pub(super) fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Advances `seed` and returns a pseudo-random number.
pub(super) fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mix(*seed)
}

/// Returns the score of a candidate in weighted rendezvous hashing. The highest score wins.
///
/// A score does not depend on the other candidates. Adding or removing one therefore moves only
/// the keys that it wins.
pub(super) fn score(key: u64, candidate: u64, weight: u64) -> f64 {
    let uniform = ((mix(key ^ candidate) >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    weight as f64 / -uniform.ln()
}
