//! Brings request paths into the form in which backends read them.
//!
//! Routes protect paths. If `/public/../admin` matched the route of `/public`, it would reach
//! `/admin` without the authentication of that path's route.

use http::Uri;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use std::borrow::Cow;

/// The characters that a path must not contain literally.
const FORBIDDEN: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'?').add(b'`');

/// Returns true if all backends read `path` as it stands. Most paths need no further check.
pub(crate) fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    path.bytes().all(|byte| {
        let follows_slash = std::mem::replace(&mut previous, byte) == b'/';
        !(matches!(byte, b'%' | b'\\' | b';') || (follows_slash && matches!(byte, b'/' | b'.')))
    })
}

/// Decodes unreserved characters, resolves `.` and `..` (RFC 3986, section 6.2.2), and merges
/// repeated slashes.
pub(crate) fn normalise(path: &str) -> String {
    let decoded = decode(path, |byte| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte));
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    format!("/{}", segments.join("/"))
}

/// Returns `path` as the most lenient backends read it: `%2F` and `\` separate segments, and `;`
/// starts parameters. Returns `None` if that reading has a `..` segment.
pub(crate) fn lenient(path: &str) -> Option<String> {
    let decoded = decode(path, |byte| b"/\\;.".contains(&byte));
    let segments = decoded.split(['/', '\\']).map(|segment| segment.split_once(';').map_or(segment, |(name, _)| name));
    let segments: Vec<&str> = segments.collect();
    (!segments.contains(&"..")).then(|| normalise(&segments.join("/")))
}

/// Escapes the characters that cannot be part of a path.
pub(crate) fn escape(path: &str) -> Cow<'_, str> {
    utf8_percent_encode(path, FORBIDDEN).into()
}

/// Returns `uri` with another path and its old query.
pub(crate) fn replace(uri: &Uri, path: &str) -> Option<Uri> {
    let slash = if path.starts_with('/') { "" } else { "/" };
    let (mark, query) = uri.query().map_or(("", ""), |query| ("?", query));
    Uri::try_from([slash, path, mark, query].concat()).ok()
}

/// Decodes the escapes of the ASCII characters that satisfy `condition`. A `%` that starts no
/// escape is escaped itself, so that decoding cannot form a new escape.
fn decode(path: &str, condition: impl Fn(u8) -> bool) -> String {
    let mut result = String::with_capacity(path.len());
    let mut rest = path;
    while let Some(position) = rest.find('%') {
        result.push_str(&rest[..position]);
        rest = &rest[position..];
        let escape = rest.get(..3).filter(|escape| escape.bytes().skip(1).all(|byte| byte.is_ascii_hexdigit()));
        match escape.and_then(|escape| percent_decode_str(escape).next()) {
            Some(byte) if condition(byte) => result.push(byte.into()),
            _ => result.push_str(escape.unwrap_or("%25")),
        }
        rest = &rest[escape.map_or(1, str::len)..];
    }
    result + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_and_repeated_slashes_are_resolved() {
        for (path, expected) in [
            ("/", "/"),
            ("/a/../b", "/b"),
            ("/../..", "/"),
            ("//a///b/", "/a/b/"),
            ("/a/./b/.", "/a/b/"),
            ("/a/%2e%2E/%62", "/b"),
            ("/a%2Fb%20c/.well-known", "/a%2Fb%20c/.well-known"),
            ("/100%", "/100%25"),
            ("/%%32%65", "/%252e"),
        ] {
            assert_eq!(normalise(path), expected, "{path}");
        }
    }

    #[test]
    fn the_lenient_reading_finds_hidden_segments() {
        assert_eq!(lenient("/a%2Fb;v=1/c").as_deref(), Some("/a/b/c"));
        for path in ["/a/..%2fb", "/a/..;/b", "/a\\..\\b", "/a%5C%2e%2e"] {
            assert_eq!(lenient(path), None, "{path}");
        }
    }

    proptest::proptest! {
        #[test]
        fn normalising_is_idempotent_and_leaves_plain_paths_alone(path in "/[/.%2eEfF5a;é]{0,12}") {
            let normal = normalise(&path);
            proptest::prop_assert_eq!(&normalise(&normal), &normal);
            proptest::prop_assert!(!is_plain(&path) || lenient(&path) == Some(path));
        }
    }
}
