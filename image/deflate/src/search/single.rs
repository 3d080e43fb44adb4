//! The search of Go's `compress/flate` at level 1, up to Go 1.26. crane uses it.
//!
//! One hash table holds the latest position of each hash. The search takes the first match that it
//! finds, and skips more positions the longer it finds none.

use std::io;

use super::{CHUNK_SIZE, MIN_CHUNK_SIZE, Match, Search, Slot, Window, table, word};
use crate::block::{MAX_DISTANCE, MAX_LENGTH};

const HASH_BITS: usize = 14;
const HASH_FACTOR: u32 = 0x1e35_a7bd;
/// No match starts within this many bytes of a chunk's end.
const MARGIN: usize = 15;
/// The step grows by one each time that this many bytes have had no match.
const BYTES_PER_STEP: usize = 32;

pub(super) struct Single {
    slots: Box<[Slot; 1 << HASH_BITS]>,
}

impl Search for Single {
    fn advance(&mut self, window: &mut Window) -> io::Result<()> {
        window.trim(self.slots.iter_mut());
        if window.read(CHUNK_SIZE)? >= MIN_CHUNK_SIZE {
            self.scan(&window.text, window.decided, &mut window.matches);
        }
        window.decided = window.text.len();
        Ok(())
    }
}

impl Single {
    pub(super) fn new() -> Self {
        Self { slots: table(Slot::EMPTY) }
    }

    fn scan(&mut self, text: &[u8], start: usize, matches: &mut Vec<Match>) {
        let limit = text.len() - MARGIN;
        let mut next = self.first_match(text, start, limit);
        while let Some(found) = next {
            matches.push(found);
            let end = found.end();
            if end >= limit {
                break;
            }
            self.insert(text, end - 1);
            next = self.probe(text, end).or_else(|| self.first_match(text, end + 1, limit));
        }
    }

    #[inline]
    fn first_match(&mut self, text: &[u8], start: usize, limit: usize) -> Option<Match> {
        let mut position = start;
        loop {
            let next = position + 1 + (position - start) / BYTES_PER_STEP;
            if next > limit {
                return None;
            }
            if let Some(found) = self.probe(text, position) {
                return Some(found);
            }
            position = next;
        }
    }

    /// Inserts a position, and returns its match with the position that it replaces.
    #[inline(always)]
    fn probe(&mut self, text: &[u8], position: usize) -> Option<Match> {
        let distance = self.insert(text, position).distance(position, MAX_DISTANCE)?;
        let is_equal = word(text, position) == word(text, position - distance);
        is_equal.then(|| Match::measure(text, position, distance, MAX_LENGTH))
    }

    #[inline]
    fn insert(&mut self, text: &[u8], position: usize) -> Slot {
        let hash = word(text, position).wrapping_mul(HASH_FACTOR) >> (32 - HASH_BITS);
        std::mem::replace(&mut self.slots[hash as usize], Slot::new(position))
    }
}
