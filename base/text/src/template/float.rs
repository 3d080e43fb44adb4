//! Floating-point numbers as Go prints them.

use serde_json::Value;

/// Maximum number of digits that a precision can ask for.
const PRECISION_MAX: usize = 64;

/// Converts a number to a template's value. JSON lacks NaN and the infinities, so they become the
/// texts that Go prints for them.
pub fn value(number: f64) -> Value {
    if number.is_finite() { number.into() } else { format(number, 'g', None).into() }
}

/// Returns the number in a value that [`value`] or a literal has made.
pub(super) fn of(value: &Value) -> Option<f64> {
    match value.as_str() {
        Some("NaN") => Some(f64::NAN),
        Some("+Inf") => Some(f64::INFINITY),
        Some("-Inf") => Some(f64::NEG_INFINITY),
        _ => value.as_f64(),
    }
}

/// Formats a number like Go's verbs `%e`, `%f` and `%g`. Any other verb counts as `%g`.
pub fn format(number: f64, verb: char, precision: Option<usize>) -> String {
    let precision = precision.map(|digits| digits.min(PRECISION_MAX));
    match verb {
        _ if number.is_nan() => "NaN".to_owned(),
        _ if number.is_infinite() => if number > 0.0 { "+Inf" } else { "-Inf" }.to_owned(),
        'f' => format!("{number:.*}", precision.unwrap_or(6)),
        'e' => {
            let (digits, exponent) = scientific(number, Some(precision.unwrap_or(6)));
            format!("{digits}e{exponent:+03}")
        }
        _ => compact(number, precision.map(|digits| digits.max(1))),
    }
}

/// Formats a number with `significant` digits, or with as many as it needs.
fn compact(number: f64, significant: Option<usize>) -> String {
    let (digits, exponent) = scientific(number, significant.map(|count| count - 1));
    let is_plain = usize::try_from(exponent).map_or(exponent >= -4, |places| places < significant.unwrap_or(6));
    if is_plain {
        return format!("{digits}e{exponent}").parse::<f64>().unwrap_or(number).to_string();
    }
    let digits = if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { &digits };
    format!("{digits}e{exponent:+03}")
}

/// Returns the mantissa and the decimal exponent.
fn scientific(number: f64, decimals: Option<usize>) -> (String, i32) {
    let text = decimals.map_or_else(|| format!("{number:e}"), |decimals| format!("{number:.decimals$e}"));
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    (digits.to_owned(), exponent.parse().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_print_as_in_go() {
        for (number, verb, precision, text) in [
            (1.0, 'v', None, "1"),
            (100_000.0, 'v', None, "100000"),
            (12_345_678.5, 'v', None, "1.23456785e+07"),
            (0.000_012, 'v', None, "1.2e-05"),
            (999.96, 'g', Some(4), "1000"),
            (20_000.0, 'g', Some(4), "2e+04"),
            (0.123_456, 'g', Some(3), "0.123"),
            (1_500.0, 'e', Some(2), "1.50e+03"),
            (f64::NEG_INFINITY, 'f', Some(1), "-Inf"),
        ] {
            assert_eq!(format(number, verb, precision), text);
        }
    }
}
