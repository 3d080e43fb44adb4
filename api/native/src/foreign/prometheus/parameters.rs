//! Parses the parameters of Prometheus's API.

use crate::foreign::Form;
use client::Problem;
use observe::series::Millis;

/// The earliest and the latest time of Go's clients, which send them for an open range.
const OPEN_ENDS: [(&str, Millis); 2] =
    [("-292273086-05-16T16:47:06Z", Millis::MIN), ("292277025-08-18T07:12:54.999999999Z", Millis::MAX)];

pub(super) fn now() -> Millis {
    kernel::time::now_ms().cast_signed()
}

/// Parses seconds since 1970, or a time in the format of RFC 3339.
pub(super) fn time(form: &Form, name: &str) -> Result<Option<Millis>, Problem> {
    let parse = |text: &str| {
        let open_end = || OPEN_ENDS.into_iter().find(|(known, _)| *known == text).map(|(_, time)| time);
        seconds(text).or_else(open_end).or_else(|| Some(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()))
    };
    parameter(form, name, "seconds since 1970 or an RFC 3339 time", parse)
}

/// Parses seconds, or a duration such as `1h30m`.
pub(super) fn duration(form: &Form, name: &str) -> Result<Option<Millis>, Problem> {
    parameter(form, name, "seconds or a duration such as 1h30m", |text| {
        seconds(text).or_else(|| promql::parse_duration(text))
    })
}

/// Returns the most items that the client wants. The parameter's value 0 means all.
pub(super) fn limit(form: &Form) -> Result<usize, Problem> {
    let limit = parameter(form, "limit", "a number that is not negative", |text| text.parse::<usize>().ok())?;
    Ok(limit.filter(|limit| *limit > 0).unwrap_or(usize::MAX))
}

fn parameter<T>(
    form: &Form,
    name: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<Option<T>, Problem> {
    let invalid = || Problem::bad_request(format!("invalid parameter \"{name}\": expected {expected}"));
    form.get(name).map(|text| parse(text).ok_or_else(invalid)).transpose()
}

#[expect(clippy::cast_possible_truncation, reason = "the conversion saturates")]
fn seconds(text: &str) -> Option<Millis> {
    text.parse::<f64>().ok().filter(|seconds| seconds.is_finite()).map(|seconds| (seconds * 1e3).round() as Millis)
}

/// Undoes the escaping of a label's name in a path. After `U__`, an underscore is doubled, and any
/// other character may be its hexadecimal code between underscores. Other names stay as they are.
pub(super) fn label_name(text: &str) -> String {
    let unescape = |mut rest: &str| {
        let mut name = String::new();
        while let Some((plain, escaped)) = rest.split_once('_') {
            let (code, after) = escaped.split_once('_')?;
            name.push_str(plain);
            name.push(if code.is_empty() { '_' } else { char::from_u32(u32::from_str_radix(code, 16).ok()?)? });
            rest = after;
        }
        Some(name + rest)
    };
    text.strip_prefix("U__").and_then(unescape).unwrap_or_else(|| text.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(value: &str) -> Form {
        Form(vec![("p".to_owned(), value.to_owned())])
    }

    #[test]
    fn times_and_durations_have_the_forms_that_clients_send() {
        for (text, expected) in [
            ("4", Some(4000)),
            ("1700000000.123", Some(1_700_000_000_123)),
            ("-1.5", Some(-1500)),
            ("1970-01-01T01:00:04.5+01:00", Some(4500)),
            (OPEN_ENDS[1].0, Some(Millis::MAX)),
            ("NaN", None),
            ("10m", None),
        ] {
            assert_eq!(time(&form(text), "p").ok().flatten(), expected, "{text}");
        }
        for (text, expected) in [
            ("0.5", Some(500)),
            ("1m0s", Some(60_000)),
            ("1d2h5ms", Some(93_600_005)),
            ("1s1m", None),
            ("1m5", None),
            ("999999999999y", None),
        ] {
            assert_eq!(duration(&form(text), "p").ok().flatten(), expected, "{text}");
        }
    }

    #[test]
    fn escaped_label_names_are_restored() {
        for (text, expected) in [
            ("a__b", "a__b"),
            ("U__http_2e_status__code", "http.status_code"),
            ("U___1f600_", "😀"),
            ("U__a_b", "U__a_b"),
        ] {
            assert_eq!(label_name(text), expected);
        }
    }
}
