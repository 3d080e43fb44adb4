//! Parses the values of single options. An error is a description of the expected form.

use crate::middleware::{IpStrategy, Page, RateKey};
use crate::route::TlsMode;
use crate::upstream::{API, Algorithm, CircuitBreaker, Endpoint, HashKey, Protocol, ProxyProtocol, Sticky, Target};
use ipnet::IpNet;

/// The time for which a circuit stays open unless the option names one. Traefik has this default.
const CIRCUIT_OPEN_MS: u64 = 10_000;

/// An option that cannot be used as written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{option}` {reason}")]
pub struct OptionError {
    /// The name of the field of `RouteOptions`.
    pub option: &'static str,
    /// Continues a sentence that starts with the option's name.
    pub reason: String,
}

pub(super) type Parsed<T> = Result<T, &'static str>;

pub(super) fn host(text: &str) -> Parsed<String> {
    let name = text.strip_prefix("*.").unwrap_or(text).trim_end_matches('.');
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b));
    match name.split('.').all(is_label) {
        true => Ok(text.trim_end_matches('.').to_ascii_lowercase()),
        false => Err("a host name without scheme and port, such as shop.example.com or *.example.com"),
    }
}

/// Parses the value of a `Host` header.
pub(super) fn authority(text: &str) -> Parsed<String> {
    let is_valid = text.parse::<http::uri::Authority>().is_ok() && !text.contains(['@', '*']);
    is_valid.then(|| text.to_owned()).ok_or("HOST or HOST:PORT, such as shop.example.com")
}

/// Parses an origin as browsers send it (RFC 6454, section 6.2), or `*`.
pub(super) fn origin(text: &str) -> Parsed<String> {
    let is_origin = text.split_once("://").is_some_and(|(_, host)| !host.is_empty() && !host.contains(['/', '*']));
    (is_origin || text == "*")
        .then(|| text.to_ascii_lowercase())
        .ok_or("an origin without a path, such as https://shop.example.com, or *")
}

pub(super) fn path(text: &str) -> Parsed<String> {
    let valid = text.starts_with('/') && !text.contains(['`', '?', '#', '*']) && !text.contains(char::is_whitespace);
    valid.then(|| text.to_owned()).ok_or("the start of a path, such as /api, without wildcards or a query")
}

pub(super) fn method(text: &str) -> Parsed<String> {
    let valid = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphabetic() || byte == b'-');
    valid.then(|| text.to_ascii_uppercase()).ok_or("a method such as GET")
}

pub(super) fn header_name(text: &str) -> Parsed<String> {
    http::HeaderName::try_from(text).map(|_| text.to_owned()).map_err(|_| "the name of a header")
}

pub(super) fn header(text: &str) -> Parsed<(String, String)> {
    let (name, value) = text.split_once([':', '=']).ok_or("NAME: VALUE")?;
    http::HeaderValue::try_from(value).map_err(|_| "a value without control characters")?;
    Ok((header_name(name.trim())?, value.trim().to_owned()))
}

/// Parses a header that a rule tests, and returns that part of the rule.
pub(super) fn header_matcher(text: &str) -> Parsed<String> {
    let (name, value) = header(text)?;
    (!text.contains('`')).then(|| format!("Header(`{name}`, `{value}`)")).ok_or("a header without backticks")
}

pub(super) fn target(text: &str, default_port: Option<u16>) -> Parsed<Target> {
    if text == API {
        return Ok(Target { endpoint: Endpoint { service: API.to_owned(), port: 80 }, weight: 1 });
    }
    let (address, weight) = text.split_once('=').unwrap_or((text, "1"));
    let weight = weight.parse().map_err(|_| "a whole number as the weight, as in api:8080=9")?;
    Ok(Target { endpoint: endpoint(address, default_port)?, weight })
}

fn endpoint(text: &str, default_port: Option<u16>) -> Parsed<Endpoint> {
    let (service, port) = text.split_once(':').map_or((text, default_port), |(name, port)| (name, port.parse().ok()));
    let is_name = !service.is_empty() && service.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b));
    let port = port.filter(|port| is_name && *port > 0).ok_or("SERVICE:PORT, with the port inside the container")?;
    Ok(Endpoint { service: service.to_owned(), port })
}

pub(super) fn error_service(text: &str) -> Parsed<Page> {
    let (address, path) = text.split_once('/').unwrap_or((text, ""));
    Ok(Page::Service { endpoint: endpoint(address, None)?, path: format!("/{path}") })
}

pub(super) fn url(text: &str) -> Parsed<String> {
    let uri = text.replace("{path}", "/").parse::<http::Uri>().ok();
    let valid = uri.is_some_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")));
    valid.then(|| text.to_owned()).ok_or("a URL that starts with http:// or https://")
}

pub(super) fn rewrite(text: &str) -> Parsed<(String, String)> {
    let (regex, replacement) = text.split_once(' ').ok_or("REGEX REPLACEMENT, as in '^/old/(.*) /new/$1'")?;
    crate::expression::Expression::new(regex).map_err(|_| "a valid regular expression before the space")?;
    Ok((regex.to_owned(), replacement.trim().to_owned()))
}

pub(super) fn network(text: &str) -> Parsed<IpNet> {
    crate::rule::parse_network(text).map_err(|_| "an address or a network such as 10.0.0.0/8")
}

pub(super) fn bytes(text: &str) -> Parsed<u64> {
    text::quantity::parse_bytes(text).ok().filter(|bytes| *bytes > 0).ok_or("a size above 0, such as 10m")
}

pub(super) fn duration(text: &str) -> Parsed<u64> {
    text::quantity::parse_duration_ms(text).ok().filter(|ms| *ms > 0).ok_or("a duration above 0, such as 30s")
}

pub(super) fn time_limit(text: &str) -> Parsed<Option<u64>> {
    if text == "none" { Ok(None) } else { duration(text).map(Some).map_err(|_| "a duration such as 30s, or none") }
}

/// Parses a status or a range of statuses. The error describes the expected form.
pub fn statuses(text: &str) -> Result<(u16, u16), &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok());
    range
        .filter(|(first, last)| 100 <= *first && first <= last && *last <= 599)
        .ok_or("a status or a range such as 500-599")
}

/// Parses `100/s` into a count and a period in milliseconds.
pub(super) fn rate(text: &str) -> Parsed<(u64, u64)> {
    let (count, period) = text.split_once('/').unwrap_or((text, "s"));
    let period =
        if period.starts_with(char::is_alphabetic) { duration(&format!("1{period}")) } else { duration(period) };
    count.parse().ok().filter(|count| *count > 0).zip(period.ok()).ok_or("COUNT/PERIOD, such as 100/s or 5/10m")
}

pub(super) fn rate_key(text: &str) -> Parsed<RateKey> {
    match (text, text.strip_prefix("header:")) {
        ("address", _) => Ok(RateKey::Address(IpStrategy::default())),
        ("host", _) => Ok(RateKey::Host),
        (_, Some(name)) => header_name(name).map(RateKey::Header),
        _ => Err("address, host or header:NAME"),
    }
}

pub(super) fn tls_mode(text: &str) -> Parsed<TlsMode> {
    serde_json::from_value(text.into()).map_err(|_| "auto, optional, required, off or passthrough")
}

pub(super) fn protocol(text: &str) -> Parsed<Protocol> {
    serde_json::from_value(text.into()).map_err(|_| "http, h2c or https")
}

pub(super) fn proxy_protocol(text: &str) -> Parsed<ProxyProtocol> {
    serde_json::from_value(text.into()).map_err(|_| "v1 or v2")
}

pub(super) fn algorithm(text: &str) -> Parsed<Algorithm> {
    Ok(match text.split(':').collect::<Vec<_>>()[..] {
        ["round_robin" | "round-robin"] => Algorithm::RoundRobin,
        ["least_conn" | "least-conn"] => Algorithm::LeastConn,
        ["latency"] => Algorithm::Latency,
        ["hash", "address"] => Algorithm::Hash(HashKey::Address),
        ["hash", "path"] => Algorithm::Hash(HashKey::Path),
        ["hash", "header", name] => Algorithm::Hash(HashKey::Header(header_name(name)?)),
        ["hash", "cookie", name] => Algorithm::Hash(HashKey::Cookie(cookie_name(name)?)),
        _ => {
            return Err(
                "round_robin, least_conn, latency, hash:address, hash:path, hash:header:NAME or hash:cookie:NAME",
            );
        }
    })
}

pub(super) fn sticky(text: &str) -> Parsed<Option<Sticky>> {
    let name = match (text, text.strip_prefix("cookie:")) {
        ("none", _) => return Ok(None),
        ("cookie", _) => None,
        (_, Some(name)) => Some(cookie_name(name)?),
        _ => return Err("none, cookie or cookie:NAME"),
    };
    Ok(Some(Sticky { name, http_only: true, ..Sticky::default() }))
}

/// Cookies and headers have the same syntax for names (RFC 6265, section 4.1.1).
fn cookie_name(text: &str) -> Parsed<String> {
    header_name(text).map_err(|_| "the name of a cookie")
}

pub(super) fn circuit_breaker(text: &str) -> Parsed<CircuitBreaker> {
    let (percent, open) = text.split_once('/').map_or((text, None), |(percent, open)| (percent, Some(open)));
    let percent = percent.trim_end_matches('%').parse().ok().filter(|percent| (1..=100).contains(percent));
    let failure_percent = percent.ok_or("a percentage and an optional duration, such as 50% or 50%/10s")?;
    Ok(CircuitBreaker { failure_percent, open_ms: open.map_or(Ok(CIRCUIT_OPEN_MS), duration)? })
}
