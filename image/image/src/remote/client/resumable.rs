//! Saves the URL of an upload in the store, so that a later run can resume it.

use super::{Repository, Watch};
use crate::store::sending::Sending;
use crate::store::{Store, StoreError};
use kernel::sync::locked;
use oci::Digest;
use std::sync::Mutex;

/// A [`Watch`] that saves the URL, and passes the progress on.
pub(crate) struct Resumable<'a> {
    progress: &'a dyn Watch,
    /// `None` if another process sends the same bytes. This upload then cannot be resumed.
    sending: Mutex<Option<Sending>>,
}

impl<'a> Resumable<'a> {
    /// Prepares the upload of the bytes with `digest` to `repository`.
    pub(crate) fn new(
        store: &Store,
        repository: &Repository,
        digest: &Digest,
        progress: &'a dyn Watch,
    ) -> Result<Self, StoreError> {
        let sending = store.sending(&format!("{}/{}", repository.registry, repository.name), digest)?;
        Ok(Self { progress, sending: Mutex::new(sending) })
    }

    /// Returns the URL of an interrupted upload.
    pub(crate) fn begun(&self) -> Option<String> {
        locked(&self.sending).as_ref().and_then(Sending::place).map(str::to_owned)
    }

    /// Forgets the URL after a successful upload.
    pub(crate) fn finished(&self) {
        if let Some(sending) = locked(&self.sending).take() {
            sending.finished();
        }
    }
}

impl Watch for Resumable<'_> {
    fn sent(&self, done: u64) {
        self.progress.sent(done);
    }

    fn moves_to(&self, place: &str) {
        if let Some(sending) = &mut *locked(&self.sending) {
            // Ignore errors such as a full disk, because the upload itself does not depend on it.
            let _ = sending.moved(place);
        }
    }
}
