//! Reads the request to an endpoint.

use axum::body::Body;
use client::Problem;
use client::endpoint::{Endpoint, Input, QueryParameter};
use client::parameter::{Parameters, decode};
use hyper::Request;
use hyper::http::request::Parts;
use node::operation::Principal;
use std::time::Duration;

/// Timeout for receiving a request body.
const BODY_WITHIN: Duration = Duration::from_secs(60);

/// A complete HTTP request from a caller who may use its endpoint.
pub(crate) struct Call {
    pub(crate) endpoint: &'static Endpoint,
    pub(crate) principal: Principal,
    pub(crate) input: Input,
    pub(crate) parts: Parts,
}

impl Call {
    /// Checks the caller and the query, and reads the body.
    pub(crate) async fn read(
        endpoint: &'static Endpoint,
        principal: Principal,
        request: Request<Body>,
    ) -> Result<Self, Problem> {
        let (parts, body) = request.into_parts();
        let path = path_parameters(endpoint, parts.uri.path())?;
        principal.check(endpoint)?;
        let query = Parameters::from_query(parts.uri.query().unwrap_or_default())?;
        if !endpoint.is_foreign {
            check_names(endpoint, &query)?;
        }
        let body = tokio::time::timeout(BODY_WITHIN, axum::body::to_bytes(body, endpoint.body_bytes_max)).await;
        let body = body.map_err(|_| Problem::bad_request("the body did not arrive in time"))?;
        let body = body.map_err(|error| Problem::bad_request(format!("the body could not be read: {error}")))?;
        Ok(Self { endpoint, principal, input: Input { path, query, body: body.into() }, parts })
    }

    pub(crate) fn parse<R: client::Request>(&self) -> Result<R, Problem> {
        R::from_http(&self.input)
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.parts.headers.get(name)?.to_str().ok()
    }

    /// Returns the position from which the caller resumes an event stream.
    pub(crate) fn last_event_id(&self) -> Option<&str> {
        self.header("last-event-id")
    }

    /// Returns the status of a successful response.
    pub(crate) fn status(&self) -> u16 {
        if self.endpoint.creates && self.input.query.parse("dry_run") == Ok(false) { 201 } else { 200 }
    }
}

/// Returns the error for a path without an endpoint.
pub(crate) fn unknown_path(path: &str) -> Problem {
    Problem::not_found(format!("there is no {path}; GET /v1/openapi.json lists the endpoints"))
}

/// Decodes the parameters in a path. axum's extractor would accept malformed escapes, and knows
/// only the names of the pattern that matched.
fn path_parameters(endpoint: &Endpoint, path: &str) -> Result<Parameters, Problem> {
    let patterns = endpoint.path.split('/');
    let segments = path.splitn(patterns.clone().count(), '/');
    let mut parameters = Parameters::default();
    for (pattern, segment) in patterns.zip(segments).filter(|(pattern, _)| pattern.starts_with('{')) {
        if segment.is_empty() {
            return Err(unknown_path(path));
        }
        parameters.0.insert(pattern.trim_matches(['{', '*', '}']).to_owned(), decode(segment)?);
    }
    Ok(parameters)
}

/// Rejects unknown query parameters, so that a misspelled `dry_run` does not cause a real write.
fn check_names(endpoint: &Endpoint, query: &Parameters) -> Result<(), Problem> {
    let known: Vec<&str> = endpoint.query.iter().map(QueryParameter::name).collect();
    let Some(name) = query.0.keys().find(|name| !known.contains(&name.as_str())) else { return Ok(()) };
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    Err(Problem::bad_request(format!("unknown query parameter `{name}`; accepted: {known}")))
}
