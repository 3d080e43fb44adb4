//! Translates Traefik's labels on services and containers into routes.
//!
//! A label that shoal cannot honour might protect a page. The route that it belongs to therefore
//! gets a [`Route::fault`] that names the label, and answers 503.

mod headers;
mod labels;
mod middlewares;
mod routers;
mod section;
mod services;

pub use labels::Workload;

use crate::route::{Kind, Route, Source, TlsMode};
use crate::snapshot::EntryPoint;
use labels::{Catalog, Labels};
use routers::Router;
use std::collections::{BTreeMap, BTreeSet};

/// The most bytes of a project's labels. Every node translates them again for each change.
const PROJECT_BYTES_MAX: usize = 1 << 20;

/// The routes that labels define.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Translation {
    /// Each passes [`Route::check`]. The router `shop` becomes the route `shop@traefik`.
    pub routes: Vec<Route>,
    /// Sentences for the user about labels that have no effect.
    pub notes: Vec<String>,
}

/// Translates the labels of all `workloads`. A router may use the middlewares and services that
/// another workload defines. The result does not depend on the order of the workloads.
///
/// `entry_points` are all that the settings define, whether they are open or not.
#[must_use]
pub fn translate(workloads: &[Workload], entry_points: &[EntryPoint]) -> Translation {
    translate_all(workloads, entry_points, false)
}

/// Translates the labels of a project, whose routers may copy less than those of operators.
#[must_use]
pub fn translate_project(workloads: &[Workload], entry_points: &[EntryPoint]) -> Translation {
    translate_all(workloads, entry_points, true)
}

/// Returns a route if the labels of a project are too large to translate. It takes no request, and
/// only shows the fault. The project's other routes must stop, because the labels may guard them.
#[must_use]
pub fn oversized(workloads: &[Workload]) -> Option<Route> {
    let all = workloads.iter().flat_map(|workload| &workload.labels);
    let bytes: usize = all.map(|(key, value)| section::size(key, value, labels::ITEM_BYTES)).sum();
    let first = workloads.first().filter(|_| bytes > PROJECT_BYTES_MAX)?;
    let mut route = Route::new("labels@traefik", "Host(`labels.invalid`)".parse().expect("the rule is valid"));
    route.source = Source::Traefik(first.name.clone());
    route.tls.mode = TlsMode::Off;
    routers::refuse(&mut route, "the Traefik labels of the project are too large; remove some");
    Some(route)
}

fn translate_all(workloads: &[Workload], entry_points: &[EntryPoint], is_project: bool) -> Translation {
    let mut notes = BTreeSet::new();
    let mut all: Vec<Labels<'_>> = workloads.iter().filter_map(|workload| Labels::read(workload, &mut notes)).collect();
    all.sort_by_key(|labels| &labels.workload.name);
    let catalog = Catalog::new(&all, is_project);
    let mut by_name: BTreeMap<String, Vec<Router>> = BTreeMap::new();
    let mut found: Vec<Router> =
        all.iter().flat_map(|labels| routers::translate(labels, &catalog, entry_points, &mut notes)).collect();
    routers::guard_unknown_ports(&mut found, entry_points);
    for router in found {
        by_name.entry(router.route.name.clone()).or_default().push(router);
    }
    // Labels are untrusted, and the notes reach terminals.
    let notes = notes.iter().map(|note| text::words::printable(note)).collect();
    Translation { routes: by_name.into_values().flat_map(merge).collect(), notes }
}

/// Returns the routes that stand in for `routes` while Traefik serves their labels. They answer 503
/// with `fault` for each page that may be protected, so that none of the `others` serves it openly.
/// They listen only on the ports of the `others`.
#[must_use]
pub fn guards(routes: Vec<Route>, others: &[Route], entry_points: &[EntryPoint], fault: &str) -> Vec<Route> {
    let used: BTreeSet<u16> = others.iter().flat_map(|other| other.ports(entry_points)).collect();
    let guard = |mut route: Route| {
        let ports = route.ports(entry_points);
        let shared = entry_points.iter().filter(|entry| ports.contains(&entry.port) && used.contains(&entry.port));
        route.entry_points = shared.filter_map(|entry| entry.names.first().cloned()).collect();
        route.tls.own_certificate = true;
        routers::refuse(&mut route, fault);
        (!route.entry_points.is_empty()).then_some(route)
    };
    routes.into_iter().filter(routers::may_restrict).filter_map(guard).collect()
}

/// Returns true if `labels` ask for a route, so that [`translate`] has something to say about them.
#[must_use]
pub fn wants_routes(labels: &BTreeMap<String, String>) -> bool {
    let workload = Workload { name: "any".to_owned(), labels: labels.clone(), ports: vec![80] };
    let has_routers =
        |labels: Labels<'_>| [Kind::Http, Kind::Tcp].iter().any(|kind| !labels.of(*kind).routers.is_empty());
    Labels::read(&workload, &mut BTreeSet::new()).is_some_and(has_routers)
}

/// Returns the host of a router without a rule, for the workload `name`.
#[must_use]
pub fn default_host(name: &str) -> String {
    let name = name.to_ascii_lowercase();
    Vec::from_iter(name.split(|next: char| !next.is_ascii_alphanumeric()).filter(|word| !word.is_empty())).join("-")
}

/// Returns true if this label keeps its workload out of routing.
#[must_use]
pub fn is_disabling(key: &str, value: &str) -> bool {
    key.eq_ignore_ascii_case("traefik.enable") && section::boolean(value) != Some(true)
}

/// Returns true if `image` is Traefik, from any registry and with any tag. Other images of its
/// makers, such as `traefik/whoami`, are not.
#[must_use]
pub fn is_traefik(image: &str) -> bool {
    let name = image.split('@').next().and_then(|name| name.rsplit('/').next()).unwrap_or(image);
    matches!(name.split(':').next(), Some("traefik" | "traefik-hub" | "traefikee" | "mirrored-library-traefik"))
}

/// Combines the routers that have one name. Equal routers, as on the replicas of a compose service,
/// become one route. Routers that differ all answer 503.
fn merge(mut routers: Vec<Router>) -> Vec<Route> {
    let other = routers.iter().find(|router| !router.agrees_with(&routers[0]));
    let Some(other) = other else {
        routers.truncate(1);
        return routers.into_iter().map(|router| router.route).collect();
    };
    let fault = format!(
        "the labels {}.* differ between {} and {}; give each router its own name",
        other.label, routers[0].owner, other.owner
    );
    let refuse = |(index, Router { mut route, .. })| {
        if index > 0 {
            route.name = format!("{}-{}", route.name, index + 1);
        }
        routers::refuse(&mut route, &fault);
        route
    };
    routers.into_iter().enumerate().map(refuse).collect()
}

#[cfg(test)]
mod tests;
