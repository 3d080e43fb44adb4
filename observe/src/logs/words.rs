//! The word filter of an archived frame.
//!
//! The filter has one bit for each run of four characters within a word, in lower case. Unlike a
//! filter of whole words, it also answers a search for a part of a word.

/// A filter has one bit for this many bytes of records, which is 16 KiB for a full frame.
const BYTES_PER_BIT: usize = 8;
/// The bounds of a filter's size in bytes.
const BYTES_MIN: usize = 16;
pub(super) const BYTES_MAX: usize = 16 << 10;

/// The lower-case form of each byte that belongs to words, and 0 for all others.
const FOLDED: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte = 0_u8;
    while byte < 128 {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_' | b'/') {
            table[byte as usize] = byte.to_ascii_lowercase();
        }
        byte += 1;
    }
    table
};

/// Returns an empty filter for records of `raw_bytes` bytes.
pub(super) fn empty(raw_bytes: usize) -> Vec<u8> {
    vec![0; (raw_bytes / BYTES_PER_BIT / 8).clamp(BYTES_MIN, BYTES_MAX)]
}

/// Adds the words of a line to a filter.
pub(super) fn insert(filter: &mut [u8], text: &[u8]) {
    for_each_bit(text, filter.len(), |byte, mask| filter[byte] |= mask);
}

/// Returns false if no line of the filter contains `text`, in any case.
pub(super) fn may_contain(filter: &[u8], text: &str) -> bool {
    let mut has_all = true;
    for_each_bit(text.as_bytes(), filter.len(), |byte, mask| {
        has_all &= filter.get(byte).is_none_or(|bits| bits & mask != 0)
    });
    has_all
}

fn for_each_bit(text: &[u8], filter_bytes: usize, mut visit: impl FnMut(usize, u8)) {
    let mut run = 0_u32;
    let mut rest = text;
    while let [first, after @ ..] = rest {
        let folded;
        (folded, rest) = match rest {
            [..0x80, ..] => (FOLDED[usize::from(*first)], after),
            // The Kelvin sign and the long s equal ASCII letters if case is ignored.
            [0xE2, 0x84, 0xAA, after @ ..] => (b'k', after),
            [0xC5, 0xBF, after @ ..] => (b's', after),
            _ => (0, after),
        };
        run = if folded == 0 { 0 } else { run << 8 | u32::from(folded) };
        if run >> 24 != 0 {
            let hash = u64::from(run).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32;
            let bit = (hash * 8 * filter_bytes as u64) >> 32;
            visit(usize::try_from(bit / 8).unwrap_or(0), 1 << (bit % 8));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_knows_parts_of_words_in_any_case_and_rules_out_other_words() {
        let mut filter = empty(1 << 20);
        insert(&mut filter, "ReadTimeout from 10.1.2.3 at 300 \u{212a}elvin".as_bytes());
        for text in ["timeout", "DTIME", "1.2.3 at", "kelvin", "xyz", ""] {
            assert!(may_contain(&filter, text), "{text}");
        }
        assert!(!may_contain(&filter, "refused") && !may_contain(&filter, "10.1.2.4"));
    }
}
