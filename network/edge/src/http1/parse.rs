//! Parses the heads of requests and responses, and decides how their bodies are framed.

use super::decode::Decoder;
use super::syntax::{BAD, FIELDS_MAX, TOO_LARGE, length};
use super::{encode, repair};
use crate::message::{Body, Response, is_hop_by_hop, is_host};
use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode, Uri, Version};
use std::mem::MaybeUninit;

/// The lines of most responses fit into this many bytes.
const LINES_BYTES_USUAL: usize = 512;

/// The head of a request, normalised as `message::Request` describes.
#[derive(Debug)]
pub(super) struct RequestHead {
    pub(super) parts: http::request::Parts,
    pub(super) decoder: Decoder,
    pub(super) keep_alive: bool,
    pub(super) upgrade: Option<HeaderValue>,
    pub(super) expects_continue: bool,
}

/// The head of a response, without hop-by-hop fields.
pub(super) struct ResponseHead {
    /// Its body is still empty.
    pub(super) response: Box<Response>,
    pub(super) decoder: Decoder,
    pub(super) keep_alive: bool,
    pub(super) upgrade: Option<HeaderValue>,
}

/// Parses a complete request head. The error is the status of the refusal.
pub(super) fn request(head: &Bytes) -> Result<RequestHead, StatusCode> {
    strict_request(head).or_else(|status| {
        let (repaired, query) = repair::request(head).ok_or(status)?;
        let mut request = strict_request(&repaired)?;
        if let Some(query) = query {
            request.parts.extensions.insert(query);
        }
        Ok(request)
    })
}

fn strict_request(head: &Bytes) -> Result<RequestHead, StatusCode> {
    let mut slots = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut raw = httparse::Request::new(&mut []);
    match raw.parse_with_uninit_headers(head, &mut slots) {
        Ok(httparse::Status::Complete(_)) => {}
        Err(httparse::Error::TooManyHeaders) => return Err(TOO_LARGE),
        Ok(httparse::Status::Partial) | Err(_) => return Err(BAD),
    }
    let (mut parts, ()) = http::Request::new(()).into_parts();
    parts.method = Method::from_bytes(raw.method.ok_or(BAD)?.as_bytes()).map_err(|_| BAD)?;
    parts.version = version(raw.version);
    if parts.method == Method::CONNECT {
        return Err(StatusCode::METHOD_NOT_ALLOWED);
    }
    let hop = fields(head, raw.headers, &mut parts.headers).ok_or(BAD)?;
    let modern = parts.version == Version::HTTP_11;
    if hop.hosts > 1 || (hop.hosts == 0 && modern) {
        return Err(BAD);
    }
    set_target(&mut parts, head.slice_ref(raw.path.ok_or(BAD)?.as_bytes())).ok_or(BAD)?;
    // RFC 9112, sections 6.1 and 6.3.
    let decoder = match (hop.coding, hop.length) {
        (Coding::None, length) => Decoder::with_length(length.unwrap_or(0)),
        (Coding::Chunked, None) if modern => Decoder::ChunkSize,
        (Coding::Stacked, None) if modern => return Err(StatusCode::NOT_IMPLEMENTED),
        _ => return Err(BAD),
    };
    if hop.wants_trailers {
        parts.headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    if hop.expects_continue && !modern {
        parts.headers.remove(header::EXPECT);
    }
    let keep_alive = hop.persists(parts.version);
    let may_switch = modern && hop.names_upgrade && decoder.is_done();
    let upgrade = hop.upgrade.filter(|offer| may_switch && !tokens(offer.as_bytes()).any(is_http));
    let expects_continue = hop.expects_continue && modern && !decoder.is_done();
    Ok(RequestHead { parts, decoder, keep_alive, upgrade, expects_continue })
}

/// Parses a complete head of the response to a request with `method`. With `as_lines`, the fields
/// of a usual response stay text, which costs a fifth of a [`HeaderMap`].
pub(super) fn response(head: &Bytes, method: &Method, as_lines: bool) -> Option<ResponseHead> {
    strict_response(head, method, as_lines).or_else(|| strict_response(&repair::response(head)?, method, as_lines))
}

fn strict_response(head: &Bytes, method: &Method, as_lines: bool) -> Option<ResponseHead> {
    let mut slots = [const { MaybeUninit::uninit() }; FIELDS_MAX];
    let mut raw = httparse::Response::new(&mut []);
    let mut config = httparse::ParserConfig::default();
    // A proxy must remove such spaces from a response (RFC 9112, section 5.1).
    config.allow_spaces_after_header_name_in_responses(true);
    config.allow_multiple_spaces_in_response_status_delimiters(true);
    config.parse_response_with_uninit_headers(&mut raw, head, &mut slots).ok().filter(httparse::Status::is_complete)?;
    let status = StatusCode::from_u16(raw.code?).ok()?;
    let version = version(raw.version);
    let mut response = Box::new(Response::new(status, Body::Empty));
    response.head.version = version;
    let has_body = *method != Method::HEAD && !forbids_body(status);
    let hop = match (as_lines && has_body).then(|| lines(raw.headers, &mut response.lines)).flatten() {
        Some(hop) => hop,
        None => {
            response.lines.clear();
            fields(head, raw.headers, &mut response.head.headers)?
        }
    };
    let decoder = match (hop.coding, hop.length) {
        _ if status == StatusCode::SWITCHING_PROTOCOLS => Decoder::UntilClose,
        _ if !has_body => Decoder::Done,
        (Coding::None, Some(length)) => Decoder::with_length(length),
        (Coding::None, None) => Decoder::UntilClose,
        (Coding::Chunked, _) if version == Version::HTTP_11 => Decoder::ChunkSize,
        _ => return None,
    };
    // The chunks decide (RFC 9112, section 6.3). If the backend meant the length, the rest of its
    // body must not become the response to another request.
    let is_ambiguous = hop.coding != Coding::None && hop.length.is_some();
    if is_ambiguous {
        response.head.headers.remove(header::CONTENT_LENGTH);
    }
    let keep_alive = hop.persists(version) && !is_ambiguous && !matches!(decoder, Decoder::UntilClose);
    let upgrade = hop.upgrade.filter(|_| hop.names_upgrade);
    Some(ResponseHead { response, decoder, keep_alive, upgrade })
}

/// Returns true if a response with `status` never has a body (RFC 9112, section 6.3).
pub(super) fn forbids_body(status: StatusCode) -> bool {
    status.is_informational() || status == StatusCode::NO_CONTENT || status == StatusCode::NOT_MODIFIED
}

/// Splits a list that is separated by commas.
pub(super) fn tokens(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii).filter(|token| !token.is_empty())
}

fn version(minor: Option<u8>) -> Version {
    if minor == Some(1) { Version::HTTP_11 } else { Version::HTTP_10 }
}

/// Returns true for a protocol that carries HTTP requests. A tunnel for one would let a client
/// send requests past the rules and middlewares.
fn is_http(protocol: &[u8]) -> bool {
    let name = protocol.split(|byte| matches!(byte, b'/' | b'-' | b' ' | b'\t' | b';')).next().unwrap_or_default();
    ["h2c", "h2", "http", "tls"].iter().any(|known| name.eq_ignore_ascii_case(known.as_bytes()))
}

/// Stores path and query in the URI. An absolute target replaces `Host` (RFC 9112, section 3.2).
fn set_target(parts: &mut http::request::Parts, target: Bytes) -> Option<()> {
    if target.contains(&b'#') {
        return None;
    }
    let relative = target.starts_with(b"/") || (target == "*" && parts.method == Method::OPTIONS);
    parts.uri = Uri::from_maybe_shared(target).ok()?;
    if !relative {
        parts.uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
        parts.headers.insert(header::HOST, HeaderValue::from_str(parts.uri.authority()?.as_str()).ok()?);
        let query = parts.uri.query().map(|query| ["?", query].concat()).unwrap_or_default();
        parts.uri = [parts.uri.path(), &query].concat().parse().ok()?;
    }
    parts.headers.get(header::HOST).is_none_or(|host| is_host(host.as_bytes())).then_some(())
}

/// The meaning of a message's `Transfer-Encoding` fields.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Coding {
    #[default]
    None,
    Chunked,
    /// Another coding, and then `chunked`.
    Stacked,
    Invalid,
}

impl Coding {
    fn of(value: &[u8]) -> Self {
        let is_chunked = |token: &&[u8]| token.eq_ignore_ascii_case(b"chunked");
        match tokens(value).filter(is_chunked).count() {
            1 if is_chunked(&value) => Self::Chunked,
            1 if tokens(value).count() > 1 && tokens(value).last().as_ref().is_some_and(is_chunked) => Self::Stacked,
            _ => Self::Invalid,
        }
    }
}

/// The facts in a head that concern the connection and the framing.
#[derive(Debug, Default)]
struct Hop {
    length: Option<u64>,
    hosts: usize,
    coding: Coding,
    names_close: bool,
    names_keep_alive: bool,
    names_upgrade: bool,
    upgrade: Option<HeaderValue>,
    wants_trailers: bool,
    expects_continue: bool,
}

impl Hop {
    fn persists(&self, version: Version) -> bool {
        !self.names_close && (version == Version::HTTP_11 || self.names_keep_alive)
    }

    /// Reads a field whose name is in lower case. Returns true if the next recipient gets it, and
    /// `None` if it is malformed.
    fn read<'a>(&mut self, name: &[u8], value: &'a [u8], named: &mut Vec<&'a [u8]>) -> Option<bool> {
        let lists = |wanted: &[u8]| tokens(value).any(|token| token.eq_ignore_ascii_case(wanted));
        match name {
            b"host" => self.hosts += 1,
            b"expect" => self.expects_continue |= lists(b"100-continue"),
            b"content-length" => {
                let length = length(value)?;
                return self.length.replace(length).map_or(Some(true), |earlier| (earlier == length).then_some(false));
            }
            b"connection" if value == b"keep-alive" => self.names_keep_alive = true,
            b"connection" => self.read_connection(value, named),
            b"transfer-encoding" if self.coding == Coding::None => self.coding = Coding::of(value),
            b"transfer-encoding" => self.coding = Coding::Invalid,
            b"te" => self.wants_trailers |= lists(b"trailers"),
            b"upgrade" if self.upgrade.is_none() && !value.is_empty() => {
                self.upgrade = Some(HeaderValue::from_bytes(value).ok()?);
            }
            _ => {}
        }
        Some(!is_hop_by_hop(name))
    }

    /// Reads a `Connection` field, and adds the other fields that it names to `named`.
    fn read_connection<'a>(&mut self, value: &'a [u8], named: &mut Vec<&'a [u8]>) {
        for token in tokens(value) {
            let is = |known: &str| token.eq_ignore_ascii_case(known.as_bytes());
            if is("keep-alive") {
                self.names_keep_alive = true;
            } else if is("close") {
                self.names_close = true;
            } else if is("upgrade") {
                self.names_upgrade = true;
            } else if !is("host") && !is("content-length") {
                named.push(token);
            }
        }
    }
}

/// Puts the end-to-end fields into `headers`. Their values share the memory of `head`.
fn fields(head: &Bytes, raw: &[httparse::Header<'_>], headers: &mut HeaderMap) -> Option<Hop> {
    let mut hop = Hop::default();
    let mut named = Vec::new();
    *headers = HeaderMap::with_capacity(raw.len());
    for field in raw {
        let name = HeaderName::from_bytes(field.name.as_bytes()).ok()?;
        if hop.read(name.as_ref(), field.value, &mut named)? {
            headers.try_append(name, HeaderValue::from_maybe_shared(head.slice_ref(field.value)).ok()?).ok()?;
        }
    }
    for name in named.into_iter().filter_map(|name| str::from_utf8(name).ok()) {
        headers.remove(name);
    }
    Some(hop)
}

/// Writes the end-to-end fields of a response as lines, except for its length. Returns `None` if
/// [`fields`] must decide: for a malformed field, for `Connection` with the names of other fields,
/// and for `Alt-Svc`, which the handler reads.
fn lines(raw: &[httparse::Header<'_>], out: &mut Vec<u8>) -> Option<Hop> {
    let mut hop = Hop::default();
    let mut named = Vec::new();
    let mut has_date = false;
    out.reserve(LINES_BYTES_USUAL);
    for field in raw {
        let start = out.len();
        out.extend(field.name.bytes().map(|byte| byte.to_ascii_lowercase()));
        let name = &out[start..];
        has_date |= name == b"date";
        if name == b"alt-svc" {
            return None;
        }
        if hop.read(name, field.value, &mut named)? && name != b"content-length" {
            encode::value(out, field.value);
        } else {
            out.truncate(start);
        }
    }
    if !has_date {
        encode::date(out);
    }
    named.is_empty().then_some(hop)
}

#[cfg(test)]
mod tests;
