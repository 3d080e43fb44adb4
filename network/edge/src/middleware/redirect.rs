//! Redirects requests to another URL.

use super::context::{self, Refusal};
use crate::forwarded::{self, Origin};
use http::header::{HOST, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode};
use routes::expression::{Expression, Work};

#[derive(Debug)]
pub(super) struct Redirect {
    change: Change,
    permanent: bool,
}

#[derive(Debug)]
enum Change {
    /// `port` is empty or starts with a colon.
    Scheme {
        scheme: String,
        port: String,
    },
    Regex {
        regex: Expression,
        replacement: String,
    },
}

impl Redirect {
    pub(super) fn scheme(scheme: &str, port: Option<u16>, permanent: bool) -> Self {
        let port = port.map(|port| format!(":{port}")).filter(|port| port != default_port(scheme)).unwrap_or_default();
        Self { change: Change::Scheme { scheme: scheme.to_owned(), port }, permanent }
    }

    pub(super) fn regex(regex: Expression, replacement: &str, permanent: bool) -> Self {
        Self { change: Change::Regex { regex, replacement: replacement.to_owned() }, permanent }
    }

    /// Answers with a redirect, unless the request already has the new URL.
    pub(super) fn enter(&self, head: &Parts, origin: &Origin, work: &Work) -> Result<(), Refusal> {
        let Some(location) = self.location(head, origin.scheme(), work) else { return Ok(()) };
        let location = HeaderValue::try_from(location).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
        // After 301 and 302, clients may change the method to GET (RFC 9110, section 15.4).
        let status = match (self.permanent, head.method == Method::GET) {
            (true, true) => StatusCode::MOVED_PERMANENTLY,
            (true, false) => StatusCode::PERMANENT_REDIRECT,
            (false, true) => StatusCode::FOUND,
            (false, false) => StatusCode::TEMPORARY_REDIRECT,
        };
        Err(Refusal::from(status).with(LOCATION, location))
    }

    fn location(&self, head: &Parts, old_scheme: &str, work: &Work) -> Option<String> {
        let authority = context::text(&head.headers, HOST);
        let target = head.uri.path_and_query().map(|target| target.as_str()).filter(|target| target.starts_with('/'));
        let target = target.unwrap_or("/");
        match &self.change {
            Change::Scheme { scheme, port } => {
                let host = forwarded::without_port(authority);
                let old_port = authority[host.len()..]
                    .strip_suffix(default_port(old_scheme))
                    .unwrap_or_else(|| &authority[host.len()..]);
                (scheme != old_scheme || port != old_port).then(|| format!("{scheme}://{host}{port}{target}"))
            }
            Change::Regex { regex, replacement } => {
                let old = [old_scheme, "://", authority, target].concat();
                regex.replace_all(&old, replacement, work).filter(|new| *new != old)
            }
        }
    }
}

fn default_port(scheme: &str) -> &'static str {
    if scheme == "https" { ":443" } else { ":80" }
}
