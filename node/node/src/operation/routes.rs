//! Endpoints for HTTP routes and for the proxies that serve them.

mod view;

use super::kv::{soon, word};
use super::reply::{Body, Problem, json};
use super::{Call, Context, features, nodes};
use crate::routes::edge::peers::{self, Ask};
use crate::routes::edge::{State, proxy, rows};
use client::view::{Done, NodeLog, NodeStats, ProxySettings, RouteChange};
use hyper::Response;
use p2p::table::{Key, Row};
use routes::Route;
use routes::control::Request;
use routes::explain::{Explanation, Question};
use routes::route::Source;
use scheduler::core::Core;
use service::{NodeId, NodeLiveness};
use std::sync::Arc;

type Answer = Result<Response<Body>, Problem>;

/// The most stored routes. Every change rewrites the whole snapshot on every node.
const ROUTES_MAX: usize = 10_000;
/// The number of log lines of each node if the request names none.
const TAIL_DEFAULT: usize = 100;

pub(super) async fn list(context: &Context) -> Answer {
    Ok(json(200, &view::list(&*fresh(context).await?)))
}

pub(super) async fn get(context: &Context, call: &Call) -> Answer {
    let (state, name) = (fresh(context).await?, call.part("name"));
    Ok(json(200, &view::details(find(&state, name)?, &state)))
}

pub(super) async fn put(context: &Context, call: &Call) -> Answer {
    let route: Route = call.json()?;
    let key = rows::route_key(&route.name);
    let created = context.mesh.get(key.clone()).await?.is_none();
    check(context, &route, call.part("name"), created).await?;
    let must_create = call.flag("create");
    if must_create && !created {
        let name = &route.name;
        return Err(Problem::conflict(format!("route {name} exists; `shoal route rm {name}` removes it")));
    }
    if call.flag("dry_run") {
        return Ok(json(200, &RouteChange { route, created, durability: None, warnings: Vec::new() }));
    }
    let (mesh, actor, body, wanted) = (context.mesh.clone(), call.actor.clone(), rows::route_body(&route), key.clone());
    let is_allowed = move |get: &dyn Fn(&Key) -> Option<Row>| !must_create || get(&wanted).is_none();
    let written = soon(context, async move { mesh.put_if(Some(actor), key, body, is_allowed).await }).await?;
    let warnings = match context.edge.refresh().await {
        Some(state) => view::warnings(&route, &state),
        None => vec!["the route is stored, but the proxy of this node has not confirmed it yet".to_owned()],
    };
    Ok(json(200, &RouteChange { route, created, durability: Some(word(written.durability)), warnings }))
}

pub(super) async fn remove(context: &Context, call: &Call) -> Answer {
    let (name, key) = (call.part("name"), rows::route_key(call.part("name")));
    if context.mesh.get(key.clone()).await?.is_none() {
        return Err(defined_elsewhere(find(&*fresh(context).await?, name)?));
    }
    let (mesh, actor) = (context.mesh.clone(), call.actor.clone());
    let written = soon(context, async move { mesh.delete(key, Some(actor)).await }).await?;
    context.edge.refresh().await;
    Ok(json(200, &Done { subject: name.to_owned(), durability: Some(word(written.durability)), count: None }))
}

pub(super) async fn explain(context: &Context, call: &Call) -> Answer {
    let question: Question = call.json()?;
    let state = fresh(context).await?;
    let Some(folder) = context.edge.folder().filter(|_| !state.plan.routes.is_empty()) else {
        let reason = "this node has no routes, so no proxy runs".to_owned();
        return Ok(json(200, &Explanation { reason, ..Explanation::default() }));
    };
    match proxy::ask::<Explanation>(folder, Request::Explain(question)).await {
        Ok(explanation) => Ok(json(200, &explanation)),
        Err(proxy::ProxyError::Refused(reason)) => Err(Problem::new(422, "refused", reason)),
        Err(error) => {
            let detail = state.error.clone().unwrap_or_else(|| error.to_string());
            Err(Problem::new(502, "the proxy did not answer", detail))
        }
    }
}

pub(super) async fn stats(context: &Context, call: &Call) -> Answer {
    let each =
        async |(id, node): (NodeId, String)| match peers::ask(&context.mesh, &context.edge, &id, Ask::Stats).await {
            Ok(stats) => NodeStats { node, stats, error: None },
            Err(error) => NodeStats { node, stats: None, error: Some(error) },
        };
    Ok(json(200, &futures::future::join_all(asked_nodes(context, call).await?.into_iter().map(each)).await))
}

pub(super) async fn log(context: &Context, call: &Call) -> Answer {
    let tail = call.number("tail")?.unwrap_or(TAIL_DEFAULT);
    let positions = call.query.get("after").map_or("", String::as_str);
    let each = async |(id, node): (NodeId, String)| {
        let mut positions = positions.split(',').filter_map(|pair| pair.split_once('='));
        let after = positions.find(|(own, _)| *own == id).map(|(_, position)| position.to_owned());
        match peers::ask(&context.mesh, &context.edge, &id, Ask::Log { tail, after: after.clone() }).await {
            Ok(peers::Part { lines, next }) => NodeLog { id, node, lines, next: Some(next), error: None },
            Err(error) => NodeLog { id, node, lines: Vec::new(), next: after, error: Some(error) },
        }
    };
    Ok(json(200, &futures::future::join_all(asked_nodes(context, call).await?.into_iter().map(each)).await))
}

pub(super) async fn settings(context: &Context) -> Answer {
    let settings = rows::read_settings(&context.mesh).await?;
    let unreadable = |cause| Problem::new(500, "failed", format!("failed to read the stored settings: {cause}"));
    Ok(json(200, &settings.map_err(unreadable)?))
}

pub(super) async fn put_settings(context: &Context, call: &Call) -> Answer {
    let settings: ProxySettings = call.json()?;
    settings.check().map_err(|error| Problem::new(422, "refused", error.to_string()))?;
    let (mesh, actor, body) = (context.mesh.clone(), call.actor.clone(), rows::settings_body(settings));
    let written = soon(context, async move { mesh.put_as(actor, rows::settings_key(), body).await }).await?;
    context.edge.refresh().await;
    Ok(json(200, &Done { subject: "settings".to_owned(), durability: Some(word(written.durability)), count: None }))
}

/// Validates a route that is about to be stored under `name`.
async fn check(context: &Context, route: &Route, name: &str, is_new: bool) -> Result<(), Problem> {
    let refused = |detail: String| Err(Problem::new(422, "refused", detail));
    if route.name != name {
        return refused(format!("the path names the route {name}, but the body names {}", route.name));
    }
    if route.source != Source::Command || route.fault.is_some() {
        return refused(format!("route {name}: only the node sets the fields `source` and `fault`"));
    }
    if let Err(error) = route.check() {
        return refused(error.to_string());
    }
    let wanted = route.clone();
    let support = context.handle.query(move |core: &Core, _| features::check_route(core.nodes(), &wanted));
    support.await.ok_or_else(Problem::ending)?.or_else(refused)?;
    let settings = rows::read_settings(&context.mesh).await?.unwrap_or_default();
    let known: Vec<String> = settings.entry_points().into_iter().flat_map(|entry_point| entry_point.names).collect();
    if let Some(unknown) = route.entry_points.iter().find(|name| !known.contains(name)) {
        let hint = format!("add it: shoal route settings --entry-point {unknown}=PORT");
        return refused(format!("route {name}: there is no entry point {unknown}, only {}; {hint}", known.join(", ")));
    }
    let Some(state) = context.edge.state().filter(|_| is_new) else { return Ok(()) };
    match find(&state, name) {
        Ok(other) if other.source != Source::Command => Err(defined_elsewhere(other)),
        _ if state.plan.routes.len() >= ROUTES_MAX => refused(format!("a mesh can have at most {ROUTES_MAX} routes")),
        _ => Ok(()),
    }
}

/// Returns the error for an attempt to change a route that is not stored.
fn defined_elsewhere(route: &Route) -> Problem {
    let name = &route.name;
    match &route.source {
        Source::Command => not_found(name),
        Source::Compose(owner) => {
            Problem::conflict(format!("route {name} comes from x-mesh.routes of {owner}; change it there"))
        }
        Source::Traefik(owner) => {
            Problem::conflict(format!("route {name} comes from the labels of {owner}; change it there"))
        }
    }
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Route, Problem> {
    state.plan.routes.iter().find(|route| route.name == name).ok_or_else(|| not_found(name))
}

fn not_found(name: &str) -> Problem {
    Problem::not_found(format!("no route {name}; `shoal route ls` lists them"))
}

/// Returns the routes with all changes that were made before this call.
async fn fresh(context: &Context) -> Result<Arc<State>, Problem> {
    let state = context.edge.refresh().await.or_else(|| context.edge.state());
    state.ok_or_else(|| Problem::new(503, "starting", "this node has not loaded its routes yet; try again"))
}

/// Returns the id and name of the node that the request names, or of every member with a proxy.
async fn asked_nodes(context: &Context, call: &Call) -> Result<Vec<(NodeId, String)>, Problem> {
    if let Some(wanted) = call.query.get("node") {
        return nodes::find(context, wanted).await.map(|node| vec![(node.id, node.name)]);
    }
    let look = |core: &Core, _| {
        let live = core.nodes().filter(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect));
        let serving = live.filter(|node| node.facts.proxy.is_some() && !core.is_reader(&node.id));
        serving.map(|node| (node.id.clone(), node.name().to_owned())).collect::<Vec<_>>()
    };
    let mut nodes = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    nodes.sort_by(|one, other| one.1.cmp(&other.1));
    Ok(nodes)
}
