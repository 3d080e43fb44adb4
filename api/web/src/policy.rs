//! The response headers that limit what a browser may do with an answer.

use http::header::{self, HeaderMap, HeaderValue};

/// The media types of the API that no browser runs or renders as a document.
const INERT_TYPES: [&str; 6] = [
    "application/json",
    "application/problem+json",
    "application/openmetrics-text",
    "application/x-ndjson",
    "text/event-stream",
    "text/plain",
];

/// Adds the headers for the page's HTML document. `<style>` elements must carry `nonce`.
pub(crate) fn for_document(headers: &mut HeaderMap, nonce: &str) {
    let policy = format!(
        "default-src 'none'; script-src 'self'; style-src 'self' 'nonce-{nonce}'; img-src 'self' data:; \
         font-src 'self'; connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    for_file(headers);
    headers.insert(header::CONTENT_SECURITY_POLICY, policy.parse().expect("the nonce is ASCII"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
}

/// Adds the headers that keep other origins from embedding an answer, and a browser from running
/// scripts in it.
pub(crate) fn for_file(headers: &mut HeaderMap) {
    for (name, value) in [
        ("content-security-policy", "default-src 'none'; frame-ancestors 'none'; sandbox"),
        ("x-content-type-options", "nosniff"),
        ("x-frame-options", "DENY"),
        // With `no-referrer`, browsers would send `Origin: null` in some of the page's requests.
        ("referrer-policy", "same-origin"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
}

/// Adds the headers for an answer of the API. Its body may come from a user, a container or another
/// node, so any type that a browser could render becomes a download.
pub fn for_data(headers: &mut HeaderMap) {
    for_file(headers);
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // A browser takes the last of several types, whether in one header or in many.
    let declared = headers.get(header::CONTENT_TYPE).cloned().filter(|value| {
        let text = value.to_str().unwrap_or_default();
        !text.contains(',') && INERT_TYPES.contains(&text.split(';').next().unwrap_or_default().trim())
    });
    if declared.is_none() {
        headers.insert(header::CONTENT_DISPOSITION, HeaderValue::from_static("attachment"));
    }
    let bytes = || HeaderValue::from_static("application/octet-stream");
    headers.insert(header::CONTENT_TYPE, declared.unwrap_or_else(bytes));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_never_rendered() {
        let sent_as = |kind: &'static str| {
            let mut headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(kind))]);
            for_data(&mut headers);
            assert_eq!(headers["x-content-type-options"], "nosniff");
            (headers[header::CONTENT_TYPE].clone(), headers.contains_key(header::CONTENT_DISPOSITION))
        };
        for kind in ["text/html", "image/svg+xml", "text/javascript", "text/plain; a=b, text/html", ""] {
            assert_eq!(sent_as(kind), (HeaderValue::from_static("application/octet-stream"), true), "{kind}");
        }
        for kind in ["application/json", "text/plain; version=0.0.4"] {
            assert_eq!(sent_as(kind), (HeaderValue::from_static(kind), false));
        }
    }
}
