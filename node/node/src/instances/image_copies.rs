//! Keeps the image of each service on two nodes, and protects it from `image prune`.

use super::worker::Worker;
use crate::journal::{self, Subject};
use crate::{Handle, blocking};
use scheduler::core::Core;
use serve::limiter::Party;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tracing::{debug, info};

/// The interval between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The delay of the first node, in which the nodes that run the service announce their own copies.
const FIRST_DELAY: Duration = Duration::from_secs(6);
/// The time that a node gives each node before it to make the copy.
const PATIENCE_MS: u64 = 60_000;
/// The pause between two attempts of one node.
const RETRY_AFTER: Duration = Duration::from_secs(120);

/// A value that is derived from the scheduler's state, and that state's version.
#[derive(Default)]
struct Derived<T> {
    value: T,
    version: Option<u64>,
}

impl<T: Send + 'static> Derived<T> {
    /// Derives the value again if the state has changed. Returns `None` if the node stops.
    async fn update(&mut self, handle: &Handle, derive: fn(&Core) -> T) -> Option<()> {
        let seen = self.version;
        let query = move |core: &Core, _| {
            let version = Some(core.version());
            (core.ready() && version != seen).then(|| Self { value: derive(core), version })
        };
        if let Some(new) = handle.query(query).await? {
            *self = new;
        }
        Some(())
    }
}

/// Fetches the images that only one other node has, until the node stops. Each party has one
/// fetch at a time.
pub(crate) async fn copy(handle: Handle, worker: Worker, me: NodeId) {
    let mut waiting_since: BTreeMap<String, Instant> = BTreeMap::new();
    let mut running: BTreeMap<Party, (String, AbortHandle)> = BTreeMap::new();
    let mut ranks = Derived::default();
    while ranks.update(&handle, Core::images_to_copy).await.is_some() {
        let ranks = &ranks.value;
        let now = Instant::now();
        waiting_since.retain(|image, _| ranks.contains_key(image));
        for (image, _) in running.values() {
            waiting_since.insert(image.clone(), now + RETRY_AFTER);
        }
        running.retain(|_, (_, task)| !task.is_finished());
        for (image, rank) in ranks {
            let since = *waiting_since.entry(image.clone()).or_insert(now);
            if now >= since + FIRST_DELAY + Duration::from_millis(rank.turn_at(0, PATIENCE_MS)) {
                let party = worker.party_of_image(image).await;
                running.entry(party).or_insert_with(|| {
                    let work = copy_one(worker.clone(), image.clone(), me.clone());
                    (image.clone(), handle.tasks.spawn("image copy", work))
                });
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}

async fn copy_one(worker: Worker, image: String, me: NodeId) {
    match worker.ensure_image(&image).await {
        Ok(()) => info!(image, "this node has a second copy of the image"),
        Err(error) => {
            journal::fault("image", Subject::Node(&me), &format!("failed to make a second copy of {image}: {error}"))
        }
    }
}

/// Gives the engine the list of the services' images whenever it changes, until the node stops.
pub(crate) async fn protect(handle: Handle, worker: Worker) {
    let list = |core: &Core| -> Option<BTreeSet<String>> {
        let images: BTreeSet<&String> = core.services().map(|(row, _)| &row.spec.template.container.image).collect();
        Some(images.into_iter().cloned().collect())
    };
    let mut images = Derived::default();
    let mut stored = None;
    while images.update(&handle, list).await.is_some() {
        if let Some(images) = images.value.as_ref().filter(|images| stored.as_ref() != Some(*images)).cloned() {
            let engine = worker.engine();
            match blocking(move || engine.protect_images(&images).map(|()| images)).await {
                Ok(images) => stored = Some(images),
                Err(error) => debug!("failed to store the list of the services' images: {error}"),
            }
        }
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
