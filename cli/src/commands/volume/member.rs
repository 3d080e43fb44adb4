//! The volume commands for the member of a project, who has no host in the mesh.

use super::mesh::{self, destination, node_of, source};
use super::{Create, Ls};
use crate::commands::Global;
use crate::commands::network::invalid_filter;
use crate::error::Error;
use crate::output::Format;
use client::view::{NewVolume, VolumeDetails};
use client::{Client, request};
use engine::filter::{ListFilter, Subject};
use serde_json::{Value, json};
use std::collections::BTreeMap;

pub(super) fn ls(client: &Client, Ls { filter, format, quiet }: &Ls) -> Result<(), Error> {
    let needs_labels = filter.iter().any(|text| text.to_ascii_lowercase().contains("label"));
    let filter = ListFilter::volumes(filter).map_err(invalid_filter)?;
    let fits = |name: &str, labels: &BTreeMap<String, String>, is_unused: bool| {
        filter.fits(&Subject { id: name, name, driver: "local", scope: "local", labels, built_in: false })
            && filter.dangling.is_none_or(|dangling| dangling == is_unused)
    };
    let mut view = client.call(&request::VolumeList::default())?;
    view.standbys.retain(|standby| fits(&standby.volume, &BTreeMap::new(), false));
    for listed in std::mem::take(&mut view.volumes) {
        let details = request::VolumeGet { node: listed.node.clone(), volume: listed.volume.name.clone() };
        let labels = if needs_labels { client.call(&details)?.labels } else { BTreeMap::new() };
        if fits(&listed.volume.name, &labels, listed.volume.containers == 0) {
            view.volumes.push(listed);
        }
    }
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

pub(super) fn create(client: &Client, Create { driver: _, opt, label, name }: Create) -> Result<(), Error> {
    let Some(name) = name.filter(|_| opt.is_empty()) else {
        return Err(Error::new("failed to create the volume: in a project, it needs a name and has no --opt")
            .hint("ask an operator for a volume on NFS or CIFS")
            .code(2));
    };
    let place = mesh::place(&name).map_err(Error::new)?;
    let node = destination(client, &place)?;
    let body = NewVolume { labels: label.into_iter().collect() };
    client.call(&request::VolumeCreate { node, volume: place.volume, body })?;
    println!("{name}");
    Ok(())
}

/// Returns docker's document for a volume, with its node instead of its path and options.
pub(super) fn inspect(client: &Client, name: &str) -> Result<Value, Error> {
    let place = mesh::place(name).map_err(Error::new)?;
    let request = request::VolumeGet { node: source(client, &place)?, volume: place.volume };
    let VolumeDetails { name, created_ms, labels } = client.call(&request)?;
    Ok(json!({
        "CreatedAt": text::time::rfc3339(created_ms.saturating_mul(1_000_000)),
        "Driver": "local",
        "Labels": labels,
        "Name": name,
        "Node": request.node,
        "Scope": "local",
    }))
}

/// Removes `NODE:VOLUME`, or the only volume of this name in the mesh.
pub(super) fn remove(global: &Global, client: &Client, name: &str, force: bool) -> Result<Option<String>, Error> {
    let place = mesh::place(name).map_err(Error::new)?;
    let node = if force { node_of(client, &place)? } else { Some(source(client, &place)?) };
    node.map_or(Ok(None), |node| mesh::remove(global, &node, &place.volume, force))
}
