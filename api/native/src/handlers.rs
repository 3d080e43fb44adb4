//! Translates between HTTP and the operations of the node.
//!
//! An endpoint that takes and returns a document needs no code here.

use crate::backend::{Backend, Route};
use crate::call::Call;
use crate::openapi;
use crate::reply::{self, Answer};
use crate::served::{Decode, Served};
use crate::terminal::Handshake;
use client::endpoint::Endpoint;
use client::{Problem, request};
use std::ffi::OsString;
use std::sync::{Arc, LazyLock};

static OPERATIONS: LazyLock<Vec<Served>> = LazyLock::new(Served::all);

/// Every endpoint with its handler.
pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let mut routes = vec![
        Route::new::<request::Session>(|backend, call| Box::pin(operation(backend, call))),
        Route::new::<request::Rows>(|backend, call| Box::pin(rows(backend, call))),
        Route::new::<request::KvList>(|backend, call| Box::pin(keys(backend, call))),
        Route::new::<request::Events>(|backend, call| Box::pin(events(backend, call))),
        Route::new::<request::ObserveLogs>(|backend, call| Box::pin(logs(backend, call))),
        Route::new::<request::ObserveTargets>(|backend, call| Box::pin(targets(backend, call))),
        Route::new::<request::Exec>(|backend, call| Box::pin(exec(backend, call))),
        Route::new::<request::VolumeContent>(|backend, call| Box::pin(volume_content(backend, call))),
        Route::new::<request::StackImagesContent>(|backend, call| Box::pin(stack_images(backend, call))),
        Route::new::<request::Command>(|backend, call| Box::pin(command(backend, call))),
        Route::new::<request::Terminal>(|backend, call| Box::pin(terminal(backend, call))),
        Route::new::<request::Login>(|_, _| Box::pin(no_session())),
        Route::new::<request::Logout>(|_, _| Box::pin(no_session())),
        Route::new::<request::OpenApi>(|_, _| Box::pin(async { Ok(reply::ok(&openapi::document(endpoints()))) })),
    ];
    for served in OPERATIONS.iter() {
        if routes.iter().all(|route| route.endpoint.name != served.endpoint.name) {
            routes
                .push(Route { endpoint: served.endpoint, handler: |backend, call| Box::pin(operation(backend, call)) });
        }
    }
    routes
});

/// Returns all endpoints.
pub(crate) fn endpoints() -> impl Iterator<Item = &'static Endpoint> {
    ROUTES.iter().map(|route| route.endpoint)
}

/// The arguments that make this program serve one remote command. The TLS listener adds them to
/// each request as an extension.
#[derive(Debug, Clone)]
pub(crate) struct ServerArguments(pub(crate) Arc<[OsString]>);

/// Runs the operation of the call's endpoint.
async fn operation(backend: Backend, call: Call) -> Answer {
    let served = OPERATIONS.iter().find(|served| served.endpoint.name == call.endpoint.name);
    let served = served.expect("only the endpoints of operations have this handler");
    if call.endpoint.is::<request::SilenceAdd>() {
        return add_silence(backend, call, served.decode).await;
    }
    if served.has_progress && call.input.query.parse("progress") == Ok(true) {
        let node = backend.node(&call)?;
        let request = call.parse_with(served.decode)?;
        return node.call_with_progress(&node.operations, &call.principal, request).await.map(reply::events);
    }
    let runs_on_fleet = backend.operations().runs_on_fleet(call.endpoint);
    if !runs_on_fleet {
        backend.node(&call)?;
    }
    let answer = backend.operations().answer_any(&call.principal, call.parse_with(served.decode)?).await?;
    if !runs_on_fleet && !answer.is_reduced() {
        return Ok(reply::answer(call.status(), answer));
    }
    encode_apart(Box::new(move || reply::answer(call.status(), answer))).await
}

/// Runs `encode` on a thread for blocking work, because a graph or a search can have megabytes.
async fn encode_apart(encode: Box<dyn FnOnce() -> axum::response::Response + Send>) -> Answer {
    let slots = base::request_slots::RequestSlots::current();
    tokio::task::spawn_blocking(move || (encode(), slots).0).await.map_err(|_| Problem::ending())
}

/// Parses the request on another thread, because that compiles its matchers.
async fn add_silence(backend: Backend, call: Call, decode: Decode) -> Answer {
    let party = base::party::party(&call.principal.rights);
    let parse = move || call.parse_with(decode).map(|request| (request, call));
    let (request, call) = backend.fleet().compute_for(party, parse).await?;
    let answer = backend.node(&call)?.operations.answer_any(&call.principal, request).await?;
    Ok(reply::answer(call.status(), answer))
}

async fn rows(backend: Backend, call: Call) -> Answer {
    let request: request::Rows = call.parse()?;
    if !request.watch {
        return operation(backend, call).await;
    }
    let last_id = call.last_event_id().map(str::to_owned);
    backend.node(&call)?.watch_rows(&call.principal, request, last_id).await.map(reply::events)
}

async fn keys(backend: Backend, call: Call) -> Answer {
    let request: request::KvList = call.parse()?;
    if !request.watch {
        return operation(backend, call).await;
    }
    let last_id = call.last_event_id().map(str::to_owned);
    backend.node(&call)?.watch_keys(&call.principal, request, last_id).await.map(reply::events)
}

async fn events(backend: Backend, call: Call) -> Answer {
    backend.node(&call)?.events(&call.principal, &call.parse()?, call.last_event_id()).map(reply::events)
}

async fn logs(backend: Backend, call: Call) -> Answer {
    let request: request::ObserveLogs = call.parse()?;
    if !request.follow {
        return operation(backend, call).await;
    }
    Ok(reply::events(match &backend {
        Backend::Node(node) => node.monitoring.follow_logs(&call.principal, &request, call.last_event_id()).await?,
        Backend::Host { .. } => {
            monitoring::follow_logs(backend.fleet(), &call.principal, &request, call.last_event_id()).await?
        }
    }))
}

async fn targets(backend: Backend, call: Call) -> Answer {
    let own = call.header("host").filter(|_| matches!(backend, Backend::Host { .. }));
    Ok(reply::answer(200, monitoring::targets(backend.fleet(), &call.principal, &call.parse()?, own).await?))
}

async fn exec(backend: Backend, call: Call) -> Answer {
    let connection = backend.node(&call)?.replicas.exec(&call.principal, call.parse()?).await?;
    reply::upgrade(call, backend.tasks(), connection)
}

async fn volume_content(backend: Backend, call: Call) -> Answer {
    let connection = backend.node(&call)?.storage.volume_content(&call.principal, call.parse()?).await?;
    reply::upgrade(call, backend.tasks(), connection)
}

async fn stack_images(backend: Backend, call: Call) -> Answer {
    let connection = backend.node(&call)?.teams.stack_images(&call.principal, call.parse()?).await?;
    reply::upgrade(call, backend.tasks(), connection)
}

async fn command(backend: Backend, call: Call) -> Answer {
    let Some(ServerArguments(arguments)) = call.parts.extensions.get() else {
        return Err(Problem::not_found("this endpoint is served only over TLS"));
    };
    let connection = backend.node(&call)?.command(&call.principal, call.parse()?, arguments).await?;
    reply::upgrade(call, backend.tasks(), connection)
}

async fn terminal(backend: Backend, call: Call) -> Answer {
    let request = call.parse()?;
    let handshake = Handshake::check(call.parts)?;
    let (connection, process) = match &backend {
        Backend::Node(node) => node.replicas.terminal(&call.principal, request).await?,
        Backend::Host { roots, .. } => {
            replicas::host_terminal(backend.fleet(), &call.principal, request, roots.clone()).await?
        }
    };
    Ok(handshake.accept(backend.tasks(), connection, process))
}

/// Answers a login or logout that no listener for browsers has taken.
async fn no_session() -> Answer {
    Err(Problem::bad_request("only browsers have sessions; this caller needs none"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_endpoint_with_its_own_handler_has_one() {
        fn check<R: client::Request>() {
            assert!(endpoints().any(Endpoint::is::<R>), "{} has no handler", R::ENDPOINT.name);
        }
        let _ = client::connection_endpoints!(check);
    }

    #[test]
    fn every_action_is_recorded() {
        // The paths whose operations write a row with the actor, or an audit entry.
        let recorded = "addresses alert-rules alert-inhibitions alert-receivers alert-routing alert-silences \
            api-tokens backup certificate-authority certificates commands configs conflicts consistent-kv locks lock-group \
            containers down forwards http-routes images instances jobs key-rotation kv leave members mirrors networks nodes \
            panels proxy/settings quotas rebalance restore secrets services stacks tokens volume-backups volume-homes \
            volume-standbys volumes losses account/password account/projects account/tokens oidc projects registry \
            risks user-imports users volume-moves";
        // The paths that change nothing in the mesh or on a host, or only the caller's own lock.
        let harmless = "account/session lock-releases lock-renewals proxy/explain pushes session template-data";
        for Endpoint { method, path, .. } in endpoints().filter(|endpoint| endpoint.method != "GET") {
            let mut known = recorded.split_whitespace().chain(harmless.split_whitespace());
            assert!(known.any(|known| path.starts_with(&format!("/v1/{known}"))), "{method} {path} is not audited");
        }
    }
}
