//! Endpoints that list, remove, copy, export and import the volumes of any node.

use super::reply::{Body, Problem, json};
use super::{Call, Context, exec, homes, nodes};
use crate::host::traits::Content;
use crate::journal::{self, Subject};
use crate::volumes::Copy;
use crate::volumes::protocol::UPGRADE;
use client::view::{Done, VolumeView, VolumesView};
use container::MountKind;
use hyper::{Request, Response};
use p2p::table::Table;
use scheduler::workload::VolumeSeen;
use service::{NodeId, ServiceRow, VolumeHome};
use std::collections::BTreeMap;
use std::sync::Arc;

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn list(context: &Context, call: &Call) -> Answer {
    let names = names(context).await?;
    let asked = match call.query.get("node") {
        Some(node) => vec![nodes::find(context, node).await?.id],
        None => context.volumes.nodes().await?,
    };
    let users = users(context).await?;
    let homes = homes(context).await?;
    let name = |node: &NodeId| names.get(node).unwrap_or(node).clone();
    let mut view = VolumesView::default();
    for (node, answer) in context.volumes.list(asked).await {
        match answer {
            Err(error) => drop(view.silent.insert(name(&node), error.to_string())),
            Ok(volumes) => view.volumes.extend(volumes.into_iter().map(|volume| {
                let is_home = |row: &&VolumeHome| row.home() == Some(&node) && row.volume == volume.name;
                VolumeView {
                    node_name: name(&node),
                    slots: homes.iter().filter(is_home).map(|row| row.slot).collect(),
                    unneeded: unneeded(&volume, &users, &names),
                    node: node.clone(),
                    volume,
                }
            })),
        }
    }
    view.volumes.sort_by(|a, b| (&a.volume.name, &a.node_name).cmp(&(&b.volume.name, &b.node_name)));
    Ok(json(200, &view))
}

async fn names(context: &Context) -> Result<BTreeMap<NodeId, String>, Problem> {
    let look =
        |core: &scheduler::core::Core, _| core.nodes().map(|node| (node.id.clone(), node.name().to_owned())).collect();
    context.handle.query(look).await.ok_or_else(Problem::ending)
}

async fn homes(context: &Context) -> Result<Vec<VolumeHome>, Problem> {
    let rows = context.mesh.rows_with(Table::VOLUME_HOME, "", true).await?;
    Ok(rows.iter().filter(|row| !row.deleted).filter_map(|row| row.body.parse().ok()).collect())
}

/// A service's name and the names of the volumes that it mounts. The list is `None` if this version
/// of shoal cannot parse the stored service.
type User = (String, Option<Vec<String>>);

async fn users(context: &Context) -> Result<Vec<User>, Problem> {
    let rows = context.mesh.rows_with(Table::SERVICE, "", true).await?;
    let sources = |row: ServiceRow| {
        // Count the volumes of earlier revisions as used too, because a rollback would need them.
        let mounts = row.specs().flat_map(|spec| &spec.template.container.mounts);
        mounts.filter(|mount| mount.kind == MountKind::Volume).map(|mount| mount.source.clone()).collect()
    };
    let read = |row: &p2p::table::Row| (row.key.id.clone(), row.body.parse().ok().map(sources));
    Ok(rows.iter().filter(|row| !row.deleted).map(read).collect())
}

/// Returns the reason why a volume can be removed, or `None` if the volume may still be needed.
fn unneeded(volume: &VolumeSeen, users: &[User], names: &BTreeMap<NodeId, String>) -> Option<String> {
    if volume.running {
        return None;
    }
    if let Some(to) = &volume.moved_to {
        return Some(format!("left behind when its data moved to {}", names.get(to).unwrap_or(to)));
    }
    let needs = |(service, sources): &User| {
        let named = |source: &String| may_name(source, &volume.name);
        *service == volume.service || sources.as_ref().is_none_or(|sources| sources.iter().any(named))
    };
    let gone = !volume.service.is_empty() && !users.iter().any(needs);
    gone.then(|| format!("service {} no longer exists", volume.service))
}

/// Returns true if the mount source `source` could refer to `volume`. Template variables in the
/// source, such as `{{.Task.Slot}}`, match any text.
fn may_name(source: &str, volume: &str) -> bool {
    match (source.split_once("{{"), source.rsplit_once("}}")) {
        (Some((begin, _)), Some((_, end))) => volume.starts_with(begin) && volume.ends_with(end),
        _ => source == volume,
    }
}

pub(super) async fn remove(context: &Context, call: &Call) -> Answer {
    let node = nodes::find(context, call.part("node")).await?;
    let volume = call.part("volume");
    let before = context.volumes.status(&node.id, volume, &node.id).await;
    context.volumes.remove(&node.id, volume).await.map_err(|error| Problem::of_volumes(&node.name, &error))?;
    let (records, _) = homes::removed(context, call, volume, &node.id).await?;
    if records == 0 && before.is_ok_and(|status| status.content == Content::Absent) {
        return Err(Problem::not_found(format!(
            "no such volume: {}:{volume}; `shoal volume ls` lists them",
            node.name
        )));
    }
    journal::note("volume", Subject::Volume(volume), &format!("removed from {} by {}", node.name, call.actor.who));
    Ok(json(200, &Done { subject: format!("{}:{volume}", node.name), durability: None, count: None }))
}

pub(super) async fn copies(context: &Context, call: &Call) -> Answer {
    let node = nodes::find(context, call.part("node")).await?;
    let copies = context.volumes.copies(&node.id).await;
    Ok(json(200, &copies.map_err(|error| Problem::of_volumes(&node.name, &error))?))
}

pub(super) async fn copy(context: &Context, call: &Call) -> Answer {
    let wanted = |name: &str| {
        let value = call.query.get(name).filter(|value| !value.is_empty()).cloned();
        value.ok_or_else(|| Problem::bad_request(format!("{name}= is missing")))
    };
    let (id, new) = (wanted("id")?, wanted("name")?);
    let from = nodes::find(context, call.part("node")).await?;
    let to = nodes::find(context, &wanted("to")?).await?;
    let copy = Copy {
        id: format!("{id}/{}", call.actor.who),
        volume: call.part("volume").to_owned(),
        to: to.id,
        new,
        moves: false,
    };
    let state = context.volumes.copy(&from.id, copy).await;
    Ok(json(200, &state.map_err(|error| Problem::of_volumes(&from.name, &error))?))
}

/// Upgrades the HTTP request to a byte stream for exporting or importing a volume, and connects the
/// stream to the node that stores the volume.
pub(super) async fn content(context: &Arc<Context>, call: &Call, request: Request<()>) -> Answer {
    let node = nodes::find(context, call.part("node")).await?;
    journal::note("volume", Subject::Node(&node.name), &format!("content asked for by {}", call.actor.who));
    let volumes = context.volumes.clone();
    let serve = move |stream| async move { volumes.pass(stream, &node.id).await };
    exec::upgrade(context, call, request, UPGRADE, serve)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_needed_while_any_service_may_name_it() {
        let volume = |service: &str| VolumeSeen {
            name: "data-2".to_owned(),
            service: service.to_owned(),
            ..VolumeSeen::default()
        };
        let user = |name: &str, source: &str| (name.to_owned(), Some(vec![source.to_owned()]));
        let why = |volume: &VolumeSeen, users: &[User]| unneeded(volume, users, &BTreeMap::new());
        assert!(why(&volume("db"), &[]).unwrap().contains("service db no longer exists"));
        assert!(why(&volume("db"), &[user("other", "data")]).is_some());
        assert_eq!(why(&volume("db"), &[user("db", "else")]), None);
        assert_eq!(why(&volume("db"), &[user("other", "data-2")]), None);
        assert_eq!(why(&volume("db"), &[user("other", "data-{{.Task.Slot}}")]), None);
        assert_eq!(why(&volume("db"), &[("newer".to_owned(), None)]), None, "a row that is not understood may name it");
        assert_eq!(why(&volume(""), &[]), None, "a volume that no service used is kept");
        let left = VolumeSeen { moved_to: Some("n2".to_owned()), ..volume("db") };
        assert!(why(&left, &[user("db", "data-2")]).unwrap().contains("moved to n2"));
        assert_eq!(why(&VolumeSeen { running: true, ..left }, &[]), None);
    }
}
