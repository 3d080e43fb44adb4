//! Handles the extension for deltas, which `docs/reference/deltas.md` describes.
//!
//! A delta's blob and all its bases must be in the repository of the request. Its size would
//! otherwise reveal the content of another project.

use super::Registry;
use super::auth::Target;
use super::blob::content;
use super::quota::Quota;
use super::reply::{Reply, blob_unknown, document, json, set, status, value};
use crate::contents::tag_subject;
use crate::error::{Code, Refusal};
use crate::upload::Upload;
use crate::{party, route};
use futures::FutureExt as _;
use http::header::CACHE_CONTROL;
use http::request::Parts;
use http::{Method, StatusCode};
use image::deltas::{self, BASES_MAX, Bases, Delta, Earlier, Header, Layer, Scratch, Whole, Work};
use image::remote::client::deltas::{LITTLE_GAIN, NO_BASE, WHOLE};
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest, media};
use oci::{Descriptor, Digest};
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::fs::File;
use std::io::BufReader;
use std::time::Duration;

/// The time after which a request gets the status 202 while its work goes on. Proxies and clients
/// wait for 30 s or more.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of tags whose images are offered as bases.
const TAGS_MAX: usize = 4;
/// Maximum number of manifests and indexes that are read for that list.
const MANIFESTS_MAX: usize = 48;
/// Maximum number of layers of an offered image, as in docker.
const LAYERS_MAX: usize = 128;

impl Registry {
    /// Lists the layers of the newest images, first those of the tag in the query.
    pub(super) async fn bases(&self, repository: &str, query: &[(String, String)]) -> Reply {
        self.refresh(repository).await?;
        let mut tags = self.off(|| Ok(self.storage.dated_tags(repository)?)).await?;
        tags.retain(|(name, ..)| tag_subject(name).is_none());
        tags.sort_by_key(|(name, _, pushed)| Reverse((value(query, "tag") == Some(name), *pushed)));
        tags.dedup_by_key(|(_, descriptor, _)| descriptor.digest);
        let mut next = VecDeque::from_iter(tags.into_iter().take(TAGS_MAX).map(|(_, descriptor, _)| descriptor));
        let mut earlier = Vec::new();
        for _ in 0..MANIFESTS_MAX {
            let Some(descriptor) = next.pop_front() else { break };
            let Some(manifest) = self.listed_manifest(repository, &descriptor).await else { continue };
            if let Some(index) = manifest.index() {
                // BuildKit gives its attestations this platform.
                let is_image = |child: &&Descriptor| child.platform.as_ref().is_none_or(|it| it.os != "unknown");
                let children = index.manifests.iter().filter(|child| media::is_manifest(&child.media_type));
                children.filter(is_image).take(MANIFESTS_MAX).for_each(|child| next.push_front(child.clone()));
            } else if let Some(image) = manifest.image() {
                let layers = image.layers.iter().take(LAYERS_MAX).map(Layer::from).collect();
                earlier.push(Earlier { platform: descriptor.platform, layers });
            }
        }
        let mut answer = json(StatusCode::OK, document(&earlier));
        set(answer.headers_mut(), CACHE_CONTROL, "no-store");
        Ok(answer)
    }

    async fn listed_manifest(&self, repository: &str, descriptor: &Descriptor) -> Option<Manifest> {
        let Descriptor { digest, media_type, .. } = self.storage.manifest(repository, &descriptor.digest).ok()??;
        self.fetch(repository, &digest).await.ok()?;
        let parse = |raw| Manifest::parse_with(raw, Some(&media_type), digest.algorithm()).ok();
        let read = || Ok(image::source::read(&*self.storage.blobs, &digest, MANIFEST_BYTES_MAX)?.and_then(parse));
        self.off(read).await.ok()?
    }

    /// Answers with the delta from the bases in the query to the blob `digest`.
    pub(super) async fn delta(
        &self,
        repository: &str,
        digest: Digest,
        parts: &Parts,
        query: &[(String, String)],
    ) -> Reply {
        let bases = query.iter().filter(|(name, _)| name == "base").map(|(_, text)| route::digest(text));
        let mut bases = bases.collect::<Result<Vec<_>, _>>()?;
        bases.dedup();
        if bases.len() > BASES_MAX {
            return Err(Refusal::new(Code::DigestInvalid, format!("a delta can have {BASES_MAX} bases")));
        }
        let mut answer = match tokio::time::timeout(ANSWER_WITHIN, self.made(repository, digest, bases)).await {
            Err(_) => status(StatusCode::ACCEPTED),
            Ok(made) => match made? {
                Ok(Delta { file, digest, size }) => {
                    let is_head = parts.method == Method::HEAD;
                    content(&digest, size, &parts.headers, is_head, async { Ok(file) }).await?
                }
                Err(reason) => {
                    let mut answer = status(StatusCode::NO_CONTENT);
                    set(answer.headers_mut(), WHOLE, &code(&reason));
                    answer
                }
            },
        };
        set(answer.headers_mut(), CACHE_CONTROL, "no-store");
        Ok(answer)
    }

    async fn made(
        &self,
        repository: &str,
        digest: Digest,
        bases: Vec<Digest>,
    ) -> Result<Result<Delta, Whole>, Refusal> {
        let blob = self.open_listed(repository, &digest).await?.ok_or_else(blob_unknown)?;
        let bases = self.open_bases(repository, &bases).await?;
        Ok(self.deltas.make(self.scratch(), &party::current(), digest, blob, bases).await)
    }

    /// Rebuilds the blob `digest` from an uploaded delta, and returns its size. Returns `None` if
    /// the work goes on.
    pub(super) async fn rebuild(
        &self,
        target: &Target<'_>,
        upload: &mut Upload,
        digest: Digest,
    ) -> Result<Option<u64>, Refusal> {
        let rebuilt = async {
            let work = match &upload.rebuild {
                Some((begun, work)) if *begun == digest => work.clone(),
                _ => self.begin_rebuild(target, upload, digest).await?,
            };
            work.await.map_err(|reason| Refusal::new(Code::BlobUploadInvalid, code(&reason)))
        };
        tokio::time::timeout(ANSWER_WITHIN, rebuilt).await.ok().transpose()
    }

    async fn begin_rebuild(
        &self,
        target: &Target<'_>,
        upload: &mut Upload,
        digest: Digest,
    ) -> Result<Work<u64>, Refusal> {
        let invalid = |reason: String| Refusal::new(Code::BlobUploadInvalid, format!("the delta is invalid: {reason}"));
        let mut delta = BufReader::new(upload.read()?);
        let header = Header::read(&mut delta).map_err(|error| invalid(error.to_string()))?;
        let size = header.target.size;
        if header.target.digest != digest {
            return Err(invalid(format!("it describes {}", header.target.digest)));
        }
        if let Some(quota) = Quota::of(target) {
            self.admit_bytes(&quota, &upload.id, upload.offset().saturating_add(size))?;
        }
        self.check_reserve(target, size)?;
        let bases = self.open_bases(target.repository, &header.bases).await?;
        let permit = self.deltas.workers.acquire(&party::current()).await;
        let mut blob = upload.create_rebuilt()?;
        let work = self.scratch().timed(size).spawn(move |scratch| {
            let _permit = permit;
            // The client may never ask for the result.
            deltas::apply(scratch, &header, &mut delta, &bases, &mut blob).inspect_err(|_| drop(blob.set_len(0)))?;
            Ok(size)
        });
        Ok(upload.rebuild.insert((digest, work.shared())).1.clone())
    }

    /// Opens those of `digests` that the repository has.
    async fn open_bases(&self, repository: &str, digests: &[Digest]) -> Result<Bases, Refusal> {
        let mut bases = Vec::new();
        for digest in digests {
            bases.extend(self.open_listed(repository, digest).await?.map(|file| (*digest, file)));
        }
        Ok(bases)
    }

    async fn open_listed(&self, repository: &str, digest: &Digest) -> Result<Option<File>, Refusal> {
        if self.blob_size(repository, digest, false).await?.is_none() {
            return Ok(None);
        }
        self.fetch(repository, digest).await?;
        Ok(self.storage.blobs.open(digest)?)
    }

    fn scratch(&self) -> Scratch {
        Scratch::in_folder(self.storage.uploads())
    }
}

/// Returns the text of a reason for a client.
fn code(reason: &Whole) -> String {
    match reason {
        Whole::LittleGain => LITTLE_GAIN.to_owned(),
        Whole::Failed(cause) => text::words::one_line(cause, 200),
        Whole::NoBase | Whole::BaseGone | Whole::Needless | Whole::Unsupported { .. } => NO_BASE.to_owned(),
    }
}
