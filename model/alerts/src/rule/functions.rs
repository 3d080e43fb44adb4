//! The functions that Prometheus adds to Go's templates.

use super::Queries;
use regex::{Regex, RegexBuilder};
use serde_json::Value;
use std::net::IpAddr;
use text::template::{self, TemplateError, float};

pub(super) const NAMES: &[&str] = &[
    "args",
    "externalURL",
    "first",
    "graphLink",
    "humanize",
    "humanize1024",
    "humanizeDuration",
    "humanizePercentage",
    "humanizeTimestamp",
    "label",
    "match",
    "parseDuration",
    "pathPrefix",
    "query",
    "reReplaceAll",
    "safeHtml",
    "sortByLabel",
    "stripDomain",
    "stripPort",
    "strvalue",
    "tableLink",
    "title",
    "toLower",
    "toTime",
    "toUpper",
    "value",
];
/// The largest compiled regular expression, and the longest possible result of a replacement.
const REGEX_BYTES_MAX: usize = 1 << 20;

/// Evaluates a function of Prometheus or of Go.
pub(super) fn call(name: &str, arguments: Vec<Value>, queries: &Queries) -> Result<Value, TemplateError> {
    let fail = |reason: &str| TemplateError(format!("{name}: {reason}"));
    let any = |at: usize| arguments.get(at).ok_or_else(|| fail("an argument is missing"));
    let text = |at: usize| any(at)?.as_str().ok_or_else(|| fail("expected a text"));
    let list = |at: usize| any(at)?.as_array().ok_or_else(|| fail("expected the result of a query"));
    let number = || {
        let value = any(0)?;
        value.as_f64().or_else(|| value.as_str()?.parse().ok()).ok_or_else(|| fail("expected a number"))
    };
    Ok(match name {
        "args" => arguments.iter().enumerate().map(|(at, value)| (format!("arg{at}"), value.clone())).collect(),
        "externalURL" | "pathPrefix" => "".into(),
        "first" => list(0)?.first().ok_or_else(|| fail("the list is empty"))?.clone(),
        "graphLink" | "tableLink" => {
            let query: String = url::form_urlencoded::byte_serialize(text(0)?.as_bytes()).collect();
            format!("/graph?g0.expr={query}&g0.tab={}", u8::from(name == "tableLink")).into()
        }
        "humanize" => humanize(number()?).into(),
        "humanize1024" => scaled(number()?, 1024.0, &["ki", "Mi", "Gi", "Ti", "Pi", "Ei", "Zi", "Yi"]).into(),
        "humanizeDuration" => humanize_duration(number()?).into(),
        "humanizePercentage" => format!("{}%", short(number()? * 100.0)).into(),
        "humanizeTimestamp" if !number()?.is_finite() => short(number()?).into(),
        "humanizeTimestamp" | "toTime" => timestamp(number()?).ok_or_else(|| fail("the time is out of range"))?.into(),
        "label" => label(any(1)?, text(0)?).into(),
        "match" => regex(text(0)?)?.is_match(text(1)?).into(),
        "parseDuration" => float::value(super::duration(text(0)?).ok_or_else(|| fail("not a duration"))? as f64 / 1e3),
        "query" => queries.get(text(0)?)?,
        "reReplaceAll" if text(1)?.len() * text(2)?.len() > REGEX_BYTES_MAX => {
            return Err(fail("the text is too long"));
        }
        "reReplaceAll" => regex(text(0)?)?.replace_all(text(2)?, text(1)?).into(),
        "safeHtml" => text(0)?.into(),
        "sortByLabel" => {
            let key = text(0)?;
            let mut samples = list(1)?.clone();
            samples.sort_by(|one, other| label(one, key).cmp(label(other, key)));
            samples.into()
        }
        "stripDomain" => without_domain(text(0)?).into(),
        "stripPort" => split_port(text(0)?).0.into(),
        "strvalue" => label(any(0)?, "__value__").into(),
        "value" => any(0)?.get("Value").ok_or_else(|| fail("expected a sample"))?.clone(),
        _ => return template::call(name, arguments),
    })
}

fn label<'a>(sample: &'a Value, name: &str) -> &'a str {
    sample["Labels"][name].as_str().unwrap_or_default()
}

fn regex(pattern: &str) -> Result<Regex, TemplateError> {
    RegexBuilder::new(pattern).size_limit(REGEX_BYTES_MAX).build().map_err(|error| TemplateError(error.to_string()))
}

/// Prints four significant digits.
fn short(number: f64) -> String {
    float::format(number, 'g', Some(4))
}

fn humanize(mut number: f64) -> String {
    if number == 0.0 || number.is_nan() || number.abs() >= 1.0 {
        return scaled(number, 1000.0, &["k", "M", "G", "T", "P", "E", "Z", "Y"]);
    }
    let mut prefix = "";
    for next in ["m", "u", "n", "p", "f", "a", "z", "y"] {
        if number.abs() < 1.0 {
            number *= 1000.0;
            prefix = next;
        }
    }
    short(number) + prefix
}

fn scaled(mut number: f64, base: f64, prefixes: &[&str]) -> String {
    let mut prefix = "";
    for next in prefixes {
        if number.is_finite() && number.abs() >= base {
            number /= base;
            prefix = next;
        }
    }
    short(number) + prefix
}

fn humanize_duration(seconds: f64) -> String {
    if !seconds.is_finite() {
        return short(seconds);
    }
    let whole = seconds.abs().floor();
    if whole < 60.0 {
        return humanize(seconds) + "s";
    }
    let parts =
        [(whole / 86_400.0, 'd'), (whole / 3_600.0 % 24.0, 'h'), (whole / 60.0 % 60.0, 'm'), (whole % 60.0, 's')];
    let shown =
        parts.iter().skip_while(|(count, _)| *count < 1.0).map(|(count, unit)| format!("{}{unit}", count.floor()));
    format!("{}{}", if seconds < 0.0 { "-" } else { "" }, shown.collect::<Vec<_>>().join(" "))
}

/// Prints a time as Go does, to the millisecond.
#[expect(clippy::cast_possible_truncation, reason = "the cast saturates, and such a time is refused")]
fn timestamp(seconds: f64) -> Option<String> {
    let time = jiff::Timestamp::from_millisecond((seconds * 1e3) as i64).ok().filter(|_| !seconds.is_nan())?;
    Some(time.strftime("%Y-%m-%d %H:%M:%S%.f +0000 UTC").to_string())
}

/// Splits `HOST:PORT` or `[HOST]:PORT`. Any other text is a host without a port.
fn split_port(address: &str) -> (&str, Option<&str>) {
    let bracketed = address.strip_prefix('[').and_then(|rest| rest.split_once("]:"));
    let split = bracketed.or_else(|| address.split_once(':').filter(|(_, port)| !port.contains(':')));
    split.map_or((address, None), |(host, port)| (host, Some(port)))
}

fn without_domain(address: &str) -> String {
    let (host, port) = split_port(address);
    if host.parse::<IpAddr>().is_ok() {
        return address.to_owned();
    }
    let name = host.split('.').next().unwrap_or(host);
    port.map_or_else(|| name.to_owned(), |port| format!("{name}:{port}"))
}
