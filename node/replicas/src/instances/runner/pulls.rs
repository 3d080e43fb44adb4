//! Shares the node's image pulls between projects, cancels the pulls that nothing needs, and makes
//! space for the others.

use super::{ImageError, Runner, party_of, project_of};
use base::poll::Attempts;
use futures::StreamExt as _;
use host::error::HostError;
use image::pull::PullError;
use image::store::reserve;
use images::Availability;
use scheduler::core::{Cluster, Core, Event};
use scheduler::workload::{InstanceConfig, Observed};
use serve::limiter::Party;
use service::mirror::Progress;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Interval at which a waiting or running pull checks that its image is still needed.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// The interval at which a waiting instance shows the progress of its image.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);
/// The time that registries get to confirm unused images. A pull of any project waits for it.
const CONFIRM_WITHIN: Duration = Duration::from_secs(5);
/// The number of one project's unused images that are asked for at once.
const CONFIRMATIONS_MAX: usize = 4;

/// Returns the party of a service that has `image`. Operators come first.
fn user_of(cluster: &Cluster, image: &str) -> Option<Party> {
    let specs = cluster.services().flat_map(|(row, _)| row.specs());
    specs.filter(|spec| spec.template.container.image == image).map(party_of).min()
}

impl Runner {
    /// Refuses a project's replica whose image is a tag that others can move. Schedules, restarts
    /// and automatic rollbacks start a stored spec without a caller whose rights could be checked.
    pub(super) async fn check_pinned(&self, config: &InstanceConfig) -> Result<(), Observed> {
        let Some(project) = config.service.spec.project() else { return Ok(()) };
        let image = &config.instance.image;
        let reason = match self.transfers.registry.is_foreign_tag(project, image).await {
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

    /// Keeps the progress of the transfer of `image` in the message of the instance `id`.
    pub(super) async fn announce_progress(&self, id: &str, image: &str) -> Infallible {
        let mut progress = Progress::default();
        // The bytes of a transfer that began earlier must not count for the first rate.
        self.transfers.describe(image, &mut progress, PROGRESS_EVERY);
        let mut updates = Attempts::unlimited(PROGRESS_EVERY);
        loop {
            updates.again().await;
            let awaited = self.transfers.describe(image, &mut progress, PROGRESS_EVERY);
            self.handle.event(Event::StartWaits { id: id.to_owned(), awaited }).await;
        }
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
        self.fetch_while(image, &party, move |core: &Core| is_unknown || user_of(core, &name).is_some()).await?;
        self.add_tag(image, &party).await;
        Ok(())
    }

    /// Makes sure that a stored image has its tag. An earlier fetch may have ended without it.
    pub(super) async fn add_tag(&self, image: &str, party: &Party) {
        let engine = self.engine();
        let name = image.to_owned();
        let project = project_of(party).map(str::to_owned);
        if let Err(error) = host::blocking(move || engine.add_tag(&name, project.as_deref())).await {
            tracing::warn!("failed to tag {image}: {error}");
        }
    }

    async fn fetch_while(
        &self,
        image: &str,
        party: &Party,
        is_needed: impl Fn(&Core) -> bool + Clone + Send + Sync + 'static,
    ) -> Result<(), ImageError> {
        let engine = self.engine();
        let name = image.to_owned();
        if host::spawn_blocking(move || engine.has_image(&name)).await.unwrap_or(false) {
            return Ok(());
        }
        let mut abandoned = std::pin::pin!(async {
            let mut checks = Attempts::unlimited(CHECK_EVERY);
            while checks.again().await {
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
        let mut obtained = std::pin::pin!(base::request_slots::RequestSlots::of(party).until(&unwanted).hold(async {
            let refusals = reserve::refusals();
            let outcome = self.obtain(image, party, &unwanted).await;
            if outcome.is_ok() || !self.evict_images(refusals, party).await {
                return outcome;
            }
            let refusals = reserve::refusals();
            let outcome = self.obtain(image, party, &unwanted).await;
            if outcome.is_err() {
                // The data of a refused transfer counts for no project.
                self.evict_images(refusals, party).await;
            }
            outcome
        }));
        tokio::select! {
            outcome = &mut obtained => return outcome,
            () = &mut abandoned => unwanted.store(true, Ordering::Relaxed),
        }
        // The transfer has a thread, and counts towards the limit until that thread ends.
        obtained.await
    }

    /// Makes space if [`reserve::refusals`] has grown beyond `refusals`, and then returns true.
    /// It removes the unused images that their registries still have. An image that its registry
    /// has deleted may be the last copy, so only `party`, which needs the space, loses those.
    pub(super) async fn evict_images(&self, refusals: u64, party: &Party) -> bool {
        if reserve::refusals() == refusals {
            return false;
        }
        let evict = async {
            let engine = self.engine();
            let unused = host::blocking(move || engine.evictable_images()).await?;
            let answers = unused.into_iter().map(|(project, images)| self.confirmed(project, images, party));
            let confirmed: BTreeSet<String> = futures::future::join_all(answers).await.into_iter().flatten().collect();
            let engine = self.engine();
            host::blocking(move || engine.evict_images(&confirmed)).await
        };
        evict.await.inspect_err(|error| tracing::warn!("failed to remove unused images: {error}")).is_ok()
    }

    /// Returns those of a project's pinned `images` that their registries confirm in time.
    async fn confirmed(&self, project: String, images: BTreeSet<String>, party: &Party) -> Vec<String> {
        // In the random order of a hash set, images without an answer cannot hide others for good.
        let images: std::collections::HashSet<String> = images.into_iter().collect();
        let is_own = *party == Party::Project(project.clone());
        let questions: Vec<_> = images.into_iter().map(|image| self.confirm(&project, image, is_own)).collect();
        let mut answers = futures::stream::iter(questions).buffer_unordered(CONFIRMATIONS_MAX);
        let deadline = tokio::time::Instant::now() + CONFIRM_WITHIN;
        let mut confirmed: Vec<String> = Vec::new();
        while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.next()).await {
            confirmed.extend(answer);
        }
        confirmed
    }

    async fn confirm(&self, project: &str, image: String, may_be_last: bool) -> Option<String> {
        let availability = match self.transfers.registry.serves(&image).await {
            Some(availability) => availability,
            None => {
                let engine = self.engine();
                let name = image.clone();
                availability(&images::pin::look_up(Some(project), move || engine.resolve(&name)).await)
            }
        };
        (availability == Availability::Stored || (may_be_last && availability == Availability::Deleted))
            .then_some(image)
    }
}

/// Reads the answer of an outside registry.
fn availability(resolved: &Result<oci::Digest, HostError>) -> Availability {
    match resolved {
        Ok(_) => Availability::Stored,
        Err(HostError::Engine { cause }) => match cause.downcast_ref() {
            Some(PullError::Remote { source, .. }) if source.is_not_found() => Availability::Deleted,
            _ => Availability::Unknown,
        },
        Err(_) => Availability::Unknown,
    }
}
