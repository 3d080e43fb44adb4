//! Reads the request to an endpoint.

use axum::body::{Body, HttpBody as _};
use base::request_slots::RequestSlots;
use client::Problem;
use client::endpoint::{Endpoint, Input, QueryParameter};
use client::parameter::{Parameters, decode};
use client::permission::Permission;
use hyper::Request;
use hyper::http::request::Parts;
use operation::Principal;
use serve::limiter::Limiter;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Timeout for receiving a request body.
const BODY_WITHIN: Duration = Duration::from_secs(60);
/// Maximum number of requests of members and readers, including abandoned ones whose threads still
/// run. It exceeds their connections, and stays far below tokio's 512 threads.
const REQUESTS_MAX: usize = 160;
/// The largest body that needs only its request's slot: 40 MiB in all.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// The size and number of medium bodies: 128 MiB in all.
const MEDIUM_BYTES_MAX: u64 = 4 << 20;
const MEDIUM_BODIES_MAX: usize = 32;
/// Maximum number of larger bodies, of up to 64 MiB except in a restore. A party gets one.
const LARGE_BODIES_MAX: usize = 4;

static REQUESTS: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(REQUESTS_MAX, 0));
static MEDIUM_BODIES: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(MEDIUM_BODIES_MAX, 0));
static LARGE_BODIES: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(LARGE_BODIES_MAX, 0).with_share_max(1));

/// A complete HTTP request from a caller who may use its endpoint.
pub(crate) struct Call {
    pub(crate) endpoint: &'static Endpoint,
    pub(crate) principal: Principal,
    pub(crate) input: Input,
    pub(crate) parts: Parts,
}

impl Call {
    /// Checks the caller and the query, waits for the caller's share, and reads the body.
    pub(crate) async fn read(
        endpoint: &'static Endpoint,
        principal: Principal,
        request: Request<Body>,
    ) -> Result<(Self, RequestSlots), Problem> {
        let (parts, body) = request.into_parts();
        let path = path_parameters(endpoint, parts.uri.path())?;
        principal.check(endpoint)?;
        let query = Parameters::from_query(parts.uri.query().unwrap_or_default())?;
        if !endpoint.is_foreign {
            check_names(endpoint, &query)?;
        }
        let mut slots = RequestSlots::default();
        let party = base::party::party(&principal.rights);
        let bodies = body_limiter(body.size_hint().upper(), endpoint.body_bytes_max);
        if let Some(bodies) = bodies {
            slots.add(bodies, &party).await?;
        }
        // Log-ins have shares by address.
        if endpoint.permission != Permission::Anyone {
            slots.add(&REQUESTS, &party).await?;
        }
        // A body without a maximum size has no maximum time either.
        let within = if endpoint.body_bytes_max == usize::MAX { Duration::MAX } else { BODY_WITHIN };
        let body = tokio::time::timeout(within, axum::body::to_bytes(body, endpoint.body_bytes_max)).await;
        let body = body.map_err(|_| Problem::bad_request("the body did not arrive in time"))?;
        let body = body.map_err(|error| Problem::bad_request(format!("the body could not be read: {error}")))?;
        Ok((Self { endpoint, principal, input: Input { path, query, body: body.into() }, parts }, slots))
    }

    pub(crate) fn parse<R: client::Request>(&self) -> Result<R, Problem> {
        self.parse_with(R::from_http)
    }

    pub(crate) fn parse_with<T>(&self, decode: fn(&Input) -> Result<T, Problem>) -> Result<T, Problem> {
        parse_apart(&self.input.body, || decode(&self.input))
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

/// Runs `parse`. For a large `body`, the worker first hands its other tasks to another thread. The
/// slots for bodies bound the number of those threads.
pub(crate) fn parse_apart<T>(body: &[u8], parse: impl FnOnce() -> T) -> T {
    let has_workers = || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if body.len() as u64 > SMALL_BYTES_MAX && has_workers() { tokio::task::block_in_place(parse) } else { parse() }
}

/// Returns the slots for a body of the `declared` length. An unknown length counts as `bytes_max`.
fn body_limiter(declared: Option<u64>, bytes_max: usize) -> Option<&'static Limiter> {
    let bytes = declared.unwrap_or(u64::MAX).min(bytes_max as u64);
    let bodies = if bytes > MEDIUM_BYTES_MAX { &LARGE_BODIES } else { &MEDIUM_BODIES };
    (bytes > SMALL_BYTES_MAX).then_some(LazyLock::force(bodies))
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

#[cfg(test)]
mod tests {
    use super::*;
    use serve::limiter::Party;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_body_is_parsed() {
        let request = tokio::spawn(async {
            let body = vec![0; usize::try_from(SMALL_BYTES_MAX).unwrap() + 1];
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            parse_apart(&body, || receiver.recv_timeout(BODY_WITHIN))
        });
        request.await.unwrap().unwrap();
    }

    #[test]
    fn a_project_buffers_one_large_body() {
        let take = |declared, party| body_limiter(declared, 64 << 20).unwrap().try_acquire(&Party::named(party));
        let _held = take(Some(MEDIUM_BYTES_MAX + 1), "project:first").unwrap();
        assert!(take(None, "project:first").is_none());
        assert!(take(Some(MEDIUM_BYTES_MAX), "project:first").is_some());
        assert!(take(None, "project:second").is_some());
        assert!(body_limiter(Some(SMALL_BYTES_MAX), 64 << 20).is_none());
    }
}
