//! Fetches images from other hosts instead of a registry.
//!
//! The caller supplies the image's descriptor and a function that reads byte ranges of blobs from
//! another host. As in a [`pull`](crate::pull), only one process downloads each blob, interrupted
//! downloads are resumed, digests are verified, and the image is tagged last.

use crate::download::obtain;
use crate::platform;
use crate::progress::Silent;
use crate::proof::Claims;
use crate::pull::{DEPTH_MAX, PullError};
use crate::store::{Partial, Store, StoreError};
use futures::future::BoxFuture;
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::MANIFEST_BYTES_MAX;
use oci::platform::Platform;
use oci::reference::Reference;
use std::ops::Range;
use std::sync::Arc;

/// A function that reads a byte range of a blob from another host. It may return fewer bytes than
/// requested, but must return at least one.
pub type ReadPart<'a, E> = &'a (dyn Fn(Digest, Range<u64>) -> BoxFuture<'a, Result<Vec<u8>, E>> + Send + Sync);

/// An error from fetching one blob, either from the remote host or from the local store.
enum Failure<E> {
    Holder(E),
    Store(StoreError),
}

impl<E> From<StoreError> for Failure<E> {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

/// Fetches the image `target` for this host's platform and tags it as `reference`. After a failure,
/// the next attempt reuses the data already received.
///
/// # Errors
/// The error of `read`, or a [`PullError`].
pub async fn fetch<E: From<PullError>>(
    store: &Store,
    reference: &Reference,
    target: &Descriptor,
    read: ReadPart<'_, E>,
) -> Result<(), E> {
    fetch_with(store, reference, target, read, true).await
}

/// Like [`fetch`], but takes no blob from other repositories of the store unless `read` finds it.
///
/// # Errors
/// The error of `read`, or a [`PullError`].
pub async fn fetch_untrusted<E: From<PullError>>(
    store: &Store,
    reference: &Reference,
    target: &Descriptor,
    read: ReadPart<'_, E>,
) -> Result<(), E> {
    fetch_with(&store.downloading_apart(reference), reference, target, read, false).await
}

async fn fetch_with<E: From<PullError>>(
    store: &Store,
    reference: &Reference,
    target: &Descriptor,
    read: ReadPart<'_, E>,
    is_trusted: bool,
) -> Result<(), E> {
    let kept = |source| PullError::Store { reference: reference.to_string(), source };
    let failed = |failure| match failure {
        Failure::Holder(error) => error,
        Failure::Store(source) => kept(source).into(),
    };
    let unusable = |reason: String| PullError::Image { reference: reference.to_string(), reason };
    // Use a store handle with its own lease, which stops garbage collection from deleting the
    // fetched blobs before the image is tagged.
    let store = &store.leased();
    let platform = Platform::host();
    let mut next = target.clone();
    for _ in 0..DEPTH_MAX {
        if next.size > MANIFEST_BYTES_MAX {
            return Err(unusable(format!("its manifest {} has {} bytes", next.digest, next.size)).into());
        }
        fetch_blob(store, &next, read).await.map_err(failed)?;
        let manifest = store.manifest(&next.digest, Some(&next.media_type)).map_err(kept)?;
        if let Some(found) = manifest.image() {
            for blob in std::iter::once(&found.config).chain(&found.layers) {
                fetch_blob(store, blob, read).await.map_err(failed)?;
            }
            if !is_trusted {
                let claims = Claims::of(store, reference, target, &next.digest).map_err(kept)?;
                for blob in claims.blobs() {
                    read(blob.digest, 0..1).await?;
                }
                claims.check_layers(store).map_err(kept)?;
            }
            return Ok(store.tag_copy(reference, target).map_err(kept)?);
        }
        let Some(index) = manifest.index() else { break };
        let chosen = platform::select(index, &platform).ok_or_else(|| PullError::Platform {
            reference: reference.to_string(),
            platform: platform.to_string(),
            available: platform::available(index),
        })?;
        next = chosen.clone();
    }
    Err(unusable("its indexes are nested too deep".to_owned()).into())
}

/// Returns true if the stored image `target` gives a host of the platform `other` the same manifest
/// as this host. An untrusted pull has checked no other entry of an index.
pub fn is_same_for(store: &Store, target: &Descriptor, other: &Platform) -> bool {
    let manifest_for = |wanted: &Platform| {
        let mut next = target.clone();
        for _ in 0..DEPTH_MAX {
            let manifest = store.manifest(&next.digest, Some(&next.media_type)).ok()?;
            let Some(index) = manifest.index() else { return Some(next.digest) };
            next = platform::select(index, wanted)
                .filter(|child| oci::manifest::media::is_document(&child.media_type))?
                .clone();
        }
        None
    };
    manifest_for(other).is_some_and(|digest| manifest_for(&Platform::host()) == Some(digest))
}

/// Fetches one blob, unless the store has it. The caller must protect it from garbage collection.
///
/// # Errors
/// The error of `read`, or a [`PullError`].
pub async fn fetch_one<E: From<PullError>>(store: &Store, blob: &Descriptor, read: ReadPart<'_, E>) -> Result<(), E> {
    fetch_blob(&store.leased(), blob, read).await.map_err(|failure| match failure {
        Failure::Holder(error) => error,
        Failure::Store(source) => PullError::Store { reference: blob.digest.to_string(), source }.into(),
    })
}

async fn fetch_blob<E>(store: &Store, blob: &Descriptor, read: ReadPart<'_, E>) -> Result<(), Failure<E>> {
    let fill = async |partial: &Arc<Partial>, _| {
        while let Some(gap) = partial.missing().first().cloned() {
            let part = read(blob.digest, gap.clone()).await.map_err(Failure::Holder)?;
            partial.write_at(gap.start, &part)?;
        }
        Ok::<(), Failure<E>>(())
    };
    // Make only one attempt to download the blob. If its digest does not match, we cannot tell
    // which peer sent the bad data, so the caller falls back to the registry instead of retrying.
    obtain(store, blob, "other nodes", 1, &Silent, fill).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::{image, scratch};
    use std::os::unix::fs::FileExt as _;
    use std::sync::atomic::{AtomicU64, Ordering};

    #[derive(Debug)]
    enum Error {
        Gone,
        Pull(PullError),
    }

    impl From<PullError> for Error {
        fn from(error: PullError) -> Self {
            Self::Pull(error)
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_interrupted_fetch_continues_where_it_stopped() {
        let (_here, store) = scratch();
        let (_there, holder) = scratch();
        let target = image(&holder, b"shared");
        let reference: Reference = "localhost/a:1".parse().unwrap();
        let sent = AtomicU64::new(0);
        let limit = AtomicU64::new(100);
        let read = |digest: Digest, range: Range<u64>| -> BoxFuture<'_, Result<Vec<u8>, Error>> {
            let file = holder.open_blob(&digest).unwrap();
            let sent = &sent;
            let limit = &limit;
            Box::pin(async move {
                if sent.load(Ordering::SeqCst) >= limit.load(Ordering::SeqCst) {
                    return Err(Error::Gone);
                }
                let mut part = vec![0; usize::try_from((range.end - range.start).min(40)).unwrap()];
                file.read_exact_at(&mut part, range.start).unwrap();
                sent.fetch_add(part.len() as u64, Ordering::SeqCst);
                Ok(part)
            })
        };
        let failed = fetch(&store, &reference, &target, &read).await;
        assert!(matches!(failed, Err(Error::Gone)), "{failed:?}");
        assert!(store.image(&reference).unwrap().is_none(), "an image without all its blobs has no name");
        limit.store(u64::MAX, Ordering::SeqCst);
        fetch(&store, &reference, &target, &read).await.unwrap();
        assert_eq!(store.image(&reference).unwrap().unwrap().target.digest, target.digest);
        let manifest = holder.manifest(&target.digest, None).unwrap();
        let blobs = manifest.children().map(|blob| blob.size).sum::<u64>();
        assert_eq!(sent.load(Ordering::SeqCst), target.size + blobs, "no byte is fetched twice");
    }

    #[test]
    fn a_host_vouches_only_for_its_own_entry_of_an_index() {
        let (_here, store) = scratch();
        let other = Platform::new("linux", "mips64le", None);
        let own = Descriptor { platform: Some(Platform::base()), ..image(&store, b"own") };
        assert!(is_same_for(&store, &own, &other));
        let private = Descriptor { platform: Some(other.clone()), ..image(&store, b"private") };
        let index = serde_json::to_vec(&oci::manifest::ImageIndex::new(vec![own, private])).unwrap();
        let index = store.put(oci::manifest::media::OCI_INDEX, &index).unwrap();
        assert!(is_same_for(&store, &index, &Platform::base()));
        assert!(!is_same_for(&store, &index, &other));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn bytes_with_another_digest_are_refused() {
        let (_here, store) = scratch();
        let (_there, holder) = scratch();
        let target = image(&holder, b"shared");
        let read = |_: Digest, range: Range<u64>| -> BoxFuture<'_, Result<Vec<u8>, Error>> {
            Box::pin(async move { Ok(vec![0; usize::try_from(range.end - range.start).unwrap()]) })
        };
        let failed = fetch(&store, &"localhost/a:1".parse().unwrap(), &target, &read).await;
        let mismatch =
            |error: &PullError| matches!(error, PullError::Store { source: StoreError::Mismatch { .. }, .. });
        assert!(matches!(&failed, Err(Error::Pull(error)) if mismatch(error)), "{failed:?}");
    }
}
