//! Keeps the image of each service on two nodes, and protects it from `image prune`.

use super::worker::Worker;
use crate::journal::{self, Subject};
use crate::{Handle, blocking};
use scheduler::core::Core;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tracing::{debug, info};

/// The interval between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The delay of the first node, in which the nodes that run the service announce their own copies.
const FIRST_DELAY: Duration = Duration::from_secs(6);
/// The time that a node gives each node before it to make the copy.
const PATIENCE: Duration = Duration::from_secs(60);
/// The pause between two attempts of one node.
const RETRY_AFTER: Duration = Duration::from_secs(120);

/// Fetches the images that only one other node has, one at a time, until the node stops.
pub(crate) async fn copy(handle: Handle, worker: Worker, me: NodeId) {
    let mut waiting_since: BTreeMap<String, Instant> = BTreeMap::new();
    while let Some(ranks) = handle.query(|core, _| core.images_to_copy()).await {
        let now = Instant::now();
        waiting_since.retain(|image, _| ranks.contains_key(image));
        let mut due = None;
        for (image, rank) in ranks {
            let since = *waiting_since.entry(image.clone()).or_insert(now);
            if now >= since + FIRST_DELAY + PATIENCE * u32::try_from(rank).unwrap_or(u32::MAX) {
                due = Some(image);
            }
        }
        if let Some(image) = due {
            match worker.ensure_image(&image).await {
                Ok(()) => info!(image, "this node has a second copy of the image"),
                Err(error) => journal::fault(
                    "image",
                    Subject::Node(&me),
                    &format!("failed to make a second copy of {image}: {error}"),
                ),
            }
            waiting_since.insert(image, Instant::now() + RETRY_AFTER);
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

/// Gives the engine the list of the services' images whenever it changes, until the node stops.
pub(crate) async fn protect(handle: Handle, worker: Worker) {
    let list = |core: &Core, _| -> Option<BTreeSet<String>> {
        core.ready().then(|| core.services().map(|(row, _)| row.spec.template.container.image.clone()).collect())
    };
    let mut stored = None;
    while let Some(images) = handle.query(list).await {
        if let Some(images) = images.filter(|images| stored.as_ref() != Some(images)) {
            let engine = worker.engine();
            match blocking(move || engine.protect_images(&images).map(|()| images)).await {
                Ok(images) => stored = Some(images),
                Err(error) => debug!("failed to store the list of the services' images: {error}"),
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
