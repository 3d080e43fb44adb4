//! Tells backends where a request came from: `Forwarded` (RFC 7239), `X-Forwarded-*`, `X-Real-Ip`
//! and `X-Request-Id`.
//!
//! Only trusted proxies may supply these headers. The servers have already removed the headers
//! that `Connection` names, so a client cannot use it to remove the ones that are added here.

use crate::message::Client;
use bytes::{BufMut, Bytes};
use http::header::{FORWARDED, HOST, VIA};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use ipnet::IpNet;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;

pub(crate) const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
pub(crate) const X_FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
pub(crate) const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
pub(crate) const X_REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
pub(crate) const X_REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// The longest request id that a trusted proxy may supply. Each id goes into the access log.
const REQUEST_ID_BYTES_MAX: usize = 128;
/// Enough for the values of one request, apart from its host.
const VALUES_BYTES: usize = 128;
/// Enough for the lines of a request from an IPv4 address, apart from its host.
const LINES_BYTES: usize = 240;

/// The original client of a request.
#[derive(Debug)]
pub(crate) struct Origin {
    /// The last address that is not a trusted proxy.
    pub(crate) address: IpAddr,
    /// True if the client used TLS, here or at a trusted proxy.
    pub(crate) secure: bool,
    /// The `X-Forwarded-For` that a trusted proxy sent. It does not include that proxy.
    chain: Option<HeaderValue>,
}

/// An extension of requests whose client is not the connection's other end.
#[derive(Debug, Clone, Copy)]
struct ClientAddress(IpAddr);

impl Origin {
    /// Returns the origin of a connection, without the claims of any header.
    pub(crate) fn direct(client: &Client) -> Self {
        Self { address: client.peer.ip(), secure: client.tls.is_some(), chain: None }
    }

    /// Returns the addresses that trusted proxies reported, the nearest first. An entry that is no
    /// address yields `None`.
    pub(crate) fn hops(&self) -> impl Iterator<Item = Option<IpAddr>> {
        self.chain.iter().flat_map(|chain| chain.as_bytes().rsplit(|&byte| byte == b',')).map(parse_address)
    }

    pub(crate) fn scheme(&self) -> &'static str {
        if self.secure { "https" } else { "http" }
    }
}

/// Returns the address of the original client of a request that has passed [`apply`].
pub(crate) fn client_address(client: &Client, head: &Parts) -> IpAddr {
    head.extensions.get::<ClientAddress>().map_or_else(|| client.peer.ip(), |address| address.0)
}

/// Returns true if the peer is a trusted proxy, or if the headers that it has sent reveal a proxy.
pub(crate) fn is_relayed(head: &Parts, client: &Client, trusted_proxies: &[IpNet]) -> bool {
    trusted_proxies.iter().any(|network| network.contains(&client.peer.ip()))
        || head.headers.contains_key(VIA)
        || head.headers.keys().any(|name| *name != X_REQUEST_ID && is_forwarding_header(name.as_str()))
}

/// Removes the forwarding headers that cannot be believed, and adds those of this proxy. The
/// caller must refuse the request if `Host` contains a quote or backslash.
pub(crate) fn apply(head: &mut Parts, client: &Client, trusted_proxies: &[IpNet]) -> Origin {
    let is_trusted = |address: IpAddr| trusted_proxies.iter().any(|network| network.contains(&address));
    let trusted = is_trusted(client.peer.ip());
    let headers = &mut head.headers;
    remove_if(headers, |name| is_forwarding_header(name) && (!trusted || name.contains('_')));
    let mut origin = Origin::direct(client);
    if !trusted {
        insert(headers, client);
        return origin;
    }
    let values = Values::new(client, headers.get(HOST));
    origin.chain = join(headers, &X_FORWARDED_FOR, None).or_else(|| chain_of_forwarded(headers));
    let mut address = origin.address;
    for hop in origin.hops().map_while(|hop| hop) {
        address = hop;
        if !is_trusted(hop) {
            break;
        }
    }
    origin.address = address;
    origin.secure = reported_tls(headers).unwrap_or(origin.secure);
    values.extend(headers, &origin);
    head.extensions.insert(ClientAddress(address));
    origin
}

/// Removes the forwarding headers of a client that is no trusted proxy. The caller then adds those
/// of this proxy, with [`insert`] or [`lines`].
pub(crate) fn remove(headers: &mut HeaderMap) {
    remove_if(headers, is_forwarding_header);
}

/// Adds the forwarding headers for a client that is no trusted proxy.
pub(crate) fn insert(headers: &mut HeaderMap, client: &Client) {
    headers.reserve(7);
    Values::new(client, headers.get(HOST)).insert(headers);
}

/// Returns the headers of [`insert`] as lines of HTTP/1.1, and the position of the request id in
/// them. This costs much less than seven insertions into a [`HeaderMap`].
pub(crate) fn lines(client: &Client, host: &[u8]) -> (Vec<u8>, Range<usize>) {
    let mut out = Vec::with_capacity(LINES_BYTES + 2 * host.len());
    let (scheme, default_port) = scheme_and_port(client);
    let (open, close) = for_parameter(client);
    out.extend_from_slice(b"forwarded: ");
    out.extend_from_slice(open.as_bytes());
    let start = out.len();
    put_address(&mut out, client.peer.ip());
    let address = start..out.len();
    out.extend_from_slice(close.as_bytes());
    out.extend_from_slice(scheme.as_bytes());
    out.extend_from_slice(b";host=\"");
    out.extend_from_slice(host);
    out.extend_from_slice(b"\"\r\nx-forwarded-for: ");
    out.extend_from_within(address.clone());
    out.extend_from_slice(b"\r\nx-real-ip: ");
    out.extend_from_within(address);
    out.extend_from_slice(b"\r\nx-forwarded-host: ");
    out.extend_from_slice(host);
    out.extend_from_slice(b"\r\nx-forwarded-port: ");
    out.extend_from_slice(port_of(host).unwrap_or(default_port));
    out.extend_from_slice(b"\r\nx-forwarded-proto: ");
    out.extend_from_slice(scheme.as_bytes());
    out.extend_from_slice(b"\r\nx-request-id: ");
    let start = out.len();
    out.extend_from_slice(&new_request_id());
    let id = start..out.len();
    out.extend_from_slice(b"\r\n");
    (out, id)
}

/// Returns true if `rule` may test one of the headers that this module adds.
pub(crate) fn is_tested_by(rule: &routes::rule::Rule) -> bool {
    let text = rule.to_string().to_ascii_lowercase();
    ["forwarded", X_REAL_IP.as_str(), X_REQUEST_ID.as_str()].iter().any(|name| text.contains(name))
}

fn scheme_and_port(client: &Client) -> (&'static str, &'static [u8]) {
    if client.tls.is_some() { ("https", b"443") } else { ("http", b"80") }
}

/// Returns the text before and after the client's address in `Forwarded`.
fn for_parameter(client: &Client) -> (&'static str, &'static str) {
    if client.peer.is_ipv6() { ("for=\"[", "]\";proto=") } else { ("for=", ";proto=") }
}

/// Removes the headers whose lower-case name satisfies `condition`.
pub(crate) fn remove_if(headers: &mut HeaderMap, condition: impl Fn(&str) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| condition(name.as_str())).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Compares lower-case header names as CGI and WSGI backends do, which read `_` and `-` alike.
pub(crate) fn is_alias(name: &str, other: &str) -> bool {
    let fold = |byte: u8| if byte == b'_' { b'-' } else { byte };
    name.len() == other.len() && name.bytes().map(fold).eq(other.bytes().map(fold))
}

/// Returns the host of `host:port`.
pub(crate) fn without_port(authority: &str) -> &str {
    let last = authority.bytes().rposition(|byte| matches!(byte, b':' | b']'));
    last.filter(|at| authority.as_bytes()[*at] == b':').map_or(authority, |at| &authority[..at])
}

fn is_forwarding_header(name: &str) -> bool {
    const PREFIX: &str = "x-forwarded-";
    if !name.starts_with('x') {
        return name == "forwarded";
    }
    name.get(..PREFIX.len()).is_some_and(|start| is_alias(start, PREFIX))
        || is_alias(name, "x-real-ip")
        || is_alias(name, "x-request-id")
}

/// The header values that describe this hop. They share one allocation.
struct Values {
    forwarded: HeaderValue,
    address: HeaderValue,
    host: Option<HeaderValue>,
    port: HeaderValue,
    scheme: &'static str,
    id: HeaderValue,
}

impl Values {
    fn new(client: &Client, host: Option<&HeaderValue>) -> Self {
        let (scheme, default_port) = scheme_and_port(client);
        let mut text = Vec::with_capacity(VALUES_BYTES + host.map_or(0, HeaderValue::len));
        let (open, close) = for_parameter(client);
        text.put_slice(open.as_bytes());
        put_address(&mut text, client.peer.ip());
        let address = open.len()..text.len();
        text.put_slice(close.as_bytes());
        text.put_slice(scheme.as_bytes());
        if let Some(host) = host {
            text.put_slice(b";host=\"");
            text.put_slice(host.as_bytes());
            text.put_u8(b'"');
        }
        let port_start = text.len();
        text.put_slice(host.and_then(|host| port_of(host.as_bytes())).unwrap_or(default_port));
        let id_start = text.len();
        text.put_slice(&new_request_id());
        let text = Bytes::from(text);
        Self {
            forwarded: value(text.slice(..port_start)),
            address: value(text.slice(address)),
            host: host.cloned(),
            port: value(text.slice(port_start..id_start)),
            scheme,
            id: value(text.slice(id_start..)),
        }
    }

    fn insert(self, headers: &mut HeaderMap) {
        let Self { forwarded, address, host, port, scheme, id } = self;
        headers.insert(FORWARDED, forwarded);
        headers.insert(X_FORWARDED_FOR, address.clone());
        headers.insert(X_REAL_IP, address);
        if let Some(host) = host {
            headers.insert(X_FORWARDED_HOST, host);
        }
        headers.insert(X_FORWARDED_PORT, port);
        headers.insert(X_FORWARDED_PROTO, HeaderValue::from_static(scheme));
        headers.insert(X_REQUEST_ID, id);
    }

    /// Adds this hop to the headers of a trusted proxy.
    fn extend(self, headers: &mut HeaderMap, origin: &Origin) {
        let Self { forwarded, address, host, port: _, scheme: _, id } = self;
        let forwarded = join(headers, &FORWARDED, Some(&forwarded)).unwrap_or(forwarded);
        headers.insert(FORWARDED, forwarded);
        if let Some(chain) = &origin.chain {
            headers.insert(X_FORWARDED_FOR, chain.clone());
        }
        let chain = join(headers, &X_FORWARDED_FOR, Some(&address)).unwrap_or(address);
        headers.insert(X_FORWARDED_FOR, chain);
        // A proxy that does not know this header passes on whatever its client sent.
        headers.insert(X_REAL_IP, value(origin.address.to_string().into()));
        if let Some(host) = host {
            headers.entry(X_FORWARDED_HOST).or_insert(host);
        }
        let default_port: &[u8] = if origin.secure { b"443" } else { b"80" };
        let port = headers.get(X_FORWARDED_HOST).and_then(|host| port_of(host.as_bytes())).unwrap_or(default_port);
        let port = value(Bytes::copy_from_slice(port));
        headers.entry(X_FORWARDED_PORT).or_insert(port);
        headers.entry(X_FORWARDED_PROTO).or_insert_with(|| HeaderValue::from_static(origin.scheme()));
        let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_.:=+/".contains(byte);
        let is_valid =
            |id: &&HeaderValue| (1..=REQUEST_ID_BYTES_MAX).contains(&id.len()) && id.as_bytes().iter().all(is_plain);
        let id = headers.get(X_REQUEST_ID).filter(is_valid).cloned().unwrap_or(id);
        headers.insert(X_REQUEST_ID, id);
    }
}

/// Converts text that consists of other header values and printable characters.
fn value(text: Bytes) -> HeaderValue {
    HeaderValue::from_maybe_shared(text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

pub(crate) fn put_address(text: &mut Vec<u8>, address: IpAddr) {
    let _ = write!(text, "{address}");
}

fn new_request_id() -> [u8; 32] {
    let random = rand::random::<u128>().to_le_bytes();
    let mut id = [0; 32];
    // Without a table, the compiler converts all digits at once.
    let digit = |value: u8| value + if value < 10 { b'0' } else { b'a' - 10 };
    for (at, byte) in random.into_iter().enumerate() {
        (id[at], id[at + 16]) = (digit(byte & 15), digit(byte >> 4));
    }
    id
}

fn port_of(host: &[u8]) -> Option<&[u8]> {
    let port = &host[memchr::memrchr(b':', host)? + 1..];
    (!port.is_empty() && port.iter().all(u8::is_ascii_digit)).then_some(port)
}

/// Joins all lines of a header, and `last`, into one list.
fn join(headers: &HeaderMap, name: &HeaderName, last: Option<&HeaderValue>) -> Option<HeaderValue> {
    let lines = headers.get_all(name).iter().chain(last).map(HeaderValue::as_bytes);
    list(lines.filter(|line| !line.is_empty()))
}

fn list<'a>(items: impl Iterator<Item = &'a [u8]>) -> Option<HeaderValue> {
    let items: Vec<&[u8]> = items.collect();
    (!items.is_empty()).then(|| value(items.join(&b", "[..]).into()))
}

/// Returns the values of one parameter in all elements of `Forwarded`, without quotes.
fn parameters<'a>(headers: &'a HeaderMap, name: &'static [u8]) -> impl Iterator<Item = &'a [u8]> {
    let pairs =
        headers.get_all(FORWARDED).into_iter().flat_map(|line| line.as_bytes().split(|byte| b",;".contains(byte)));
    pairs.filter_map(move |pair| {
        let (start, value) = pair.trim_ascii().split_at_checked(name.len())?;
        let unquoted = value.strip_prefix(b"\"").and_then(|value| value.strip_suffix(b"\""));
        start.eq_ignore_ascii_case(name).then_some(unquoted.unwrap_or(value))
    })
}

/// Translates `Forwarded` into the form of `X-Forwarded-For`.
fn chain_of_forwarded(headers: &HeaderMap) -> Option<HeaderValue> {
    let name = |node| parse_address(node).map_or_else(|| "unknown".to_owned(), |address| address.to_string());
    let nodes: Vec<String> = parameters(headers, b"for=").map(name).collect();
    list(nodes.iter().map(String::as_bytes))
}

/// Returns true or false if a trusted proxy says whether the client used TLS.
fn reported_tls(headers: &HeaderMap) -> Option<bool> {
    let scheme = match headers.get(X_FORWARDED_PROTO) {
        Some(list) => list.as_bytes().split(|&byte| byte == b',').next()?.trim_ascii(),
        None => parameters(headers, b"proto=").next()?,
    };
    Some(scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss"))
}

/// Parses an address, which may have brackets or a port.
fn parse_address(text: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(text).ok()?.trim();
    let bare = text.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>();
    bare.or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip())).ok().map(|address| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the origin and the headers, without the request id. `10.0.0.0/8` is trusted.
    fn forward(peer: &str, headers: &[(&str, &str)]) -> (Origin, Vec<String>) {
        let request =
            headers.iter().fold(http::Request::builder(), |request, (name, value)| request.header(*name, *value));
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let peer = SocketAddr::new(peer.parse().unwrap(), 1);
        let client = Client { peer, local: peer, port: 80, tls: None, login: Default::default() };
        let origin = apply(&mut head, &client, &["10.0.0.0/8".parse().unwrap()]);
        assert_eq!(client_address(&client, &head), origin.address);
        assert_eq!(head.headers.remove(X_REQUEST_ID).unwrap().len(), 32);
        let mut lines: Vec<_> =
            head.headers.iter().map(|(name, value)| format!("{name}: {}", value.to_str().unwrap())).collect();
        lines.sort();
        (origin, lines)
    }

    #[test]
    fn the_claims_of_an_untrusted_client_are_replaced() {
        let claims =
            ["forwarded", "x-forwarded-for", "x_forwarded-for", "x-forwarded-user", "x_real_ip", "x-request-id"];
        let mut headers = vec![("host", "[::1]:81"), ("x_foo", "1"), ("x-forwarded-proto", "https")];
        headers.extend(claims.map(|name| (name, "10.0.0.1")));
        let (origin, lines) = forward("2001:db8::1", &headers);
        assert!(!origin.secure && origin.hops().next().is_none());
        let expected = [
            r#"forwarded: for="[2001:db8::1]";proto=http;host="[::1]:81""#,
            "host: [::1]:81",
            "x-forwarded-for: 2001:db8::1",
            "x-forwarded-host: [::1]:81",
            "x-forwarded-port: 81",
            "x-forwarded-proto: http",
            "x-real-ip: 2001:db8::1",
            "x_foo: 1",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn the_client_is_the_last_address_that_is_no_trusted_proxy() {
        for (name, value, client) in [
            ("x-forwarded-for", "10.9.9.9, 192.0.2.1:5, 10.0.0.2", "192.0.2.1"),
            ("x-forwarded-for", "192.0.2.1, nonsense", "10.0.0.1"),
            ("x-forwarded-for", "::ffff:192.0.2.1", "192.0.2.1"),
            ("forwarded", r#"for=1.1.1.1, For="[2001:db8::1]:5";proto=http"#, "2001:db8::1"),
            ("x-real-ip", "192.0.2.1", "10.0.0.1"),
            ("x-request-id", "no id", "10.0.0.1"),
        ] {
            let (origin, lines) = forward("10.0.0.1", &[(name, value)]);
            assert_eq!(origin.address.to_string(), client);
            assert!(lines.contains(&format!("x-real-ip: {client}")));
        }
    }

    #[test]
    fn the_headers_of_a_trusted_proxy_are_extended() {
        let (origin, lines) = forward(
            "10.0.0.1",
            &[("host", "a"), ("forwarded", "for=192.0.2.1;proto=https"), ("x_forwarded_for", "1.1.1.1")],
        );
        assert!(origin.secure);
        let expected = [
            r#"forwarded: for=192.0.2.1;proto=https, for=10.0.0.1;proto=http;host="a""#,
            "host: a",
            "x-forwarded-for: 192.0.2.1, 10.0.0.1",
            "x-forwarded-host: a",
            "x-forwarded-port: 443",
            "x-forwarded-proto: https",
            "x-real-ip: 192.0.2.1",
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn lines_hold_the_headers_that_apply_inserts() {
        for (peer, host) in [("192.0.2.7:4000", "shop.test"), ("[2001:db8::7]:4000", "shop.test:8080")] {
            let peer = peer.parse().unwrap();
            let client = Client { peer, local: peer, port: 80, tls: None, login: Default::default() };
            let (mut head, ()) = http::Request::builder().header(HOST, host).body(()).unwrap().into_parts();
            apply(&mut head, &client, &[]);
            let (mut lines, id) = lines(&client, host.as_bytes());
            lines[id].copy_from_slice(head.headers[X_REQUEST_ID].as_bytes());
            let inserted = head
                .headers
                .iter()
                .skip(1)
                .map(|(name, value)| [name.as_ref(), &b": "[..], value.as_bytes(), b"\r\n"].concat());
            assert_eq!(str::from_utf8(&lines), str::from_utf8(&inserted.collect::<Vec<_>>().concat()));
        }
    }
}
