//! Shares the node's image pulls between projects, and cancels the pulls that nothing needs.

use super::{ImageError, Worker, party_of};
use scheduler::core::Core;
use scheduler::workload::{InstanceConfig, Observed};
use serve::limiter::Party;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval at which a waiting or running pull checks that its image is still needed.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Returns the party of a service that has `image`. Operators come first.
fn user_of(core: &Core, image: &str) -> Option<Party> {
    let specs = core.services().flat_map(|(row, _)| row.specs());
    specs.filter(|spec| spec.template.container.image == image).map(party_of).min()
}

impl Worker {
    /// Refuses a project's replica whose image is a tag that others can move. Schedules, restarts
    /// and automatic rollbacks start a stored spec without a caller whose rights could be checked.
    pub(super) async fn check_pinned(&self, config: &InstanceConfig) -> Result<(), Observed> {
        let Some(project) = config.service.spec.project() else { return Ok(()) };
        let image = &config.instance.image;
        let reason = match self.registry.is_foreign_tag(project, image).await {
            Some(false) => return Ok(()),
            Some(true) => format!("is outside project {project}"),
            None => "no member has confirmed its owner".to_owned(),
        };
        let name = &config.service.spec.name;
        Err(super::ended(format!(
            "image {image} has no digest, and {reason}; if the project may use it, run `shoal \
             service update --image {image} {name}`"
        )))
    }

    /// Fetches an instance's image unless this host has it. Gives up once the instance has ended.
    pub(super) async fn ensure_image_of(&self, config: &InstanceConfig) -> Result<(), ImageError> {
        let id = config.instance.id.clone();
        let is_needed = move |core: &Core| core.instance(&id).is_some_and(|row| !row.phase.ended());
        self.fetch_while(&config.instance.image, &party_of(&config.service.spec), is_needed).await
    }

    /// Returns the party whose share [`Self::ensure_image`] uses.
    pub(crate) async fn party_of_image(&self, image: &str) -> Party {
        let name = image.to_owned();
        self.handle.query(move |core, _| user_of(core, &name)).await.flatten().unwrap_or(Party::Unknown)
    }

    /// Fetches an image for later use unless this host has it. Gives up once its services are gone.
    pub(crate) async fn ensure_image(&self, image: &str) -> Result<(), ImageError> {
        let party = self.party_of_image(image).await;
        // The target of a move may not know the service yet.
        let is_unknown = party == Party::Unknown;
        let name = image.to_owned();
        self.fetch_while(image, &party, move |core: &Core| is_unknown || user_of(core, &name).is_some()).await
    }

    async fn fetch_while(
        &self,
        image: &str,
        party: &Party,
        is_needed: impl Fn(&Core) -> bool + Clone + Send + Sync + 'static,
    ) -> Result<(), ImageError> {
        let engine = self.engine();
        let name = image.to_owned();
        if crate::spawn_blocking(move || engine.has_image(&name)).await.unwrap_or(false) {
            return Ok(());
        }
        let mut abandoned = std::pin::pin!(async {
            loop {
                tokio::time::sleep(CHECK_EVERY).await;
                let is_needed = is_needed.clone();
                if self.handle.query(move |core, _| is_needed(core)).await == Some(false) {
                    break;
                }
            }
        });
        let _permit = tokio::select! {
            permit = self.pulls.acquire(party) => permit,
            () = &mut abandoned => return Err(ImageError::Ended),
        };
        let unwanted = Arc::new(AtomicBool::new(false));
        let mut obtained =
            std::pin::pin!(crate::request_slots::RequestSlots::of(party).hold(self.obtain(image, &unwanted)));
        tokio::select! {
            outcome = &mut obtained => return outcome,
            () = &mut abandoned => unwanted.store(true, Ordering::Relaxed),
        }
        // The transfer has a thread, and counts towards the limit until that thread ends.
        obtained.await
    }
}
