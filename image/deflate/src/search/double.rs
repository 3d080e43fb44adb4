//! The searches of klauspost/compress at level 5 and of its descendant, Go 1.27 at level 6.
//!
//! The short table holds the latest position for each hash of four bytes. The long table holds the
//! latest two for each hash of seven bytes. The search takes the first position with a candidate,
//! tries a few alternatives nearby, and extends the best one in both directions.

use std::io;

use super::{CHUNK_SIZE, MIN_CHUNK_SIZE, Match, Search, Slot, Window, table, word};
use crate::block::{MAX_DISTANCE, MAX_LENGTH, MIN_LENGTH};

const HASH_BITS: usize = 15;
const SHORT_FACTOR: u32 = 2_654_435_761;
const LONG_FACTOR: u64 = 58_295_818_150_454_627;
/// These encoders never use deflate's greatest distance.
const REACH: usize = MAX_DISTANCE - 1;
/// The search ends this many bytes before the end of a chunk.
const MARGIN: usize = 11;
/// A match that is found by its end may differ in this many bytes at its start.
const LOOSE_START: usize = 2;
/// Level 5 tries to find a better match by its end only below this length.
const GOOD_LENGTH: usize = 30;
/// pgzip compresses segments of this size independently.
const SEGMENT_SIZE: usize = 1 << 20;
/// pgzip primes each segment's search with this much of the text before it.
const DICTIONARY_SIZE: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoder {
    /// klauspost/pgzip at its default level 5. skopeo, podman and buildah use it.
    Pgzip,
    /// `compress/flate` at its default level 6, since Go 1.27.
    Go127,
}

pub(super) struct Double {
    encoder: Encoder,
    short: Box<[Slot; 1 << HASH_BITS]>,
    /// The slot that was inserted last comes first.
    long: Box<[[Slot; 2]; 1 << HASH_BITS]>,
    /// The number of bytes that pgzip's current segment has so far.
    segment_length: usize,
}

impl Search for Double {
    fn advance(&mut self, window: &mut Window) -> io::Result<()> {
        if self.segment_length == SEGMENT_SIZE {
            self.start_segment(window);
        }
        window.trim(self.short.iter_mut().chain(self.long.as_flattened_mut()));
        let size = window.read(CHUNK_SIZE.min(SEGMENT_SIZE - self.segment_length))?;
        if self.encoder == Encoder::Pgzip {
            self.segment_length += size;
        }
        if size >= MIN_CHUNK_SIZE {
            self.scan(&window.text, window.decided, &mut window.matches);
        }
        // The encoder discards matches that save too few tokens. The chunk may still share a block
        // with chunks that keep theirs, so the recipe's flag for the whole block is not enough.
        if window.matches.iter().map(|found| found.length - 1).sum::<usize>() < size / 16 {
            window.matches.clear();
        }
        window.decided = window.text.len();
        Ok(())
    }
}

impl Double {
    pub(super) fn new(encoder: Encoder) -> Self {
        Self { encoder, short: table(Slot::EMPTY), long: table([Slot::EMPTY; 2]), segment_length: 0 }
    }

    fn start_segment(&mut self, window: &mut Window) {
        *self = Self::new(self.encoder);
        window.slide(window.text.len() - DICTIONARY_SIZE);
        self.scan(&window.text, 0, &mut Vec::new());
    }

    /// Finds the matches in the chunk from `start` to the end of the text.
    fn scan(&mut self, text: &[u8], start: usize, matches: &mut Vec<Match>) {
        let limit = text.len() - MARGIN;
        let step_shift = if self.encoder == Encoder::Pgzip { 6 } else { 7 };
        let mut position = start;
        let mut previous = Match { start, length: 0, distance: 1 };
        loop {
            let next = position + 1 + ((position - previous.end()) >> step_shift);
            if next > limit {
                return;
            }
            let Some(mut found) = self.probe(text, position, next, previous.distance) else {
                position = next;
                continue;
            };
            if found.length == MAX_LENGTH {
                found = Match::measure(text, found.start, found.distance, usize::MAX);
            }
            if found.end() < limit {
                found = self.improve_by_end(text, found);
            }
            previous = extend_back(text, found, previous.end());
            push_split(previous, matches);
            position = previous.end().max(next + 1);
            match self.encoder {
                Encoder::Pgzip if position < limit => self.index_sparsely(text, position - previous.length, position),
                Encoder::Go127 if position < limit => self.index_densely(text, next + 1, position),
                Encoder::Pgzip => return,
                Encoder::Go127 => return (next + 1..text.len() - 8).step_by(2).for_each(|at| self.insert(text, at)),
            }
        }
    }

    /// Inserts `position`. If it has a match, also inserts `next` and returns the best match near
    /// the two. Lengths are compared only up to 258.
    #[inline]
    fn probe(&mut self, text: &[u8], position: usize, next: usize, last_distance: usize) -> Option<Match> {
        let short = self.short[short_hash(text, position)];
        let long = self.long[long_hash(text, position)];
        self.insert(text, position);
        if let [Some(found), other] | [other @ None, Some(found)] = long_matches(text, position, long) {
            self.insert(text, next);
            return Some(other.map_or(found, |other| longer(found, other)));
        }
        let found = match_at(text, position, short.distance(position, REACH)?)?;
        let mut candidates = long_matches(text, next, self.long[long_hash(text, next)]).into_iter().flatten();
        self.insert(text, next);
        let is_longer = |other: &Match| other.length > found.length;
        Some(match self.encoder {
            Encoder::Pgzip => candidates.find(is_longer).unwrap_or(found),
            Encoder::Go127 => {
                let repeated = match_at(text, position + 1, last_distance).filter(is_longer);
                repeated.unwrap_or_else(|| candidates.fold(found, longer))
            }
        })
    }

    /// Looks up the bytes after a match, to find an earlier text that also continues with them.
    #[inline]
    fn improve_by_end(&self, text: &[u8], found: Match) -> Match {
        let count = match self.encoder {
            Encoder::Pgzip => usize::from(found.length < GOOD_LENGTH),
            Encoder::Go127 => 2,
        };
        let start = found.start + LOOSE_START;
        let mut best = found;
        for slot in &self.long[long_hash(text, found.end())][..count] {
            // The second slot is aligned by the length that the first one reached, as in Go.
            if let Some(distance) = slot.distance(found.start + best.length, REACH.min(start)) {
                best = longer(best, Match::measure(text, start, distance, usize::MAX));
            }
        }
        best
    }

    /// Inserts level 5's selection of the positions in a match.
    #[inline]
    fn index_sparsely(&mut self, text: &[u8], start: usize, end: usize) {
        self.insert(text, start + 1);
        self.insert_long(text, start + 2);
        self.insert_short(text, start + 3);
        for position in (start + 5..end - 1).step_by(3) {
            self.insert_long(text, position);
            self.insert_short(text, position + 1);
        }
        self.insert(text, end - 1);
    }

    /// Inserts level 6's selection of the positions in a match.
    #[inline]
    fn index_densely(&mut self, text: &[u8], start: usize, end: usize) {
        for position in (start..end - 1).step_by(2) {
            self.insert(text, position);
            self.insert_long(text, position + 1);
        }
    }

    #[inline]
    fn insert(&mut self, text: &[u8], position: usize) {
        self.insert_short(text, position);
        self.insert_long(text, position);
    }

    #[inline]
    fn insert_short(&mut self, text: &[u8], position: usize) {
        self.short[short_hash(text, position)] = Slot::new(position);
    }

    #[inline]
    fn insert_long(&mut self, text: &[u8], position: usize) {
        let slots = &mut self.long[long_hash(text, position)];
        *slots = [Slot::new(position), slots[0]];
    }
}

/// Returns the matches with the slots of a long hash. A slot that is out of reach hides the next.
#[inline(always)]
fn long_matches(text: &[u8], position: usize, [latest, earlier]: [Slot; 2]) -> [Option<Match>; 2] {
    let Some(distance) = latest.distance(position, REACH) else { return [None; 2] };
    let second = earlier.distance(position, REACH).and_then(|distance| match_at(text, position, distance));
    [match_at(text, position, distance), second]
}

/// Returns the match at this distance, if it has at least four bytes.
#[inline(always)]
fn match_at(text: &[u8], position: usize, distance: usize) -> Option<Match> {
    let is_equal = word(text, position) == word(text, position - distance);
    is_equal.then(|| Match::measure(text, position, distance, MAX_LENGTH))
}

/// Returns the longer match, or the first if their lengths are equal.
fn longer(first: Match, second: Match) -> Match {
    if second.length > first.length { second } else { first }
}

/// Moves the start of a match back over equal bytes, but not before `floor`.
#[inline]
fn extend_back(text: &[u8], mut found: Match, floor: usize) -> Match {
    while found.start > floor.max(found.distance) && text[found.start - 1] == text[found.start - 1 - found.distance] {
        found.start -= 1;
        found.length += 1;
    }
    found
}

/// Appends a match in parts that deflate can encode. The last part has at least four bytes.
#[inline]
fn push_split(mut rest: Match, matches: &mut Vec<Match>) {
    while rest.length > MAX_LENGTH {
        let length = if rest.length > MAX_LENGTH + MIN_LENGTH { MAX_LENGTH } else { MAX_LENGTH - MIN_LENGTH };
        matches.push(Match { length, ..rest });
        rest.start += length;
        rest.length -= length;
    }
    matches.push(rest);
}

#[inline]
fn short_hash(text: &[u8], position: usize) -> usize {
    (word(text, position).wrapping_mul(SHORT_FACTOR) >> (32 - HASH_BITS)) as usize
}

#[inline]
fn long_hash(text: &[u8], position: usize) -> usize {
    let bytes = u64::from_le_bytes(text[position..position + 8].try_into().expect("the range has eight bytes"));
    ((bytes << 8).wrapping_mul(LONG_FACTOR) >> (64 - HASH_BITS)) as usize
}
