//! Parses sizes, durations and CPU counts (`512m`, `1m30s`, `0.25`) and formats them as docker
//! does.
//!
//! All parsers round down to their smallest unit, as docker does. However, a positive value is
//! never rounded to zero, because zero would mean "no limit". A value that overflows the result
//! type is an error.

use std::time::Duration;

/// Number of nano-CPUs in one CPU. [`parse_cpus`] returns nano-CPUs.
pub const CPU_NANOS: u64 = 1_000_000_000;

const SECOND_NANOS: u64 = 1_000_000_000;
const MILLI_NANOS: u128 = 1_000_000;

/// Maximum number of fractional digits that are parsed. Further digits are ignored.
const FRACTION_DIGITS_MAX: usize = 18;

/// An error parsing a quantity. The caller adds the input and its location to the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The text is not a size.
    #[error("a size is a number with b, k, m, g, t or p, as in 512m")]
    Bytes,
    /// The text is neither a size nor `-1`.
    #[error("a size is a number with b, k, m, g, t or p, as in 512m, or -1 for no limit")]
    Limit,
    /// The text is not a duration.
    #[error("a duration is a number with ms, s, m, h or d, as in 1m30s")]
    Duration,
    /// The text is not a number of CPUs.
    #[error("a number of CPUs is a decimal number, as in 1.5")]
    Cpus,
}

/// Reads `4096`, `64k`, `1.5g`, `512MB` or `2 GiB`. Every unit is a power of 1024, as in docker's
/// `-m 512m`.
pub fn parse_bytes(text: &str) -> Result<u64, QuantityError> {
    let text = text.trim();
    let (number, unit) = text.split_at(number_length(text));
    let shift = match unit.trim_start().to_ascii_lowercase().as_str() {
        "" | "b" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        "p" | "pb" | "pib" => 50,
        _ => return Err(QuantityError::Bytes),
    };
    scaled(number, 1 << shift).and_then(|bytes| bytes.try_into().ok()).ok_or(QuantityError::Bytes)
}

/// Parses a runtime-spec limit: a size in bytes, or `-1` for unlimited.
pub fn parse_limit(text: &str) -> Result<i64, QuantityError> {
    if text.trim() == "-1" {
        return Ok(-1);
    }
    parse_bytes(text).ok().and_then(|bytes| bytes.try_into().ok()).ok_or(QuantityError::Limit)
}

/// Reads a Go duration (`500ms`, `1m30s`, `1.5h`, `0`) or days (`30d`), in nanoseconds.
pub fn parse_duration_nanos(text: &str) -> Result<u64, QuantityError> {
    nanos(text).and_then(|nanos| nanos.try_into().ok()).ok_or(QuantityError::Duration)
}

/// Reads a duration as [`parse_duration_nanos`] does, in milliseconds.
pub fn parse_duration_ms(text: &str) -> Result<u64, QuantityError> {
    let nanos = nanos(text).ok_or(QuantityError::Duration)?;
    u64::try_from((nanos / MILLI_NANOS).max(u128::from(nanos > 0))).map_err(|_| QuantityError::Duration)
}

/// Parses a decimal number of CPUs, such as `0.25` or `2`, and returns it in billionths of a CPU.
pub fn parse_cpus(text: &str) -> Result<u64, QuantityError> {
    scaled(text.trim(), CPU_NANOS).and_then(|nanos| nanos.try_into().ok()).ok_or(QuantityError::Cpus)
}

/// Formats a size in powers of 1000 with three significant digits (`1.24MB`), like docker's
/// `images` and `ps -s`.
#[must_use]
pub fn show_size(bytes: u64) -> String {
    with_unit(bytes, 1000.0, DECIMAL, 3)
}

/// Formats a total size in powers of 1000 with four significant digits (`1.235GB`), like docker's
/// `system df` and `prune`.
#[must_use]
pub fn show_total(bytes: u64) -> String {
    with_unit(bytes, 1000.0, DECIMAL, 4)
}

/// Formats a memory size in powers of 1024 with four significant digits (`1.5GiB`), like docker's
/// `stats` and `info`.
#[must_use]
pub fn show_memory(bytes: u64) -> String {
    with_unit(bytes, 1024.0, BINARY, 4)
}

/// Formats billionths of a CPU as a decimal number without trailing zeros: `0.25`.
#[must_use]
pub fn show_cpus(nanos: u64) -> String {
    let text = format!("{}.{:09}", nanos / CPU_NANOS, nanos % CPU_NANOS);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats a duration exactly, in a form that [`parse_duration_nanos`] accepts: `1m30s`, `500ms`,
/// `100us`.
#[must_use]
pub fn show_duration(time: Duration) -> String {
    let nanos = time.subsec_nanos();
    match () {
        () if time.is_zero() => "0s".to_owned(),
        () if !nanos.is_multiple_of(1_000) => format!("{}ns", time.as_nanos()),
        () if !nanos.is_multiple_of(1_000_000) => format!("{}us", time.as_micros()),
        () if nanos > 0 => format!("{}ms", time.as_millis()),
        () => {
            let seconds = time.as_secs();
            let parts = [(seconds / 3600, 'h'), (seconds / 60 % 60, 'm'), (seconds % 60, 's')];
            parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count}{unit}")).collect()
        }
    }
}

/// Formats an approximate duration as docker does: `5 seconds`, `About a minute`.
#[must_use]
pub fn show_age(time: Duration) -> String {
    let seconds = time.as_secs();
    let minutes = seconds / 60;
    let hours = (seconds + 1800) / 3600;
    match () {
        () if seconds < 1 => "Less than a second".to_owned(),
        () if seconds == 1 => "1 second".to_owned(),
        () if seconds < 60 => format!("{seconds} seconds"),
        () if minutes == 1 => "About a minute".to_owned(),
        () if minutes < 60 => format!("{minutes} minutes"),
        () if hours == 1 => "About an hour".to_owned(),
        () if hours < 48 => format!("{hours} hours"),
        () if hours < 24 * 14 => format!("{} days", hours / 24),
        () if hours < 24 * 60 => format!("{} weeks", hours / 24 / 7),
        () if hours < 24 * 365 * 2 => format!("{} months", hours / 24 / 30),
        () => format!("{} years", hours / 24 / 365),
    }
}

/// Formats an approximate time in the past: `5 seconds ago`.
#[must_use]
pub fn show_ago(time: Duration) -> String {
    format!("{} ago", show_age(time))
}

const DECIMAL: &[&str] = &["B", "kB", "MB", "GB", "TB", "PB"];
const BINARY: &[&str] = &["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/// Formats `bytes` in the largest suitable unit, with `digits` significant digits.
fn with_unit(bytes: u64, base: f64, units: &[&str], digits: usize) -> String {
    let mut value = bytes as f64;
    let mut unit = 0;
    while value >= base && unit + 1 < units.len() {
        value /= base;
        unit += 1;
    }
    let before_point = match value {
        ..10.0 => 1,
        ..100.0 => 2,
        ..1000.0 => 3,
        _ => 4,
    };
    let text = format!("{value:.*}", digits.saturating_sub(before_point));
    let text = if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { &text };
    format!("{text}{}", units[unit])
}

/// Reads the parts of a duration and adds them up, in nanoseconds.
fn nanos(text: &str) -> Option<u128> {
    let mut rest = text.trim();
    if rest == "0" {
        return Some(0);
    }
    let mut sum = 0u128;
    loop {
        let (number, after) = rest.split_at(number_length(rest));
        let unit_length = after.find(is_of_number).unwrap_or(after.len());
        let (unit, next) = after.split_at(unit_length);
        let scale = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => SECOND_NANOS,
            "m" => 60 * SECOND_NANOS,
            "h" => 3600 * SECOND_NANOS,
            "d" => 86_400 * SECOND_NANOS,
            _ => return None,
        };
        sum = sum.checked_add(scaled(number, scale)?)?;
        rest = next;
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

fn is_of_number(letter: char) -> bool {
    letter.is_ascii_digit() || letter == '.'
}

fn number_length(text: &str) -> usize {
    text.find(|letter| !is_of_number(letter)).unwrap_or(text.len())
}

/// Multiplies a decimal number by `scale`.
fn scaled(number: &str, scale: u64) -> Option<u128> {
    let (before, after) = number.split_once('.').unwrap_or((number, ""));
    let digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if number.len() < 1 + usize::from(number.contains('.')) || !digits(before) || !digits(after) {
        return None;
    }
    let after = after.get(..FRACTION_DIGITS_MAX).unwrap_or(after);
    let before = if before.is_empty() { 0 } else { before.parse::<u64>().ok()? };
    let fraction = if after.is_empty() { 0 } else { after.parse::<u64>().ok()? };
    let fraction = u128::from(fraction);
    let scale = u128::from(scale);
    let units = u128::from(before) * scale + fraction * scale / 10u128.pow(u32::try_from(after.len()).ok()?);
    Some(units.max(u128::from(fraction > 0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_in_powers_of_1024() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("7b", 7),
            ("64k", 65_536),
            ("64KiB", 65_536),
            ("512m", 512 << 20),
            ("10MB", 10 << 20),
            ("1.5g", 3 << 29),
            (".5G", 1 << 29),
            ("2 gb", 2 << 30),
            ("0.7g", 751_619_276),
            ("15p", 15 << 50),
        ] {
            assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
        }
        for text in [
            "",
            ".",
            "k",
            "-1",
            "-5",
            "1x",
            "1.2.3",
            "1e9",
            "99999999999999999999g",
            "9999999999999999999.999999999999999999p",
        ] {
            assert_eq!(parse_bytes(text), Err(QuantityError::Bytes), "{text}");
        }
    }

    #[test]
    fn a_limit_may_be_none() {
        assert_eq!(parse_limit("-1"), Ok(-1));
        assert_eq!(parse_limit("1k"), Ok(1024));
        for text in ["-2", "lots", "9000000p", "9223372036854775808"] {
            assert_eq!(parse_limit(text), Err(QuantityError::Limit), "{text}");
        }
    }

    #[test]
    fn durations_add_their_parts() {
        for (text, nanos) in [
            ("0", 0),
            ("0s", 0),
            ("7ns", 7),
            ("100us", 100_000),
            ("1.5µs", 1_500),
            ("500ms", 500_000_000),
            ("1.5s", 1_500_000_000),
            ("1m30s", 90 * SECOND_NANOS),
            ("1h.5m", 3_630 * SECOND_NANOS),
            ("30d", 30 * 86_400 * SECOND_NANOS),
        ] {
            assert_eq!(parse_duration_nanos(text), Ok(nanos), "{text}");
        }
        for text in ["", "5", "s", "5x", "-1s", "1.s.", "1 s", "99999999999h", "1e3s"] {
            assert_eq!(parse_duration_nanos(text), Err(QuantityError::Duration), "{text}");
        }
    }

    #[test]
    fn positive_values_never_round_to_zero() {
        assert_eq!(parse_duration_ms("100us"), Ok(1));
        assert_eq!(parse_duration_ms("1500us"), Ok(1));
        assert_eq!(parse_duration_nanos("0.1ns"), Ok(1));
        assert_eq!(parse_bytes("0.5b"), Ok(1));
        assert_eq!(parse_cpus("0.0000000001"), Ok(1));
        assert_eq!(parse_duration_ms("0ms"), Ok(0));
    }

    #[test]
    fn cpus_are_decimal_numbers() {
        assert_eq!(parse_cpus("1.5"), Ok(1_500_000_000));
        assert_eq!(parse_cpus(".25"), Ok(250_000_000));
        assert_eq!(parse_cpus("0.33333333333333333333"), Ok(333_333_333));
        for text in ["", "two", "-1", "1,5"] {
            assert_eq!(parse_cpus(text), Err(QuantityError::Cpus), "{text}");
        }
    }

    #[test]
    fn sizes_are_printed_as_docker_prints_them() {
        for (bytes, size, total) in [
            (0, "0B", "0B"),
            (999, "999B", "999B"),
            (1000, "1kB", "1kB"),
            (1_239_999, "1.24MB", "1.24MB"),
            (7_812_345, "7.81MB", "7.812MB"),
            (9_960_000, "9.96MB", "9.96MB"),
            (170_401_280, "170MB", "170.4MB"),
            (1_234_500_000, "1.23GB", "1.234GB"),
            (u64::MAX, "18447PB", "18447PB"),
        ] {
            assert_eq!((show_size(bytes).as_str(), show_total(bytes).as_str()), (size, total));
        }
        for (bytes, text) in [(0, "0B"), (524_288, "512KiB"), (3 << 19, "1.5MiB"), (1_572_864_000, "1.465GiB")] {
            assert_eq!(show_memory(bytes), text);
        }
    }

    #[test]
    fn printed_durations_and_cpus_are_read_back() {
        for text in ["0s", "7ns", "1500us", "1500ms", "10s", "1m30s", "2h", "26h1s"] {
            assert_eq!(show_duration(Duration::from_nanos(parse_duration_nanos(text).unwrap())), text);
        }
        for text in ["0", "0.25", "1", "10", "2.000000001"] {
            assert_eq!(show_cpus(parse_cpus(text).unwrap()), text);
        }
    }

    #[test]
    fn ages_are_formatted_like_docker() {
        for (seconds, text) in [
            (0, "Less than a second"),
            (1, "1 second"),
            (59, "59 seconds"),
            (61, "About a minute"),
            (3_599, "59 minutes"),
            (3_600, "About an hour"),
            (9_000, "3 hours"),
            (86_400 * 3, "3 days"),
            (86_400 * 20, "2 weeks"),
            (86_400 * 90, "3 months"),
            (86_400 * 800, "2 years"),
        ] {
            assert_eq!(show_age(Duration::from_secs(seconds)), text);
        }
    }
}
