//! Brings the path of a request into one form, so that no other spelling of a path avoids the route
//! that protects it.

use http::Uri;
use percent_encoding::percent_decode_str;
use std::borrow::Cow;

/// A path that the proxy answers with 400.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PathError {
    /// A malformed escape, or an escaped NUL byte.
    #[error("the path contains %00, or a % without two hexadecimal digits")]
    Escape,
    /// A `..` that only some servers take for the parent directory.
    #[error("the path contains .. next to an encoded slash, a backslash or a semicolon")]
    HiddenParent,
}

/// Returns the URI that middlewares and backends must see, or `None` if that is `uri` itself.
///
/// Escapes of unreserved characters are decoded and dot segments are removed (RFC 3986, section
/// 6.2.2). Repeated slashes are merged. All other escapes and the query stay as they are.
pub fn normalize(uri: &Uri) -> Result<Option<Uri>, PathError> {
    if is_plain(uri.path()) {
        return Ok(None);
    }
    let target = normal(uri.path())?;
    if target == uri.path() {
        return Ok(None);
    }
    with_path(uri, target).map(Some)
}

/// Returns the normal form of `uri` with the repeated slashes inside its path. Returns `None` if it
/// has none, or if it has dot segments, whose meaning depends on the merging.
///
/// Slashes at the start are still merged, because URL parsers take `//a/b` for the path `/b`.
#[must_use]
pub fn unmerged(uri: &Uri) -> Option<Uri> {
    let path = unescape(uri.path().trim_start_matches('/'), is_unreserved, false).ok()?;
    if !path.contains("//") || path.split('/').any(|segment| matches!(segment, "." | "..")) {
        return None;
    }
    with_path(uri, format!("/{path}")).ok()
}

/// Returns the paths that a backend which does not merge slashes may take an [`unmerged`] path for.
pub(crate) fn unmerged_readings(path: &str) -> Result<Vec<String>, PathError> {
    let decoded = unescape(path, is_decoded_for_rules, true)?;
    Ok(readings(&decoded).into_iter().chain([decoded]).collect())
}

fn with_path(uri: &Uri, mut target: String) -> Result<Uri, PathError> {
    target.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(target.try_into().map_err(|_| PathError::Escape)?);
    Uri::from_parts(parts).map_err(|_| PathError::Escape)
}

/// Returns true if `path` is normal, has no escapes, and means the same to every server.
pub(crate) fn is_plain(path: &str) -> bool {
    let mut previous = 0;
    let special = |byte| {
        let after_slash = std::mem::replace(&mut previous, byte) == b'/';
        matches!(byte, b'%' | b';' | b'\\') || after_slash && matches!(byte, b'/' | b'.')
    };
    !path.bytes().any(special)
}

/// Returns the path that rules see: normalised, and decoded except for slashes and control bytes.
/// A decoded line feed would not match the `.` of a regular expression.
pub(crate) fn decoded(path: &str) -> Result<Cow<'_, str>, PathError> {
    if is_plain(path) {
        return Ok(path.into());
    }
    Ok(unescape(&normal(path)?, is_decoded_for_rules, true)?.into())
}

/// Returns the other paths that a backend may take the `decoded` path for. Some servers treat `%2F`
/// or a backslash as a slash, and some drop the part of a segment after a semicolon.
pub(crate) fn other_readings(decoded: &str) -> Vec<String> {
    if !decoded.contains(['%', ';', '\\']) {
        return Vec::new();
    }
    readings(decoded).iter().map(|path| without_dots(path)).filter(|path| path != decoded).collect()
}

fn readings(decoded: &str) -> [String; 4] {
    let slashes = with_slashes(decoded);
    let parameters = without_parameters(decoded);
    [without_parameters(&slashes), with_slashes(&parameters), slashes, parameters]
}

fn is_decoded_for_rules(byte: u8) -> bool {
    byte != b'/' && !byte.is_ascii_control()
}

fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

fn normal(path: &str) -> Result<String, PathError> {
    let path = without_dots(&unescape(path, is_unreserved, false)?);
    let loose = percent_decode_str(&path).decode_utf8_lossy();
    if loose.split(['/', '\\']).any(|segment| segment.split(';').next() == Some("..")) {
        return Err(PathError::HiddenParent);
    }
    Ok(path)
}

/// Decodes the escapes of the `selected` bytes. With `upper`, the others are put in upper case.
fn unescape(path: &str, selected: impl Fn(u8) -> bool, upper: bool) -> Result<String, PathError> {
    let digit = |byte: u8| char::from(byte).to_digit(16).and_then(|digit| u8::try_from(digit).ok());
    let mut output = Vec::with_capacity(path.len());
    let mut bytes = path.bytes();
    while let Some(byte) = bytes.next() {
        if byte != b'%' {
            output.push(byte);
            continue;
        }
        let (high, low) = bytes.next().zip(bytes.next()).ok_or(PathError::Escape)?;
        match digit(high).zip(digit(low)).map(|(high, low)| high * 16 + low) {
            None | Some(0) => return Err(PathError::Escape),
            Some(byte) if selected(byte) => output.push(byte),
            Some(_) if upper => output.extend([b'%', high.to_ascii_uppercase(), low.to_ascii_uppercase()]),
            Some(_) => output.extend([b'%', high, low]),
        }
    }
    Ok(String::from_utf8_lossy(&output).into_owned())
}

/// Resolves `.` and `..`, and drops empty segments. A final slash stays.
fn without_dots(path: &str) -> String {
    let mut output = String::with_capacity(path.len());
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => output.truncate(output.rfind('/').unwrap_or(0)),
            _ => output.extend(["/", segment]),
        }
    }
    if matches!(path.rsplit('/').next(), Some("" | "." | "..")) {
        output.push('/');
    }
    output
}

fn with_slashes(path: &str) -> String {
    path.replace("%2F", "/").replace('\\', "/")
}

fn without_parameters(path: &str) -> String {
    path.split('/').map(|segment| segment.split(';').next().unwrap_or(segment)).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalized(target: &str) -> Result<String, PathError> {
        let uri: Uri = target.parse().unwrap();
        Ok(normalize(&uri)?.unwrap_or(uri).to_string())
    }

    #[test]
    fn dot_segments_repeated_slashes_and_needless_escapes_go() {
        for (target, expected) in [
            ("/a/../b?c=/../%61", "/b?c=/../%61"),
            ("/a//b/./c/", "/a/b/c/"),
            ("/%61/%2e%2E/b/..", "/"),
            ("/../../a", "/a"),
            ("https://a.test//b", "https://a.test/b"),
        ] {
            assert_eq!(normalized(target).unwrap(), expected);
        }
    }

    #[test]
    fn other_paths_stay_as_they_are() {
        for target in ["/", "*", "/.well-known/a..b/...", "/a%2fb%20c%25", "/a;b=c"] {
            assert_eq!(normalize(&target.parse().unwrap()), Ok(None), "{target}");
        }
    }

    #[test]
    fn bad_escapes_and_hidden_parents_are_refused() {
        for target in ["/%", "/%4", "/%zz", "/%2%65", "/%00"] {
            assert_eq!(normalized(target), Err(PathError::Escape), "{target}");
        }
        for target in ["/a/..%2fb", "/a/..;/b", "/a%5c..%5cb"] {
            assert_eq!(normalized(target), Err(PathError::HiddenParent), "{target}");
        }
    }

    proptest::proptest! {
        #[test]
        fn normalising_twice_changes_nothing_more(target in "/(/|\\.|a|;|%2e|%2F|%25|%|2e){0,12}") {
            if let Ok(once) = normalized(&target) {
                assert_eq!(normalized(&once).as_ref(), Ok(&once));
                assert_eq!(decoded(&once), decoded(&target));
            }
        }
    }
}
