//! The search of Go's `compress/flate` at level 6, up to Go 1.26. dockerd and BuildKit use it.
//!
//! Hash chains link all positions that start with similar bytes. The search is lazy: it holds a
//! match back for one byte, and drops it if a longer one starts there.
//!
//! Go's window has 64 KiB and slides by half, so the oldest reachable bytes are missing just after
//! a slide. This search slides when the window is full. Go slides one position earlier if a `Write`
//! call ends within the window's last 262 bytes, and the search stops at the first of them. If that
//! also changes a match, which is very rare, the blob has no recipe.

use std::io;

use super::{Match, Search, Window, table, word};
use crate::block::{MAX_DISTANCE, MAX_LENGTH};

const WINDOW_SIZE: usize = 2 * MAX_DISTANCE;
const HASH_BITS: usize = 17;
const HASH_FACTOR: u32 = 0x1e35_a7bd;
const MIN_LENGTH: usize = 4;
/// A position needs this many bytes in the window, unless the text ends there.
const LOOKAHEAD: usize = MIN_LENGTH + MAX_LENGTH;
/// A match of this length is taken without a search at the next position.
const LAZY_LENGTH: usize = 16;
/// A match of this length ends the walk along a chain.
const NICE_LENGTH: usize = 128;
const MAX_CANDIDATES: usize = 128;
/// A match of the minimum length is ignored at a greater distance.
const MAX_SHORT_DISTANCE: usize = 4096;

/// A link holds a position plus one. Zero ends a chain.
type Link = u16;

pub(super) struct Chains {
    /// The latest position of each hash.
    heads: Box<[Link; 1 << HASH_BITS]>,
    /// For each of the latest positions, the position before it with an equal hash.
    links: Box<[Link; MAX_DISTANCE]>,
    position: usize,
    /// The match that starts one byte before `position`.
    held: Option<Match>,
}

impl Search for Chains {
    fn advance(&mut self, window: &mut Window) -> io::Result<()> {
        if window.text.len() > WINDOW_SIZE {
            self.slide(window);
        }
        // One more byte shows whether the text continues after a full window.
        window.read(WINDOW_SIZE + 1 - window.text.len())?;
        let text = window.text.as_slice();
        let end = if text.len() > WINDOW_SIZE { WINDOW_SIZE + 1 - LOOKAHEAD } else { text.len() };
        while self.position < end {
            let head = self.insert(text, self.position);
            let to_beat = self.held.map_or(MIN_LENGTH - 1, |held| held.length);
            let longer = if to_beat < LAZY_LENGTH { self.longest(text, head, to_beat) } else { None };
            self.position += 1;
            if let (Some(held), None) = (self.held, longer) {
                window.matches.push(held);
                for position in self.position..held.end() {
                    self.insert(text, position);
                }
                self.position = held.end();
            }
            self.held = longer;
        }
        window.decided = self.held.map_or(self.position, |held| held.start);
        Ok(())
    }
}

impl Chains {
    pub(super) fn new() -> Self {
        Self { heads: table(0), links: table(0), position: 0, held: None }
    }

    fn slide(&mut self, window: &mut Window) {
        window.slide(MAX_DISTANCE);
        self.position -= MAX_DISTANCE;
        if let Some(held) = &mut self.held {
            held.start -= MAX_DISTANCE;
        }
        for links in [self.heads.as_mut_slice(), self.links.as_mut_slice()] {
            for link in links {
                *link = link.saturating_sub(1 << 15);
            }
        }
    }

    /// Adds a position to its chain, and returns the chain's previous head.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "the window's last positions are never inserted")]
    fn insert(&mut self, text: &[u8], position: usize) -> Link {
        if position + MIN_LENGTH > text.len() {
            return 0;
        }
        let hash = word(text, position).swap_bytes().wrapping_mul(HASH_FACTOR) >> (32 - HASH_BITS);
        let head = std::mem::replace(&mut self.heads[hash as usize], (position + 1) as Link);
        self.links[position % MAX_DISTANCE] = head;
        head
    }

    /// Returns the nearest of the longest matches on a chain, if it is longer than `to_beat`.
    #[inline]
    fn longest(&self, text: &[u8], head: Link, mut to_beat: usize) -> Option<Match> {
        let start = self.position;
        let available = text.len() - start;
        if available <= to_beat {
            return None;
        }
        let oldest = start.saturating_sub(MAX_DISTANCE);
        let mut best = None;
        let mut link = usize::from(head);
        // A longer match must include the four bytes that end just after the best one.
        let mut tail = word(text, start + to_beat - 3);
        for _ in 0..MAX_CANDIDATES {
            if link <= oldest {
                break;
            }
            let candidate = link - 1;
            if word(text, candidate + to_beat - 3) == tail {
                let found = Match::measure(text, start, start - candidate, MAX_LENGTH);
                if found.length > to_beat && (found.length > MIN_LENGTH || found.distance <= MAX_SHORT_DISTANCE) {
                    best = Some(found);
                    to_beat = found.length;
                    if to_beat >= NICE_LENGTH.min(available) {
                        break;
                    }
                    tail = word(text, start + to_beat - 3);
                }
            }
            // The current position may have overwritten the link of the oldest one.
            if candidate == oldest {
                break;
            }
            link = self.links[candidate % MAX_DISTANCE].into();
        }
        best
    }
}
