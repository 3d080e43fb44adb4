//! Finds the ranges of the target that resemble ranges of the base.
//!
//! The matcher follows one alignment of target and base. Where their bytes differ, it asks the
//! index for other alignments, and changes to one that is clearly better. Each position costs a
//! bounded amount of work, so the time is linear for every input.

use crate::base::{Base, Cache, OVERLAP, clamp};
use crate::index::{Index, KEY};
use std::io;

/// The number of bytes over which two alignments are compared.
const HORIZON: usize = OVERLAP;
/// Another alignment must match this many bytes more than the current one, to pay for its command.
const GAIN_MIN: usize = 12;
/// A run of this many equal bytes is passed without a search.
const RUN_MIN: usize = 8;
/// An extension towards the start ends when its score has fallen this far below its best.
const DROP_MAX: isize = 64;
/// After this many searches without a match, the matcher starts to skip positions.
const MISSES_MAX: usize = 1024;
/// The longest skip, in strides of the index. New content then costs few searches, and a match of
/// this length is still found.
const SKIP_MAX: usize = 16;

/// A range of the window that is copied from the base.
#[derive(Clone, Copy)]
pub(crate) struct Segment {
    pub(crate) start: usize,
    pub(crate) end: usize,
    /// The offset in the base minus the position in the window, modulo 2^64.
    pub(crate) origin: u64,
}

impl Segment {
    /// Returns the offset in the base that is aligned with a position in the window.
    pub(crate) fn offset(self, position: usize) -> u64 {
        self.origin.wrapping_add(position as u64)
    }
}

/// Matches consecutive windows of the target against the base.
pub(crate) struct Matcher<'a> {
    index: Index,
    cache: Cache<'a>,
    /// The alignment with which the next window starts.
    origin: u64,
}

impl<'a> Matcher<'a> {
    pub(crate) fn new(base: &'a dyn Base, size: u64) -> io::Result<Self> {
        Ok(Self { index: Index::build(base, size)?, cache: Cache::new(base, size), origin: 0 })
    }

    /// Returns the segments of the next window, in order. They are disjoint and not empty.
    pub(crate) fn segments(&mut self, window: &[u8]) -> io::Result<Vec<Segment>> {
        let mut segments = Vec::new();
        let mut current = Segment { start: 0, end: 0, origin: self.origin };
        while let Some(mut next) = self.next_match(window, current)? {
            // The next segment may take over the end of this one. A bound keeps the work linear.
            let floor = current.start.max(current.end.saturating_sub(2 * HORIZON));
            current.end = self.extend_end(&window[..next.start], current)?;
            next.start = self.extend_start(window, next, floor)?;
            if next.start < current.end {
                current.end = self.split(window, current, next)?;
                next.start = current.end;
            }
            segments.push(current);
            current = next;
        }
        current.end = self.extend_end(window, current)?;
        segments.push(current);
        segments.retain(|segment| segment.start < segment.end);
        self.origin = current.offset(window.len());
        Ok(segments)
    }

    /// Returns the first exact match after `current` that justifies a change of the alignment.
    fn next_match(&mut self, window: &[u8], current: Segment) -> io::Result<Option<Segment>> {
        let stride = self.index.stride();
        let mut position = current.end;
        let mut misses = 0;
        while position < window.len() {
            let equal = common_prefix(self.cache.get(current.offset(position))?, &window[position..]);
            if equal >= RUN_MIN {
                position += equal;
                misses = 0;
                continue;
            }
            if let Some(found) = self.search(window, current, position)? {
                return Ok(Some(found));
            }
            position += 1;
            misses += 1;
            // One stride of consecutive searches meets an indexed position of every alignment.
            if misses >= MISSES_MAX && misses % stride == 0 {
                position += stride * SKIP_MAX.min(misses / MISSES_MAX);
            }
        }
        Ok(None)
    }

    /// Returns the best exact match at `position`, if it is clearly better than `current`.
    fn search(&mut self, window: &[u8], current: Segment, position: usize) -> io::Result<Option<Segment>> {
        let ahead = &window[position..window.len().min(position + HORIZON)];
        let Some(key) = ahead.first_chunk() else { return Ok(None) };
        let mut best = None;
        let mut best_score = 0;
        for offset in self.index.candidates(key) {
            let old = self.cache.get(offset)?;
            let length = common_prefix(old, ahead);
            if length < KEY {
                continue;
            }
            let score = count_equal(old, ahead);
            let current_score = count_equal(self.cache.get(current.offset(position))?, ahead);
            if score > best_score && score >= current_score + GAIN_MIN {
                let origin = offset.wrapping_sub(position as u64);
                best = Some(Segment { start: position, end: position + length, origin });
                best_score = score;
            }
        }
        Ok(best)
    }

    /// Returns the end that gives `segment` the largest surplus of equal over unequal bytes.
    fn extend_end(&mut self, window: &[u8], segment: Segment) -> io::Result<usize> {
        let mut best = segment.end;
        let mut position = segment.end;
        // The unequal minus the equal bytes since `best`.
        let mut deficit = 0;
        while deficit < window.len() - position {
            let old = self.cache.get(segment.offset(position))?;
            if old.is_empty() {
                break;
            }
            let equal = common_prefix(old, &window[position..]);
            position += equal.max(1);
            if equal > deficit {
                best = position;
            }
            deficit = if equal == 0 { deficit + 1 } else { deficit.saturating_sub(equal) };
        }
        Ok(best)
    }

    /// Returns the start, not below `floor`, that gives `segment` the largest surplus of equal over
    /// unequal bytes.
    fn extend_start(&mut self, window: &[u8], segment: Segment, floor: usize) -> io::Result<usize> {
        let reach = clamp(segment.offset(segment.start), segment.start - floor);
        let mut best = segment.start;
        let mut surplus = 0;
        for position in (segment.start - reach..segment.start).rev() {
            surplus += if self.is_equal(window, segment, position)? { 1 } else { -1 };
            if surplus > 0 {
                best = position;
                surplus = 0;
            } else if surplus < -DROP_MAX {
                break;
            }
        }
        Ok(best)
    }

    /// Returns the border between two overlapping segments that leaves the fewest unequal bytes.
    fn split(&mut self, window: &[u8], first: Segment, second: Segment) -> io::Result<usize> {
        let mut best = second.start;
        let mut surplus = 0;
        for position in second.start..first.end {
            surplus += isize::from(self.is_equal(window, first, position)?);
            surplus -= isize::from(self.is_equal(window, second, position)?);
            if surplus > 0 {
                best = position + 1;
                surplus = 0;
            }
        }
        Ok(best)
    }

    fn is_equal(&mut self, window: &[u8], segment: Segment, position: usize) -> io::Result<bool> {
        Ok(self.cache.get(segment.offset(position))?.first() == Some(&window[position]))
    }
}

/// Returns the number of equal bytes at the start of both slices.
pub(crate) fn common_prefix(left: &[u8], right: &[u8]) -> usize {
    let chunks = left.as_chunks::<16>().0.iter().zip(right.as_chunks::<16>().0);
    let whole = 16 * chunks.take_while(|(left, right)| left == right).count();
    whole + left[whole..].iter().zip(&right[whole..]).take_while(|(left, right)| left == right).count()
}

/// Returns the number of positions at which both slices hold the same byte.
fn count_equal(left: &[u8], right: &[u8]) -> usize {
    // The compiler turns sums of `u8` into vector instructions, but not a plain `count`.
    let chunks = left.chunks(128).zip(right.chunks(128));
    let sums =
        chunks.map(|(left, right)| left.iter().zip(right).map(|(left, right)| u8::from(left == right)).sum::<u8>());
    sums.map(usize::from).sum()
}
