//! The types that the handlers of the node's own API and of the foreign APIs share.

use crate::call::Call;
use crate::reply::Answer;
use axum::body::{Body, HttpBody as _};
use client::endpoint::Endpoint;
use client::{Problem, ProblemKind};
use fleet::Fleet;
use futures::future::BoxFuture;
use operation::{Context, Operations};
use p2p::supervisor::Spawner;
use serve::limiter::Party;
use serve::unsent::{Budget, Reservation};
use std::sync::{Arc, LazyLock};

/// The most memory for large answers that their clients have not read yet. One of PromQL may have
/// 80 MB.
const UNSENT_BYTES_MAX: usize = 192 << 20;
/// The part that only operators can use. Half of the rest holds about two million points.
const UNSENT_BYTES_RESERVED: usize = 16 << 20;
/// An answer up to this size does not count, so that a stalled client blocks no usual request.
const SMALL_BYTES_MAX: usize = 512 << 10;
const ASK_FOR_LESS: &str = "ask for less, or try again";

static UNSENT: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(UNSENT_BYTES_MAX, UNSENT_BYTES_RESERVED, SMALL_BYTES_MAX));

type Handler = fn(Backend, Call) -> BoxFuture<'static, Answer>;

/// An endpoint and its handler.
pub(crate) struct Route {
    pub(crate) endpoint: &'static Endpoint,
    pub(crate) handler: Handler,
}

impl Route {
    pub(crate) fn new<R: client::Request>(handler: Handler) -> Self {
        Self { endpoint: R::ENDPOINT, handler }
    }

    /// Runs the handler, and counts its answer towards the caller's share until it is sent.
    pub(crate) async fn answer(&self, backend: Backend, call: Call) -> Answer {
        // An operator's backup of the mesh can be larger than the whole budget.
        let is_counted = self.endpoint.is_foreign || !call.principal.rights.is_operator();
        let party = backend.party(&call);
        let response = (self.handler)(backend, call).await?;
        if is_counted { counted(response, &UNSENT, &party, self.endpoint).await } else { Ok(response) }
    }
}

/// Counts a large document in `budget`, or refuses it. A stream passes.
async fn counted(response: hyper::Response<Body>, budget: &Budget, party: &Party, endpoint: &Endpoint) -> Answer {
    let Some(bytes) = response.body().size_hint().exact().and_then(|bytes| usize::try_from(bytes).ok()) else {
        return Ok(response);
    };
    let reservation = budget.reserve(party, bytes).ok_or_else(|| {
        let is_read = endpoint.method == "GET" || endpoint.permission.is_for_readers();
        exceeded(if is_read { ASK_FOR_LESS } else { "the request itself has succeeded" })
    })?;
    let (parts, body) = response.into_parts();
    let body = axum::body::to_bytes(body, bytes).await.map_err(Problem::failed)?;
    Ok(hyper::Response::from_parts(parts, reservation.attach(body).into()))
}

fn exceeded(next: &str) -> Problem {
    let detail = format!("the answer is too large, or too many bytes of your answers wait for their clients; {next}");
    Problem::new(ProblemKind::Unavailable, "busy", detail)
}

/// The memory of an answer that is still being written. It counts like that of an unsent one.
pub(crate) struct AnswerMemory {
    party: Party,
    reservation: Reservation,
}

impl AnswerMemory {
    pub(crate) fn new(party: Party) -> Self {
        Self { party, reservation: Reservation::default() }
    }

    /// Fails if an answer of `bytes` exceeds the party's share.
    pub(crate) fn reach(&mut self, bytes: usize) -> Result<(), Problem> {
        UNSENT.grow(&mut self.reservation, &self.party, bytes).then_some(()).ok_or_else(|| exceeded(ASK_FOR_LESS))
    }
}

/// The parts of a running node that the API calls. The contexts of features provide the streams.
#[derive(Debug)]
pub struct Node {
    pub shared: Arc<Context>,
    pub operations: Arc<Operations>,
    pub storage: Arc<storage::Context>,
    pub replicas: Arc<replicas::Context>,
    pub monitoring: Arc<monitoring::Context>,
    pub teams: Arc<teams::Context>,
}

operation::extend_context!(Node);

/// The process that carries out operations.
#[derive(Clone)]
pub(crate) enum Backend {
    Node(Arc<Node>),
    /// `shoal ui`, while no node answers.
    Host {
        operations: Arc<Operations>,
        roots: engine::Roots,
        tasks: Spawner,
    },
}

impl Backend {
    pub(crate) fn operations(&self) -> &Operations {
        match self {
            Self::Node(node) => &node.operations,
            Self::Host { operations, .. } => operations,
        }
    }

    pub(crate) fn fleet(&self) -> &Fleet {
        self.operations().fleet()
    }

    /// Returns the party towards whose shares a call counts.
    pub(crate) fn party(&self, call: &Call) -> Party {
        self.fleet().charged(base::party::party(&call.principal.rights))
    }

    pub(crate) fn tasks(&self) -> &Spawner {
        match self {
            Self::Node(node) => node.tasks(),
            Self::Host { tasks, .. } => tasks,
        }
    }

    pub(crate) fn node(&self, call: &Call) -> Result<&Arc<Node>, Problem> {
        if let Self::Node(node) = self {
            return Ok(node);
        }
        let path = call.parts.uri.path();
        let detail = format!("{path} needs a mesh, and no node answers; start one with `shoal mesh up --detach`");
        Err(Problem::new(ProblemKind::Unavailable, "no mesh", detail))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::{Request as _, request};

    #[tokio::test]
    async fn unread_answers_block_only_other_large_ones_of_their_party() {
        let budget = Budget::new(60, 0, 10);
        let answer = async |bytes: usize, party: &str| {
            let response = hyper::Response::new(Body::from(vec![0; bytes]));
            counted(response, &budget, &Party::named(party), request::ServiceList::ENDPOINT).await
        };
        let unread = answer(11, "readers").await.unwrap();
        assert!(answer(11, "readers").await.is_err() && answer(10, "readers").await.is_ok());
        assert!(answer(11, "project:prod").await.is_ok());
        drop(unread);
        assert!(answer(11, "readers").await.is_ok());
    }
}
