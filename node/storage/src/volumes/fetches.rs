//! Fetches the images of replicas that are about to move to this node with their volumes. A fetch
//! can outlast a call between nodes, so the caller polls.

use base::tasks::{Admission, Task, Tasks};
use futures::future::BoxFuture;
use host::traits::Images;
use p2p::supervisor::Spawner;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of running fetches. Further ones wait.
const FETCHES_MAX: usize = 64;
/// Time for which one poll waits for the result.
const POLL_WITHIN: Duration = Duration::from_millis(500);
/// A result is dropped if nobody has polled for this long, so that a later drain tries again.
const RESULT_KEPT: Duration = Duration::from_secs(10);

/// The state of an image on the target of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ImageState {
    Present,
    Fetching,
    Failed(String),
}

/// A function that fetches an image unless this host has it.
pub type Fetcher = Arc<dyn Fn(String) -> BoxFuture<'static, ImageState> + Send + Sync>;

/// The running and recently finished fetches, by image.
#[derive(Clone)]
pub struct Fetches {
    images: Arc<dyn Images>,
    fetcher: Fetcher,
    fetches: Arc<Tasks<ImageState>>,
}

impl std::fmt::Debug for Fetches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fetches").finish_non_exhaustive()
    }
}

impl Fetches {
    /// Returns an empty set of fetches. `fetcher` gets each image that `images` lacks.
    pub fn new(images: Arc<dyn Images>, fetcher: Fetcher) -> Self {
        Self { images, fetcher, fetches: Arc::new(Tasks::new(FETCHES_MAX, RESULT_KEPT)) }
    }

    /// Returns the state of an image, and starts to fetch it if needed.
    pub(super) async fn poll(&self, tasks: &Spawner, image: String) -> ImageState {
        let images = Arc::clone(&self.images);
        let name = image.clone();
        if host::spawn_blocking(move || images.has_image(&name)).await.unwrap_or(false) {
            return ImageState::Present;
        }
        // The image of an earlier fetch may have been removed since.
        self.fetches.forget(|_, state| *state == ImageState::Present);
        let mut task = Task::new(ImageState::Fetching, None);
        match self.fetches.add(&image, &task, |_| true) {
            Admission::Added => task.run(tasks, "image fetch", (self.fetcher)(image), |state, result| {
                *state = result.unwrap_or_else(|| ImageState::Failed("the fetch was aborted".to_owned()));
            }),
            Admission::Known(known) => task = known,
            Admission::Full => return ImageState::Fetching,
        }
        task.renew();
        task.poll(POLL_WITHIN).await
    }
}
