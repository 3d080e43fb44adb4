//! Formats and parses timestamps, converting between text such as RFC 3339 and nanoseconds since
//! the Unix epoch.

use crate::quantity::parse_duration_nanos;

/// Nanoseconds since 1970-01-01T00:00:00Z; 0 stands for "never".
pub type Nanos = u64;

const SECOND: u64 = 1_000_000_000;

/// Formats a time as `2006-01-02T15:04:05.999999999Z`. As in docker, 0 becomes
/// `0001-01-01T00:00:00Z`.
pub fn rfc3339(time: Nanos) -> String {
    if time == 0 {
        return "0001-01-01T00:00:00Z".to_owned();
    }
    let (seconds, nanos) = (time / SECOND, time % SECOND);
    let (year, month, day) = civil(seconds / 86_400);
    let rest = seconds % 86_400;
    format!("{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{nanos:09}Z", rest / 3600, rest / 60 % 60, rest % 60)
}

/// Converts days since 1970 to a Gregorian (year, month, day), using Howard Hinnant's algorithm.
fn civil(days: u64) -> (u64, u64, u64) {
    let z = days + 719_468;
    let era = z / 146_097;
    let doe = z % 146_097;
    let yoe = (doe - doe / 1460 + doe / 36_524 - doe / 146_096) / 365;
    let doy = doe - (365 * yoe + yoe / 4 - yoe / 100);
    let mp = (5 * doy + 2) / 153;
    let month = if mp < 10 { mp + 3 } else { mp - 9 };
    (yoe + era * 400 + u64::from(month <= 2), month, doy - (153 * mp + 2) / 5 + 1)
}

/// Parses a time in the formats of docker's `--since`: an RFC 3339 timestamp (time of day and zone
/// are optional), Unix seconds with an optional fraction, or a duration such as `10m` that is
/// subtracted from `now`.
pub fn parse(text: &str, now: Nanos) -> Option<Nanos> {
    parse_in(text, now, &|seconds| seconds)
}

/// Length of the text that [`rfc3339`] returns for a nonzero time.
pub const RFC3339_BYTES: usize = 30;

/// Parses exactly the layout that [`rfc3339`] writes, much faster than [`parse`].
pub fn parse_canonical(text: &[u8; RFC3339_BYTES]) -> Option<Nanos> {
    const LOW: &[u8; RFC3339_BYTES] = b"0000-00-00T00:00:00.000000000Z";
    const HIGH: &[u8; RFC3339_BYTES] = b"9999-99-99T99:99:99.999999999Z";
    if !(0..RFC3339_BYTES).fold(true, |all, at| all & (LOW[at] <= text[at]) & (text[at] <= HIGH[at])) {
        return None;
    }
    let number = |from: usize, to: usize| text[from..to].iter().fold(0, |sum, digit| sum * 10 + u64::from(digit & 15));
    let seconds =
        unix_seconds([number(0, 4), number(5, 7), number(8, 10)], [number(11, 13), number(14, 16), number(17, 19)])?;
    Some(seconds * SECOND + number(20, 29))
}

/// Converts a UTC date and time to seconds since 1970. Returns `None` if a field is out of range.
fn unix_seconds([year, month, day]: [u64; 3], [hour, minute, second]: [u64; 3]) -> Option<u64> {
    let is_in_range = (1970..=2500).contains(&year) && (1..=12).contains(&month) && (1..=31).contains(&day);
    let is_date = is_in_range && (day <= 28 || month == 12 || days(year, month, day) < days(year, month + 1, 1));
    let is_time = hour <= 23 && minute <= 59 && second <= 60;
    (is_date && is_time).then(|| days(year, month, day) * 86_400 + hour * 3600 + minute * 60 + second)
}

/// Like [`parse`], but treats a timestamp without a zone as local time. The `local` callback
/// converts local time to UTC, both in seconds since 1970.
pub fn parse_in(text: &str, now: Nanos, local: &dyn Fn(i64) -> i64) -> Option<Nanos> {
    // A bare `0` is a valid duration too, but docker reads it as the year 1970.
    if let Some(ago) = parse_duration_nanos(text).ok().filter(|_| text != "0") {
        return Some(now.saturating_sub(ago));
    }
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') && !text.is_empty() {
        let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
        return whole.parse::<u64>().ok()?.checked_mul(SECOND)?.checked_add(fraction_nanos(fraction)?);
    }
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "00:00:00"));
    let mut parts = date.splitn(3, '-').map(|part| part.parse::<u64>().ok());
    let (year, month, day) = (parts.next()??, parts.next()??, parts.next()??);
    let (clock, offset) = zone(clock)?;
    let (clock, fraction) = clock.split_once('.').unwrap_or((clock, ""));
    let mut parts = clock.splitn(3, ':').map(|part| part.parse::<u64>().ok());
    let (hour, minute) = (parts.next()??, parts.next().unwrap_or(Some(0))?);
    let second = parts.next().unwrap_or(Some(0))?;
    let seconds = i64::try_from(unix_seconds([year, month, day], [hour, minute, second])?).ok()?;
    let seconds = offset.map_or_else(|| local(seconds), |offset| seconds - offset);
    u64::try_from(seconds).ok()?.checked_mul(SECOND)?.checked_add(fraction_nanos(fraction)?)
}

/// Splits an optional zone suffix (`Z`, `+02:00`) from a time of day. The offset is in seconds.
fn zone(clock: &str) -> Option<(&str, Option<i64>)> {
    if let Some(clock) = clock.strip_suffix('Z') {
        return Some((clock, Some(0)));
    }
    let Some(at) = clock.rfind(['+', '-']) else { return Some((clock, None)) };
    let (hours, minutes) = clock[at + 1..].split_once(':')?;
    let at_most = |text: &str, max: i64| text.parse::<i64>().ok().filter(|number| *number <= max);
    let seconds = at_most(hours, 24)? * 3600 + at_most(minutes, 60)? * 60;
    Some((&clock[..at], Some(if clock.as_bytes()[at] == b'-' { -seconds } else { seconds })))
}

fn days(year: u64, month: u64, day: u64) -> u64 {
    let year = if month <= 2 { year - 1 } else { year };
    let era = year / 400;
    let yoe = year % 400;
    let mp = (month + 9) % 12;
    let doy = (153 * mp + 2) / 5 + day - 1;
    era * 146_097 + yoe * 365 + yoe / 4 - yoe / 100 + doy - 719_468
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
