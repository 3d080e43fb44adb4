//! Captures directory trees at one moment, and copies only their changes.
//!
//! A consumer, such as a backup or a standby copy, works in two passes:
//!
//! 1. It lists the live [`Tree`], and reads each file for which it has no [`Stamp`] that
//!    [covers](Stamp::covers) the entry. It keeps the stamp from [`Tree::open`] with the content.
//! 2. It calls [`capture`], which freezes the writers briefly and returns a [`Moment`]: the
//!    entries of all trees, and a staged file for each content that the consumer still lacks.
//!
//! The first pass only saves space in the staging folder. See [`has_reflinks`].

mod capture;
mod entry;
mod error;
pub mod shadow;
mod staging;
mod tree;

pub use capture::{Captured, Content, Freezer, Method, Moment, NoWriters, capture, capture_within};
pub use entry::{Entry, Kind, Stamp, Time};
pub use error::Error;
pub use staging::{has_reflinks, sweep};
pub use tree::{ENTRIES_MAX, Opened, Tree, next_data, track_writes};

#[cfg(test)]
mod tests;
