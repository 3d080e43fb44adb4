//! Access to the local time zone.

use jiff::tz::TimeZone;
use text::time::{self, Nanos};

/// Parses a time like [`time::parse`], but treats a time without a zone as local time.
pub fn parse_local(text: &str, now: Nanos) -> Option<Nanos> {
    time::parse_in(text, now, &TimeZone::system())
}

/// Returns the number of seconds by which local time is ahead of UTC at the time `at`.
pub fn local_offset(at: Nanos) -> i64 {
    TimeZone::system().to_offset(time::timestamp(at)).seconds().into()
}
