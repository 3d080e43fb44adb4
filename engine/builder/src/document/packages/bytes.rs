//! Bounds-checked reads from a binary database.

/// The reason why a package database cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Corrupt(pub(super) &'static str);

pub(super) const TRUNCATED: Corrupt = Corrupt("an offset points outside the data");

pub(super) fn slice(data: &[u8], at: usize, length: usize) -> Result<&[u8], Corrupt> {
    data.get(at..).and_then(|rest| rest.get(..length)).ok_or(TRUNCATED)
}

/// Reads a big-endian number of `length` bytes.
pub(super) fn big(data: &[u8], at: usize, length: usize) -> Result<usize, Corrupt> {
    Ok(slice(data, at, length)?.iter().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// Reads a little-endian number of `length` bytes.
pub(super) fn little(data: &[u8], at: usize, length: usize) -> Result<usize, Corrupt> {
    Ok(slice(data, at, length)?.iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte)))
}

/// The pages of a database. Each can be taken once, so that reading ends on any input.
pub(super) struct Pages<'a>(pub(super) Vec<Option<&'a [u8]>>);

impl<'a> Pages<'a> {
    pub(super) fn new(data: &'a [u8], size: usize) -> Result<Self, Corrupt> {
        if !size.is_power_of_two() || !(512..=65_536).contains(&size) {
            return Err(Corrupt("the page size is invalid"));
        }
        Ok(Self(data.chunks_exact(size).map(Some).collect()))
    }

    pub(super) fn take(&mut self, index: usize) -> Result<&'a [u8], Corrupt> {
        self.0.get_mut(index).and_then(Option::take).ok_or(Corrupt("a page is missing or used twice"))
    }
}
