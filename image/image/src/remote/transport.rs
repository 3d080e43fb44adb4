//! Sends HTTP requests to registries, handling authentication, redirects, retries and timeouts.
//!
//! Credentials go only to the registry's origin and to token servers in its domain, never across a
//! redirect to another origin or to a foreign URL. Callers check the response status and limit the
//! size of the body.

mod mirrors;
mod pace;
mod token;

pub use pace::next_chunk;

use super::auth::Credentials;
use super::challenge::{self, Challenge};
use super::config::{Config, Endpoint, Tls};
use super::error::{Error, Result, is_busy};
use super::limits::Limits;
use crate::fetch;
use bytes::Bytes;
use futures::future::BoxFuture;
use kernel::sync::locked;
use mirrors::Mirrors;
use pace::Pace;
use reqwest::header::{
    AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE,
};
use reqwest::{Method, Response, StatusCode, Url};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use token::{Granted, TokenKey};
use tracing::{debug, warn};

/// Maximum number of redirects per request.
const REDIRECTS_MAX: usize = 8;
/// Maximum size of an error response body, in bytes.
const SMALL_BODY_MAX: u64 = 1 << 20;
/// Number of leading body bytes searched for HTML tags.
const HTML_HEAD_BYTES: usize = 1024;
/// The slowest expected upload rate in bytes per second, used to compute upload timeouts.
const UPLOAD_RATE_MIN: u64 = 16 << 10;
/// Maximum number of attempts when a mirror returns a temporary error such as 429 or 503. It is low
/// because the client can fall back to the next mirror or the registry itself.
const MIRROR_ATTEMPTS_MAX: u32 = 3;

/// The header by which a registry announces the version of its extension for deltas.
pub const DELTAS: (HeaderName, &str) = (HeaderName::from_static("shoal-deltas"), "1");

/// The facts that the answers of a registry have shown.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Server {
    pub(crate) knows_deltas: bool,
    /// The shortest time until an answer.
    pub(crate) round_trip: Duration,
}

/// A request body that can be sent more than once.
#[derive(Debug, Clone, Default)]
pub enum Body {
    #[default]
    Empty,
    /// Bytes in memory: manifests, small chunks.
    Bytes(Bytes),
    /// `length` bytes of a file from `offset`, read as they are sent.
    File {
        /// Read with `pread`, so several requests can share it.
        file: Arc<std::fs::File>,
        offset: u64,
        length: u64,
        /// Receives the offset up to which the bytes were handed to the connection.
        reached: Arc<AtomicU64>,
    },
}

/// An HTTP request to a registry.
#[derive(Debug, Clone)]
pub struct Request {
    pub method: Method,
    /// A path relative to the endpoint's base, or an absolute URL such as an upload location.
    pub target: String,
    pub headers: Vec<(HeaderName, String)>,
    pub body: Body,
    /// The token scopes that the request needs, such as `repository:NAME:pull`.
    pub scopes: Vec<String>,
}

impl Request {
    /// Builds a request without headers and body.
    pub fn new(method: Method, target: impl Into<String>, scopes: Vec<String>) -> Self {
        Self { method, target: target.into(), headers: Vec::new(), body: Body::Empty, scopes }
    }

    /// Adds a header.
    #[must_use]
    pub fn header(mut self, name: HeaderName, value: impl Into<String>) -> Self {
        self.headers.push((name, value.into()));
        self
    }

    /// Sets the body.
    #[must_use]
    pub fn body(mut self, body: Body) -> Self {
        self.body = body;
        self
    }
}

/// The source of registry credentials.
#[derive(Debug, Clone, Default)]
pub struct Identity {
    /// Credentials from `--creds`. They override `files` but are not sent to mirrors.
    pub explicit: Option<Credentials>,
    /// Credentials by registry host, as [`auth::registry_host`](super::auth::registry_host) spells
    /// it. They override `files`.
    pub logins: HashMap<String, Credentials>,
    /// Auth files to search, in order.
    pub files: Vec<PathBuf>,
}

/// An HTTP client for registries that caches connections, tokens and mirror failures.
#[derive(Debug)]
pub struct Transport {
    /// Registry settings: mirrors, certificates and insecure registries.
    pub config: Config,
    identity: Identity,
    limits: Limits,
    clients: Mutex<HashMap<ClientKey, reqwest::Client>>,
    mirrors: Mirrors,
    /// The base URLs of insecure registries that have answered 404 over TLS. The value is true if
    /// only plain HTTP reaches the registry.
    plain_only: Mutex<HashMap<String, bool>>,
    /// The registries that have answered, by their base URLs.
    servers: Mutex<HashMap<String, Server>>,
    tokens: Mutex<HashMap<TokenKey, Granted>>,
    /// A lock held while requesting an authentication token. Parallel downloads wait for it and
    /// then reuse the token instead of each requesting their own.
    granting: tokio::sync::Mutex<()>,
    /// Set once the user has been notified of a retry, so that the notice is shown only once.
    retry_reported: std::sync::atomic::AtomicBool,
    /// Enforces [`Limits::bandwidth`].
    pub(crate) throttle: Arc<Throttle>,
}

/// Cache key for HTTP clients: TLS settings, a flag for file uploads, and the connect timeout.
type ClientKey = (Tls, bool, Duration);

impl Transport {
    /// Builds a transport; nothing is sent yet.
    pub fn new(config: Config, identity: Identity, limits: Limits) -> Self {
        // Install ring as the rustls crypto provider. An error only means that it is already
        // installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        Self {
            config,
            identity,
            limits,
            clients: Mutex::default(),
            mirrors: Mirrors::default(),
            plain_only: Mutex::default(),
            servers: Mutex::default(),
            tokens: Mutex::default(),
            granting: tokio::sync::Mutex::default(),
            retry_reported: std::sync::atomic::AtomicBool::new(false),
            throttle: Arc::new(Throttle::new(limits.bandwidth)),
        }
    }

    /// Returns the configured limits.
    pub fn limits(&self) -> Limits {
        self.limits
    }

    /// Persists mirror failures in the image store at `store`, so that other processes see them.
    #[must_use]
    pub fn with_store(mut self, store: &Path) -> Self {
        self.mirrors = Mirrors::kept_in(store.join("mirrors"));
        self
    }

    /// Sends a request, handling retries, redirects and authentication challenges.
    ///
    /// Requests with a file body are not retried here, because the caller must first ask the
    /// registry how many bytes it received. Dropping the future cancels the request.
    pub fn send<'a>(&'a self, endpoint: &'a Endpoint, request: &'a Request) -> BoxFuture<'a, Result<Response>> {
        Box::pin(async move {
            let mut outcome = self.send_with_retries(endpoint, request).await;
            if endpoint.mirror {
                if let Ok(response) = &mut outcome {
                    response.extensions_mut().insert(Pace::new(self.limits.stall, true));
                }
                match &outcome {
                    Ok(busy) if is_busy(busy.status()) => {
                        self.mirror_failed(endpoint, &format!("{} answered {}", endpoint.registry, busy.status()));
                    }
                    Ok(_) => self.mirrors.answers(&endpoint.base),
                    Err(error) if error.is_outage() => self.mirror_failed(endpoint, &error.to_string()),
                    Err(_) => {}
                }
            } else if outcome.is_ok() {
                self.mirrors.answers(&endpoint.base);
            }
            outcome
        })
    }

    async fn send_with_retries(&self, endpoint: &Endpoint, request: &Request) -> Result<Response> {
        let attempts = match (&request.body, endpoint.mirror) {
            (Body::File { .. }, _) => 1,
            (_, true) => self.limits.attempts.min(MIRROR_ATTEMPTS_MAX),
            (_, false) => self.limits.attempts,
        };
        let mut attempt = 0;
        let mut connecting = Duration::ZERO;
        loop {
            attempt += 1;
            let began = Instant::now();
            let outcome = self.send_in_time(endpoint, request).await;
            if matches!(outcome, Err(Error::Connect { .. })) && !self.mirrors.has_answered(&endpoint.base) {
                connecting += began.elapsed();
            }
            if let Ok(response) = &outcome {
                self.note_answer(endpoint, response, began.elapsed());
            }
            let status = outcome.as_ref().ok().map(|response| response.status().as_u16());
            debug!(registry = endpoint.registry, mirror = endpoint.mirror, attempt, status, method = %request.method, "sent a request");
            let wait = match &outcome {
                Ok(response) if is_busy(response.status()) => retry_after_of(response.headers()),
                // Retry a temporary connection error, unless the endpoint is a mirror. For a
                // mirror, the caller tries the next mirror or the registry instead.
                Err(error) if error.is_transient() && !endpoint.mirror => error.retry_after(),
                _ => return outcome,
            };
            // TCP and the resolver have repeated their packets during such a long wait. A server
            // that has never answered is then unreachable.
            if attempt >= attempts || connecting >= self.limits.connect / 2 {
                return outcome;
            }
            let Some(pause) = fetch::pause(attempt, random(), wait) else { return outcome };
            if endpoint.mirror && pause > self.limits.mirror_connect {
                return outcome;
            }
            if let Err(error) = &outcome {
                self.report_retry(error);
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns the facts about the registry of `endpoint`, or `None` before its first answer.
    pub(crate) fn server(&self, endpoint: &Endpoint) -> Option<Server> {
        locked(&self.servers).get(&endpoint.base).copied()
    }

    fn note_answer(&self, endpoint: &Endpoint, response: &Response, round_trip: Duration) {
        let mut servers = locked(&self.servers);
        let server = servers.entry(endpoint.base.clone()).or_insert(Server { knows_deltas: false, round_trip });
        server.knows_deltas |= response.headers().get(DELTAS.0).is_some_and(|version| version == DELTAS.1);
        server.round_trip = server.round_trip.min(round_trip);
    }

    /// Logs a retry. The first one is also reported to the user.
    pub(crate) fn report_retry(&self, error: &Error) {
        warn!("{error}: trying again");
        if let Some(on_delay) = self.limits.on_delay
            && !self.retry_reported.swap(true, std::sync::atomic::Ordering::Relaxed)
        {
            on_delay(&format!("{error}: trying again"));
        }
    }

    /// Sends a request, with a shorter timeout for a mirror that has not responded yet.
    async fn send_in_time(&self, endpoint: &Endpoint, request: &Request) -> Result<Response> {
        let sending = self.send_with_fallback(endpoint, request);
        if !endpoint.mirror || self.mirrors.has_answered(&endpoint.base) {
            return sending.await;
        }
        let outcome = tokio::time::timeout(self.limits.mirror_answer, sending).await;
        outcome.unwrap_or_else(|_| Err(Error::Silent { host: endpoint.registry.clone() }))
    }

    /// Marks a mirror as failed so that it is skipped for a few minutes. Notifies the user once.
    pub(crate) fn mirror_failed(&self, endpoint: &Endpoint, reason: &str) {
        warn!(mirror = endpoint.registry, "skipping the mirror: {reason}");
        self.mirrors.failed(&endpoint.base, reason);
        self.report_skipped(endpoint, mirrors::SKIPPED_FOR, reason);
    }

    /// Returns `true` if `endpoint` is a mirror that failed recently. Notifies the user once.
    pub(crate) fn is_skipped(&self, endpoint: &Endpoint) -> bool {
        if !endpoint.mirror {
            return false;
        }
        let Some((failure, left)) = self.mirrors.failure(&endpoint.base) else { return false };
        self.report_skipped(endpoint, left, &failure.reason);
        true
    }

    /// Notifies the user that a listing comes from a mirror, because the registry has failed.
    pub(crate) fn report_partial(&self, endpoint: &Endpoint, reason: &str) {
        let text = format!("using the list of the mirror {}, which may be incomplete: {reason}", endpoint.registry);
        warn!("{text}");
        if let Some(on_delay) = self.limits.on_delay {
            on_delay(&text);
        }
    }

    fn report_skipped(&self, endpoint: &Endpoint, left: Duration, reason: &str) {
        let Some(on_delay) = self.limits.on_delay else { return };
        if self.mirrors.should_report(&endpoint.base) {
            let minutes = left.as_secs().div_ceil(60);
            let unit = if minutes == 1 { "minute" } else { "minutes" };
            on_delay(&format!("skipping the mirror {} for {minutes} {unit}: {reason}", endpoint.registry));
        }
    }

    /// Fetches an absolute URL without any credentials (foreign layers).
    pub async fn send_foreign(&self, url: &str, headers: &[(HeaderName, String)]) -> Result<Response> {
        let url = parse_url(url)?;
        let mut request = Request::new(Method::GET, url.to_string(), Vec::new());
        request.headers = headers.to_vec();
        self.follow((&Tls::default(), self.limits.connect), url, &request, &HeaderMap::new(), None).await
    }

    /// Sends a request. An insecure registry gets it over plain HTTP if TLS does not reach it.
    async fn send_with_fallback(&self, endpoint: &Endpoint, request: &Request) -> Result<Response> {
        if !endpoint.plain_fallback || !endpoint.base.starts_with("https://") {
            return self.send_authorized(endpoint, request).await;
        }
        let plain = Endpoint { base: endpoint.base.replacen("https://", "http://", 1), ..endpoint.clone() };
        let known = locked(&self.plain_only).get(&endpoint.base).copied();
        if known != Some(true) {
            let outcome = self.send_authorized(endpoint, request).await;
            let is_missing = outcome.as_ref().is_ok_and(|response| response.status() == StatusCode::NOT_FOUND);
            let mut falls_back = matches!(outcome, Err(Error::Connect { .. }));
            if is_missing && known.is_none() {
                // A proxy may accept TLS although its route to the registry takes only plain HTTP.
                falls_back = self.ping_status(endpoint).await == Some(StatusCode::NOT_FOUND)
                    && matches!(self.ping_status(&plain).await, Some(StatusCode::OK | StatusCode::UNAUTHORIZED));
                locked(&self.plain_only).insert(endpoint.base.clone(), falls_back);
            }
            if !falls_back || request.target.contains("://") {
                return outcome;
            }
        }
        self.send_authorized(&plain, request).await
    }

    /// Requests `/v2/` without credentials. A registry answers with 200 or 401.
    async fn ping_status(&self, endpoint: &Endpoint) -> Option<StatusCode> {
        let url = parse_url(&format!("{}/", endpoint.base)).ok()?;
        let request = Request::new(Method::GET, "/", Vec::new());
        let way = (&endpoint.tls, self.connect_limit(endpoint));
        let response = self.follow(way, url, &request, &HeaderMap::new(), None).await.ok()?;
        Some(response.status())
    }

    async fn send_authorized(&self, endpoint: &Endpoint, request: &Request) -> Result<Response> {
        let mut url = if request.target.contains("://") {
            parse_url(&request.target)?
        } else {
            parse_url(&format!("{}{}", endpoint.base, request.target))?
        };
        if let Some(namespace) = &endpoint.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        let mut base = parse_url(&endpoint.base)?;
        if endpoint.plain_fallback && request.target.starts_with("http://") {
            // This registry was reached over plain HTTP after https failed, so the upload URLs it
            // returns use http. Switch the base URL to http too. Otherwise the same-origin check
            // below would treat those URLs as another server and withhold the credentials.
            let _ = base.set_scheme("http");
        }
        // Never send credentials or configured headers to another origin.
        let ours = same_origin(&base, &url);
        let mut headers = HeaderMap::new();
        if ours {
            for (name, value) in &endpoint.headers {
                if let (Ok(name), Ok(value)) =
                    (HeaderName::try_from(name.as_str()), HeaderValue::try_from(value.as_str()))
                {
                    headers.append(name, value);
                }
            }
        }
        let key = (endpoint.base.clone(), request.scopes.clone());
        // A registry can direct an upload to another host. Present the TLS client certificate only
        // if the URL has the registry's own origin.
        let tls = if ours { endpoint.tls.clone() } else { self.redirect_tls(&endpoint.tls, &url) };
        let way = (&tls, self.connect_limit(endpoint));
        let known = if ours { self.known_token(&key) } else { None };
        let mut response = self.follow(way, url.clone(), request, &headers, known.clone()).await?;
        let denied = |response: &Response| response.status() == StatusCode::UNAUTHORIZED;
        if ours && denied(&response) && same_origin(&base, response.url()) {
            let challenges = challenges(&response);
            drop(response);
            let header = self.grant(endpoint, &base, key, &challenges, known).await?;
            response = self.follow(way, url, request, &headers, Some(header)).await?;
            if denied(&response) && same_origin(&base, response.url()) {
                let is_anonymous = self.credentials(endpoint)? == Credentials::Anonymous;
                let reason =
                    if is_anonymous { token::NO_CREDENTIALS } else { "the registry did not accept the credentials" };
                return Err(self.unauthorized(endpoint, reason));
            }
        }
        if ours && denied(&response) && matches!(request.method, Method::GET | Method::HEAD) {
            return self.retry_anonymously(endpoint, request, response).await;
        }
        Ok(response)
    }

    /// Returns the time limit for connecting to an endpoint.
    fn connect_limit(&self, endpoint: &Endpoint) -> Duration {
        let limit = self.limits.connect;
        if endpoint.mirror { limit.min(self.limits.mirror_connect) } else { limit }
    }

    /// Sends a request and follows redirects.
    ///
    /// The `Authorization` header is no longer sent once a redirect leads to another origin. This
    /// holds even if a later redirect leads back, because the other host could otherwise choose
    /// which registry URL is requested with our credentials.
    async fn follow(
        &self,
        (tls, connect): (&Tls, Duration),
        mut url: Url,
        request: &Request,
        own_headers: &HeaderMap,
        authorization: Option<HeaderValue>,
    ) -> Result<Response> {
        let origin = url.clone();
        let mut method = request.method.clone();
        let mut left = false;
        for _ in 0..=REDIRECTS_MAX {
            let home = same_origin(&origin, &url);
            left |= !home;
            // After a redirect to another origin, use an HTTP client without the TLS client
            // certificate, because that certificate is meant only for the registry.
            let sends = matches!(request.body, Body::File { .. });
            let client =
                self.client((if home { tls.clone() } else { self.redirect_tls(tls, &url) }, sends, connect))?;
            let mut builder = client.request(method.clone(), url.clone());
            for (name, value) in &request.headers {
                builder = builder.header(name, value);
            }
            if !left {
                builder = builder.headers(own_headers.clone());
                if let Some(value) = &authorization {
                    builder = builder.header(AUTHORIZATION, value.clone());
                }
            }
            let builder = match &request.body {
                Body::Empty if matches!(method, Method::POST | Method::PUT | Method::PATCH) => {
                    builder.header(reqwest::header::CONTENT_LENGTH, 0).body(Bytes::new())
                }
                Body::Empty => builder,
                Body::Bytes(bytes) => builder.body(bytes.clone()),
                Body::File { file, offset, length, reached } => builder
                    .timeout(self.upload_limit(*length))
                    .header(reqwest::header::CONTENT_LENGTH, *length)
                    .body(reqwest::Body::wrap_stream(file_stream(
                        Arc::clone(file),
                        *offset,
                        *length,
                        Arc::clone(&self.throttle),
                        Arc::clone(reached),
                    ))),
            };
            let mut response = builder.send().await.map_err(|error| Error::exchange(&url, error))?;
            response.extensions_mut().insert(Pace::new(self.limits.stall, false));
            let status = response.status();
            if !status.is_redirection() || status == StatusCode::NOT_MODIFIED {
                return Ok(response);
            }
            let Some(location) = response.headers().get(LOCATION).and_then(|value| value.to_str().ok()) else {
                return Ok(response);
            };
            let next = url.join(location).map_err(|_| Error::protocol(&url, "redirects to an invalid URL"))?;
            let next = stay_on_tls(&url, next);
            if url.scheme() == "https" && next.scheme() != "https" && !tls.skip_verify {
                return Err(Error::protocol(
                    &url,
                    "redirects from https to plain http, which only --tls-verify=false allows",
                ));
            }
            if !matches!(next.scheme(), "http" | "https") {
                return Err(Error::protocol(&url, "redirects to a URL that is not http or https"));
            }
            if status == StatusCode::SEE_OTHER && method != Method::HEAD {
                method = Method::GET;
            }
            url = next;
        }
        Err(Error::protocol(&origin, "redirects too many times"))
    }

    /// Returns the timeout for uploading `length` bytes, allowing for slow links and throttling.
    fn upload_limit(&self, length: u64) -> Duration {
        let slowest = self.limits.bandwidth.unwrap_or(u64::MAX).clamp(1, UPLOAD_RATE_MIN);
        self.limits.stall + self.limits.connect + Duration::from_secs(length / slowest * 2)
    }

    /// Returns the TLS settings for following a redirect to another host. They trust the CAs
    /// configured for either the registry or that host, and omit the registry's client certificate.
    fn redirect_tls(&self, tls: &Tls, url: &Url) -> Tls {
        let mut authorities = tls.authorities.clone();
        authorities.extend(self.config.authorities(&super::error::host(url)));
        Tls { skip_verify: tls.skip_verify, authorities, client: None, skips_proxy: false, socket: None }
    }

    /// Returns the cached HTTP client for `key`, creating it if needed. Upload clients have no read
    /// timeout, because the response arrives only after the upload.
    fn client(&self, key: ClientKey) -> Result<reqwest::Client> {
        let mut clients = locked(&self.clients);
        if let Some(client) = clients.get(&key) {
            return Ok(client.clone());
        }
        let (tls, sends, connect) = &key;
        let client = super::tls::client(tls, Limits { connect: *connect, ..self.limits }, *sends)?;
        clients.insert(key, client.clone());
        Ok(client)
    }
}

/// Reads a body of at most `max` bytes.
pub async fn bounded(mut response: Response, max: u64) -> Result<Bytes> {
    let url = response.url().clone();
    let mut body = Vec::new();
    while let Some(chunk) = next_chunk(&mut response).await? {
        if (body.len() + chunk.len()) as u64 > max {
            return Err(Error::protocol(&url, &format!("answered with more than {max} bytes")));
        }
        body.extend_from_slice(&chunk);
    }
    Ok(body.into())
}

/// Converts an unexpected response into an error that includes the registry's message.
pub async fn refused(method: &Method, response: Response) -> Error {
    let url = response.url().clone();
    let status = response.status();
    let wait = retry_after_of(response.headers());
    let html = is_html(response.headers());
    let body = bounded(response, SMALL_BODY_MAX).await.unwrap_or_default();
    if status.is_success() && is_web_page(html, &body) {
        return Error::web_page(&url);
    }
    Error::status(method, &url, status, &body).waits(wait)
}

/// Returns `true` if the `Content-Type` is HTML.
pub(crate) fn is_html(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    ["text/html", "application/xhtml"].iter().any(|html| kind.trim_start().to_ascii_lowercase().starts_with(html))
}

/// Returns `true` if `body` is a web page, such as a login page, instead of JSON.
///
/// `html` tells whether the `Content-Type` header says HTML. The body is inspected too, because
/// some registries send JSON with that content type.
pub(crate) fn is_web_page(html: bool, body: &[u8]) -> bool {
    let text = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii_start();
    let head = text[..text.len().min(HTML_HEAD_BYTES)].to_ascii_lowercase();
    let has = |tag: &[u8]| head.windows(tag.len()).any(|bytes| bytes == tag);
    match text.first() {
        Some(b'<') => html || has(b"<html") || has(b"<!doctype html"),
        Some(b'{' | b'[' | b'"') | None => false,
        _ => html && !matches!(text.trim_ascii_end(), b"true" | b"null"),
    }
}

/// Reads `Retry-After`.
pub fn retry_after_of(headers: &HeaderMap) -> Option<Duration> {
    let now = kernel::time::now_ms() / 1_000;
    fetch::retry_after(headers.get(RETRY_AFTER)?.to_str().ok()?, now)
}

/// Returns a random number. It is not cryptographically secure.
pub fn random() -> u64 {
    RandomState::new().build_hasher().finish()
}

fn parse_url(text: &str) -> Result<Url> {
    let url = Url::parse(text)
        .map_err(|error| Error::Url { url: text.chars().take(200).collect(), reason: error.to_string() })?;
    if matches!(url.scheme(), "http" | "https") && url.host_str().is_some() {
        return Ok(url);
    }
    Err(Error::Url {
        url: text.chars().take(200).collect(),
        reason: "it is not an http or https URL with a host".into(),
    })
}

/// Upgrades a same-host http URL to https. Registries behind a TLS proxy often return such URLs.
fn stay_on_tls(from: &Url, mut to: Url) -> Url {
    let same = from.host_str() == to.host_str() && (to.port().is_none() || to.port() == from.port());
    if from.scheme() == "https" && to.scheme() == "http" && same && to.set_scheme("https").is_ok() {
        let _ = to.set_port(from.port());
    }
    to
}

fn challenges(response: &Response) -> Vec<Challenge> {
    let lines = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    challenge::parse(lines)
}

fn same_origin(a: &Url, b: &Url) -> bool {
    a.scheme() == b.scheme() && a.host_str() == b.host_str() && a.port_or_known_default() == b.port_or_known_default()
}

/// A bandwidth limiter shared by concurrent transfers.
#[derive(Debug)]
pub(crate) struct Throttle {
    bytes_a_second: Option<u64>,
    free_at: Mutex<Instant>,
}

impl Throttle {
    fn new(bytes_a_second: Option<u64>) -> Self {
        Self { bytes_a_second, free_at: Mutex::new(Instant::now()) }
    }

    /// Waits until the rate limit allows `bytes` more bytes.
    pub(crate) async fn take(&self, bytes: u64) {
        let Some(rate) = self.bytes_a_second else { return };
        let until = {
            let mut free_at = locked(&self.free_at);
            let share = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1));
            *free_at = (*free_at).max(Instant::now()) + share;
            *free_at
        };
        tokio::time::sleep_until(until.into()).await;
    }
}

/// Read size for file uploads.
const READ_BYTES: usize = 256 << 10;

fn file_stream(
    file: Arc<std::fs::File>,
    offset: u64,
    length: u64,
    throttle: Arc<Throttle>,
    reached: Arc<AtomicU64>,
) -> impl futures::Stream<Item = std::io::Result<Bytes>> + Send + 'static {
    use std::os::unix::fs::FileExt as _;
    futures::stream::try_unfold(
        (file, offset, length, throttle, reached),
        |(file, at, left, throttle, reached)| async move {
            reached.store(at, Ordering::Relaxed);
            if left == 0 {
                return Ok(None);
            }
            let take = usize::try_from(left.min(READ_BYTES as u64)).unwrap_or(READ_BYTES);
            let reader = Arc::clone(&file);
            let read = tokio::task::spawn_blocking(move || {
                let mut buffer = vec![0; take];
                reader.read_exact_at(&mut buffer, at).map(|()| buffer)
            });
            let buffer = read.await.map_err(std::io::Error::other)??;
            throttle.take(take as u64).await;
            Ok(Some((Bytes::from(buffer), (file, at + take as u64, left - take as u64, throttle, reached))))
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_to_plain_http_on_the_registrys_own_host_stays_on_tls() {
        let next = |from: &str, to: &str| stay_on_tls(&Url::parse(from).unwrap(), Url::parse(to).unwrap()).to_string();
        assert_eq!(next("https://r.example:8443/v2/", "http://r.example/v2/a"), "https://r.example:8443/v2/a");
        assert_eq!(next("https://r.example/v2/", "http://r.example/v2/a"), "https://r.example/v2/a");
        for other in ["http://r.example:9000/a", "http://s.example/a", "https://s.example/a"] {
            assert_eq!(next("https://r.example/v2/", other), other);
        }
        assert_eq!(next("http://r.example/v2/", "http://r.example/a"), "http://r.example/a");
    }

    #[test]
    fn redirect_targets_use_configured_cas_and_no_client_certificate() {
        let folder = tempfile::tempdir().unwrap();
        let own = folder.path().join("store.example:9000/ca.crt");
        std::fs::create_dir(own.parent().unwrap()).unwrap();
        std::fs::write(&own, "").unwrap();
        let mut config = Config::default();
        config.certs_folder(folder.path());
        let transport = Transport::new(config, Identity::default(), Limits::default());
        let client = Some(("c".into(), "k".into()));
        let registry =
            Tls { skip_verify: false, authorities: vec!["ca.crt".into()], client, skips_proxy: true, socket: None };
        let led = transport.redirect_tls(&registry, &Url::parse("https://store.example:9000/x").unwrap());
        assert_eq!(led, Tls { authorities: vec!["ca.crt".into(), own], ..Tls::default() });
    }

    #[test]
    fn an_origin_is_scheme_host_and_port() {
        let url = |text: &str| Url::parse(text).unwrap();
        assert!(same_origin(&url("https://a/x"), &url("https://a:443/y")));
        assert!(!same_origin(&url("https://a/x"), &url("http://a/x")));
        assert!(!same_origin(&url("https://a/x"), &url("https://a:444/x")));
    }
}
