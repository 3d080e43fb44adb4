//! The endpoints for the images of all nodes.

use super::Call;
use super::reply::{Body, Problem, json};
use crate::fleet::images::{self, List, Remove};
use crate::fleet::{ErrorKind, Fleet};
use client::view::{ImageRemoval, ImagesView};
use hyper::Response;

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn list(fleet: &Fleet, call: &Call) -> Answer {
    let all = fleet.ask_all(fleet.nodes(call.text("node")).await?, &List {}).await?;
    let (warnings, answered_by) = (all.warnings(), fleet.me().await?.name);
    Ok(json(200, &ImagesView { images: images::merge(all.answers), answered_by, warnings }))
}

/// Removes an image from the nodes that have it. Fails only if no node removed it.
pub(super) async fn remove(fleet: &Fleet, call: &Call) -> Answer {
    let image = call.text("image").ok_or_else(|| Problem::bad_request("image= is missing"))?;
    let nodes = fleet.nodes(call.text("node")).await?;
    let place = if let [node] = nodes.as_slice() { node.name.as_str() } else { "all nodes" };
    fleet.audit(&call.actor, format!("remove image {image} on {place}")).await?;
    let mut all = fleet.ask_all(nodes, &Remove { image: image.to_owned(), force: call.flag("force") }).await?;
    all.failures.retain(|(_, error)| error.kind != ErrorKind::NotFound);
    let warnings = all.warnings();
    match all.failures.first() {
        _ if !all.answers.is_empty() => Ok(json(
            200,
            &ImageRemoval { nodes: all.answers.into_iter().map(|(node, ())| node.name).collect(), warnings },
        )),
        Some((_, error)) => Err(crate::fleet::FleetError::new(error.kind, warnings.join("; ")).into()),
        None => Err(Problem::not_found(format!("no such image: {image}"))),
    }
}
