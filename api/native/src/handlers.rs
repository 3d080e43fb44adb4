//! Translates between HTTP and the operations of the node.
//!
//! An endpoint that takes and returns a document needs no code here.

use crate::backend::{Backend, Route};
use crate::call::Call;
use crate::openapi;
use crate::reply::{self, Answer};
use crate::terminal::Handshake;
use client::endpoint::Endpoint;
use client::{Problem, request};
use node::operation::{FleetOperation, Operation};
use std::any::TypeId;
use std::ffi::OsString;
use std::sync::{Arc, LazyLock};

/// Every endpoint with its handler.
pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let mut routes = vec![
        on_fleet::<request::Session>(),
        Route::new::<request::Rows>(|backend, call| Box::pin(rows(backend, call))),
        Route::new::<request::KvList>(|backend, call| Box::pin(keys(backend, call))),
        Route::new::<request::Events>(|backend, call| Box::pin(events(backend, call))),
        Route::new::<request::ObserveLogs>(|backend, call| Box::pin(logs(backend, call))),
        Route::new::<request::ObserveTargets>(|backend, call| Box::pin(targets(backend, call))),
        Route::new::<request::Exec>(|backend, call| Box::pin(exec(backend, call))),
        Route::new::<request::VolumeContent>(|backend, call| Box::pin(volume_content(backend, call))),
        Route::new::<request::Command>(|backend, call| Box::pin(command(backend, call))),
        Route::new::<request::Terminal>(|backend, call| Box::pin(terminal(backend, call))),
        Route::new::<request::Login>(|_, _| Box::pin(no_session())),
        Route::new::<request::Logout>(|_, _| Box::pin(no_session())),
        Route::new::<request::OpenApi>(|_, _| Box::pin(async { Ok(reply::ok(&openapi::document(endpoints()))) })),
    ];
    routes.extend(client::cluster_endpoints!(on_node));
    routes.extend(client::service_endpoints!(on_node));
    routes.extend(client::progress_endpoints!(with_progress));
    routes.extend(client::mesh_backup_endpoints!(with_progress));
    routes.extend(client::network_endpoints!(on_node));
    routes.extend(client::notification_endpoints!(on_node));
    routes.extend(client::forwarding_endpoints!(on_node));
    routes.extend(client::alert_endpoints!(on_node));
    routes.extend(client::lock_endpoints!(on_node));
    routes.extend(client::quota_endpoints!(on_node));
    routes.extend(client::registry_endpoints!(on_node));
    routes.extend(client::repository_endpoints!(on_node_or_host));
    routes.extend(client::route_endpoints!(on_node));
    routes.extend(client::storage_endpoints!(on_node));
    routes.extend(client::template_endpoints!(on_node));
    routes.extend(client::volume_backup_endpoints!(on_node));
    routes.extend(client::fleet_endpoints!(on_fleet));
    routes.extend(client::host_network_endpoints!(on_fleet));
    routes.extend(client::volume_endpoints!(on_node_or_host));
    routes.extend(client::panel_endpoints!(on_fleet));
    routes.extend(client::account_endpoints!(on_fleet));
    routes.extend(client::oidc_endpoints!(on_fleet));
    routes.extend(client::project_endpoints!(on_node_or_host));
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

fn on_node<R: Operation>() -> Route {
    if TypeId::of::<R>() == TypeId::of::<request::SilenceAdd>() {
        return Route::new::<R>(|backend, call| Box::pin(add_silence(backend, call)));
    }
    Route::new::<R>(|backend, call| Box::pin(call_node::<R>(backend, call)))
}

fn with_progress<R: Operation<Response: serde::Serialize>>() -> Route {
    Route::new::<R>(|backend, call| Box::pin(call_with_progress::<R>(backend, call)))
}

fn on_fleet<R: FleetOperation>() -> Route {
    Route::new::<R>(|backend, call| Box::pin(call_fleet::<R>(backend, call)))
}

fn on_node_or_host<R: Operation + FleetOperation>() -> Route {
    Route::new::<R>(|backend, call| match backend {
        Backend::Node(_) => Box::pin(call_node::<R>(backend, call)),
        Backend::Host { .. } => Box::pin(call_fleet::<R>(backend, call)),
    })
}

async fn call_node<R: Operation>(backend: Backend, call: Call) -> Answer {
    let answer = backend.node(&call)?.answer(&call.principal, call.parse::<R>()?).await?;
    if !answer.is_reduced() {
        return Ok(reply::answer(call.status(), answer));
    }
    encode_apart(Box::new(move || reply::answer(call.status(), answer))).await
}

async fn call_with_progress<R: Operation<Response: serde::Serialize>>(backend: Backend, call: Call) -> Answer {
    if call.input.query.parse("progress") != Ok(true) {
        return call_node::<R>(backend, call).await;
    }
    backend.node(&call)?.call_with_progress(&call.principal, call.parse::<R>()?).await.map(reply::events)
}

async fn call_fleet<R: FleetOperation>(backend: Backend, call: Call) -> Answer {
    let answer = backend.fleet().answer(&call.principal, call.parse::<R>()?).await?;
    encode_apart(Box::new(move || reply::answer(call.status(), answer))).await
}

/// Runs `encode` on a thread for blocking work, because a graph or a search can have megabytes.
async fn encode_apart(encode: Box<dyn FnOnce() -> axum::response::Response + Send>) -> Answer {
    let slots = node::request_slots::RequestSlots::current();
    tokio::task::spawn_blocking(move || (encode(), slots).0).await.map_err(|_| Problem::ending())
}

/// Parses the request on another thread, because that compiles its matchers.
async fn add_silence(backend: Backend, call: Call) -> Answer {
    let party = node::fleet::party(&call.principal.rights);
    let parse = move || call.parse::<request::SilenceAdd>().map(|request| (request, call));
    let (request, call) = backend.fleet().compute_for(party, parse).await?;
    let answer = backend.node(&call)?.answer(&call.principal, request).await?;
    Ok(reply::answer(call.status(), answer))
}

async fn rows(backend: Backend, call: Call) -> Answer {
    let request: request::Rows = call.parse()?;
    if !request.watch {
        return call_node::<request::Rows>(backend, call).await;
    }
    let last_id = call.last_event_id().map(str::to_owned);
    backend.node(&call)?.watch_rows(&call.principal, request, last_id).await.map(reply::events)
}

async fn keys(backend: Backend, call: Call) -> Answer {
    let request: request::KvList = call.parse()?;
    if !request.watch {
        return call_node::<request::KvList>(backend, call).await;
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
        return call_fleet::<request::ObserveLogs>(backend, call).await;
    }
    Ok(reply::events(match backend {
        Backend::Node(context) => context.follow_logs(&call.principal, &request, call.last_event_id()).await?,
        Backend::Host { fleet, .. } => fleet.follow_logs(&call.principal, &request, call.last_event_id()).await?,
    }))
}

async fn targets(backend: Backend, call: Call) -> Answer {
    let own = call.header("host").filter(|_| matches!(backend, Backend::Host { .. }));
    Ok(reply::answer(200, backend.fleet().targets(&call.principal, &call.parse()?, own).await?))
}

async fn exec(backend: Backend, call: Call) -> Answer {
    let connection = backend.node(&call)?.exec(&call.principal, call.parse()?).await?;
    reply::upgrade(call, backend.tasks(), connection)
}

async fn volume_content(backend: Backend, call: Call) -> Answer {
    let connection = backend.node(&call)?.volume_content(&call.principal, call.parse()?).await?;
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
        Backend::Node(context) => context.terminal(&call.principal, request).await?,
        Backend::Host { fleet, roots, .. } => fleet.terminal(&call.principal, request, roots.clone()).await?,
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
            user-imports users";
        // The paths that change nothing in the mesh or on a host, or only the caller's own lock.
        let harmless = "account/session lock-releases lock-renewals proxy/explain pushes session template-data";
        for Endpoint { method, path, .. } in endpoints().filter(|endpoint| endpoint.method != "GET") {
            let mut known = recorded.split_whitespace().chain(harmless.split_whitespace());
            assert!(known.any(|known| path.starts_with(&format!("/v1/{known}"))), "{method} {path} is not audited");
        }
    }
}
