//! Pushes images from the store to a registry.
//!
//! Blobs are uploaded in parallel and resume after an interruption. Blobs that the registry already
//! has are skipped or mounted from another repository. Manifests are then sent, and the tag is set
//! last. They are sent unchanged unless layers are [compressed](crate::compress) first.

use crate::compress::{self, Choice};
use crate::delta_transfer::{DeltaTransfer, Holder};
use crate::fetch;
use crate::progress::{Event, Progress};
use crate::remote;
use crate::remote::client::{Begun, Repository, Resumable, TagWrite, as_referrer};
use crate::store::{Store, StoreError};
use futures::StreamExt as _;
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use oci::reference::Reference;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Maximum number of repositories to try for a cross-repository blob mount.
const MOUNTS_MAX: usize = 4;

/// Options for pushing an image, which needs only access to the registry.
pub type PushOptions = remote::Settings;

/// An error from pushing an image.
#[derive(Debug, thiserror::Error)]
pub enum PushError {
    /// A registry request failed or the registry configuration is invalid.
    #[error("failed to push {reference}")]
    Remote { reference: String, source: remote::Error },
    /// Reading the local store failed.
    #[error("failed to read the image to push to {reference}")]
    Store { reference: String, source: StoreError },
    /// A blob of the image is missing from the store.
    #[error("cannot push {reference}: {digest} is not in the store")]
    Incomplete {
        reference: String,
        /// Digest of the missing blob.
        digest: String,
    },
    /// The destination reference pins a digest other than the image's.
    #[error("cannot push {digest} as {reference}: the reference pins another digest")]
    Pinned {
        reference: String,
        /// The image's digest.
        digest: String,
    },
}

impl PushError {
    /// Returns advice on how to fix the error, if there is any.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Remote { source, .. } => source.hint(),
            Self::Incomplete { .. } => Some("pull it again with --all-platforms".to_owned()),
            Self::Store { .. } | Self::Pinned { .. } => None,
        }
    }
}

/// The result of a successful push.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pushed {
    /// Digest of the pushed manifest or index.
    pub digest: Digest,
    /// Size of the pushed manifest or index in bytes.
    pub size: u64,
}

/// Pushes the stored image `target` to `reference`.
///
/// If `target` is a multi-platform index but only one platform was pulled, that platform's image is
/// pushed in place of the index. Uncompressed layers are compressed with gzip.
pub async fn push(
    store: &Store,
    target: &Descriptor,
    reference: &Reference,
    options: &PushOptions,
    progress: &dyn Progress,
) -> Result<Pushed, PushError> {
    push_compressed(store, target, reference, Choice::default(), options, progress).await
}

/// Like [`push`], with a choice of compression. [`compress::image`] explains `choice`.
pub async fn push_compressed(
    store: &Store,
    target: &Descriptor,
    reference: &Reference,
    choice: Choice,
    options: &PushOptions,
    progress: &dyn Progress,
) -> Result<Pushed, PushError> {
    let store = &store.leased();
    let kept = |source| PushError::Store { reference: reference.to_string(), source };
    // Compressing would change the digest that the reference asks for.
    if choice.codec.is_none() && reference.digest() == Some(&target.digest) {
        return send(store, target, reference, options, progress).await;
    }
    let own = store.clone();
    let plain = target.clone();
    let compressed = tokio::task::spawn_blocking(move || compress::image(&own, &plain, choice)).await;
    let compressed = compressed.expect("compressing does not panic").map_err(kept)?;
    let pushed = send(store, &compressed, reference, options, progress).await?;
    store.note_pushed(reference, &target.digest, &compressed.digest).map_err(kept)?;
    Ok(pushed)
}

async fn send(
    store: &Store,
    target: &Descriptor,
    reference: &Reference,
    options: &PushOptions,
    progress: &dyn Progress,
) -> Result<Pushed, PushError> {
    let remote = |source| PushError::Remote { reference: reference.to_string(), source };
    let kept = |source| PushError::Store { reference: reference.to_string(), source };
    let repository = options.writer(reference).map_err(remote)?;
    let top = store.manifest(&target.digest, Some(&target.media_type)).map_err(kept)?;
    let manifests = gather(store, top, &mut HashSet::new()).map_err(kept)?;
    let digest = *manifests[0].digest();
    if reference.digest().is_some_and(|promised| *promised != digest) {
        return Err(PushError::Pinned { reference: reference.to_string(), digest: digest.to_string() });
    }
    let siblings = siblings(store, reference).map_err(kept)?;
    let blobs = fetch::blobs(&manifests);
    for (blob, content) in &blobs {
        progress.event(Event::Queued { digest: &blob.digest, content: *content, size: blob.size });
    }
    let mount_from = |blob: &Descriptor| siblings.get(&blob.digest).map_or(&[][..], Vec::as_slice);
    let deltas = DeltaTransfer::new(store, &manifests, reference, progress);
    let sends = blobs
        .iter()
        .map(|(blob, _)| send_blob(store, &repository, blob, mount_from(blob), &deltas, reference, progress));
    let mut running = futures::stream::iter(sends).buffer_unordered(fetch::BLOBS_IN_FLIGHT_MAX);
    while let Some(sent) = running.next().await {
        sent?;
    }
    // Push the manifests that an index lists before the index itself, because a registry rejects an
    // index with missing children. The top-level manifest is pushed last, under the tag.
    for manifest in manifests.iter().skip(1).rev() {
        send_manifest(&repository, &manifest.digest().to_string(), manifest, TagWrite::default())
            .await
            .map_err(remote)?;
    }
    let top = &manifests[0];
    let name = reference.tag().map_or_else(|| top.digest().to_string(), str::to_owned);
    send_manifest(&repository, &name, top, TagWrite::default()).await.map_err(remote)?;
    Ok(Pushed { digest: *top.digest(), size: top.raw().len() as u64 })
}

pub(crate) async fn send_manifest(
    repository: &Repository,
    name: &str,
    manifest: &Manifest,
    write: TagWrite,
) -> remote::Result<()> {
    let keeps_referrers = repository.push_manifest(name, manifest, write).await?;
    if let (Some(subject), false) = (manifest.subject(), keeps_referrers) {
        repository.add_fallback_referrer(&subject.digest, as_referrer(manifest)).await?;
    }
    Ok(())
}

async fn send_blob(
    store: &Store,
    repository: &Repository,
    blob: &Descriptor,
    mount_from: &[String],
    deltas: &DeltaTransfer<'_>,
    reference: &Reference,
    progress: &dyn Progress,
) -> Result<(), PushError> {
    let own = store.clone();
    let digest = blob.digest;
    let opened = tokio::task::spawn_blocking(move || own.transient_blob(&digest)).await;
    let file = match opened.expect("opening a blob does not panic") {
        Ok(Some(file)) => Arc::new(file),
        // Foreign layers are referenced by URL and need no upload.
        Ok(None) if media::is_foreign_layer(&blob.media_type) => {
            progress.event(Event::Exists { digest: &blob.digest });
            return Ok(());
        }
        Ok(None) => {
            let digest = blob.digest.to_string();
            return Err(PushError::Incomplete { reference: reference.to_string(), digest });
        }
        Err(source) => return Err(PushError::Store { reference: reference.to_string(), source }),
    };
    let kept = |source| PushError::Store { reference: reference.to_string(), source };
    let remote = |source| PushError::Remote { reference: reference.to_string(), source };
    let sent = |done| progress.event(Event::Moved { digest: &blob.digest, done, size: blob.size });
    let watch = Resumable::new(store, repository, &blob.digest, &sent).map_err(kept)?;
    match repository.begin_blob(blob, watch.begun().as_deref(), mount_from).await.map_err(remote)? {
        Begun::Ended(_) => progress.event(Event::Exists { digest: &blob.digest }),
        Begun::Open(session) => {
            if session.offset < blob.size / 2 && deltas.send(Holder::Store(store), repository, blob).await.is_ok() {
                repository.cancel(session.place).await;
            } else {
                repository.upload(blob, &file, session, &watch).await.map_err(remote)?;
            }
            progress.event(Event::Done { digest: &blob.digest });
        }
    }
    watch.finished();
    Ok(())
}

/// Returns the manifests to push: the top-level manifest `top`, followed by those it refers to. If
/// `top` is a multi-platform index but the store has only one of its images, returns only that
/// image's manifest.
fn gather(store: &Store, top: Manifest, seen: &mut HashSet<Digest>) -> Result<Vec<Manifest>, StoreError> {
    let Some(index) = top.index() else { return Ok(vec![top]) };
    let mut children = Vec::new();
    let mut missing = false;
    for child in &index.manifests {
        // Visit each manifest once, even if a malicious index lists it many times.
        if !seen.insert(child.digest) {
            continue;
        }
        if !store.has(&child.digest)? {
            missing = true;
        } else if media::is_document(&child.media_type) {
            children.push(store.manifest(&child.digest, Some(&child.media_type))?);
        }
    }
    if missing {
        let mut images: Vec<_> = children.into_iter().filter(|child| child.image().is_some()).collect();
        if images.len() == 1 {
            return Ok(vec![images.remove(0)]);
        }
        images.insert(0, top);
        return Ok(images);
    }
    let mut all = vec![top];
    for child in children {
        all.extend(gather(store, child, seen)?);
    }
    Ok(all)
}

/// Finds repositories in the destination registry from which layers could be mounted instead of
/// uploaded. Returns the candidates for each layer digest. A repository is a candidate if a local
/// image that contains the layer is tagged with its name.
fn siblings(store: &Store, reference: &Reference) -> Result<HashMap<Digest, Vec<String>>, StoreError> {
    let mut holders: HashMap<Digest, Vec<String>> = HashMap::new();
    for image in store.images()? {
        for name in image.names.iter().chain(&image.digests) {
            if name.registry() != reference.registry() || name.repository() == reference.repository() {
                continue;
            }
            for layer in &image.layers {
                let known = holders.entry(layer.digest).or_default();
                if known.len() < MOUNTS_MAX && !known.iter().any(|known| known == name.repository()) {
                    known.push(name.repository().to_owned());
                }
            }
        }
    }
    Ok(holders)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::{image, scratch};

    #[test]
    fn a_layer_is_mounted_from_a_repository_that_has_it() {
        let (_dir, store) = scratch();
        for (name, content) in
            [("r.io/other", "other"), ("r.io/base", "base"), ("r.io/app", "base"), ("else.io/base", "base")]
        {
            store.tag(&name.parse().unwrap(), &image(&store, content.as_bytes())).unwrap();
        }
        let app: Reference = "r.io/app".parse().unwrap();
        let layer = store.find("r.io/app").unwrap().layers[0].digest;
        assert_eq!(siblings(&store, &app).unwrap()[&layer], ["base"]);
    }
}
