//! Access to the system clock and the local time zone.

use std::time::{SystemTime, UNIX_EPOCH};
use text::time::{self, Nanos};

/// Returns the system time in nanoseconds since the Unix epoch.
pub fn now() -> Nanos {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Parses a time like [`time::parse`], but treats a time without a zone as local time.
pub fn parse_local(text: &str, now: Nanos) -> Option<Nanos> {
    time::parse_in(text, now, &kernel::time::local_to_utc)
}
