//! Finds the route for a request, or the answer that the proxy gives in its place.

use crate::config::{ActiveRoute, Config};
use crate::forwarded::Origin;
use crate::message::{Body, Client, Request, Response, is_host};
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, LOCATION};
use http::request::Parts;
use http::{HeaderName, HeaderValue, StatusCode, Uri};
use routes::expression::Work;
use routes::route::TlsMode;
use routes::snapshot::EntryPoint;
use routes::table::Facts;
use std::borrow::Cow;
use std::sync::Arc;

/// The path under which an ACME server asks for tokens (RFC 8555, section 8.3).
const ACME_PREFIX: &str = "/.well-known/acme-challenge/";
/// Tells the backend of a route with client certificates who the client is.
const CLIENT_SUBJECT: HeaderName = HeaderName::from_static("x-forwarded-tls-client-subject");

/// The result of routing.
pub(crate) enum Verdict {
    Pass(Arc<ActiveRoute>),
    /// The proxy answers. The route is known if one matched.
    Answer(Option<Arc<ActiveRoute>>, Box<Response>),
}

impl Verdict {
    fn refuse(active: Option<&Arc<ActiveRoute>>, status: StatusCode) -> Self {
        Self::Answer(active.cloned(), Box::new(Response::status(status)))
    }
}

/// Normalises the request's path and decides who answers it. If that exhausts `work`, the request
/// stays unchanged.
pub(crate) fn decide(config: &Config, request: &mut Request, origin: &Origin, work: &Work) -> Verdict {
    let Ok(normal) = routes::path::normalize(&request.head.uri) else {
        return Verdict::refuse(None, StatusCode::BAD_REQUEST);
    };
    let sent = normal.map(|uri| std::mem::replace(&mut request.head.uri, uri));
    let verdict = choose(config, request, sent.as_ref().and_then(routes::path::unmerged), origin, work);
    if !work.is_exhausted() {
        return verdict;
    }
    if let Some(uri) = sent {
        request.head.uri = uri;
    }
    Verdict::refuse(None, StatusCode::URI_TOO_LONG)
}

fn choose(config: &Config, request: &mut Request, unmerged: Option<Uri>, origin: &Origin, work: &Work) -> Verdict {
    let authority = request.head.headers.get(HOST).map_or(&[][..], HeaderValue::as_bytes);
    if !is_host(authority) {
        return Verdict::refuse(None, StatusCode::BAD_REQUEST);
    }
    let head = &request.head;
    let client = &*request.client;
    if let Some(answer) = acme_answer(config, head.uri.path()) {
        return Verdict::Answer(None, Box::new(answer));
    }
    let host = name_in(authority);
    let facts = Facts {
        port: client.port,
        tls: client.tls.is_some(),
        host: &host,
        method: &head.method,
        uri: &head.uri,
        headers: &head.headers,
        client: client.peer.ip(),
    };
    let active = config.table.find_within(&facts, work).and_then(|position| config.routes.get(position));
    let wants_tls = active.is_none_or(|active| active.route.tls.mode == TlsMode::Auto);
    if wants_tls
        && !facts.tls
        && !origin.secure
        && let Some(redirect) = redirect_to_https(config, &facts, unmerged.as_ref(), work)
    {
        return redirect;
    }
    let Some(active) = active.filter(|_| !work.is_exhausted()) else {
        return Verdict::refuse(None, StatusCode::NOT_FOUND);
    };
    if active.route.fault.is_some() || active.chain.fault().is_some() {
        return Verdict::refuse(Some(active), StatusCode::SERVICE_UNAVAILABLE);
    }
    let unmerged = unmerged.filter(|_| active.route.upstream.keep_slashes);
    if let Some(uri) = &unmerged
        && !(config.table.ignores_merging(&Facts { uri, ..facts }, work)
            && active.chain.ignores_merging(head, uri, origin, work))
    {
        return Verdict::refuse(Some(active), StatusCode::BAD_REQUEST);
    }
    if let Some(authority) = &active.route.tls.client_ca {
        match verified_subject(client, &host, authority) {
            Ok(subject) => drop(request.head.headers.insert(CLIENT_SUBJECT, subject)),
            Err(status) => return Verdict::refuse(Some(active), status),
        }
    }
    if let Some(uri) = unmerged {
        request.head.uri = uri;
    }
    Verdict::Pass(active.clone())
}

/// Returns the host in lower case, without port and final dot.
pub(crate) fn host_name(head: &Parts) -> Cow<'_, str> {
    name_in(head.headers.get(HOST).map_or(&[], HeaderValue::as_bytes))
}

fn name_in(authority: &[u8]) -> Cow<'_, str> {
    let host = crate::forwarded::without_port(str::from_utf8(authority).unwrap_or_default());
    let host = host.strip_suffix('.').unwrap_or(host);
    if host.bytes().any(|byte| byte.is_ascii_uppercase()) { host.to_ascii_lowercase().into() } else { host.into() }
}

/// Answers an open challenge. Other tokens go to the routes, whose services may use ACME too.
fn acme_answer(config: &Config, path: &str) -> Option<Response> {
    let key_authorization = config.snapshot.challenges.http.get(path.strip_prefix(ACME_PREFIX)?)?;
    let mut response = Response::new(StatusCode::OK, Body::Full(Bytes::from(key_authorization.clone())));
    response.head.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    Some(response)
}

/// Redirects to HTTPS if the host has a certificate and a route would take the request there.
fn redirect_to_https(config: &Config, facts: &Facts<'_>, unmerged: Option<&Uri>, work: &Work) -> Option<Verdict> {
    if !config.has_certificate(facts.host) {
        return None;
    }
    let is_https = |entry: &&EntryPoint| entry.names.iter().any(|name| name == "websecure" || name == "https");
    let is_http = |entry: &&EntryPoint| entry.names.iter().any(|name| name == "web" || name == "http");
    let entries = &config.snapshot.entry_points;
    let is_from_http = entries.iter().filter(is_http).any(|entry| entry.port == facts.port);
    // Any other entry point serves HTTPS on its own port.
    let port = if is_from_http { entries.iter().find(is_https)?.port } else { facts.port };
    let active = config.routes.get(config.table.find_within(&Facts { port, tls: true, ..*facts }, work)?)?;
    let uri = unmerged.filter(|_| active.route.upstream.keep_slashes).unwrap_or(facts.uri);
    let target = uri.path_and_query().map(|target| target.as_str()).filter(|target| target.starts_with('/'))?;
    let port = if port == 443 { String::new() } else { format!(":{port}") };
    let location = HeaderValue::try_from(format!("https://{}{port}{target}", facts.host)).ok()?;
    let mut response = Response::status(StatusCode::PERMANENT_REDIRECT);
    response.head.headers.insert(LOCATION, location);
    Some(Verdict::Answer(Some(active.clone()), Box::new(response)))
}

/// Returns the subject of the client's certificate if `authority` signed it.
fn verified_subject(client: &Client, host: &str, authority: &str) -> Result<HeaderValue, StatusCode> {
    let tls = client.tls.as_ref().ok_or(StatusCode::FORBIDDEN)?;
    // The handshake followed the rules of another name. After 421, a browser opens a new
    // connection (RFC 9110, section 15.5.20).
    if tls.name != host {
        return Err(StatusCode::MISDIRECTED_REQUEST);
    }
    let identity =
        tls.identity.as_ref().filter(|identity| identity.authorities.iter().any(|known| **known == *authority));
    identity.and_then(|identity| HeaderValue::try_from(&identity.subject).ok()).ok_or(StatusCode::FORBIDDEN)
}
