//! The endpoints that `shoal ui` serves itself while no node answers.

use crate::api::reply::{Body, Problem};
use crate::api::route::Op;
use crate::api::terminal::Terminal;
use crate::api::{Call, Role, redact};
use crate::error::HostError;
use crate::fleet::Fleet;
use crate::instances::exec;
use client::view::{SessionView, Via};
use hyper::http::request::Parts;
use hyper::{Request, Response};
use p2p::supervisor::Spawner;

pub(super) struct Endpoints {
    fleet: Fleet,
    terminals: exec::Service,
    tasks: Spawner,
}

impl Endpoints {
    pub(super) fn new(host: observe::Host, tasks: Spawner) -> Self {
        let roots = host.engine().roots().clone();
        let terminals = exec::Service::with_terminals(move |ask| {
            crate::adapter::exec::terminal(&roots, ask).map_err(HostError::of)
        });
        Self { fleet: Fleet::standalone(host), terminals, tasks }
    }

    /// Describes a session that no node serves.
    pub(super) async fn describe(&self, user: &str, role: Role) -> Result<SessionView, Problem> {
        Ok(SessionView {
            role,
            user: user.to_owned(),
            mesh: false,
            node: self.fleet.me().await?.name,
            node_id: None,
            via: Via::Host,
            standbys: Vec::new(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            proof: None,
        })
    }

    /// Answers a request whose role has been checked.
    pub(super) async fn answer(
        &self,
        op: Op,
        call: &Call,
        parts: Parts,
        role: Role,
    ) -> Result<Response<Body>, Problem> {
        if op == Op::Terminal {
            return self.terminal(call, parts).await;
        }
        if op == Op::ObserveTargets {
            let own = parts.headers.get(hyper::header::HOST).and_then(|host| host.to_str().ok());
            return crate::api::prometheus::targets(&self.fleet, call, own).await;
        }
        if let Some(response) = crate::api::observe::dispatch(&self.fleet, op, call).await.transpose()? {
            return Ok(redact::answer(op, role, response).await);
        }
        let detail =
            format!("{} needs a mesh, and no node answers; start one with `shoal mesh up --detach`", parts.uri.path());
        Err(Problem::new(503, "no mesh", detail))
    }

    async fn terminal(&self, call: &Call, parts: Parts) -> Result<Response<Body>, Problem> {
        let terminal = Terminal::requested(call, Request::from_parts(parts, ()))?;
        // Refuses the name of any other node.
        self.fleet.nodes(call.text("node")).await?;
        self.fleet.audit(&call.actor, terminal.action.clone()).await?;
        let service = self.terminals.clone();
        let serve = move |stream| async move { exec::carry(stream, &service).await };
        Ok(terminal.open(&self.tasks, std::future::pending(), serve))
    }
}
