//! Sends a request to one backend, over HTTP/1.1 or HTTP/2.

use super::connect::{self, Destination, Unreachable};
use super::pool::{Idle, Pool};
use super::source::Source;
use crate::balance::Outcome;
use crate::http1::client::{self as http1, Call, Failure, Keeper};
use crate::http2::client as http2;
use crate::message::{Body, BodyError, CLIENT_CLOSED, Request, Response};
use bytes::Bytes;
use http::StatusCode;
use http_body::{Frame, SizeHint};
use routes::route::Limits;
use std::pin::Pin;
use std::rc::Weak;
use std::task::{Context, Poll};
use std::time::Duration;

/// One attempt of a request.
pub(super) struct Attempt<'a> {
    pub(super) pool: &'a Pool,
    pub(super) destination: Destination,
    /// Its body is in `source`.
    pub(super) request: &'a mut Request,
    pub(super) source: &'a Source,
    pub(super) limits: &'a Limits,
    /// True if the request gets a new connection, which no other request may use.
    pub(super) single_use: bool,
    /// The project that owns the route.
    pub(super) project: Option<&'a str>,
    /// Set once a reused connection has lost the request. Only new connections follow, so this
    /// happens at most once for a request.
    pub(super) is_repeated: &'a mut bool,
}

/// The start of a backend's response.
pub(super) enum Answer {
    Http1(http1::Answer),
    Http2(Box<Response>),
}

impl Attempt<'_> {
    /// Sends the request, over an open connection if there is one. If the backend seems to have
    /// closed that connection as idle, a new connection follows.
    pub(super) async fn run(&mut self) -> Result<Answer, Error> {
        if self.single_use {
            return Box::pin(self.connect_and_send()).await;
        }
        let is_repeatable = self.request.head.method.is_idempotent() && self.source.is_small();
        // A new connection would lack the login.
        let must_be_fresh = !is_repeatable && self.destination.login.is_none();
        if !*self.is_repeated
            && let Some(connection) = self.pool.take(&self.destination, must_be_fresh)
        {
            let result = connection.send(self.call(), self.source.body()).await;
            match result {
                Err(failure) if self.repeats_after(&failure) => {}
                result => return result.map(Answer::Http1).map_err(Error::Failed),
            }
        }
        Box::pin(self.run_otherwise()).await
    }

    /// Returns false if the request would leave its login on a connection that other clients get.
    fn may_share(&self) -> bool {
        self.destination.login.is_some() || !crate::login::binds_user(&self.request.head)
    }

    async fn run_otherwise(&mut self) -> Result<Answer, Error> {
        let result = match self.pool.share(&self.destination).filter(|_| !*self.is_repeated && self.may_share()) {
            Some(connection) => match self.send_http2(&connection).await {
                Err(Error::Failed(failure)) if self.repeats_after(&failure) => self.connect_and_send().await,
                result => result,
            },
            None => self.connect_and_send().await,
        };
        if matches!(result, Err(Error::Unsupported)) && self.request.upgrade.is_some() {
            // Most servers of HTTP/2 without TLS take upgrades only over HTTP/1.1.
            self.destination.h2c = false;
            return self.connect_and_send().await;
        }
        result
    }

    /// Decides whether the request is sent again after a reused connection has failed. The backend
    /// may get only an idempotent request twice (RFC 9110, section 9.2.2).
    #[cold]
    fn repeats_after(&mut self, failure: &Failure) -> bool {
        if !self.source.can_restart() {
            return false;
        }
        *self.is_repeated = matches!(failure, Failure::Unanswered) && self.request.head.method.is_idempotent();
        *self.is_repeated || matches!(failure, Failure::NotReceived)
    }

    async fn connect_and_send(&mut self) -> Result<Answer, Error> {
        // Taken first, so that the reference ends if the backend leaves during the handshake.
        let list = if self.single_use || !self.may_share() { None } else { self.pool.list(&self.destination) };
        let limit = Duration::from_millis(self.limits.connect_ms);
        let (stream, is_http2) = connect::within(limit, self.destination.connect()).await?;
        if !is_http2 {
            let connection = http1::Connection::new(stream, list.map(|list| list as Weak<dyn Keeper>));
            return connection.send(self.call(), self.source.body()).await.map(Answer::Http1).map_err(Error::Failed);
        }
        let handshake = http2::Connection::handshake(stream, self.destination.tls.is_some(), self.project);
        let connection = connect::within(limit, Box::pin(handshake)).await.map_err(|_| Unreachable::NoHttp2)?;
        if let Some(list) = list.as_ref().and_then(Weak::<Idle>::upgrade) {
            list.add_shared(connection.clone());
        }
        self.send_http2(&connection).await
    }

    async fn send_http2(&mut self, connection: &http2::Connection) -> Result<Answer, Error> {
        self.request.body = self.source.body();
        let result = connection.send(self.request, self.limits).await;
        self.request.body = Body::Empty;
        result.map(|response| Answer::Http2(Box::new(response))).map_err(|failure| match failure {
            http2::Failure::Unsent => Error::Failed(Failure::NotReceived),
            http2::Failure::Unanswered => Error::Failed(Failure::Unanswered),
            http2::Failure::Failed => Error::Failed(Failure::Closed),
            http2::Failure::TimedOut => Error::Failed(Failure::Silent),
            http2::Failure::ClientClosed => Error::Failed(Failure::ClientClosed),
            http2::Failure::Body(error) => Error::Failed(Failure::Upload(error)),
            http2::Failure::Unsupported => Error::Unsupported,
        })
    }

    fn call(&self) -> Call<'_> {
        let Request { head, body: _, client: _, upgrade, interim, lines } = &*self.request;
        Call {
            head,
            lines,
            upgrade: upgrade.as_ref(),
            interim: interim.as_ref(),
            limits: self.limits,
            close: self.single_use,
            is_private: self.destination.login.is_some(),
        }
    }
}

impl Answer {
    pub(super) fn head(&mut self) -> &mut http::response::Parts {
        match self {
            Self::Http1(answer) => answer.head(),
            Self::Http2(response) => &mut response.head,
        }
    }

    /// Returns the response. `guard` is dropped when the backend has finished with the request.
    pub(super) fn into_response<G: Unpin + 'static>(self, guard: G) -> Box<Response> {
        match self {
            Self::Http1(answer) => answer.into_response(guard),
            Self::Http2(mut response) => {
                if matches!(response.body, Body::Stream(_)) {
                    response.body = Body::stream(Guarded { body: std::mem::take(&mut response.body), _guard: guard });
                }
                response
            }
        }
    }
}

struct Guarded<G> {
    body: Body,
    _guard: G,
}

impl<G: Unpin> http_body::Body for Guarded<G> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The status with which the proxy answers in place of a backend, and the reason.
pub(super) type Refusal = (StatusCode, &'static str);

/// The reason why one attempt got no response.
#[derive(Debug)]
pub(super) enum Error {
    Unreachable(Unreachable),
    Failed(Failure),
    /// HTTP/2 cannot express the request.
    Unsupported,
}

impl Error {
    pub(super) fn refusal(&self) -> Refusal {
        let bad_gateway = |reason| (StatusCode::BAD_GATEWAY, reason);
        match self {
            Self::Unreachable(cause @ Unreachable::TimedOut) => (StatusCode::GATEWAY_TIMEOUT, cause.reason()),
            Self::Unreachable(cause) => bad_gateway(cause.reason()),
            Self::Failed(Failure::NotReceived | Failure::Unanswered | Failure::Closed) => {
                bad_gateway("the backend closed the connection")
            }
            Self::Failed(Failure::Malformed) => bad_gateway("the backend's response is malformed"),
            Self::Failed(Failure::Silent) => (StatusCode::GATEWAY_TIMEOUT, "the backend did not answer in time"),
            Self::Failed(Failure::ClientClosed) => (CLIENT_CLOSED, "the client closed the connection"),
            Self::Unsupported => bad_gateway("the request cannot be sent over HTTP/2"),
            Self::Failed(Failure::Upload(error)) => upload_refusal(error),
        }
    }

    /// Returns the result for the balancer. A client's fault must not count against a backend.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        match self {
            Self::Unreachable(Unreachable::Local) | Self::Unsupported => None,
            // The server name of the handshake is the client's `Host`.
            Self::Unreachable(Unreachable::Certificate | Unreachable::Alert) => None,
            Self::Failed(Failure::Upload(_) | Failure::ClientClosed) => None,
            Self::Unreachable(_) | Self::Failed(Failure::NotReceived) => Some(Outcome::Unreachable),
            Self::Failed(Failure::Unanswered | Failure::Closed | Failure::Malformed | Failure::Silent) => {
                Some(Outcome::Failed)
            }
        }
    }
}

pub(super) fn upload_refusal(error: &BodyError) -> Refusal {
    match error {
        BodyError::Malformed => (StatusCode::BAD_REQUEST, "the request's body is malformed"),
        BodyError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "the request's body is larger than the limit"),
        BodyError::TimedOut => (StatusCode::REQUEST_TIMEOUT, "the request's body stalled"),
        BodyError::Io(_) => (StatusCode::BAD_REQUEST, "the request's body was cut off"),
    }
}

impl From<Unreachable> for Error {
    fn from(cause: Unreachable) -> Self {
        Self::Unreachable(cause)
    }
}
