//! Endpoints that update the replicated records of which node stores each service volume
//! ([`VolumeHome`]). They abandon the volumes on a failed node, or record that a volume was
//! removed.

use super::kv::{soon, word};
use super::reply::{Body, Problem, json};
use super::view::Done;
use super::{Call, Context, nodes, services};
use crate::journal::{self, Subject};
use hyper::Response;
use p2p::table::{Body as RowBody, Key, Row, Table};
use scheduler::core::Core;
use scheduler::home;
use scheduler::model::{NodeId, ServiceChange, VolumeHome};

type Answer = Result<Response<Body>, Problem>;

fn key(row: &VolumeHome) -> Key {
    Key::global(Table::VOLUME_HOME, VolumeHome::key(&row.volume, row.slot))
}

/// Returns true if the replicated table still contains `row` unchanged. `get` looks up a key in the
/// table.
fn is_still(row: &VolumeHome, get: &dyn Fn(&Key) -> Option<Row>) -> bool {
    get(&key(row)).and_then(|found| found.body.parse::<VolumeHome>().ok()).as_ref() == Some(row)
}

/// Abandons a service's volumes that are stored on nodes that are down, so that the affected
/// replicas can start elsewhere with new volumes.
pub(super) async fn give_up(context: &Context, call: &Call) -> Answer {
    let mut view = services::find(context, call.part("name")).await?;
    let name = view.service.spec.name.clone();
    let asked = name.clone();
    let look = move |core: &Core, _| -> Vec<(VolumeHome, String)> {
        let name_of = |row: &VolumeHome| {
            let node = core.nodes().find(|node| node.id == row.node);
            node.map_or_else(|| row.node.clone(), |node| node.name().to_owned())
        };
        core.homes_away(&asked).map(|row| (row.clone(), name_of(row))).collect()
    };
    let away = context.handle.look(look).await.ok_or_else(Problem::ending)?;
    let change = ServiceChange { service_id: view.service.id.clone(), generation: view.service.generation };
    if away.is_empty() {
        let text = format!(
            "no volume of service {name} is on a node that is down: nothing is given up. If only a node's process is stopped, \
             its containers keep running: start the process with `shoal mesh up`, or switch the host off. To move a volume from a living node: shoal node drain \
             --move-volumes NODE"
        );
        return Err(Problem::conflict(text));
    }
    for (row, node) in away {
        let (volume, task) = (&row.volume, u64::from(row.slot) + 1);
        view.warnings.push(format!(
            "{name}.{task} starts with a new volume {volume}; the one on node {node} stays there and is not used any more"
        ));
        if call.flag("dry_run") {
            continue;
        }
        let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), key(&row));
        let body = RowBody::json(&home::give_up(&row, change.clone())).expect("the value serializes to JSON");
        let stands = move |get: &dyn Fn(&Key) -> Option<Row>| is_still(&row, get);
        let written = soon(context, async move { mesh.put_if(Some(actor), key, body, stands).await }).await?;
        view.durability = Some(word(written.durability));
    }
    if !call.flag("dry_run") {
        for warning in &view.warnings {
            journal::fault("volume", Subject::Volume(&name), warning);
        }
    }
    Ok(json(200, &view))
}

/// Records in the replicated table that a volume no longer exists on the given node.
pub(super) async fn forget(context: &Context, call: &Call) -> Answer {
    let volume = call.part("volume").to_owned();
    let node = call.query.get("node").ok_or_else(|| Problem::bad_request("missing query parameter `node`"))?;
    let node = match nodes::find(context, node).await {
        // Accept a well-formed node id even if the lookup fails, because an evicted node is no
        // longer listed.
        Err(_) if node.parse::<p2p::NodeId>().is_ok() => node.clone(),
        found => found?.id,
    };
    let (count, durability) = removed(context, call, &volume, &node).await?;
    Ok(json(200, &Done { subject: volume, durability, count: Some(count) }))
}

/// Updates a volume's location records after the volume was removed from `node`. Returns the number
/// of changed records and the durability (`local` or `replicated`) of the last write.
pub(super) async fn removed(
    context: &Context,
    call: &Call,
    volume: &str,
    node: &NodeId,
) -> Result<(usize, Option<String>), Problem> {
    let asked = volume.to_owned();
    let look =
        move |core: &Core, _| -> Vec<VolumeHome> { core.homes().filter(|row| row.volume == asked).cloned().collect() };
    let rows = context.handle.look(look).await.ok_or_else(Problem::ending)?;
    let (mut count, mut durability) = (0, None);
    for row in rows {
        let next = home::without(&row, node);
        if next.as_ref() == Some(&row) {
            continue;
        }
        let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), key(&row));
        // Write only if the volume's location record is unchanged since it was read. Otherwise this
        // could overwrite the result of a volume move that has just finished.
        let stands = move |get: &dyn Fn(&Key) -> Option<Row>| is_still(&row, get);
        let written = match next {
            None => {
                let held = mesh.get(key.clone()).await?;
                if !stands(&|_| held.clone()) {
                    continue;
                }
                soon(context, async move { mesh.delete(key, Some(actor)).await }).await?
            }
            Some(next) => {
                let body = RowBody::json(&next).expect("the value serializes to JSON");
                soon(context, async move { mesh.put_if(Some(actor), key, body, stands).await }).await?
            }
        };
        (count, durability) = (count + 1, Some(word(written.durability)));
    }
    Ok((count, durability))
}
