//! Operations for the registry and its repositories.
//!
//! They act on the mesh's registry once it has been enabled, and until then on the repositories
//! that `shoal image serve` keeps on this host.

mod cluster;
mod host;
mod in_use;
mod repositories;
mod stack_images;

pub(super) use cluster::start;
pub use host::host_cluster;

use crate::Context;
use ::cluster::hosted::{self, Settings};
use client::view::{Done, RegistryGarbage, RegistryHolder, RegistryView};
use client::{Problem, request};
use fleet::Fleet;
use images::registry::copies;
use operation::context::durability_name;
use operation::{Call, FleetOperation, Operation};
use p2p::membership::Liveness;
use repositories::Repositories;
use routes::Route;
use routes::route::TlsMode;
use routes::upstream::{Endpoint, Target};
use std::collections::BTreeSet;
use std::sync::Arc;
use traffic::routes::edge::{self, rows};

/// The name of the registry's route.
const ROUTE: &str = "shoal-registry";
/// Maximum number of former host names. The name of each image is compared with all of them.
const FORMER_HOSTS_MAX: usize = 32;

/// Implements both kinds of operation by a method of [`Repositories`].
macro_rules! on_repositories {
    ($($kind:ident => $method:ident),+) => {$(
        impl Operation<Context> for request::$kind {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Self::Response, Problem> {
                let repositories = Repositories::of_node(context).await?;
                ::registry::on_behalf_of(&call.rights, repositories.$method(self, call)).await
            }
        }

        impl FleetOperation<Context> for request::$kind {
            async fn run(self, fleet: &Fleet, call: &Call) -> Result<Self::Response, Problem> {
                let repositories = Repositories::of_host(fleet, None).await?;
                ::registry::on_behalf_of(&call.rights, repositories.$method(self, call)).await
            }
        }
    )+};
}

on_repositories!(
    RepositoryList => list,
    RepositoryRemove => remove,
    TagList => tags,
    TagRemove => remove_tag,
    RetentionRun => retain
);

impl FleetOperation<Context> for request::RegistryStatus {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<RegistryView, Problem> {
        let repositories = Repositories::of_host(fleet, None).await?;
        let projects = ::registry::on_behalf_of(&call.rights, repositories.usage(call)).await?;
        Ok(RegistryView { projects, ..RegistryView::default() })
    }
}

impl Operation<Context> for request::RegistryStatus {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RegistryView, Problem> {
        let repositories = Repositories::of_node(context).await?;
        let projects = ::registry::on_behalf_of(&call.rights, repositories.usage(call)).await?;
        let mut view = RegistryView { projects, ..RegistryView::default() };
        let Some(Settings { host, former_hosts, is_enabled, .. }) = Settings::read(&context.mesh).await? else {
            return Ok(view);
        };
        view.host = Some(host);
        view.former_hosts = Vec::from_iter(former_hosts);
        view.is_enabled = is_enabled;
        if call.rights.mesh.is_some() {
            add_holders(context, &mut view).await.map_err(|error| failed("count the registry's blobs", error))?;
        }
        Ok(view)
    }
}

async fn add_holders(context: &Context, view: &mut RegistryView) -> std::io::Result<()> {
    let census = context.images.registry.survey_all().await?;
    (view.under_replicated, view.unavailable) = copies::shortage(&census, context.images.registry.copies().await?);
    for member in context.images.registry.members().await? {
        let sizes = || census.values().filter(|held| held.holders.contains(&member.id)).map(|held| held.size);
        let is_alive = member.liveness == Liveness::Alive;
        let bytes = sizes().fold(0, u64::saturating_add);
        view.nodes.push(RegistryHolder { node: member.name.clone(), is_alive, blobs: sizes().count(), bytes });
    }
    view.nodes.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(())
}

impl FleetOperation<Context> for request::RegistryCollect {
    async fn run(self, fleet: &Fleet, call: &Call) -> Result<RegistryGarbage, Problem> {
        fleet.audit(&call.actor, "collect the garbage of this host's registry".to_owned()).await?;
        Repositories::of_host(fleet, None).await?.collect().await
    }
}

impl Operation<Context> for request::RegistryCollect {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RegistryGarbage, Problem> {
        if Settings::read(&context.mesh).await?.is_none() {
            return FleetOperation::run(self, &context.fleet, call).await;
        }
        context.audit(call, "collect the garbage of the registry").await?;
        let mut garbage = RegistryGarbage::default();
        let outcomes =
            context.images.registry.collect_everywhere().await.map_err(|error| failed("collect garbage", error))?;
        for (node, outcome) in outcomes {
            match outcome {
                Ok(Some((blobs, bytes))) => {
                    garbage.blobs = garbage.blobs.saturating_add(blobs);
                    garbage.bytes = garbage.bytes.saturating_add(bytes);
                }
                Ok(None) => garbage.warnings.push(format!("{node} goes on collecting in the background")),
                Err(error) => garbage.warnings.push(format!("failed to collect garbage on {node}: {error}")),
            }
        }
        Ok(garbage)
    }
}

impl Operation<Context> for request::RegistryInUse {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<String>, Problem> {
        let in_use = in_use::images(context).await.map_err(|error| failed("list the images in use", error))?;
        let tags = in_use.tags.iter().map(|(repository, tag)| format!("localhost/{repository}:{tag}"));
        let pinned = in_use.pinned.iter().map(|(repository, digest)| format!("localhost/{repository}@{digest}"));
        Ok(tags.chain(pinned).chain(in_use.digests.iter().map(ToString::to_string)).collect())
    }
}

impl Operation<Context> for request::RegistryEnable {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RegistryView, Problem> {
        let host = self.host.to_ascii_lowercase();
        let route = route(&host, self.plain_http)?;
        let origins: Vec<String> =
            self.cache.iter().flat_map(|list| list.split_terminator(',')).map(str::to_owned).collect();
        if let Some(origin) = origins.iter().find(|origin| !oci::reference::is_registry(origin) || **origin == host) {
            return Err(Problem::refused(format!("cache: {origin:?} is not the name of another registry")));
        }
        let bytes = self.cache_bytes.unwrap_or(::registry::cache::BYTES_DEFAULT);
        let cache = (!origins.is_empty()).then_some(hosted::CacheSettings { origins, bytes });
        let before = Settings::read(&context.mesh).await?.filter(|_| !self.forget_former_hosts);
        let mut former_hosts =
            BTreeSet::from_iter(before.into_iter().flat_map(|old| old.former_hosts.into_iter().chain([old.host])));
        former_hosts.retain(|former| *former != host && former != hosted::OWN_HOST);
        if former_hosts.len() > FORMER_HOSTS_MAX {
            return Err(Problem::refused(format!(
                "the registry already has {FORMER_HOSTS_MAX} former host names; update the services that use them, \
                 and enable it under its present name with --forget-former-hosts"
            )));
        }
        let settings = Settings { v: hosted::VERSION, host, former_hosts, is_enabled: true, cache };
        // A route that an operator has refined, for example with middlewares, stays as it is.
        let stored = rows::read(&context.mesh).await?.routes.into_iter().find(|own| own.name == ROUTE);
        let route = match stored {
            Some(own) if own.fault.is_none() => {
                let tls = routes::route::Tls { mode: route.tls.mode, ..own.tls.clone() };
                Route { rule: route.rule, targets: route.targets, tls, ..own }
            }
            _ => route,
        };
        save(context, call, &settings).await?;
        cluster::served(context).await?;
        context.write(call, rows::ROUTES.put(ROUTE, &(route, rows::Origin::default()))).await?;
        context.traffic.edge.refresh().await;
        Operation::run(request::RegistryStatus, context, call).await
    }
}

impl Operation<Context> for request::RegistryDisable {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let settings = Settings::read(&context.mesh).await?.filter(|settings| settings.is_enabled);
        let settings = settings.ok_or_else(|| Problem::not_found("the mesh's registry is not enabled"))?;
        if rows::ROUTES.exists(&context.mesh, ROUTE).await? {
            context.write(call, rows::ROUTES.delete(ROUTE)).await?;
        }
        let durability = save(context, call, &Settings { is_enabled: false, ..settings.clone() }).await?;
        context.traffic.edge.refresh().await;
        Ok(Done { subject: settings.host, durability: Some(durability), count: None })
    }
}

/// Writes the settings, and returns the name of their durability.
async fn save(context: &Context, call: &Call, settings: &Settings) -> Result<String, Problem> {
    let written = context.write(call, hosted::SETTINGS.put(hosted::SETTINGS_ID, settings)).await?;
    context.images.registry.load_settings().await?;
    Ok(durability_name(written.durability))
}

/// Returns the route that leads the requests for `host` to the node that receives them.
fn route(host: &str, is_plain: bool) -> Result<Route, Problem> {
    // Clients take a name without a dot for a user of Docker Hub.
    let is_name = host.contains('.') && !host.ends_with('.') && !host.contains(['/', '*', ':']);
    let route = Route::from_address(host).ok().filter(|_| is_name).ok_or_else(|| {
        Problem::refused(format!(
            "{host:?} is no host name with a dot and without a port, such as registry.example.com"
        ))
    })?;
    let mut route = Route { name: ROUTE.to_owned(), ..route };
    route.tls.mode = if is_plain { TlsMode::Off } else { TlsMode::Required };
    route.targets = vec![Target { endpoint: Endpoint { service: edge::REGISTRY.to_owned(), port: 80 }, weight: 1 }];
    // An answer may wait until a large blob has been copied between two members.
    route.limits.response_ms = route.limits.idle_ms;
    Ok(route)
}

fn failed(action: &str, error: std::io::Error) -> Problem {
    Problem::failed(format!("failed to {action}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_route_needs_tls_and_a_plain_host_name() {
        let route_to = |host| route(host, false).ok();
        let route = route_to("r.test").unwrap();
        assert!(route.check().is_ok() && route.tls.mode == TlsMode::Required);
        for host in ["", "registry", "r.test:5000", "*.test", "r.test/a", "https://r.test", "r.test."] {
            assert_eq!(route_to(host), None, "{host}");
        }
    }
}
