//! `shoal route create` and `shoal route rm`.

use super::flags::Flags;
use super::output::{find, route_name};
use crate::error::Error;
use crate::output::document::warn;
use crate::output::each;
use access::ProjectRole;
use clap::Args;
use client::view::{RouteChange, RouteDetails};
use client::{Client, request};
use routes::route::Source;

/// Arguments of `route create`.
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Check the route and print it as JSON without storing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    flags: Flags,
}

/// Remove routes that `shoal route create` made
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Names or addresses of routes
    #[arg(required = true, value_name = "ROUTE")]
    routes: Vec<String>,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
}

pub(crate) fn add(client: &Client, Add { dry_run, flags }: Add) -> Result<(), Error> {
    let route = flags.into_route()?;
    let request = request::HttpRoutePut { name: route_name(&route.name), create: false, dry_run, body: route };
    let RouteChange { route, created, durability: _, warnings } = client.call(&request).map_err(|error| {
        let hint = if error.status() == Some(403) { name_hint(client, &request.name, &request.body) } else { None };
        Error::from(error).maybe_hint(hint)
    })?;
    if dry_run {
        eprintln!("would {} route {}", if created { "add" } else { "replace" }, route.name);
        println!("{}", serde_json::to_string_pretty(&route)?);
        return Ok(());
    }
    if !created {
        eprintln!("replaced route {}; a second route for the same address needs --name", route.name);
    }
    println!("{}", route.name);
    warnings.iter().for_each(warn);
    if route.upstream.check.is_some() {
        eprintln!(
            "an instance that fails the check gets no traffic from any route; `shoal service ps` shows the cause"
        );
    }
    Ok(())
}

/// Advises `--name` to a developer whose projects do not own the route's `name`.
fn name_hint(client: &Client, name: &str, route: &routes::Route) -> Option<String> {
    let rights = client.call(&request::Session).ok()?.rights;
    // A route can lead only to the services of its own project.
    let of_target = route.targets.iter().find_map(|target| rights.project_of(&target.endpoint.service));
    let writable = rights.projects.iter().filter(|(_, role)| **role >= ProjectRole::Developer);
    let project = writable.map(|(project, _)| project.as_str()).min_by_key(|project| Some(*project) != of_target)?;
    let is_own = rights.allows(ProjectRole::Developer, name);
    (!is_own).then(|| format!("give the route a name of your project, such as --name {project}-www"))
}

pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.routes, |name| {
        if !rm.dry_run {
            return Ok(client.call(&request::HttpRouteRemove { name: route_name(name) })?.subject);
        }
        let RouteDetails { route, .. } = find(client, name)?;
        match route.source {
            Source::Command => Ok(format!("would remove route {}", route.name)),
            Source::Compose(owner) | Source::Traefik(owner) => {
                Err(Error::new(format!("route {} comes from {owner}; change it there", route.name)).code(5))
            }
        }
    })
}
