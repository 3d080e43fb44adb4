//! The rules for the fields of HTTP/2 and HTTP/3 (RFC 9113, section 8; RFC 9114, section 4).

use crate::http1::FIELDS_MAX;
use crate::message::{Body, HEADER_BYTES_MAX, is_hop_by_hop};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, COOKIE, DATE, Entry, HOST, TE};
use http::uri::Authority;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, request, response};
use http_body::Body as _;
use std::time::SystemTime;

/// The largest field section that is decoded. It is above [`HEADER_BYTES_MAX`] because HPACK and
/// QPACK count 32 more bytes for each field, and so that the proxy can log its 431.
pub(crate) const SECTION_BYTES_MAX: u32 = 128 << 10;

/// The reason why a request does not reach the handler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The stream is reset (RFC 9113, section 8.1.1).
    Malformed,
    /// The request is answered with this status.
    Status(StatusCode),
}

/// Checks a request and brings it into the form that [`crate::message::Request`] describes.
pub(crate) fn normalise_request(head: &mut request::Parts) -> Result<(), Refusal> {
    if head.method == Method::CONNECT {
        let is_well_formed = head.uri.authority().is_some() && head.uri.scheme().is_none();
        return Err(if is_well_formed { Refusal::Status(StatusCode::METHOD_NOT_ALLOWED) } else { Refusal::Malformed });
    }
    let target = head.uri.path_and_query().ok_or(Refusal::Malformed)?.clone();
    let is_asterisk = target == "*" && head.method == Method::OPTIONS;
    if !(head.uri.path().starts_with('/') || is_asterisk) || !are_valid(&head.headers) {
        return Err(Refusal::Malformed);
    }
    set_host(head).ok_or(Refusal::Malformed)?;
    content_length(&mut head.headers)?;
    join_cookies(&mut head.headers).ok_or(Refusal::Malformed)?;
    // The size that the header would have in HTTP/1.1.
    let size: usize = head.headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if size + target.as_str().len() > HEADER_BYTES_MAX || head.headers.len() > FIELDS_MAX {
        return Err(Refusal::Status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE));
    }
    head.uri = Uri::from(target);
    Ok(())
}

/// Returns true if received fields obey sections 8.2.1 and 8.2.2 of RFC 9113. The types of the
/// `http` crate already exclude control characters.
pub(crate) fn are_valid(fields: &HeaderMap) -> bool {
    fields.iter().all(|(name, value)| {
        let is_allowed = if name == TE { value == "trailers" } else { !is_hop_by_hop(name.as_str().as_bytes()) };
        is_allowed && value.as_bytes().trim_ascii().len() == value.len() && !name.as_str().contains('"')
    })
}

/// Returns the value of `Content-Length`, and merges repetitions of it.
pub(crate) fn content_length(headers: &mut HeaderMap) -> Result<Option<u64>, Refusal> {
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let Some(first) = values.next() else { return Ok(None) };
    let digits = first.to_str().ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let length: u64 = digits.and_then(|text| text.parse().ok()).ok_or(Refusal::Malformed)?;
    match values.try_fold(false, |_, value| (value == first).then_some(true)) {
        None => return Err(Refusal::Malformed),
        Some(true) => drop(headers.insert(CONTENT_LENGTH, length.into())),
        Some(false) => {}
    }
    Ok(Some(length))
}

/// Prepares a response for a client: adds `Date`, and removes what the response must not have.
pub(crate) fn prepare_response(head: &mut response::Parts, body: &mut Body, is_head: bool) {
    remove_connection_specific(&mut head.headers);
    if let Entry::Vacant(date) = head.headers.entry(DATE)
        && let Ok(now) = HeaderValue::try_from(httpdate::fmt_http_date(SystemTime::now()))
    {
        date.insert(now);
    }
    if matches!(head.status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        head.headers.remove(CONTENT_LENGTH);
        *body = Body::Empty;
    } else if let Some(length) = body.size_hint().exact().filter(|length| *length > 0 || !is_head) {
        head.headers.entry(CONTENT_LENGTH).or_insert_with(|| length.into());
    }
    if is_head {
        *body = Body::Empty;
    }
}

/// Removes the fields that only HTTP/1.1 may carry (RFC 9113, section 8.2.2).
pub(crate) fn remove_connection_specific(fields: &mut HeaderMap) {
    while let Some(name) = fields.keys().find(|name| is_hop_by_hop(name.as_str().as_bytes())).cloned() {
        fields.remove(name);
    }
}

/// Copies `:authority` to `Host`. Fails if both are missing or they differ (section 8.3.1).
fn set_host(head: &mut request::Parts) -> Option<()> {
    let mut hosts = head.headers.get_all(HOST).iter();
    let (host, None) = (hosts.next(), hosts.next()) else { return None };
    let host = host.map(|host| Authority::try_from(host.as_bytes())).transpose().ok()?;
    let authority = head.uri.authority().or(host.as_ref())?;
    if authority.as_str().contains('@') || host.as_ref().is_some_and(|host| host != authority) {
        return None;
    }
    head.headers.insert(HOST, HeaderValue::from_str(authority.as_str()).ok()?);
    Some(())
}

/// Joins the `Cookie` fields into one, as HTTP/1.1 requires (section 8.2.3).
fn join_cookies(headers: &mut HeaderMap) -> Option<()> {
    let cookies = headers.get_all(COOKIE);
    if cookies.iter().nth(1).is_some() {
        let parts: Vec<&[u8]> = cookies.iter().map(HeaderValue::as_bytes).filter(|part| !part.is_empty()).collect();
        let joined = HeaderValue::from_maybe_shared(Bytes::from(parts.join(&b"; "[..]))).ok()?;
        let is_oversized = parts.len() > FIELDS_MAX;
        headers.insert(COOKIE, joined);
        if is_oversized {
            // The copy lacks the memory that the removed fields took.
            *headers = headers.clone();
        }
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalised(uri: &str, fields: &[(&str, &str)]) -> Result<request::Parts, Refusal> {
        let request =
            fields.iter().fold(http::Request::get(uri), |request, (name, value)| request.header(*name, *value));
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        normalise_request(&mut head).map(|()| head)
    }

    #[test]
    fn the_authority_moves_to_host_and_repeated_fields_are_merged() {
        let fields = [("cookie", "a=1"), ("cookie", "b=2"), ("content-length", "3"), ("content-length", "3")];
        let head = normalised("https://shop.test:8443/a?b", &fields).unwrap();
        assert_eq!(head.uri, "/a?b");
        assert_eq!(head.headers[HOST], "shop.test:8443");
        assert_eq!(head.headers[COOKIE], "a=1; b=2");
        assert_eq!(head.headers.len(), 3);
    }

    #[test]
    fn host_may_replace_or_repeat_the_authority() {
        assert_eq!(normalised("/", &[("host", "a.test")]).unwrap().headers[HOST], "a.test");
        assert_eq!(normalised("http://a.test/", &[("host", "A.test")]).unwrap().headers[HOST], "a.test");
    }

    #[test]
    fn ambiguous_requests_are_malformed() {
        let cases: [(&str, &[(&str, &str)]); 11] = [
            ("/", &[]),
            ("*", &[("host", "a")]),
            ("/", &[("host", "a"), ("host", "a")]),
            ("http://a/", &[("host", "b")]),
            ("http://user@a/", &[]),
            ("http://a/", &[("x", " padded")]),
            ("http://a/", &[("x", "padded\t")]),
            ("http://a/", &[("te", "gzip")]),
            ("http://a/", &[("transfer-encoding", "chunked")]),
            ("http://a/", &[("content-length", "+1")]),
            ("http://a/", &[("content-length", "1"), ("content-length", "2")]),
        ];
        for (uri, fields) in cases {
            assert_eq!(normalised(uri, fields).err(), Some(Refusal::Malformed), "{uri} {fields:?}");
        }
    }

    #[test]
    fn a_header_above_the_limit_gets_431() {
        assert!(normalised("http://a/", &[("x", &"a".repeat(HEADER_BYTES_MAX - 100))]).is_ok());
        let refusal = normalised("http://a/", &[("x", &"a".repeat(HEADER_BYTES_MAX))]).err();
        assert_eq!(refusal, Some(Refusal::Status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)));
    }

    #[test]
    fn a_request_has_as_many_fields_as_in_http1_after_its_cookies_are_joined() {
        assert!(normalised("http://a/", &[("x", "a"); FIELDS_MAX - 1]).is_ok());
        assert!(normalised("http://a/", &[("cookie", "a"); 2 * FIELDS_MAX]).is_ok());
        let refusal = normalised("http://a/", &[("x", "a"); FIELDS_MAX]).err();
        assert_eq!(refusal, Some(Refusal::Status(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE)));
    }
}
