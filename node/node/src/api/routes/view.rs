//! The responses of the endpoints for HTTP routes.

use crate::routes::edge::State;
use routes::Route;
use routes::snapshot::Pool;
use routes::stats::Stats;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The routes of one node. Routes of standalone containers exist only on their own node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RouteList {
    /// Sorted by name.
    pub routes: Vec<RouteDetails>,
    pub proxy: ProxyState,
    /// The running Traefik because of which no routes from labels are served.
    pub traefik: Option<String>,
    /// Sentences for the user about everything that keeps routes from being served.
    pub warnings: Vec<String>,
}

/// A route with its backends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RouteDetails {
    pub route: Route,
    /// The ready backends of the route's targets and middlewares.
    pub pools: Vec<Pool>,
    /// Sentences for the user about targets and entry points that do not exist.
    pub warnings: Vec<String>,
}

/// The state of a node's proxy process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyState {
    /// Absent if the proxy does not run.
    pub pid: Option<u32>,
    /// The ports that routes need.
    pub ports: Vec<PortState>,
}

/// The state of one port of the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ProxyPort")]
#[schemars(extend("x-public" = true))]
pub struct PortState {
    pub port: u16,
    /// The reason why the port is not open, such as `port 80 is held by nginx (812)`.
    pub error: Option<String>,
}

/// The result of storing a route.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RouteChange {
    pub route: Route,
    /// False if the route replaced another one with its name.
    pub created: bool,
    /// `replicated` or `local`. Absent after a dry run.
    pub durability: Option<String>,
    /// Sentences for the user about everything that keeps the route from being served.
    pub warnings: Vec<String>,
}

/// The statistics of one node's proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeStats {
    /// The node's name.
    pub node: String,
    /// Absent if the node has no routes, or after an error.
    pub stats: Option<Stats>,
    pub error: Option<String>,
}

/// A part of one node's access log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeLog {
    /// The node's id.
    pub id: String,
    /// The node's name.
    pub node: String,
    pub lines: Vec<String>,
    /// The position after these lines. `after=ID=POSITION` continues there.
    pub next: Option<String>,
    pub error: Option<String>,
}

impl RouteList {
    pub(super) fn of(state: &State) -> Self {
        let mut routes: Vec<_> = state.plan.routes.iter().map(|route| RouteDetails::of(route, state)).collect();
        routes.sort_by(|one, other| one.route.name.cmp(&other.route.name));
        let open = state.snapshot.entry_points.iter().map(|entry_point| entry_point.port);
        let ports: BTreeSet<u16> = open.chain(state.closed.keys().copied()).collect();
        let ports = ports.into_iter().map(|port| PortState { port, error: state.closed.get(&port).cloned() });
        let traefik = state.plan.traefik.clone();
        let stands_back = |traefik| format!("Traefik runs as {traefik}, so shoal serves no routes from its labels");
        let warnings = proxy_warnings(state).chain(traefik.as_ref().map(stands_back)).chain(state.plan.notes.clone());
        let warnings = warnings.collect();
        Self { routes, proxy: ProxyState { pid: state.pid, ports: ports.collect() }, traefik, warnings }
    }
}

impl RouteDetails {
    pub(super) fn of(route: &Route, state: &State) -> Self {
        let endpoints = state.plan.endpoints.get(&route.name).into_iter().flatten();
        let pool = |endpoint| state.snapshot.pools.binary_search_by(|pool| pool.endpoint.cmp(endpoint)).ok();
        let pools = endpoints.filter_map(|endpoint| state.snapshot.pools.get(pool(endpoint)?).cloned()).collect();
        Self { route: route.clone(), pools, warnings: route_warnings(route, state).collect() }
    }
}

/// Returns everything that keeps a route that was just stored from being served.
pub(super) fn warnings(route: &Route, state: &State) -> Vec<String> {
    proxy_warnings(state).chain(route_warnings(route, state)).collect()
}

fn proxy_warnings(state: &State) -> impl Iterator<Item = String> {
    let closed = state.closed.values().map(|reason| format!("{reason}; shoal opens it as soon as it can"));
    let older = |node| format!("{node} runs an older shoal: it serves no routes, and its instances get no requests");
    state.error.clone().into_iter().chain(closed).chain(state.plan.older_nodes.iter().map(older))
}

fn route_warnings(route: &Route, state: &State) -> impl Iterator<Item = String> {
    let endpoints = state.plan.endpoints.get(&route.name).into_iter().flatten();
    let unknown = endpoints.filter(|endpoint| state.plan.unknown.contains(endpoint));
    let unknown =
        unknown.map(|own| format!("{} is neither a service nor a running container of this node", own.service));
    let missing = route.entry_points.iter().filter(|name| !state.plan.entry_points.contains(*name));
    unknown.chain(missing.map(|name| format!("there is no entry point {name}; see `shoal route settings`")))
}
