//! A stable hash function and a seeded random number generator. They give the same results on every
//! node and make simulations reproducible.

use text::hash;

/// Returns a 64-bit hash of two strings that is stable across versions: FNV-1a followed by the
/// splitmix64 finalizer. Anybody can find a text with a given result, so use [`digest`] to identify
/// a text that a project chooses.
#[must_use]
pub fn mix(first: &str, second: &str) -> u64 {
    hash::mix(hash::fnv64(first.bytes().chain([0xff]).chain(second.bytes())))
}

/// Returns the first 128 bits of the SHA-256 of `text`, as 32 hexadecimal digits.
#[must_use]
pub fn digest(text: &str) -> String {
    oci::Digest::sha256(text.as_bytes()).hex()[..32].to_owned()
}

/// A small seeded pseudo-random number generator (splitmix64), which makes every choice
/// reproducible.
#[derive(Debug, Clone, Default)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        hash::next_random(&mut self.0)
    }

    /// Returns an id of 25 hex digits: a timestamp followed by random digits. Ids therefore sort by
    /// creation time.
    pub fn id(&mut self, now_ms: u64) -> String {
        format!("{:012x}{:013x}", now_ms & 0xffff_ffff_ffff, self.next_u64() >> 12)
    }
}

/// Returns the last 12 characters of the id of a service or instance. The first characters encode a
/// time, so they tell ids apart badly.
#[must_use]
pub fn short_id(id: &str) -> &str {
    id.get(id.len().saturating_sub(12)..).unwrap_or(id)
}

/// Returns true if `prefix` is the start of `id` or of its [short form](short_id).
#[must_use]
pub fn is_id(id: &str, prefix: &str) -> bool {
    id.starts_with(prefix) || short_id(id).starts_with(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_ids_sort_later() {
        let mut rng = Rng::new(1);
        assert!(rng.id(1000) < rng.id(1001));
    }

    #[test]
    fn the_hash_never_changes() {
        assert_eq!(digest("abc"), "ba7816bf8f01cfea414140de5dae2223");
        assert_eq!(mix("a", "b"), 0x552d_4556_57d9_1379);
    }
}
