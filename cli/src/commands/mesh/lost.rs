//! Warns the operator who evicts a node about its volumes and the secrets that it could read.

use super::backup::stored;
use crate::error::Error;
use client::{Client, request};
use p2p::membership::Role;
use service::FileKind;
use std::collections::BTreeSet;

/// Returns the service volumes stored only on `node`, according to the mesh's records and, if it is
/// reachable, the node itself.
pub(crate) fn volumes(client: &Client, node: &str) -> Result<Vec<String>, Error> {
    let view = match client.call(&request::NodeGet { node: node.to_owned() }) {
        Ok(view) => view,
        // A member that has never published its description cannot have run any services.
        Err(error) if error.status() == Some(404) => return Ok(Vec::new()),
        // The node must stay removable from a mesh that is in trouble.
        Err(error) => {
            eprintln!("WARNING: failed to find out which volumes only {node} has: {error}");
            return Ok(Vec::new());
        }
    };
    let mut names: BTreeSet<String> = view.volumes.into_keys().collect();
    if let Ok(listed) = client.call(&request::VolumeList { node: Some(view.id.to_string()) }) {
        let needed =
            listed.volumes.into_iter().filter(|known| !known.volume.service.is_empty() && known.unneeded.is_none());
        names.extend(needed.map(|known| known.volume.name));
    }
    Ok(names.into_iter().collect())
}

/// Prints the secrets and configs that `node` could read: all of them, if it is a member.
/// `node` is a name, an id or an id prefix.
pub(crate) fn warn_of_secrets(client: &Client, node: &str) {
    let members = client.call(&request::Members).unwrap_or_default();
    let mut members = members.into_iter().map(|view| view.member);
    let Some(member) = members.find(|member| member.name == node || member.id.to_string().starts_with(node)) else {
        return;
    };
    if member.role == Role::Worker {
        eprintln!("{} is a worker. It could read the secrets of the services that it was given.", member.name);
        return;
    }
    let Ok(all) = stored(client) else {
        eprintln!("WARNING: failed to list the secrets and configs; {} could read all of them", member.name);
        return;
    };
    for kind in FileKind::ALL {
        let names: Vec<&str> = all.iter().filter(|(of, _)| *of == kind).map(|(_, view)| view.name.as_str()).collect();
        if !names.is_empty() {
            eprintln!("{} could read these {kind}s: {}.", member.name, names.join(", "));
            eprintln!("If you do not trust it, replace them after the eviction: shoal {kind} update NAME FILE");
        }
    }
}

/// Returns the data loss warning for evicting `node`, or `None` if `volumes` is empty.
pub(crate) fn warning(node: &str, volumes: &[String]) -> Option<String> {
    (!volumes.is_empty())
        .then(|| format!("Volumes of services with their only data on {node}: {}.", volumes.join(", ")))
}
