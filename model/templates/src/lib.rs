//! Renders templates in the syntax of consul-template. No I/O.
//!
//! [`Template::render`] takes its data from a [`Snapshot`], and records each [`Read`]. The caller
//! fetches a snapshot for these reads, renders again, and repeats that after each change.

mod difference;
mod functions;
mod pacing;
mod read;
mod render;
mod snapshot;

pub use difference::difference;
pub use pacing::{Pace, Turn};
pub use read::{Read, Source};
pub use render::{Missing, Outcome, Owner, PASSES_MAX, READS_MAX, Setting, Template, check_for_service};
pub use snapshot::{Snapshot, TooLarge, keys_version};

/// Maximum size of a rendered file.
pub const OUTPUT_BYTES_MAX: usize = 8 << 20;
/// The variable in which a check command finds the path of the new file.
pub const FILE_VARIABLE: &str = "SHOAL_TEMPLATE_FILE";

#[cfg(test)]
mod tests;
