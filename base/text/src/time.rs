//! Formats and parses timestamps, converting between text such as RFC 3339 and nanoseconds since
//! the Unix epoch.

use crate::quantity::parse_duration_nanos;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::fmt::temporal::Pieces;
use jiff::tz::{Offset, TimeZone};

/// Nanoseconds since 1970-01-01T00:00:00Z; 0 stands for "never".
pub type Nanos = u64;

const SECOND: u64 = 1_000_000_000;

/// Length of the text that [`rfc3339`] returns for a nonzero time.
pub const RFC3339_BYTES: usize = 30;

/// Converts a time to a value that prints as RFC 3339 in UTC. `{}` prints the fraction without
/// trailing zeros, as Go does, and `{:.0}` prints whole seconds.
pub fn timestamp(time: Nanos) -> Timestamp {
    Timestamp::from_nanosecond(time.into()).unwrap_or(Timestamp::MAX)
}

/// Formats a time as `2006-01-02T15:04:05.999999999Z`. As in docker, 0 becomes
/// `0001-01-01T00:00:00Z`.
pub fn rfc3339(time: Nanos) -> String {
    if time == 0 { "0001-01-01T00:00:00Z".to_owned() } else { format!("{:.9}", timestamp(time)) }
}

/// Parses exactly the layout that [`rfc3339`] writes, much faster than [`parse`].
pub fn parse_canonical(text: &[u8; RFC3339_BYTES]) -> Option<Nanos> {
    const LOW: &[u8; RFC3339_BYTES] = b"0000-00-00T00:00:00.000000000Z";
    const HIGH: &[u8; RFC3339_BYTES] = b"9999-99-99T99:99:99.999999999Z";
    if !(0..RFC3339_BYTES).fold(true, |all, at| all & (LOW[at] <= text[at]) & (text[at] <= HIGH[at])) {
        return None;
    }
    let pair = |at: usize| ((text[at] & 15) * 10 + (text[at + 1] & 15)).cast_signed();
    let year = i16::from(pair(0)) * 100 + i16::from(pair(2));
    let nanos = text[20..29].iter().fold(0, |sum, digit| sum * 10 + i32::from(digit & 15));
    let time = DateTime::new(year, pair(5), pair(8), pair(11), pair(14), pair(17), nanos).ok()?;
    Offset::UTC.to_timestamp(time).ok()?.as_nanosecond().try_into().ok()
}

/// Parses a time in the formats of docker's `--since`: an RFC 3339 timestamp (time of day and zone
/// are optional), Unix seconds with an optional fraction, or a duration such as `10m` that is
/// subtracted from `now`.
pub fn parse(text: &str, now: Nanos) -> Option<Nanos> {
    parse_in(text, now, &TimeZone::UTC)
}

/// Like [`parse`], but reads a timestamp without an offset as a time in `zone`.
pub fn parse_in(text: &str, now: Nanos, zone: &TimeZone) -> Option<Nanos> {
    // A bare `0` is a valid duration too, but docker reads it as the year 1970.
    if let Some(ago) = parse_duration_nanos(text).ok().filter(|_| text != "0") {
        return Some(now.saturating_sub(ago));
    }
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        return whole.parse::<u64>().ok()?.checked_mul(SECOND)?.checked_add(fraction_nanos(fraction)?);
    }
    let pieces = Pieces::parse(text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let civil = pieces.date().to_datetime(pieces.time().unwrap_or_default());
    let time = match pieces.to_numeric_offset() {
        Some(offset) => offset.to_timestamp(civil),
        None => zone.to_timestamp(civil),
    };
    time.ok()?.as_nanosecond().try_into().ok()
}

/// Parses fractional-second digits as nanoseconds, ignoring digits after the ninth.
fn fraction_nanos(text: &str) -> Option<u64> {
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    Some((0..9).fold(0, |sum, at| sum * 10 + u64::from(text.as_bytes().get(at).map_or(0, |digit| digit - b'0'))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_round_trip() {
        for time in [1_000_000_000_123_456_789, 951_827_696_000_000_000, 4_102_444_799_999_999_999] {
            assert_eq!(parse(&rfc3339(time), 0), Some(time));
        }
        assert_eq!(rfc3339(951_782_400_000_000_000), "2000-02-29T00:00:00.000000000Z");
    }

    #[test]
    fn days_of_leap_years_are_right() {
        let seconds = |seconds: u64| format!("{:.0}", timestamp(seconds * SECOND + SECOND - 1));
        assert_eq!(seconds(0), "1970-01-01T00:00:00Z");
        assert_eq!(seconds(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(seconds(4_107_542_399), "2100-02-28T23:59:59Z");
        assert_eq!(seconds(1_798_761_599), "2026-12-31T23:59:59Z");
        assert_eq!(parse("2100-02-29", 0), None);
    }

    #[test]
    fn a_timestamp_prints_no_trailing_zeros() {
        assert_eq!(timestamp(SECOND).to_string(), "1970-01-01T00:00:01Z");
        assert_eq!(timestamp(SECOND / 4).to_string(), "1970-01-01T00:00:00.25Z");
    }

    #[test]
    fn only_a_time_without_an_offset_is_local() {
        let berlin = TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        for (local, utc) in [
            ("2026-01-02T15", "2026-01-02T14:00:00Z"),
            ("2026-07-02 15:04", "2026-07-02T13:04:00Z"),
            ("2026-07-02T15:04Z", "2026-07-02T15:04:00Z"),
        ] {
            assert_eq!(timestamp(parse_in(local, 0, &berlin).unwrap()).to_string(), utc);
        }
    }

    #[test]
    fn since_takes_every_spelling_docker_documents() {
        let now = 2_000_000_000 * SECOND;
        assert_eq!(parse("10m", now), Some(now - 600 * SECOND));
        assert_eq!((parse("0", now), parse("0s", now)), (Some(0), Some(now)));
        assert_eq!(parse("1136073845", now), Some(1_136_073_845 * SECOND));
        assert_eq!(parse("1136073845.000000001", now), Some(1_136_073_845 * SECOND + 1));
        assert_eq!(parse("2006-01-02", now), Some(1_136_160_000 * SECOND));
        assert_eq!(parse("2006-01-02T15:04:05+01:00", now), Some(1_136_210_645 * SECOND));
        assert_eq!(parse("yesterday", now), None);
        assert_eq!(parse("2006-01-02T15:04:05+1000:00", now), None);
    }
}
