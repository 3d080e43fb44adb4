//! Hashes the layers of an image on background threads, beside the steps that follow them.

use crate::error::BuildError;
use crate::progress::Cancel;
use image::Store;
use image::store::StoreError;
use image::store::built::{Layer, Sealed};
use kernel::sync::locked;
use oci::Digest;
use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// The pause between checks for a cancellation while a layer is being hashed.
const CHECK_EVERY: Duration = Duration::from_millis(50);
/// The most layers that are hashed at once. More threads would wait for the disk.
const THREADS_MAX: usize = 4;

/// A queue of layers to hash, at most one for each node. Its threads are not joined, so that a
/// cancelled build need not wait for a large layer.
pub(super) struct Sealer {
    store: Store,
    epoch: Option<i64>,
    cancel: Cancel,
    shared: Arc<(Mutex<State>, Condvar)>,
    /// The layers that were started, by id, with the digest once it is known.
    layers: HashMap<Digest, Option<Sealed>>,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Layer>,
    hashed: HashMap<Digest, std::thread::Result<Result<Sealed, StoreError>>>,
    threads: usize,
}

impl Sealer {
    pub(super) fn new(store: &Store, epoch: Option<i64>, cancel: &Cancel) -> Self {
        Self { store: store.clone(), epoch, cancel: cancel.clone(), shared: Arc::default(), layers: HashMap::new() }
    }

    /// Queues a layer unless its digest is known.
    pub(super) fn start(&mut self, layer: &Layer) {
        if matches!(layer, Layer::Blob(_)) || self.layers.contains_key(&layer.id()) {
            return;
        }
        // An error here comes again from `seal`.
        let known = self.store.sealed(layer, self.epoch).ok().flatten();
        if known.is_none() {
            let mut state = locked(&self.shared.0);
            state.waiting.push_back(layer.clone());
            if state.threads < THREADS_MAX && self.spawn().is_ok() {
                state.threads += 1;
            }
        }
        self.layers.insert(layer.id(), known);
    }

    /// Returns the digest of a layer.
    pub(super) fn wait(&mut self, layer: &Layer) -> Result<Sealed, BuildError> {
        if let Layer::Blob(sealed) = layer {
            return Ok(Sealed::clone(sealed));
        }
        self.start(layer);
        if let Some(Some(sealed)) = self.layers.get(&layer.id()) {
            return Ok(sealed.clone());
        }
        let state = self.wait_until(|state| state.threads == 0 || state.hashed.contains_key(&layer.id()));
        let hashed = state.ok_or(BuildError::Cancelled)?.hashed.remove(&layer.id());
        let sealed = match hashed {
            Some(hashed) => hashed.unwrap_or_else(|panic| resume_unwind(panic)),
            None if self.cancel.is_cancelled() => return Err(BuildError::Cancelled),
            // No thread could be started.
            None => self.store.seal(layer, self.epoch),
        };
        let sealed = sealed.map_err(BuildError::failed("hash a layer"))?;
        self.layers.insert(layer.id(), Some(sealed.clone()));
        Ok(sealed)
    }

    /// Returns the state once it meets `condition`, or `None` after a cancellation.
    fn wait_until(&self, condition: impl Fn(&State) -> bool) -> Option<MutexGuard<'_, State>> {
        let mut state = locked(&self.shared.0);
        while !condition(&state) {
            if self.cancel.is_cancelled() {
                return None;
            }
            state = self.shared.1.wait_timeout(state, CHECK_EVERY).unwrap_or_else(PoisonError::into_inner).0;
        }
        Some(state)
    }

    /// Starts a thread that ends when the queue is empty.
    fn spawn(&self) -> std::io::Result<()> {
        let store = self.store.clone();
        let epoch = self.epoch;
        let cancel = self.cancel.clone();
        let shared = Arc::clone(&self.shared);
        let work = move || {
            let mut state = locked(&shared.0);
            while let Some(layer) = state.waiting.pop_front().filter(|_| !cancel.is_cancelled()) {
                drop(state);
                let sealed = catch_unwind(AssertUnwindSafe(|| store.seal(&layer, epoch)));
                state = locked(&shared.0);
                state.hashed.insert(layer.id(), sealed);
                shared.1.notify_all();
            }
            drop(store);
            state.threads -= 1;
            shared.1.notify_all();
        };
        std::thread::Builder::new().name("seal".into()).spawn(work).map(drop)
    }
}

impl Drop for Sealer {
    fn drop(&mut self) {
        // The threads share the build's lease. Wait until they have let go of it, unless the build
        // was stopped, so that an eviction right after the build can free the layers.
        drop(self.wait_until(|state| state.threads == 0));
    }
}
