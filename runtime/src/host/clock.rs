//! Formats the current time as RFC 3339 in UTC.

use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time with nanoseconds, trimming trailing zeros like runc.
pub fn now() -> String {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut text = seconds(since.as_secs());
    text.pop();
    let fraction = format!("{:09}", since.subsec_nanos());
    let fraction = fraction.trim_end_matches('0');
    if !fraction.is_empty() {
        text.push('.');
        text.push_str(fraction);
    }
    text.push('Z');
    text
}

/// Returns the current time in whole seconds, as used in runc's log.
pub fn now_seconds() -> String {
    seconds(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs())
}

/// Formats a Unix timestamp, for example as `2026-01-31T23:59:59Z`.
fn seconds(since: u64) -> String {
    let (days, of_day) = (since / 86_400, since % 86_400);
    // Convert days since 1970 to a calendar date. The calculation treats March 1 as the start of
    // the year, so that the leap day is the year's last day and needs no special case.
    let shifted = days + 719_468;
    let (era, of_era) = (shifted / 146_097, shifted % 146_097);
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let month_from_march = (5 * of_year + 2) / 153;
    let day = of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + u64::from(month <= 2);
    let (hour, minute, second) = (of_day / 3_600, of_day / 60 % 60, of_day % 60);
    format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}Z")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn days_of_leap_years_are_right() {
        assert_eq!(seconds(0), "1970-01-01T00:00:00Z");
        assert_eq!(seconds(951_782_400), "2000-02-29T00:00:00Z");
        assert_eq!(seconds(4_107_542_399), "2100-02-28T23:59:59Z");
        assert_eq!(seconds(1_798_761_599), "2026-12-31T23:59:59Z");
    }
}
