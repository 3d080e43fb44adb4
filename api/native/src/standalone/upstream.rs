//! Probes the node of this host for `shoal ui`, and forwards requests to it.

use crate::server::{PAGE_HEADER, ROLE_HEADER};
use crate::{browser, reply};
use access::Role;
use axum::body::Body;
use client::view::SessionView;
use client::{Request as _, request};
use host::error::Cause;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{HOST, HeaderValue};
use hyper::{Request, Response};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;
use tokio::sync::watch;

/// Interval at which the node is probed.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// A node that takes longer to answer a probe counts as frozen.
const PROBE_WITHIN: Duration = Duration::from_secs(8);
/// Maximum size of an answer that is not a stream. It matches the largest value of a key.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// The failure of a forwarded request.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The node has not seen the request.
    #[error("{0}")]
    Unreachable(Cause),
    /// The node may have acted on the request.
    #[error("{0}")]
    Broken(Cause),
}

/// The connection of `shoal ui` to the node of this host.
pub(super) struct Upstream {
    socket: PathBuf,
    role: Role,
    /// The result of the last probe.
    answers: watch::Sender<bool>,
    /// The id and the name that the node of this host gave last.
    local_node: Mutex<Option<(String, String)>>,
}

impl Upstream {
    /// Probes the node behind `socket` once, so that the first request already finds it.
    pub(super) async fn new(socket: PathBuf, role: Role) -> Self {
        let upstream = Self { socket, role, answers: watch::Sender::new(false), local_node: Mutex::default() };
        upstream.probe().await;
        upstream
    }

    /// Returns true if the node takes requests.
    pub(super) fn answers(&self) -> bool {
        *self.answers.borrow()
    }

    /// Returns the id and the name of the node of this host, if it has ever answered.
    pub(super) fn local_node(&self) -> Option<(String, String)> {
        self.local_node.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns true if a node listens on the socket of this host, even a frozen one.
    pub(super) async fn is_listening(&self) -> bool {
        let path = self.socket.clone();
        // Connecting blocks if the node's queue of connections is full.
        let connected = tokio::task::spawn_blocking(move || client::socket::connect(&path).is_ok());
        !matches!(tokio::time::timeout(PROBE_WITHIN, connected).await, Ok(Ok(false)))
    }

    /// Asks the node to describe itself, unless it is known not to answer.
    pub(super) async fn describe(&self) -> Option<SessionView> {
        if self.answers() { self.probe().await } else { None }
    }

    /// Returns a future that resolves when [`answers`](Self::answers) returns `wanted`.
    pub(super) fn until_answers(&self, wanted: bool) -> impl Future<Output = ()> + Send + use<> {
        let mut answers = self.answers.subscribe();
        async move { drop(answers.wait_for(|answers| *answers == wanted).await) }
    }

    /// Records whether the node answers.
    pub(super) fn mark(&self, answers: bool) {
        self.answers.send_if_modified(|before| std::mem::replace(before, answers) != answers);
    }

    /// Probes the node again and again, and never returns.
    pub(super) async fn follow(&self) {
        loop {
            tokio::time::sleep(PROBE_EVERY).await;
            self.probe().await;
        }
    }

    /// Sends a request on a new connection. `browser` is the address of the page's user. Only an
    /// event stream is passed on before it is complete, so that a broken answer can be repeated.
    pub(super) async fn send(&self, mut request: Request<Vec<u8>>, browser: &str) -> Result<Response<Body>, Failure> {
        let connected = tokio::time::timeout(PROBE_WITHIN, self.connect()).await.map_err(Cause::from).flatten();
        let stream = connected.map_err(Failure::Unreachable)?;
        let headers = request.headers_mut();
        let value = |text: String| HeaderValue::try_from(text).map_err(|error| Failure::Unreachable(error.into()));
        headers.entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        headers.insert(PAGE_HEADER, value(browser.to_owned())?);
        if self.role == Role::Reader {
            headers.insert(ROLE_HEADER, HeaderValue::from_static("reader"));
        }
        let response = serve::client::send(stream, request.map(Full::from))
            .await
            .map_err(|error| Failure::Broken(error.into()))?;
        receive(response).await.map_err(Failure::Broken)
    }

    async fn connect(&self) -> Result<tokio::net::UnixStream, Cause> {
        let path = self.socket.clone();
        let stream = tokio::task::spawn_blocking(move || client::socket::connect(&path)).await??;
        stream.set_nonblocking(true)?;
        Ok(tokio::net::UnixStream::from_std(stream)?)
    }

    /// Returns the node's description of itself, or `None` if it gives none.
    async fn session(&self) -> Option<SessionView> {
        let request = request::Session.to_http().ok()?;
        let response = self.send(request, "unix").await.ok().filter(|response| response.status().is_success())?;
        let bytes = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect().await.ok()?.to_bytes();
        serde_json::from_slice(&bytes).ok()
    }

    async fn probe(&self) -> Option<SessionView> {
        let answer = tokio::time::timeout(PROBE_WITHIN, self.session()).await.ok().flatten();
        if let Some(SessionView { node_id: Some(id), node, .. }) = &answer {
            *self.local_node.lock().expect("the lock is not poisoned") = Some((id.clone(), node.clone()));
        }
        self.mark(answer.is_some());
        answer
    }
}

async fn receive(response: Response<Incoming>) -> Result<Response<Body>, Cause> {
    let (parts, body) = response.into_parts();
    let body = if browser::is_stream(&parts.headers) {
        reply::forwarded(body)
    } else {
        Body::from(Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes())
    };
    Ok(Response::from_parts(parts, body))
}
