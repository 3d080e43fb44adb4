//! Describes the routes of this node, and the reasons why they are not served.

use crate::routes::edge::State;
use access::{Message, Rights};
use client::view::{PortState, ProxyState, RouteDetails, RouteList};
use routes::Route;
use std::collections::BTreeSet;

pub(super) fn list(state: &State) -> RouteList {
    let mut routes: Vec<_> = state.plan.routes.iter().map(|route| details(route, state)).collect();
    routes.sort_by(|one, other| one.route.name.cmp(&other.route.name));
    let open = state.served.snapshot.entry_points.iter().map(|entry_point| entry_point.port);
    let ports: BTreeSet<u16> = open.chain(state.closed.keys().copied()).collect();
    let ports = ports.into_iter().map(|port| PortState { port, error: state.closed.get(&port).cloned() });
    let traefik = state.plan.traefik.clone();
    let stands_back = |traefik| format!("Traefik runs as {traefik}, so shoal serves no routes from its labels");
    let warnings = proxy_warnings(state).chain(traefik.as_ref().map(stands_back)).chain(state.plan.notes.clone());
    let warnings = warnings.collect();
    RouteList { routes, proxy: ProxyState { pid: state.pid, ports: ports.collect() }, traefik, warnings }
}

pub(super) fn details(route: &Route, state: &State) -> RouteDetails {
    let endpoints = state.plan.endpoints.get(&route.name).into_iter().flatten();
    let pools = endpoints.filter_map(|endpoint| state.served.pool(endpoint).cloned()).collect();
    RouteDetails { route: route.clone(), pools, warnings: route_warnings(route, state).collect() }
}

/// Returns everything that keeps a route that was just stored from being served.
pub(super) fn warnings(route: &Route, state: &State, rights: &Rights) -> Vec<String> {
    let otherwise = "the proxy of this node does not serve all its ports; ask an operator";
    let of_proxy = proxy_warnings(state).map(|text| Message::about_host(text, otherwise).render(rights));
    of_proxy.chain(route_warnings(route, state)).collect()
}

fn proxy_warnings(state: &State) -> impl Iterator<Item = String> {
    let closed = state.closed.values().map(|reason| format!("{reason}; shoal opens it as soon as it can"));
    state.error.clone().into_iter().chain(closed)
}

fn route_warnings(route: &Route, state: &State) -> impl Iterator<Item = String> {
    let endpoints = state.plan.endpoints.get(&route.name).into_iter().flatten();
    let unknown = endpoints.filter(|endpoint| state.plan.unknown.contains(endpoint));
    let unknown =
        unknown.map(|own| format!("{} is neither a service nor a running container of this node", own.service));
    let missing = route.entry_points.iter().filter(|name| !state.plan.entry_points.contains(*name));
    unknown
        .chain(state.plan.narrowing(route))
        .chain(missing.map(|name| format!("there is no entry point {name}; see `shoal route settings`")))
}
