//! Brings the blobs of a copy to its destination: by a mount, as a delta, or whole.

use super::batch::Batch;
use super::sink::Sink;
use super::source::Source;
use super::{Copied, CopyError};
use crate::delta_transfer::DeltaTransfer;
use crate::deltas::Whole;
use crate::fetch;
use crate::progress::{Event, Progress};
use futures::StreamExt as _;
use oci::Descriptor;
use oci::manifest::Manifest;

/// The size of a blob's delta, or the reason why it has none.
type Sent = Result<u64, Whole>;

impl Copied {
    fn add(&mut self, blob: &Descriptor, sent: Sent) {
        let bytes = *sent.as_ref().unwrap_or(&blob.size);
        self.blobs += u64::from(bytes > 0);
        self.bytes += bytes;
        self.saved += blob.size.saturating_sub(bytes);
        match sent {
            Ok(_) | Err(Whole::Needless) => {}
            Err(reason) if self.whole.is_some() && !matches!(reason, Whole::Failed(_)) => {}
            Err(reason) => self.whole = Some(format!("layer {} travels whole, because {reason}", blob.digest.short())),
        }
    }
}

/// The transfer of the blobs of one image.
pub(super) struct Blobs<'a> {
    pub(super) source: &'a Source,
    /// Present if the destination is a registry.
    pub(super) deltas: Option<DeltaTransfer<'a>>,
    pub(super) batch: &'a Batch,
    pub(super) progress: &'a dyn Progress,
}

impl Blobs<'_> {
    /// Counts what [`Self::transfer`] would send. Without a `sink`, every blob is missing.
    pub(super) async fn estimate(
        &self,
        sink: Option<&Sink>,
        manifests: &[Manifest],
        copied: &mut Copied,
    ) -> Result<(), CopyError> {
        for (blob, _) in fetch::blobs(manifests) {
            if let Some(sink) = sink
                && sink.has(blob).await?
            {
                continue;
            }
            let sent = match (&self.deltas, self.source.holder(), sink.and_then(Sink::registry)) {
                (Some(deltas), Some(from), Some((to, _))) => Box::pin(deltas.estimate(from, to, blob)).await,
                _ => Err(Whole::Needless),
            };
            copied.add(blob, sent);
        }
        Ok(())
    }

    /// Sends the blobs of `manifests` that `sink` lacks.
    pub(super) async fn transfer(
        &self,
        sink: &Sink,
        manifests: &[Manifest],
        copied: &mut Copied,
    ) -> Result<(), CopyError> {
        let blobs = fetch::blobs(manifests);
        for (blob, content) in &blobs {
            self.progress.event(Event::Queued { digest: &blob.digest, content: *content, size: blob.size });
        }
        let moves = blobs.iter().map(|(blob, _)| async move { (*blob, self.one(sink, blob).await) });
        let mut running = futures::stream::iter(moves).buffer_unordered(fetch::BLOBS_IN_FLIGHT_MAX);
        while let Some((blob, outcome)) = running.next().await {
            let digest = &blob.digest;
            match outcome? {
                Some(sent) => {
                    self.progress.event(Event::Done { digest });
                    copied.add(blob, sent);
                }
                None => self.progress.event(Event::Exists { digest }),
            }
        }
        Ok(())
    }

    /// Brings one blob to the destination. Returns `None` if that needed no transfer.
    async fn one(&self, sink: &Sink, blob: &Descriptor) -> Result<Option<Sent>, CopyError> {
        let Self { source, deltas, batch, progress } = self;
        let repository = sink.reference();
        if sink.has(blob).await? || sink.mount(blob, None).await {
            // A local destination shares its blobs between repositories.
            if repository.is_none() {
                source.may_reuse(blob).await?;
            }
            batch.record(repository, blob);
            return Ok(None);
        }
        let mut turn = batch.blobs.lock(&blob.digest).await;
        if let Some(holder) = batch.holder(repository, blob) {
            drop(turn);
            if repository.is_some_and(|own| own.repository() == holder)
                || (source.may_reuse(blob).await? && sink.mount(blob, Some(&holder)).await)
            {
                return Ok(None);
            }
            turn = batch.blobs.lock(&blob.digest).await;
        }
        // Another image may have brought the blob to a local destination in the meantime.
        if repository.is_none() && sink.has(blob).await? {
            source.may_reuse(blob).await?;
            return Ok(None);
        }
        let _permit = batch.permit(blob).await;
        let sent = match (deltas, source.holder(), sink.registry()) {
            (Some(deltas), Some(from), Some((to, _))) => deltas.send(from, to, blob).await,
            _ => Err(Whole::Needless),
        };
        if sent.is_err() {
            // The source lacks a foreign layer, which is hosted at an external URL.
            let Some(file) = source.blob(blob, *progress).await? else { return Ok(None) };
            batch.discard(blob);
            sink.put_blob(blob, file, *progress).await?;
        }
        batch.record(repository, blob);
        drop(turn);
        Ok(Some(sent))
    }
}
