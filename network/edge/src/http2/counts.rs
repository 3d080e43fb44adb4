//! Notices fields that `h2` drops.
//!
//! `h2` silently drops pseudo-headers in trailers, and those of requests in a response. RFC 9113
//! calls such messages malformed (sections 8.1 and 8.3). Counting the fields of a block needs no
//! HPACK table, and the count shows whether `h2` has delivered all of them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

/// The most counts of a connection, two for each stream. Streams that are reset leave theirs
/// behind. A block whose count was evicted passes as `h2` delivers it.
const COUNTS_MAX: usize = 512;

/// The stream and the number of fields of each block that has not been checked, oldest first.
#[derive(Debug, Clone, Default)]
pub(super) struct FieldCounts(Rc<RefCell<VecDeque<(u32, usize)>>>);

impl FieldCounts {
    /// Counts the fields of a whole block. `h2` ends the connection if it cannot be decoded.
    pub(super) fn record(&self, stream: u32, block: &[u8]) {
        let mut counts = self.0.borrow_mut();
        if counts.len() == COUNTS_MAX {
            let oldest = counts[0].0;
            counts.retain(|(stream, _)| *stream != oldest);
        }
        counts.extend(count(block).map(|fields| (stream, fields)));
    }

    /// Returns true if the next block of `stream` had no more than the `delivered` fields.
    pub(super) fn confirm(&self, stream: impl Into<u32>, delivered: usize) -> bool {
        let stream = stream.into();
        let mut counts = self.0.borrow_mut();
        let position = counts.iter().position(|(counted, _)| *counted == stream);
        position.and_then(|position| counts.remove(position)).is_none_or(|(_, fields)| fields <= delivered)
    }
}

/// Counts the representations of RFC 7541, section 6, except for changes of the table's size.
fn count(mut block: &[u8]) -> Option<usize> {
    let mut fields = 0;
    while let Some(first) = block.first() {
        let (prefix, is_field, is_literal) = match first {
            0x80.. => (0x7f, true, false),
            0x40.. => (0x3f, true, true),
            0x20.. => (0x1f, false, false),
            _ => (0x0f, true, true),
        };
        let has_name = integer(&mut block, prefix)? == 0;
        for _ in 0..if is_literal { 1 + u8::from(has_name) } else { 0 } {
            let length = integer(&mut block, 0x7f)?;
            block = block.get(length..)?;
        }
        fields += usize::from(is_field);
    }
    Some(fields)
}

/// Removes an integer that starts in the `prefix` bits of the first byte (RFC 7541, section 5.1).
fn integer(input: &mut &[u8], prefix: u8) -> Option<usize> {
    let mut value = usize::from(input.split_off_first()? & prefix);
    if value < prefix.into() {
        return Some(value);
    }
    for shift in [0, 7, 14, 21] {
        let byte = input.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_representation_but_a_size_update_is_one_field() {
        let long = [&b"\x0f\x2b\xff\x01"[..], &[0x82; 128]].concat();
        let block = [&b"\x3f\xe1\x1f\x82\xff\x00\x40\x01a\x01b\x44\x01/\x10\x01a\x00"[..], &long].concat();
        assert_eq!(count(&block), Some(6));
        assert_eq!(count(&block[..block.len() - 1]), None);
    }

    #[test]
    fn counts_that_nobody_checks_are_evicted() {
        let counts = FieldCounts::default();
        (1..=1000).for_each(|stream| counts.record(stream, b"\x82"));
        assert!(counts.confirm(1_u32, 0) && !counts.confirm(1000_u32, 0));
    }
}
