//! Access to the local time zone.

use text::time::{self, Nanos};

/// Parses a time like [`time::parse`], but treats a time without a zone as local time.
pub fn parse_local(text: &str, now: Nanos) -> Option<Nanos> {
    time::parse_in(text, now, &kernel::time::local_to_utc)
}
