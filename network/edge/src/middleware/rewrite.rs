//! Changes the path of a request.

use super::context::{self, Refusal};
use http::request::Parts;
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use routes::expression::{Expression, Work};

const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const X_REPLACED_PATH: HeaderName = HeaderName::from_static("x-replaced-path");

/// The characters that a path must not contain literally.
const FORBIDDEN: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'?').add(b'`');

#[derive(Debug)]
pub(super) enum Rewrite {
    /// Removes the first of these prefixes that the path has.
    Strip(Vec<String>),
    Add(String),
    Replace(Expression, String),
}

impl Rewrite {
    pub(super) fn strip(prefixes: &[String]) -> Self {
        Self::Strip(prefixes.iter().map(|prefix| utf8_percent_encode(prefix.trim(), FORBIDDEN).to_string()).collect())
    }

    pub(super) fn enter(&self, head: &mut Parts, work: &Work) -> Result<(), Refusal> {
        let old = head.uri.path();
        let value = |text: &str| HeaderValue::try_from(text).map_err(|_| StatusCode::BAD_REQUEST);
        let new = match self {
            Self::Strip(prefixes) => {
                let Some(prefix) = prefixes.iter().find(|prefix| is_under(old, prefix)) else { return Ok(()) };
                head.headers.append(X_FORWARDED_PREFIX, value(prefix)?);
                old[prefix.len()..].to_owned()
            }
            Self::Add(prefix) => [prefix.trim_end_matches('/'), old].concat(),
            Self::Replace(regex, replacement) => {
                let Some(new) = regex.replace_all(old, replacement, work) else { return Ok(()) };
                context::remove_with_aliases(&mut head.headers, &X_REPLACED_PATH);
                head.headers.insert(X_REPLACED_PATH, value(old)?);
                new
            }
        };
        head.uri = with_path(&head.uri, &new).ok_or(StatusCode::BAD_REQUEST)?;
        Ok(())
    }
}

/// Returns true if `path` starts with `prefix`, and that ends at a segment boundary. Removing
/// `/api` from `/apiadmin` would form a path that another route may protect.
fn is_under(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/') || prefix.ends_with('/'))
}

/// Returns `uri` with another path and its old query, unless the path leads to a parent directory.
/// A replacement can form a `..` segment that routing has not seen.
fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let mut target = String::from("/");
    target.extend(utf8_percent_encode(path.trim_start_matches('/'), FORBIDDEN));
    target.extend(uri.query().into_iter().flat_map(|query| ["?", query]));
    let uri = Uri::try_from(target).ok()?;
    (!path.split('/').any(|segment| segment == "..") && routes::path::normalize(&uri).is_ok()).then_some(uri)
}
