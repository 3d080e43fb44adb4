//! Fetches the images of replicas that are about to move to this node with their volumes. A fetch
//! can outlast a call between nodes, so the caller polls.

use crate::host::traits::Images;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use p2p::supervisor::Spawner;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Maximum number of tracked fetches. Further ones wait.
const FETCHES_MAX: usize = 64;
/// Time for which one poll waits for the result.
const POLL_WITHIN: Duration = Duration::from_millis(500);
/// A result is dropped if nobody has polled for this long, so that a later drain tries again.
const RESULT_KEPT: Duration = Duration::from_secs(10);

/// The state of an image on the target of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ImageState {
    Present,
    Fetching,
    Failed(String),
}

/// A function that fetches an image unless this host has it.
type Fetcher = Arc<dyn Fn(String) -> BoxFuture<'static, ImageState> + Send + Sync>;

struct Fetch {
    result: Shared<oneshot::Receiver<ImageState>>,
    polled: Instant,
}

/// The running and recently finished fetches, by image.
#[derive(Clone)]
pub(crate) struct Fetches {
    images: Arc<dyn Images>,
    fetcher: Fetcher,
    fetches: Arc<Mutex<BTreeMap<String, Fetch>>>,
}

impl Fetches {
    pub(crate) fn new(images: Arc<dyn Images>, fetcher: Fetcher) -> Self {
        Self { images, fetcher, fetches: Arc::default() }
    }

    /// Returns the state of an image, and starts to fetch it if needed.
    pub(super) async fn poll(&self, tasks: &Spawner, image: String) -> ImageState {
        let images = Arc::clone(&self.images);
        let name = image.clone();
        if crate::spawn_blocking(move || images.has_image(&name)).await.unwrap_or(false) {
            return ImageState::Present;
        }
        let Some(result) = self.start(tasks, image) else { return ImageState::Fetching };
        match tokio::time::timeout(POLL_WITHIN, result).await {
            Ok(state) => state.unwrap_or_else(|_| ImageState::Failed("the fetch was aborted".to_owned())),
            Err(_) => ImageState::Fetching,
        }
    }

    fn start(&self, tasks: &Spawner, image: String) -> Option<Shared<oneshot::Receiver<ImageState>>> {
        let mut fetches = self.fetches.lock().expect("the lock is not poisoned");
        fetches.retain(|_, fetch| match fetch.result.clone().now_or_never() {
            None => true,
            Some(Ok(ImageState::Present)) => false,
            Some(_) => fetch.polled.elapsed() < RESULT_KEPT,
        });
        if fetches.len() >= FETCHES_MAX && !fetches.contains_key(&image) {
            return None;
        }
        let fetch = fetches.entry(image.clone()).or_insert_with(|| Fetch {
            result: tasks.run("image fetch", (self.fetcher)(image)).shared(),
            polled: Instant::now(),
        });
        fetch.polled = Instant::now();
        Some(fetch.result.clone())
    }
}
