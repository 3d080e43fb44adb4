//! Hash functions that give equal results in every build. They are not cryptographically secure.
//!
//! Names of cgroups and routes, addresses, placements and sticky cookies derive from the results,
//! which must therefore never change.

/// Computes the 64-bit FNV-1a hash.
pub fn fnv64(bytes: impl IntoIterator<Item = u8>) -> u64 {
    bytes.into_iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Computes the 32-bit FNV-1a hash.
pub fn fnv32(bytes: impl IntoIterator<Item = u8>) -> u32 {
    bytes.into_iter().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// Spreads every input bit over the result. This is the output function of SplitMix64.
pub fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// Advances `seed` and returns a pseudo-random number.
pub fn next_random(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mix(*seed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_equal_the_published_vectors() {
        assert_eq!(fnv64(*b"foobar"), 0x8594_4171_f739_67e8);
        assert_eq!(fnv32(*b"foobar"), 0xbf9c_f968);
        let mut seed = 0;
        assert_eq!(next_random(&mut seed), 0xe220_a839_7b1d_cdaf);
        assert_eq!(next_random(&mut seed), 0x6e78_9e6a_a1b9_65f4);
    }
}
