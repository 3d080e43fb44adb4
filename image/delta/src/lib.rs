//! Binary patches between large files, made and applied in bounded memory.
//!
//! The method is that of Percival, "Naive differences of executable code" (2003), with a hash index
//! in place of the suffix array. A patch copies ranges of the base that match the target only
//! approximately, and corrects the bytes that differ. Such corrections compress well, because a
//! rebuild shifts many addresses and timestamps by one amount.

mod base;
mod format;
mod index;
mod matcher;
mod reader;
mod writer;

pub use base::Base;
pub use reader::Patched;
pub use writer::diff;

#[cfg(test)]
mod tests;
