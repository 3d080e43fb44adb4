//! Repeats an encoder's search for matches on a plain text.
//!
//! Each search must choose exactly the matches of its encoder, including the poor ones. Recipes
//! depend on that, so **a published search never changes**. Add a new one to [`SEARCHES`] instead.

mod chains;
mod double;
mod single;

use std::io::{self, Read};

use crate::block::MAX_DISTANCE;
use crate::error::Defect;

use chains::Chains;
use double::{Double, Encoder};
use single::Single;

/// The known searches. A recipe names its search by the index in this list.
pub(crate) const SEARCHES: [fn() -> Box<dyn Search>; 4] = [
    || Box::new(Chains::new()),
    || Box::new(Single::new()),
    || Box::new(Double::new(Encoder::Pgzip)),
    || Box::new(Double::new(Encoder::Go127)),
];

/// Go's fast levels search this many bytes at a time. No match extends over the end of a chunk.
const CHUNK_SIZE: usize = 65_535;
/// A last chunk with fewer bytes is not searched.
const MIN_CHUNK_SIZE: usize = 128;

pub(crate) trait Search {
    /// Reads and searches the next part of the text. It adds to `window.matches` and raises
    /// `window.decided`, unless the text has ended.
    fn advance(&mut self, window: &mut Window) -> io::Result<()>;
}

/// The next part of the plain text, as the encoder wrote it.
#[derive(PartialEq, Eq)]
pub(crate) enum Piece<'a> {
    Literals(&'a [u8]),
    Match { length: usize, distance: usize },
}

/// Splits a plain text into the literals and matches of a search.
pub(crate) struct Replay<'a> {
    search: Box<dyn Search>,
    window: Window<'a>,
    /// The index of the first match that may lie ahead.
    next_match: usize,
}

impl<'a> Replay<'a> {
    pub(crate) fn new(search: usize, plain: &'a mut dyn Read) -> Result<Self, Defect> {
        let create = SEARCHES.get(search).ok_or(Defect::Search(search))?;
        let window = Window { plain, text: Vec::new(), matches: Vec::new(), consumed: 0, decided: 0 };
        Ok(Self { search: create(), window, next_match: 0 })
    }

    /// Returns one match, or between one and `limit` literals. Encoders discard the matches of a
    /// block that compresses badly, so the caller says whether to use them.
    #[inline]
    pub(crate) fn next(&mut self, limit: usize, uses_matches: bool) -> io::Result<Piece<'_>> {
        if self.is_at_end()? {
            return Err(Defect::Truncated.into());
        }
        let Window { text, matches, consumed, decided, .. } = &mut self.window;
        let start = *consumed;
        while matches.get(self.next_match).is_some_and(|found| found.start < start) {
            self.next_match += 1;
        }
        let end = match matches.get(self.next_match).filter(|_| uses_matches) {
            Some(found) if found.start == start => {
                *consumed = found.end();
                self.next_match += 1;
                return Ok(Piece::Match { length: found.length, distance: found.distance });
            }
            Some(found) => found.start,
            None => *decided,
        };
        *consumed += limit.min(end - start);
        Ok(Piece::Literals(&text[start..*consumed]))
    }

    /// Passes the next `count` bytes to `visit`. Fails if they include a match that is used.
    #[inline]
    pub(crate) fn literals(
        &mut self,
        mut count: usize,
        uses_matches: bool,
        mut visit: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        while count > 0 {
            let Piece::Literals(bytes) = self.next(count, uses_matches)? else { return Err(Defect::Mismatch.into()) };
            visit(bytes)?;
            count -= bytes.len();
        }
        Ok(())
    }

    #[inline]
    pub(crate) fn is_at_end(&mut self) -> io::Result<bool> {
        if self.window.consumed == self.window.decided {
            self.window.matches.clear();
            self.next_match = 0;
            self.search.advance(&mut self.window)?;
        }
        Ok(self.window.consumed == self.window.decided)
    }
}

/// The recent part of the plain text. All positions in a search are indices into `text`.
pub(crate) struct Window<'a> {
    plain: &'a mut dyn Read,
    text: Vec<u8>,
    /// The matches of the last step in ascending order. They end at or before `decided`.
    matches: Vec<Match>,
    /// The replay has returned the text before this position.
    consumed: usize,
    /// The search has chosen all matches before this position.
    decided: usize,
}

impl Window<'_> {
    /// Appends `count` bytes, or fewer at the end of the plain text. Returns their number.
    fn read(&mut self, count: usize) -> io::Result<usize> {
        self.plain.take(count as u64).read_to_end(&mut self.text)
    }

    /// Drops the first `count` bytes, which the replay has consumed.
    fn slide(&mut self, count: usize) {
        self.text.drain(..count);
        self.consumed -= count;
        self.decided -= count;
    }

    /// Drops the text that no later match can reach, once there is enough of it to be worth the
    /// update of all slots.
    fn trim<'s>(&mut self, slots: impl IntoIterator<Item = &'s mut Slot>) {
        if self.text.len() >= 8 * CHUNK_SIZE {
            let count = self.text.len() - MAX_DISTANCE;
            self.slide(count);
            for slot in slots {
                *slot = slot.position().and_then(|position| position.checked_sub(count)).map_or(Slot::EMPTY, Slot::new);
            }
        }
    }
}

/// The `length` bytes at `start` repeat those that lie `distance` bytes before them.
#[derive(Clone, Copy)]
struct Match {
    start: usize,
    length: usize,
    distance: usize,
}

impl Match {
    /// Returns the match at `start` with all bytes that repeat, up to `limit`.
    #[inline(always)]
    fn measure(text: &[u8], start: usize, distance: usize, limit: usize) -> Self {
        let later = &text[start..][..limit.min(text.len() - start)];
        let earlier = &text[start - distance..][..later.len()];
        let mut length = 0;
        for (left, right) in later.as_chunks().0.iter().zip(earlier.as_chunks().0) {
            let difference = u64::from_le_bytes(*left) ^ u64::from_le_bytes(*right);
            if difference != 0 {
                return Self { start, length: length + difference.trailing_zeros() as usize / 8, distance };
            }
            length += 8;
        }
        length += later[length..].iter().zip(&earlier[length..]).take_while(|(left, right)| left == right).count();
        Self { start, length, distance }
    }

    fn end(self) -> usize {
        self.start + self.length
    }
}

/// A position in a hash table. It is stored with a bias, so that an empty slot is out of reach.
#[derive(Clone, Copy)]
struct Slot(u32);

impl Slot {
    const EMPTY: Self = Self(0);
    const BIAS: usize = 2 * MAX_DISTANCE;

    #[expect(clippy::cast_possible_truncation, reason = "a window has less than 1 MiB")]
    fn new(position: usize) -> Self {
        Self((position + Self::BIAS) as u32)
    }

    fn position(self) -> Option<usize> {
        (self.0 as usize).checked_sub(Self::BIAS)
    }

    /// Returns the distance back from `position`, if it is between 1 and `limit`.
    #[inline]
    fn distance(self, position: usize, limit: usize) -> Option<usize> {
        let distance = (position + Self::BIAS).wrapping_sub(self.0 as usize);
        (1..=limit).contains(&distance).then_some(distance)
    }
}

/// Returns a hash table with `SIZE` equal entries.
fn table<T: Copy, const SIZE: usize>(entry: T) -> Box<[T; SIZE]> {
    vec![entry; SIZE].try_into().ok().expect("the vector has the size of the array")
}

/// Returns the four bytes at `position` as a little-endian number.
#[inline]
fn word(text: &[u8], position: usize) -> u32 {
    u32::from_le_bytes(text[position..position + 4].try_into().expect("the range has four bytes"))
}
