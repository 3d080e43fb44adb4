//! Keeps the image of each service on two nodes, and protects it from `image prune`.

use super::runner::Runner;
use base::controller::{Controller, Next};
use base::journal::{self, Subject};
use cluster::{Handle, Startup};
use host::blocking;
use scheduler::core::Core;
use serve::limiter::Party;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tokio::task::AbortHandle;
use tracing::{debug, info};

/// The shortest interval between two searches, which read all services.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The delay of the first node, in which the nodes that run the service announce their own copies.
const FIRST_DELAY: Duration = Duration::from_secs(6);
/// The time that a node gives each node before it to make the copy.
const PATIENCE_MS: u64 = 60_000;
/// The pause between two attempts of one node.
const RETRY_AFTER: Duration = Duration::from_secs(120);

/// Starts copying and protecting the images of services.
pub(super) fn start(node: &mut Startup, runner: &Runner) {
    node.control("image copies", |controller| {
        copy_images(controller, node.handle.clone(), runner.clone(), node.me.clone())
    });
    node.control("image protection", |controller| protect_images(controller, node.handle.clone(), runner.clone()));
}

/// Fetches the images that only one other node has. Each party has one fetch at a time.
async fn copy_images(mut controller: Controller, handle: Handle, runner: Runner, me: NodeId) {
    let mut waiting_since: BTreeMap<String, Instant> = BTreeMap::new();
    let mut running: BTreeMap<Party, (String, AbortHandle)> = BTreeMap::new();
    controller.on(handle.version.subscribe()).paced(CHECK_EVERY, 1);
    loop {
        controller.next().await;
        let pass = async {
            let ranks = handle.query(|core, _| core.ready().then(|| core.images_to_copy())).await.flatten();
            let Some(ranks) = ranks else { return Ok(Next::After(CHECK_EVERY)) };
            let now = Instant::now();
            waiting_since.retain(|image, _| ranks.contains_key(image));
            for (image, _) in running.values() {
                waiting_since.insert(image.clone(), now + RETRY_AFTER);
            }
            running.retain(|_, (_, task)| !task.is_finished());
            for (image, rank) in &ranks {
                let since = *waiting_since.entry(image.clone()).or_insert(now);
                if now >= since + FIRST_DELAY + Duration::from_millis(rank.turn_at(0, PATIENCE_MS)) {
                    let party = runner.party_of_image(image).await;
                    running.entry(party).or_insert_with(|| {
                        let work = copy_one(runner.clone(), image.clone(), me.clone());
                        (image.clone(), handle.tasks.spawn("image copy", work))
                    });
                }
            }
            Ok(if waiting_since.is_empty() { Next::OnWake } else { Next::After(CHECK_EVERY) })
        };
        controller.done(pass.await);
    }
}

async fn copy_one(runner: Runner, image: String, me: NodeId) {
    match runner.ensure_image(&image).await {
        Ok(()) => info!(image, "this node has a second copy of the image"),
        Err(error) => {
            journal::fault("image", Subject::Node(&me), &format!("failed to make a second copy of {image}: {error}"))
        }
    }
}

/// Gives the engine the list of the services' images whenever it changes.
async fn protect_images(mut controller: Controller, handle: Handle, runner: Runner) {
    let mut protected: Option<BTreeSet<String>> = None;
    controller.on(handle.version.subscribe()).paced(CHECK_EVERY, 1);
    loop {
        controller.next().await;
        let pass = async {
            let list = |core: &Core, _| -> Option<BTreeSet<String>> {
                let images: BTreeSet<&String> =
                    core.services().map(|(row, _)| &row.spec.template.container.image).collect();
                (core.ready() && !core.awaits_repair()).then(|| images.into_iter().cloned().collect())
            };
            let Some(images) = handle.query(list).await.flatten() else { return Ok(Next::After(CHECK_EVERY)) };
            if protected.as_ref() != Some(&images) {
                let engine = runner.engine();
                let stored = blocking(move || engine.protect_images(&images).map(|()| images)).await;
                // A failing disk has its own condition.
                protected = stored.inspect_err(|error| debug!("failed to store the services' images: {error}")).ok();
            }
            Ok(if protected.is_some() { Next::OnWake } else { Next::After(CHECK_EVERY) })
        };
        controller.done(pass.await);
    }
}
