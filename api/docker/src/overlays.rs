//! Overlay networks: names for the mesh's one network, kept in the mesh's key-value store.
//!
//! Stacks create such networks, and proxies such as Traefik select addresses by their names. They
//! do not separate services. The handlers of `/networks` call this module.

use crate::context::Context;
use crate::document::catalog::{Catalog, Overlay};
use crate::document::model::MS;
use crate::error::ApiError;
use crate::mesh_node::{OPTIONAL_TIMEOUT, client, connect, refuse};
use ::client::view::{KvView, ServiceView};
use client::request::{KvDelete, KvList, KvPut, ServiceList};
use client::{Binary, Client, ClientError};
use container::overlay::NETWORK;
use container::{ContainerConfig, NetworkRef};
use engine::filter::{ListFilter, PruneFilter, Subject};
use kernel::random;
use network::Create;

/// The prefix of the keys that hold overlay networks. The network's name follows.
const KEY_PREFIX: &str = "docker/networks/";
/// The format version of a stored [`Overlay`].
const VERSION: u32 = 1;
/// The length of the ids of Swarm's objects.
const ID_CHARS: usize = 25;

/// The warning that the creation of an overlay network returns.
pub(crate) const WARNING: &str = "overlay networks are names for the mesh's one network: all services can reach each other, \
     and driver options have no effect";

/// Lists `mesh` and the networks that clients have created.
pub(crate) fn all(context: &Context, client: &Client) -> Result<Vec<Overlay>, ClientError> {
    let entries = client.call(&KvList { prefix: Some(KEY_PREFIX.to_owned()), watch: false })?;
    // Anyone who may write keys can put anything under the prefix, so skip what is not a network.
    let parse = |entry: KvView| {
        let overlay: Overlay = serde_json::from_str(&entry.value?).ok()?;
        let is_at_own_key = entry.key.strip_prefix(KEY_PREFIX) == Some(&overlay.name);
        (overlay.v == VERSION && is_at_own_key && check_name(&overlay.name).is_ok()).then_some(overlay)
    };
    // `mesh` has the id of this host's bridge, which the documents of containers show too.
    let bridge = context.engine.networks().find(NETWORK);
    let mesh =
        bridge.map_or_else(|_| Overlay::mesh(NETWORK, 0), |bridge| Overlay::mesh(&bridge.id, bridge.created / MS));
    Ok(std::iter::once(mesh).chain(entries.into_iter().filter_map(parse)).collect())
}

/// Lists the overlay networks. There are none if no node answers.
pub(crate) fn list(context: &Context) -> Vec<Overlay> {
    all(context, &client(context).with_timeout(OPTIONAL_TIMEOUT)).unwrap_or_default()
}

/// Keeps those of `overlays` that match the filters of `GET /networks`.
pub(crate) fn filtered(
    context: &Context,
    mut overlays: Vec<Overlay>,
    filter: &ListFilter,
) -> Result<Vec<Overlay>, ApiError> {
    overlays.retain(|Overlay { id, name, labels, .. }| {
        filter.fits(&Subject { id, name, driver: "overlay", scope: "swarm", labels, built_in: name == NETWORK })
    });
    if let Some(dangling) = filter.dangling.filter(|_| !overlays.is_empty()) {
        let services = client(context).call(&ServiceList)?;
        overlays.retain(|overlay| (overlay.name != NETWORK && user(&services, overlay).is_none()) == dangling);
    }
    Ok(overlays)
}

/// Finds an overlay network by its name, its id or a prefix of its id.
pub(crate) fn find(context: &Context, wanted: &str) -> Option<Overlay> {
    select(context, list(context), wanted)
}

/// Like [`find`], but searches a list that the caller has already fetched.
pub(crate) fn select(context: &Context, overlays: Vec<Overlay>, wanted: &str) -> Option<Overlay> {
    let catalog = Catalog { overlays, ..Catalog::default() };
    // A local network's name, such as `cafe`, must not be taken for the prefix of an id.
    let is_local_name = || context.engine.networks().find(wanted).is_ok_and(|network| network.name == wanted);
    catalog.find_overlay(wanted).filter(|overlay| overlay.name == wanted || !is_local_name()).cloned()
}

/// Returns the name of the local network that a container joins if a client asks for the network
/// `wanted`. That is `mesh` for an overlay network, and otherwise `wanted` itself.
pub(crate) fn local_name(context: &Context, wanted: &str) -> Result<String, ApiError> {
    let is_local = matches!(wanted.into(), NetworkRef::Container(_)) || context.engine.networks().find(wanted).is_ok();
    match (!is_local).then(|| find(context, wanted)).flatten() {
        None => Ok(wanted.to_owned()),
        Some(overlay) if overlay.attachable => Ok(NETWORK.to_owned()),
        Some(overlay) => Err(ApiError::forbidden(format!("network {} not manually attachable", overlay.name))),
    }
}

/// Replaces the overlay networks among a new container's networks with `mesh`.
pub(crate) fn localize(context: &Context, config: &mut ContainerConfig) -> Result<(), ApiError> {
    for wanted in std::mem::take(&mut config.networks).iter().map(ToString::to_string) {
        let name = local_name(context, &wanted)?;
        if let Some(mut endpoint) = config.endpoints.remove(&wanted) {
            endpoint.aliases.extend(config.endpoints.remove(&name).into_iter().flat_map(|other| other.aliases));
            config.endpoints.insert(name.clone(), endpoint);
        }
        let network = NetworkRef::from(name);
        if !config.networks.contains(&network) {
            config.networks.push(network);
        }
    }
    Ok(())
}

/// Creates an overlay network and returns its id.
pub(crate) fn create(context: &Context, wanted: Create) -> Result<String, ApiError> {
    let Create {
        name,
        driver: _,
        subnets,
        gateways,
        ranges,
        reserved,
        internal,
        attachable,
        ipv6,
        no_ipv4,
        labels,
        options,
    } = wanted;
    let client = connect(context)?;
    let has_addresses = !(subnets.is_empty() && gateways.is_empty() && ranges.is_empty() && reserved.is_empty());
    refuse(&[
        (has_addresses, "an overlay network cannot have its own subnet: the mesh assigns all addresses"),
        (internal, "an overlay network cannot be internal: the mesh always allows outbound traffic"),
        (no_ipv4, "an overlay network cannot disable IPv4: every instance has an IPv4 address"),
        (options.contains_key("encrypted"), "the mesh does not encrypt the traffic of containers between nodes"),
    ])?;
    let name = name.as_str();
    if name == NETWORK || context.engine.networks().list()?.iter().any(|network| network.name == name) {
        return Err(name_conflict(name));
    }
    check_name(name)?;
    let id = random::new_id()[..ID_CHARS].to_owned();
    let overlay = Overlay {
        v: VERSION,
        id,
        name: name.to_owned(),
        created_ms: kernel::time::now() / MS,
        labels,
        attachable,
        ipv6,
        options,
    };
    let body = Binary(serde_json::to_vec(&overlay).map_err(ClientError::Json)?);
    match client.call(&KvPut { key: format!("{KEY_PREFIX}{name}"), over: Some("none".to_owned()), body }) {
        Ok(_) => Ok(overlay.id),
        Err(ClientError::Refused { status: 409, .. }) => Err(name_conflict(name)),
        Err(error) => Err(error.into()),
    }
}

/// Removes an overlay network, unless a service uses it.
pub(crate) fn remove(context: &Context, overlay: &Overlay) -> Result<(), ApiError> {
    if overlay.name == NETWORK {
        return Err(ApiError::forbidden(format!("{NETWORK} is a pre-defined network and cannot be removed")));
    }
    let client = connect(context)?;
    let services = client.call(&ServiceList)?;
    if let Some(view) = user(&services, overlay) {
        return Err(ApiError::bad_request(format!("network {} is in use by service {}", overlay.id, view.service.id)));
    }
    client.call(&KvDelete { key: format!("{KEY_PREFIX}{}", overlay.name) })?;
    Ok(())
}

/// Removes the overlay networks that match `filter` and that no service uses. Returns their names.
pub(crate) fn prune(context: &Context, filter: &PruneFilter) -> Vec<String> {
    let wanted =
        list(context).into_iter().filter(|overlay| filter.fits(&overlay.labels, overlay.created_ms.saturating_mul(MS)));
    wanted.filter(|overlay| remove(context, overlay).is_ok()).map(|overlay| overlay.name).collect()
}

/// Returns docker's error for a network name that is taken.
pub(crate) fn name_conflict(name: &str) -> ApiError {
    ApiError::conflict(format!("network with name {name} already exists"))
}

/// Returns a service that names the network.
fn user<'a>(services: &'a [ServiceView], overlay: &Overlay) -> Option<&'a ServiceView> {
    services.iter().find(|view| Catalog::named_overlays(&view.service.spec).contains(&overlay.name.as_str()))
}

fn check_name(name: &str) -> Result<(), ApiError> {
    if [NETWORK, "bridge", "default", "host", "none"].contains(&name) {
        return Err(ApiError::forbidden(format!("{name} is a pre-defined network and cannot be created")));
    }
    service::check_name(name).map_err(|error| ApiError::bad_request(error.to_string()))
}
