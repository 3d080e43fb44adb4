//! Replaces the body of error responses.

use super::context::Context;
use crate::message::{Body, Response};
use bytes::Bytes;
use http::header::{self, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, StatusCode, Uri};
use routes::middleware::{ErrorPage, Page};
use std::net::SocketAddr;

/// The request headers that the service with the pages sees. Credentials are not among them.
const PASSED: [&str; 9] = [
    "host",
    "accept",
    "accept-encoding",
    "accept-language",
    "user-agent",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-request-id",
];

/// Keeps the headers that [`replace`] needs.
pub(super) fn request_headers(page: &Page, request: &HeaderMap) -> HeaderMap {
    match page {
        Page::Html(_) => HeaderMap::new(),
        Page::Service { .. } => {
            let passed = request.iter().filter(|(name, _)| PASSED.contains(&name.as_str()));
            passed.map(|(name, value)| (name.clone(), value.clone())).collect()
        }
    }
}

/// Returns true if the status is listed and allows a body.
pub(super) fn applies(page: &ErrorPage, status: StatusCode) -> bool {
    let status = status.as_u16();
    !matches!(status, ..200 | 204 | 205 | 304)
        && page.statuses.iter().any(|&(low, high)| (low..=high).contains(&status))
}

/// Replaces the body and keeps the status. If the page cannot be fetched, the response stays.
pub(super) async fn replace(
    page: &Page,
    backends: &[SocketAddr],
    request: HeaderMap,
    response: &mut Response,
    context: &Context<'_>,
) {
    let page = match page {
        Page::Html(html) => {
            let mut page = Response::new(StatusCode::OK, Body::Full(Bytes::from(html.clone())));
            page.head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
            page
        }
        Page::Service { endpoint, path } => {
            let path = format!("/{}", path.trim_start_matches('/').replace("{status}", response.head.status.as_str()));
            let Ok(uri) = Uri::try_from(path) else { return };
            match context.fetch(backends.to_vec(), None, http::Method::GET, uri, request, Body::Empty).await {
                Ok(page) => page,
                Err(cause) => return tracing::debug!("failed to fetch an error page from {endpoint}: {cause}"),
            }
        }
    };
    let headers = &mut response.head.headers;
    // These headers describe the old body. The others, such as `WWW-Authenticate`, still apply.
    for name in
        [header::ETAG, header::LAST_MODIFIED, header::CONTENT_RANGE, header::CONTENT_DISPOSITION, header::TRAILER]
    {
        headers.remove(name);
    }
    for name in [CONTENT_TYPE, CONTENT_LENGTH, CONTENT_ENCODING, header::CONTENT_LANGUAGE] {
        match page.head.headers.get(&name) {
            Some(value) => headers.insert(name, value.clone()),
            None => headers.remove(name),
        };
    }
    for value in page.head.headers.get_all(header::VARY) {
        headers.append(header::VARY, value.clone());
    }
    response.body = page.body;
}
