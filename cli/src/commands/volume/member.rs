//! `volume ls` and `volume rm` for the member of a project, who has no host in the mesh.

use super::{Ls, mesh};
use crate::commands::Global;
use crate::error::Error;
use crate::output::Format;
use client::{Client, request};
use serde_json::Value;

pub(super) fn ls(client: &Client, Ls { filter, format, quiet }: &Ls) -> Result<(), Error> {
    if !filter.is_empty() {
        return Err(Error::new("--filter works only on the volumes of one host")
            .hint("select from the output of --format json instead")
            .code(2));
    }
    let view = client.call(&request::VolumeList::default())?;
    if format.is_some() {
        let rows: Vec<Value> = view.volumes.iter().map(mesh::row).collect();
        print!("{}", Format::parse(format.as_deref())?.render(&rows, &mesh::COLUMNS, &[])?);
    } else if *quiet {
        view.volumes.iter().for_each(|it| println!("{}:{}", it.node_name, it.volume.name));
    } else {
        return mesh::print(&view);
    }
    mesh::warn_unreachable(&view);
    Ok(())
}

/// Removes `NODE:VOLUME`, or the only volume of this name in the mesh.
pub(super) fn remove(global: &Global, client: &Client, name: &str, force: bool) -> Result<Option<String>, Error> {
    if let Some((node, volume)) = name.rsplit_once(':') {
        return mesh::remove(global, node, volume, force);
    }
    let mut view = client.call(&request::VolumeList::default())?;
    view.volumes.retain(|it| it.volume.name == name);
    let failed = |reason: &str| {
        Error::new(format!("failed to remove volume {name}: {reason}"))
            .hint("give it as NODE:VOLUME; `shoal volume ls` lists both")
    };
    if let Some(node) = view.silent.keys().next() {
        return Err(failed(&format!("{node} does not answer, and may have a volume of this name")));
    }
    match view.volumes.as_slice() {
        [] if force => Ok(None),
        [] => Err(failed("your projects have no such volume")),
        [only] => mesh::remove(global, &only.node_name, name, force),
        _ => Err(failed("several nodes have a volume of this name")),
    }
}
