//! `shoal route ls` and `shoal route inspect`.

use super::output::{find, section};
use crate::error::Error;
use crate::output::document::{Document, warn};
use crate::output::listing::{Entry, Output};
use clap::Args;
use client::view::{RouteDetails, RouteList};
use client::{Client, request};
use routes::Route;
use routes::route::Source;
use routes::upstream::Target;
use text::words::printable;

const HEADINGS: [&str; 6] = ["NAME", "RULE", "TARGET", "TLS", "SOURCE", "STATUS"];
/// The most characters of a rule in the table, so that one long rule does not widen all rows.
const RULE_WIDTH: usize = 60;

/// Arguments of `route inspect`.
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Names or addresses of routes
    #[arg(required = true, value_name = "ROUTE")]
    routes: Vec<String>,
    /// Print a human-readable summary instead of JSON
    #[arg(long, conflicts_with_all = ["format", "output"])]
    pretty: bool,
    #[command(flatten)]
    document: Document,
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let RouteList { routes, warnings, .. } = client.call(&request::HttpRouteList)?;
    let whole = output.no_trunc || output.format.is_some();
    output.print(&HEADINGS, &routes, |details| entry(details, whole))?;
    warnings.iter().for_each(warn);
    routes.iter().for_each(warn_of_problems);
    Ok(())
}

pub(crate) fn inspect(client: &Client, inspect: &Inspect) -> Result<(), Error> {
    let all: Vec<RouteDetails> = inspect.routes.iter().map(|name| find(client, name)).collect::<Result<_, _>>()?;
    if inspect.pretty {
        all.iter().for_each(summarize);
        return Ok(());
    }
    if inspect.document.has_template() {
        all.iter().try_for_each(|details| inspect.document.print(details))?;
    } else {
        inspect.document.print(&all)?;
    }
    all.iter().for_each(warn_of_problems);
    Ok(())
}

/// Warns of the routes that answer 503, and of the labels without effect, among those of the
/// services `owners`. Prints nothing if the node does not answer.
pub(crate) fn warn_of_faults(client: &Client, owners: &[String]) {
    let Ok(RouteList { routes, warnings, .. }) = client.call(&request::HttpRouteList) else { return };
    let is_own = |text: &str| {
        let name = text.split(':').next().unwrap_or(text);
        // Containers have this suffix if a service has their name.
        owners.iter().any(|owner| matches!(name.strip_prefix(owner.as_str()), Some("" | ".local")))
    };
    warnings.iter().filter(|note| is_own(note)).for_each(warn);
    for RouteDetails { route, .. } in &routes {
        if let (Source::Compose(owner) | Source::Traefik(owner), Some(fault)) = (&route.source, &route.fault)
            && is_own(owner)
        {
            warn(format!("route {} answers 503: {fault}", route.name));
        }
    }
}

fn entry(details: &RouteDetails, whole: bool) -> Entry {
    let route = &details.route;
    let rule = text::words::shorten(route.rule.as_str(), if whole { usize::MAX } else { RULE_WIDTH });
    let cells = [route.name.clone(), rule, targets(route), word(&route.tls.mode), source(route), status(details)];
    Entry { id: route.name.clone(), name: route.name.clone(), cells: cells.map(|cell| printable(&cell)).to_vec() }
}

fn summarize(details: &RouteDetails) {
    let route = &details.route;
    section("Name", [route.name.clone()]);
    section("Source", [source(route)]);
    section("Status", [status(details)]);
    section("Problems", problems(details));
    section("Rule", [route.rule.to_string()]);
    section("Priority", [route.effective_priority().to_string()]);
    section("Entry points", route.entry_points.iter().cloned());
    section("TLS", [word(&route.tls.mode)]);
    section("Middlewares", route.middlewares.iter().map(|middleware| middleware.name().to_owned()));
    section("Target", [targets(route)]);
    section("Balancing", [word(&route.upstream.balancing.algorithm)]);
    let backends = details.pools.iter().flat_map(|pool| &pool.backends);
    section("Backends", backends.map(|backend| format!("{} at {} on {}", backend.name, backend.address, backend.node)));
    println!();
}

fn warn_of_problems(details: &RouteDetails) {
    problems(details).for_each(|problem| warn(format!("route {}: {problem}", details.route.name)));
}

fn problems(details: &RouteDetails) -> impl Iterator<Item = String> {
    details.route.fault.iter().chain(&details.warnings).cloned()
}

fn status(RouteDetails { route, pools, warnings: _ }: &RouteDetails) -> String {
    let of_targets = pools.iter().filter(|pool| route.targets.iter().any(|target| target.endpoint == pool.endpoint));
    match of_targets.map(|pool| pool.backends.len()).sum::<usize>() {
        _ if route.fault.is_some() => "faulty (503)".to_owned(),
        0 if route.is_redirect() => "ready".to_owned(),
        0 => "no backend (503)".to_owned(),
        1 => "1 backend".to_owned(),
        count => format!("{count} backends"),
    }
}

fn targets(route: &Route) -> String {
    let weighted = |Target { endpoint, weight }: &Target| format!("{endpoint}={weight}");
    match &route.targets[..] {
        [] if route.is_redirect() => "redirect".to_owned(),
        [] => "-".to_owned(),
        [target] => target.endpoint.to_string(),
        targets => targets.iter().map(weighted).collect::<Vec<_>>().join(","),
    }
}

fn source(route: &Route) -> String {
    match &route.source {
        Source::Command => "route create".to_owned(),
        Source::Compose(owner) => format!("x-mesh of {owner}"),
        Source::Traefik(owner) => format!("labels of {owner}"),
    }
}

/// Spells the value of an enum as the flags do: `auto`, or `hash:cookie:id`.
fn word(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default().replace(['"', '{', '}'], "")
}
