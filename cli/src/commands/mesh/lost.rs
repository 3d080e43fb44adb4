//! Finds the volumes that would be lost by evicting a node, so that the operator can be warned.

use super::client::{Client, encode};
use crate::error::Error;
use node::api::view::{NodeView, VolumesView};
use std::collections::BTreeSet;

/// Returns the service volumes stored only on `node`, according to the mesh's records and, if it is
/// reachable, the node itself.
pub(crate) fn volumes(client: &Client, node: &str) -> Result<Vec<String>, Error> {
    // If the lookup fails, report no volumes: a member that has never published its node record
    // cannot have run any services.
    let Ok(view) = client.get::<NodeView>(&format!("/v1/nodes/{}", encode(node))) else { return Ok(Vec::new()) };
    let mut names: BTreeSet<String> = view.volumes.into_keys().collect();
    if let Ok(told) = client.get::<VolumesView>(&format!("/v1/volumes?node={}", encode(&view.id))) {
        let needed =
            told.volumes.into_iter().filter(|known| !known.volume.service.is_empty() && known.unneeded.is_none());
        names.extend(needed.map(|known| known.volume.name));
    }
    Ok(names.into_iter().collect())
}

/// Returns the data loss warning for evicting `node`, or `None` if `volumes` is empty.
pub(crate) fn warning(node: &str, volumes: &[String]) -> Option<String> {
    (!volumes.is_empty())
        .then(|| format!("Volumes of services with their only data on {node}: {}.", volumes.join(", ")))
}
