//! Formats the lines of the access log. A line contains only printable ASCII.
//!
//! The request's part is formatted when the request arrives, before middlewares change it.

use crate::forwarded::put_address;
use crate::message::Transfer;
use http::Version;
use routes::snapshot::{AccessLog as Format, Backend};
use std::net::IpAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Longer values are cut, so that a client cannot fill the log with a few requests.
const VALUE_BYTES_MAX: usize = 2_048;
/// The first size of a line buffer, enough for the request of a browser.
const LINE_BYTES: usize = 512;
/// The log hides the value of each query parameter whose name contains one of these words.
const SECRET_WORDS: [&[u8]; 11] =
    [b"token", b"secret", b"pass", b"pwd", b"key", b"sig", b"auth", b"code", b"credential", b"session", b"jwt"];

/// The properties of a request that are known on arrival. An empty value is a missing one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival<'a> {
    pub(crate) client: IpAddr,
    pub(crate) tls: bool,
    pub(crate) method: &'a str,
    pub(crate) host: &'a [u8],
    /// The path and the query.
    pub(crate) target: &'a str,
    pub(crate) protocol: &'static str,
    pub(crate) referer: &'a [u8],
    pub(crate) user_agent: &'a [u8],
}

/// The properties of a request that are known at its end.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ending<'a> {
    pub(crate) status: u16,
    pub(crate) transfer: Transfer,
    pub(crate) duration_us: u64,
    pub(crate) names: Option<&'a Names>,
    pub(crate) retries: u8,
    pub(crate) error: Option<&'a str>,
}

/// The JSON fields that name a route and a backend, formatted in advance.
#[derive(Debug)]
pub(crate) struct Names(Vec<u8>);

/// The line of a request that has not ended.
#[derive(Debug)]
pub(crate) struct Line {
    format: Format,
    text: Vec<u8>,
    /// The position in `text` at which a combined line gets its status.
    status_at: usize,
}

/// The system time as text. It is read and formatted once in each second.
#[derive(Debug)]
pub(crate) struct Clock {
    second_began: Instant,
    json: String,
    combined: String,
}

impl Names {
    pub(crate) fn new(route: &str, backend: Option<&Backend>) -> Self {
        let mut out = Vec::new();
        field(&mut out, ",\"route\":\"", route.as_bytes());
        if let Some(backend) = backend {
            field(&mut out, ",\"backend\":\"", backend.name.as_bytes());
            field(&mut out, ",\"backend_address\":\"", backend.address.to_string().as_bytes());
        }
        Self(out)
    }
}

impl Line {
    /// Starts the line of a request that has just arrived.
    pub(crate) fn begin(format: Format, clock: &mut Clock, now: Instant, arrival: &Arrival<'_>) -> Self {
        let mut text = Vec::with_capacity(if format == Format::Off { 0 } else { LINE_BYTES });
        let mut status_at = 0;
        match format {
            Format::Off => {}
            Format::Json => begin_json(&mut text, clock, now, arrival),
            Format::Combined => status_at = begin_combined(&mut text, clock, now, arrival),
        }
        Self { format, text, status_at }
    }

    pub(crate) fn is_off(&self) -> bool {
        self.format == Format::Off
    }

    /// Adds the request's ID. The combined format has no place for it.
    pub(crate) fn request_id(&mut self, id: &[u8]) {
        if self.format == Format::Json {
            field(&mut self.text, ",\"request_id\":\"", id);
        }
    }

    /// Adds the name of an authenticated user.
    pub(crate) fn user(&mut self, name: &[u8]) {
        match self.format {
            Format::Off => {}
            Format::Json => field(&mut self.text, ",\"user\":\"", name),
            Format::Combined => {
                let mut fields = self.text.splitn(3, |byte| *byte == b' ');
                let (Some(client), Some([b'-', b' ', ..])) = (fields.next(), fields.nth(1)) else { return };
                let at = client.len() + " - ".len();
                let mut user = Vec::new();
                value_or_dash(&mut user, name);
                user.iter_mut().filter(|byte| **byte == b' ').for_each(|byte| *byte = b'_');
                self.status_at += user.len() - 1;
                self.text.splice(at..=at, user);
            }
        }
    }

    /// Appends the complete line to `out`.
    pub(crate) fn end(&self, out: &mut Vec<u8>, ending: &Ending<'_>) {
        let Ending { status, transfer: Transfer { received, sent, complete }, duration_us, names, retries, error } =
            *ending;
        if self.format == Format::Combined {
            let (before, after) = self.text.split_at(self.status_at);
            out.extend_from_slice(before);
            number(out, " ", status.into());
            number(out, " ", sent);
            out.extend_from_slice(after);
            return;
        }
        out.extend_from_slice(&self.text);
        number(out, ",\"status\":", status.into());
        number(out, ",\"received\":", received);
        number(out, ",\"sent\":", sent);
        number(out, ",\"duration_ms\":", duration_us / 1_000);
        thousandths(out, duration_us);
        out.extend_from_slice(names.map_or(&[], |names| &names.0));
        if retries > 0 {
            number(out, ",\"retries\":", retries.into());
        }
        field(out, ",\"error\":\"", error.unwrap_or_default().as_bytes());
        put(out, if complete { "}\n" } else { ",\"aborted\":true}\n" });
    }
}

impl Clock {
    /// Creates the clock for the moment `now`, whose system time is `time`.
    pub(crate) fn new(now: Instant, time: SystemTime) -> Self {
        let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let time = text::time::timestamp(since_epoch.as_secs().saturating_mul(1_000_000_000));
        Self {
            second_began: now.checked_sub(Duration::new(0, since_epoch.subsec_nanos())).unwrap_or(now),
            json: time.strftime("{\"time\":\"%Y-%m-%dT%H:%M:%S").to_string(),
            combined: time.strftime(" - - [%d/%b/%Y:%H:%M:%S +0000] \"").to_string(),
        }
    }

    /// Moves the clock to `now`, and returns the milliseconds since the second began.
    fn advance(&mut self, now: Instant) -> u32 {
        let mut elapsed = now.saturating_duration_since(self.second_began);
        if elapsed.as_secs() > 0 {
            *self = Self::new(now, SystemTime::now());
            elapsed = now.saturating_duration_since(self.second_began);
        }
        elapsed.subsec_millis()
    }
}

/// Returns the name of an HTTP version, as nginx logs it.
pub(crate) fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_2 => "HTTP/2.0",
        Version::HTTP_3 => "HTTP/3.0",
        _ => "HTTP/1.1",
    }
}

fn begin_json(out: &mut Vec<u8>, clock: &mut Clock, now: Instant, arrival: &Arrival<'_>) {
    let Arrival { client, tls, method, host, target, protocol, referer, user_agent } = *arrival;
    let milliseconds = clock.advance(now);
    put(out, &clock.json);
    thousandths(out, milliseconds.into());
    put(out, "Z\",\"client\":\"");
    put_address(out, client);
    put(out, if tls { "\",\"tls\":true" } else { "\",\"tls\":false" });
    field(out, ",\"protocol\":\"", protocol.as_bytes());
    field(out, ",\"method\":\"", method.as_bytes());
    field(out, ",\"host\":\"", host);
    for (start, value) in [(",\"path\":\"", target.as_bytes()), (",\"referer\":\"", referer)] {
        if !value.is_empty() {
            put(out, start);
            url(out, value, JSON_ESCAPE);
            out.push(b'"');
        }
    }
    field(out, ",\"user_agent\":\"", user_agent);
}

/// Returns the position of the status.
fn begin_combined(out: &mut Vec<u8>, clock: &mut Clock, now: Instant, arrival: &Arrival<'_>) -> usize {
    let Arrival { client, tls: _, method, host: _, target, protocol, referer, user_agent } = *arrival;
    clock.advance(now);
    put_address(out, client);
    put(out, &clock.combined);
    // A TCP connection has only a protocol, and a malformed request has not even that.
    value_or_dash(out, if method.is_empty() { protocol } else { method }.as_bytes());
    if !method.is_empty() {
        out.push(b' ');
        url(out, target.as_bytes(), COMBINED_ESCAPE);
        out.push(b' ');
        put(out, protocol);
    }
    out.push(b'"');
    let status_at = out.len();
    put(out, " \"");
    url(out, if referer.is_empty() { b"-" } else { referer }, COMBINED_ESCAPE);
    put(out, "\" \"");
    value_or_dash(out, user_agent);
    put(out, "\"\n");
    status_at
}

/// The text before the two hexadecimal digits of an escaped byte.
const JSON_ESCAPE: &str = "\\u00";
const COMBINED_ESCAPE: &str = "\\x";

/// Appends a JSON field unless its value is empty. `start` ends with the value's opening quote.
fn field(out: &mut Vec<u8>, start: &str, value: &[u8]) {
    if !value.is_empty() {
        put(out, start);
        escaped(out, value, JSON_ESCAPE);
        out.push(b'"');
    }
}

fn value_or_dash(out: &mut Vec<u8>, value: &[u8]) {
    escaped(out, if value.is_empty() { b"-" } else { value }, COMBINED_ESCAPE);
}

/// Appends a URL, and hides the values of query parameters that look like credentials.
fn url(out: &mut Vec<u8>, url: &[u8], escape: &str) {
    let url = &url[..url.len().min(VALUE_BYTES_MAX)];
    let (path, query) = url.split_at(memchr::memchr(b'?', url).unwrap_or(url.len()));
    escaped(out, path, escape);
    for parameter in query.split_inclusive(|byte| *byte == b'&') {
        match memchr::memchr(b'=', parameter).filter(|at| is_secret(&parameter[..*at])) {
            Some(at) => {
                escaped(out, &parameter[..at], escape);
                put(out, if parameter.ends_with(b"&") { "=REDACTED&" } else { "=REDACTED" });
            }
            None => escaped(out, parameter, escape),
        }
    }
}

fn is_secret(name: &[u8]) -> bool {
    let is_word_at = |at: usize| {
        SECRET_WORDS.iter().any(|word| name[at..].get(..word.len()).is_some_and(|part| part.eq_ignore_ascii_case(word)))
    };
    (0..name.len()).any(is_word_at)
}

fn escaped(out: &mut Vec<u8>, value: &[u8], escape: &str) {
    let value = &value[..value.len().min(VALUE_BYTES_MAX)];
    if value.iter().all(|byte| is_plain(*byte)) {
        return out.extend_from_slice(value);
    }
    for &byte in value {
        if is_plain(byte) {
            out.push(byte);
        } else {
            put(out, escape);
            out.extend([byte >> 4, byte & 15].map(|digit| b"0123456789ABCDEF"[usize::from(digit)]));
        }
    }
}

fn is_plain(byte: u8) -> bool {
    (b' '..=b'~').contains(&byte) & (byte != b'"') & (byte != b'\\')
}

/// Appends a point and the last three digits of `value`.
fn thousandths(out: &mut Vec<u8>, value: u64) {
    out.push(b'.');
    put(out, &itoa::Buffer::new().format(1_000 + value % 1_000)[1..]);
}

fn number(out: &mut Vec<u8>, start: &str, value: u64) {
    put(out, start);
    put(out, itoa::Buffer::new().format(value));
}

fn put(out: &mut Vec<u8>, text: &str) {
    out.extend_from_slice(text.as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn line(format: Format, target: &str, user_agent: &[u8], user: &[u8]) -> String {
        let now = Instant::now();
        let mut clock = Clock::new(now, UNIX_EPOCH + Duration::from_millis(784_111_777_042));
        let client = [192, 0, 2, 10].into();
        let arrival = Arrival {
            client,
            tls: true,
            method: "GET",
            host: b"shop",
            target,
            protocol: "HTTP/1.1",
            referer: b"",
            user_agent,
        };
        let mut line = Line::begin(format, &mut clock, now, &arrival);
        line.user(user);
        let names = Names::new("web", None);
        let mut out = Vec::new();
        let transfer = Transfer { received: 1, sent: 22, complete: true };
        line.end(
            &mut out,
            &Ending { status: 200, transfer, duration_us: 3_004, names: Some(&names), retries: 0, error: None },
        );
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn both_formats_have_the_documented_fields() {
        assert_eq!(
            line(Format::Combined, "/a?b=c", b"x\"y", b"ann lee"),
            "192.0.2.10 - ann_lee [06/Nov/1994:08:49:37 +0000] \"GET /a?b=c HTTP/1.1\" 200 22 \"-\" \"x\\x22y\"\n"
        );
        let expected = serde_json::json!({
            "time": "1994-11-06T08:49:37.042Z", "client": "192.0.2.10", "tls": true, "protocol": "HTTP/1.1",
            "method": "GET", "host": "shop", "path": "/a?b=c", "user_agent": "x\"y", "user": "ann", "status": 200,
            "received": 1, "sent": 22, "duration_ms": 3.004, "route": "web",
        });
        let json = line(Format::Json, "/a?b=c", b"x\"y", b"ann");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&json).unwrap(), expected);
    }

    #[test]
    fn credentials_in_a_query_are_hidden() {
        for format in [Format::Json, Format::Combined] {
            let line = line(format, "/key=1?Access_Token=a=b&page=2&password=c", b"", b"");
            assert!(line.contains("/key=1?Access_Token=REDACTED&page=2&password=REDACTED"), "{line}");
        }
    }

    proptest! {
        #[test]
        fn no_value_breaks_out_of_its_field(target in ".*", bytes: Vec<u8>) {
            let [json, combined] = [Format::Json, Format::Combined].map(|format| line(format, &target, &bytes, &bytes));
            prop_assert!(serde_json::from_str::<serde_json::Value>(&json).is_ok());
            prop_assert_eq!(combined.matches('"').count(), 6);
            for line in [json, combined] {
                prop_assert!(line.strip_suffix('\n').unwrap().bytes().all(|byte| (b' '..=b'~').contains(&byte)));
            }
        }
    }
}
