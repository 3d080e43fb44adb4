//! Admits requests from browsers, for the TLS listener and for `shoal ui` alike: checks their
//! origin, serves the page's files, and keeps their sessions. `docs/reference/web.md` describes the
//! protocol.

use crate::reply;
use access::Caller;
use axum::body::Body;
use client::view::{Done, Login, SessionView};
use client::{Problem, ProblemKind, Request as _, request};
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, SET_COOKIE};
use hyper::{Method, Request, Response};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use web::origin::{Foreign, Site};
use web::session::{Credential, LIFETIME, Sessions};

/// The path of the endpoints that open, describe and close a session.
const SESSION_PATH: &str = request::Session::ENDPOINT.path;
/// Maximum size of a login request, which anybody may send. It holds one short secret.
const LOGIN_BYTES_MAX: usize = 4096;
/// Timeout for receiving the body of a login request.
const LOGIN_WITHIN: Duration = Duration::from_secs(10);

/// The time during which a credential is valid. As an extension of a request, it limits the
/// terminal that the request opens.
#[derive(Debug, Clone)]
pub(crate) struct Validity {
    revoked: watch::Receiver<()>,
    expires: Instant,
}

impl Validity {
    /// Returns a validity that ends after `lifetime`, or when the returned sender is dropped.
    fn new(lifetime: Duration) -> (watch::Sender<()>, Self) {
        let (sender, revoked) = watch::channel(());
        (sender, Self { revoked, expires: Instant::now() + lifetime })
    }

    /// Waits until the validity has ended.
    pub(crate) async fn ended(mut self) {
        let _ = tokio::time::timeout_at(self.expires.into(), self.revoked.changed()).await;
    }
}

/// The holder of a session.
#[derive(Debug, Clone)]
pub(crate) struct User {
    /// The name in the audit log.
    pub(crate) who: String,
    /// `None` for the sessions of `shoal ui`, which all have the role of that process.
    pub(crate) caller: Option<Caller>,
    pub(crate) validity: Validity,
}

/// The next step for a request that has passed the checks.
pub(crate) enum Admission {
    /// Send this response: a file of the page, or the end of a session.
    Answered(Response<Body>),
    /// Read the [`Login`] from the body and verify it.
    Login,
    /// Pass the request to the API on behalf of this user.
    Call(User),
}

/// The sessions of one listener.
#[derive(Debug)]
pub(crate) struct Browsers {
    pub(crate) site: Site,
    sessions: Mutex<Sessions<(User, watch::Sender<()>)>>,
}

impl Browsers {
    pub(crate) fn new(site: Site) -> Self {
        Self { site, sessions: Mutex::default() }
    }

    /// Refuses a request with a foreign `Host` or `Origin`.
    pub(crate) fn check_site(&self, headers: &HeaderMap) -> Result<(), Problem> {
        self.site
            .check_host(headers)
            .and_then(|()| self.site.check_origin(headers))
            .map_err(|error| self.refusal(error))
    }

    /// Explains why a request is foreign.
    pub(crate) fn refusal(&self, error: Foreign) -> Problem {
        let hint = match (error, &self.site) {
            (Foreign::Host, Site::Loopback) => "; use 127.0.0.1 or localhost",
            (Foreign::Host, Site::Tls(_)) => "; use an IP address, or add the name with `shoal mesh up --api-name`",
            (Foreign::Host, Site::Routed) | (Foreign::Origin, _) => "",
        };
        Problem::forbidden(format!("{error}{hint}"))
    }

    /// Checks a request that has passed [`Self::check_site`]. `credential` was taken from it.
    pub(crate) fn admit<B>(
        &self,
        request: &mut Request<B>,
        credential: Option<Credential>,
    ) -> Result<Admission, Problem> {
        let method = request.method();
        let path = request.uri().path();
        if web::files::is_page_path(path) {
            if method != Method::GET && method != Method::HEAD {
                return Err(Problem::new(
                    ProblemKind::WrongMethod,
                    "method not allowed",
                    "the files of the page take GET",
                ));
            }
            let response = web::files::answer(path, request.headers());
            return Ok(Admission::Answered(response.map(Body::from)));
        }
        if is_login(request) {
            return Ok(Admission::Login);
        }
        let credential = credential.ok_or_else(no_session)?;
        let user = self.sessions().find(&credential, Instant::now()).ok_or_else(no_session)?.0.clone();
        if method == Method::DELETE && path == SESSION_PATH {
            let cookie = self.sessions().close(&self.site, request.headers(), &credential);
            let mut response = protect(reply::ok(&Done { subject: user.who, durability: None, count: None }));
            response.headers_mut().insert(SET_COOKIE, cookie);
            return Ok(Admission::Answered(response));
        }

        request.extensions_mut().insert(user.validity.clone());
        Ok(Admission::Call(user))
    }

    /// Opens a session for the user in `view`, whose login request had these headers.
    pub(crate) fn open(&self, headers: &HeaderMap, view: SessionView, caller: Option<Caller>) -> Response<Body> {
        let (sender, validity) = Validity::new(LIFETIME);
        let user = User { who: view.user.clone(), caller, validity };
        let opened = self.sessions().open(&self.site, headers, &view.user, (user, sender), Instant::now());
        let mut response = protect(reply::with_status(201, &SessionView { proof: Some(opened.proof), ..view }));
        response.headers_mut().insert(SET_COOKIE, opened.cookie);
        response
    }

    fn sessions(&self) -> MutexGuard<'_, Sessions<(User, watch::Sender<()>)>> {
        self.sessions.lock().expect("the lock is not poisoned")
    }
}

/// Returns the error for a request without a valid session.
pub(crate) fn no_session() -> Problem {
    Problem::unauthenticated("the request has no session, or its session has ended; log in again")
}

/// Returns true if the request asks for a new session.
pub(crate) fn is_login<B>(request: &Request<B>) -> bool {
    request.method() == Method::POST && request.uri().path() == SESSION_PATH
}

/// Returns true for the requests of Prometheus: metrics and service discovery.
pub(crate) fn is_scrape<B>(request: &Request<B>) -> bool {
    let scraped =
        [request::NodeMetrics::ENDPOINT, request::ClusterMetrics::ENDPOINT, request::ObserveTargets::ENDPOINT];
    request.method() == Method::GET && scraped.iter().any(|endpoint| endpoint.path == request.uri().path())
}

/// Returns true for a request to Prometheus's API. No route of that API changes anything.
pub(crate) fn is_for_prometheus<B>(request: &Request<B>) -> bool {
    request.uri().path().starts_with("/prometheus/")
}

/// Returns true if the clients of this path may send their token as a password.
pub(crate) fn takes_password<B>(request: &Request<B>) -> bool {
    is_scrape(request) || is_for_prometheus(request) || request.uri().path().starts_with("/alertmanager/")
}

/// Reads a login request, and returns its headers too.
pub(crate) async fn read_login(request: Request<Incoming>) -> Result<(HeaderMap, Login), Problem> {
    let (parts, body) = request.into_parts();
    // A form on another site cannot send this type.
    if !has_type(&parts.headers, "application/json") {
        return Err(Problem::new(
            ProblemKind::UnsupportedType,
            "unsupported type",
            "send `Content-Type: application/json`",
        ));
    }
    let body = tokio::time::timeout(LOGIN_WITHIN, Limited::new(body, LOGIN_BYTES_MAX).collect()).await;
    let login = body.ok().and_then(Result::ok).and_then(|body| serde_json::from_slice(&body.to_bytes()).ok());
    let login = login.ok_or_else(|| {
        Problem::bad_request(r#"expected {"key":…}, {"token":…} or {"password":{"user":…,"password":…}}"#)
    })?;
    Ok((parts.headers, login))
}

/// Adds the headers that keep a browser from rendering or sharing an answer of the API.
pub(crate) fn protect(mut response: Response<Body>) -> Response<Body> {
    web::policy::for_data(response.headers_mut());
    response
}

/// Ends the response when `end` resolves, if the response is an event stream.
pub(crate) fn stream_until(response: Response<Body>, end: impl Future<Output = ()> + Send + 'static) -> Response<Body> {
    if !is_stream(response.headers()) {
        return response;
    }
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(end)))
}

/// Returns true if these are the headers of an event stream.
pub(crate) fn is_stream(headers: &HeaderMap) -> bool {
    has_type(headers, "text/event-stream")
}

fn has_type(headers: &HeaderMap, kind: &str) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(kind.as_bytes()))
}
