//! Coordinates the copies of many images that run at the same time.
//!
//! They share a limit on transfers. A blob that several images need is sent once, and mounted into
//! the other repositories.

use super::source::Staging;
use crate::fetch::BLOBS_IN_FLIGHT_MAX;
use crate::store::{Store, StoreError};
use kernel::sync::locked;
use oci::{Descriptor, Digest, Reference};
use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};

/// Maximum number of small blobs in transfer. Their time goes into round trips, not into bytes.
const TRANSFERS_MAX: u32 = 48;
/// Size from which a blob counts against [`BLOBS_IN_FLIGHT_MAX`].
const LARGE_BYTES: u64 = 1 << 20;
/// The bandwidth that each transfer gets at least, in bytes per second, so that none times out.
const RATE_MIN: u64 = 64 << 10;
/// Maximum number of blobs whose repository is remembered. Later ones are sent again.
const HOLDERS_MAX: usize = 100_000;
/// Number of locks over which digests are spread.
const LOCKS: usize = 1024;

/// A fixed set of locks, of which each digest has one.
pub(super) struct Locks {
    locks: Vec<Mutex<()>>,
    hasher: RandomState,
}

impl Locks {
    fn new() -> Self {
        Self { locks: (0..LOCKS).map(|_| Mutex::new(())).collect(), hasher: RandomState::new() }
    }

    pub(super) async fn lock(&self, digest: &Digest) -> MutexGuard<'_, ()> {
        let at = self.hasher.hash_one(digest) % LOCKS as u64;
        self.locks[usize::try_from(at).unwrap_or_default()].lock().await
    }
}

/// The state that concurrent copies share.
pub(crate) struct Batch {
    /// Held while a blob is transferred.
    pub(super) blobs: Locks,
    /// Held while the artifacts of an image are merged. Take it before a lock of `blobs`.
    pub(super) subjects: Locks,
    transfers: Semaphore,
    /// The number of permits that every transfer takes at least.
    weight_min: u32,
    /// A repository that has the blob, by registry and digest.
    holders: std::sync::Mutex<HashMap<(String, Digest), String>>,
    transit: Option<Staging>,
}

impl Batch {
    /// Creates the state for copies that share `bandwidth` bytes per second.
    pub(crate) fn new(bandwidth: Option<u64>) -> Self {
        let count = u32::try_from(bandwidth.unwrap_or(u64::MAX) / RATE_MIN).unwrap_or(u32::MAX);
        Self {
            blobs: Locks::new(),
            subjects: Locks::new(),
            transfers: Semaphore::new(TRANSFERS_MAX as usize),
            weight_min: TRANSFERS_MAX.div_ceil(count.max(1)),
            holders: std::sync::Mutex::default(),
            transit: None,
        }
    }

    /// Makes blobs pass through a temporary store, which keeps each only until it is sent. A whole
    /// registry may not fit on this host's disk.
    pub(crate) fn in_transit(mut self, store: &Store) -> Result<Self, StoreError> {
        self.transit = Some(Staging::new(store)?);
        Ok(self)
    }

    /// Returns the store for downloads.
    pub(super) fn store<'a>(&'a self, own: &'a Store) -> &'a Store {
        self.transit.as_ref().map_or(own, |transit| &transit.store)
    }

    /// Removes a download from the temporary store. The caller holds the blob's lock.
    pub(super) fn discard(&self, blob: &Descriptor) {
        if let Some(transit) = &self.transit {
            let _ = std::fs::remove_file(transit.store.layout().blob_path(&blob.digest));
        }
    }

    /// Waits until the blob may be transferred.
    pub(super) async fn permit(&self, blob: &Descriptor) -> SemaphorePermit<'_> {
        let large = TRANSFERS_MAX / u32::try_from(BLOBS_IN_FLIGHT_MAX).unwrap_or(1);
        let weight = if blob.size < LARGE_BYTES { 1 } else { large };
        self.transfers.acquire_many(weight.max(self.weight_min)).await.expect("the semaphore is never closed")
    }

    /// Records that `repository` has the blob.
    pub(super) fn record(&self, repository: Option<&Reference>, blob: &Descriptor) {
        let mut holders = locked(&self.holders);
        if let Some(repository) = repository.filter(|_| holders.len() < HOLDERS_MAX) {
            let key = (repository.registry().to_owned(), blob.digest);
            holders.entry(key).or_insert_with(|| repository.repository().to_owned());
        }
    }

    /// Returns a repository in the registry of `near` that has the blob.
    pub(super) fn holder(&self, near: Option<&Reference>, blob: &Descriptor) -> Option<String> {
        locked(&self.holders).get(&(near?.registry().to_owned(), blob.digest)).cloned()
    }
}
