//! Changes the path of a request.

use super::context::{self, Refusal};
use crate::path;
use http::request::Parts;
use http::{HeaderName, HeaderValue, StatusCode};
use regex_lite::Regex;

const X_FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
const X_REPLACED_PATH: HeaderName = HeaderName::from_static("x-replaced-path");

#[derive(Debug)]
pub(super) enum Rewrite {
    /// Removes the first of these prefixes that the path has.
    Strip(Vec<String>),
    Add(String),
    Replace(Regex, String),
}

impl Rewrite {
    pub(super) fn strip(prefixes: &[String]) -> Self {
        Self::Strip(prefixes.iter().map(|prefix| path::escape(prefix.trim()).into_owned()).collect())
    }

    pub(super) fn enter(&self, head: &mut Parts) -> Result<(), Refusal> {
        let old = head.uri.path();
        let value = |text: &str| HeaderValue::try_from(text).map_err(|_| StatusCode::BAD_REQUEST);
        let new = match self {
            Self::Strip(prefixes) => {
                let Some(prefix) = prefixes.iter().find(|prefix| old.starts_with(*prefix)) else { return Ok(()) };
                head.headers.append(X_FORWARDED_PREFIX, value(prefix)?);
                old[prefix.len()..].to_owned()
            }
            Self::Add(prefix) => [prefix.trim_end_matches('/'), old].concat(),
            Self::Replace(regex, _) if !regex.is_match(old) => return Ok(()),
            Self::Replace(regex, replacement) => {
                context::remove_with_aliases(&mut head.headers, &X_REPLACED_PATH);
                head.headers.insert(X_REPLACED_PATH, value(old)?);
                regex.replace_all(old, replacement.as_str()).into_owned()
            }
        };
        let uri = path::replace(&head.uri, &path::escape(&new));
        // Removing `/api` from `/api../x` forms a `..` segment that routing has not seen.
        let is_safe = |uri: &http::Uri| path::is_plain(uri.path()) || path::lenient(uri.path()).is_some();
        head.uri = uri.filter(is_safe).ok_or(StatusCode::BAD_REQUEST)?;
        Ok(())
    }
}
