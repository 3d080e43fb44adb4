//! Changes of overlay networks, which the mesh node makes. Reads use the engine's copy instead.

use crate::context::Context;
use crate::document::model::MS;
use crate::document::network::{Entry, unused_overlays};
use crate::error::ApiError;
use crate::mesh_node::connect;
use client::request::{NetworkCreate, NetworkRemove};
use client::view::NetworkView;
use client::{Client, ClientError};
use container::overlay::Overlay;
use engine::Engine;
use engine::filter::PruneFilter;
use network::{Create, Driver};

/// Creates an overlay network.
pub(crate) fn create(context: &Context, wanted: &Create) -> Result<NetworkView, ApiError> {
    let exists = || Entry::find(&context.engine, &wanted.name).is_ok_and(|entry| entry.name == wanted.name);
    connect(context)?.call(&NetworkCreate { body: wanted.overlay()? }).map_err(|error| match error {
        // Clients take status 409 for an existing name. Docker refuses an overlap with 403.
        ClientError::Refused { status: 409, detail } if !wanted.subnets.is_empty() && !exists() => {
            ApiError::forbidden(detail)
        }
        other => other.into(),
    })
}

/// Removes an overlay network, unless a service or a container uses it.
pub(crate) fn remove(context: &Context, name: String) -> Result<(), ApiError> {
    match connect(context)?.call(&NetworkRemove { name }) {
        Ok(_) => Ok(()),
        Err(ClientError::Refused { status: 409, detail }) => Err(ApiError::bad_request(detail)),
        Err(error) => Err(error.into()),
    }
}

/// Fails if `wanted` names an overlay network that only services may join.
pub(crate) fn check_attachable(engine: &Engine, wanted: &str) -> Result<(), ApiError> {
    match engine.networks().find(wanted) {
        Ok(network) if network.driver == Driver::Overlay && !network.attachable => {
            Err(ApiError::forbidden(format!("network {} not manually attachable", network.name)))
        }
        _ => Ok(()),
    }
}

/// Removes the unused overlay networks that match `filter`, and adds their names to `removed`.
/// Returns the warnings.
pub fn prune(engine: &Engine, filter: &PruneFilter, removed: &mut Vec<String>) -> Result<Vec<String>, ClientError> {
    let mut warnings = Vec::new();
    let client = Client::local(&engine.roots().run);
    for Overlay { name, labels, created_ms, .. } in unused_overlays(engine)? {
        if filter.fits(&labels, created_ms.saturating_mul(MS)) {
            match client.call(&NetworkRemove { name }) {
                Ok(network) => {
                    removed.push(network.done.subject);
                    warnings.extend(network.warnings);
                }
                // The network has got a user or was removed since it was listed.
                Err(ClientError::Refused { status: 404 | 409, .. }) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(warnings)
}
