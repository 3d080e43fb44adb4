//! The endpoints for the containers of all nodes.

use super::Call;
use super::reply::{Body, Problem, json};
use crate::fleet::Fleet;
use crate::fleet::containers::{self, Change, List, REMOVED, Verb};
use client::view::{ContainerChange, ContainersView};
use hyper::Response;

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn list(fleet: &Fleet, call: &Call) -> Answer {
    let service = call.text("service").map(str::to_owned);
    let request = List { service, container: None, removed: !call.off("removed") };
    let (containers, warnings) = containers::list(fleet, fleet.nodes(call.text("node")).await?, &request).await?;
    Ok(json(200, &ContainersView { containers, answered_by: fleet.me().await?.name, warnings }))
}

pub(super) async fn get(fleet: &Fleet, call: &Call) -> Answer {
    let (node, found) = containers::locate(fleet, call.part("id"), call.text("node")).await?;
    let mut details = containers::inspect(fleet, &node, &found.id).await.map_err(|error| error.on(&node.name))?;
    details.answered_by = fleet.me().await?.name;
    Ok(json(200, &details))
}

pub(super) async fn change(fleet: &Fleet, call: &Call, verb: Verb) -> Answer {
    let (node, found) = containers::locate(fleet, call.part("id"), call.text("node")).await?;
    if found.status == REMOVED {
        return Err(Problem::conflict(format!("the container {} has been removed", found.name)));
    }
    let short_id = found.id.get(..12).unwrap_or_default();
    fleet.audit(&call.actor, format!("{} container {} ({short_id}) on {}", verb.word(), found.name, node.name)).await?;
    let changed =
        fleet.ask(&node, &Change { id: found.id.clone(), verb }).await.map_err(|error| error.on(&node.name))?;
    Ok(json(200, &ContainerChange { id: found.id, node: node.name, ..changed }))
}
