//! The types that the handlers of the node's own API and of the foreign APIs share.

use crate::call::Call;
use crate::reply::Answer;
use client::endpoint::Endpoint;
use client::{Problem, ProblemKind};
use futures::future::BoxFuture;
use node::fleet::Fleet;
use node::operation::Context;
use p2p::supervisor::Spawner;
use std::sync::Arc;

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
}

/// The process that carries out operations.
#[derive(Clone)]
pub(crate) enum Backend {
    Node(Arc<Context>),
    /// `shoal ui`, while no node answers.
    Host {
        fleet: Fleet,
        roots: engine::Roots,
        tasks: Spawner,
    },
}

impl Backend {
    pub(crate) fn fleet(&self) -> &Fleet {
        match self {
            Self::Node(context) => &context.fleet,
            Self::Host { fleet, .. } => fleet,
        }
    }

    pub(crate) fn tasks(&self) -> &Spawner {
        match self {
            Self::Node(context) => context.tasks(),
            Self::Host { tasks, .. } => tasks,
        }
    }

    pub(crate) fn node(&self, call: &Call) -> Result<&Arc<Context>, Problem> {
        if let Self::Node(context) = self {
            return Ok(context);
        }
        let path = call.parts.uri.path();
        let detail = format!("{path} needs a mesh, and no node answers; start one with `shoal mesh up --detach`");
        Err(Problem::new(ProblemKind::Unavailable, "no mesh", detail))
    }
}
