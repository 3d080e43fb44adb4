//! Handles requests to read, push and delete manifests.

use super::reply::{Reply, accepted, created, full, set, status, text, value};
use super::{DIGEST, Push, Registry, SUBJECT, TAG};
use crate::error::{Code, Refusal};
use crate::route::{self, Name};
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::{HeaderMap, StatusCode};
use hyper::body::Body;
use oci::descriptor::Descriptor;
use oci::digest::{Algorithm, Digest};
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest, media};

/// Maximum number of `?tag=` parameters in one manifest push.
const TAGS_A_PUSH_MAX: usize = 10;

impl Registry {
    pub(super) fn find(&self, repository: &str, name: &Name) -> Result<Descriptor, Refusal> {
        let found = match name {
            Name::Tag(tag) => self.storage.tag(repository, tag)?,
            Name::Digest(digest) => self.storage.manifest(repository, digest)?,
        };
        found.ok_or_else(|| {
            if self.storage.exists(repository) {
                Refusal::new(Code::ManifestUnknown, "no such manifest in this repository")
            } else {
                Refusal::new(Code::NameUnknown, "no such repository")
            }
        })
    }

    pub(super) fn manifest(&self, repository: &str, name: &Name, headers: &HeaderMap) -> Reply {
        let descriptor = self.find(repository, name)?;
        let raw = image::source::read(&*self.storage.blobs, &descriptor.digest, MANIFEST_BYTES_MAX)?
            .ok_or_else(|| Refusal::new(Code::ManifestUnknown, "no such manifest in this repository"))?;
        let etag = format!("\"{}\"", descriptor.digest);
        let unchanged = text(headers, &IF_NONE_MATCH).is_some_and(|all| all.split(',').any(|one| one.trim() == etag));
        let mut answer = status(if unchanged { StatusCode::NOT_MODIFIED } else { StatusCode::OK });
        let own = answer.headers_mut();
        set(own, DIGEST, &descriptor.digest.to_string());
        set(own, ETAG, &etag);
        set(own, CONTENT_TYPE, &descriptor.media_type);
        set(own, CONTENT_LENGTH, &raw.len().to_string());
        if !unchanged {
            *answer.body_mut() = full(raw.into());
        }
        Ok(answer)
    }

    pub(super) async fn put_manifest<B>(
        &self,
        repository: &str,
        name: Name,
        headers: &HeaderMap,
        query: &[(String, String)],
        body: B,
    ) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let raw = self.bounded(body, headers).await?;
        // Take the hash algorithm from the digest in the path or in `?digest=`. Default to sha256.
        let (expected, mut tags) = match name {
            Name::Digest(digest) => (Some(digest), Vec::new()),
            Name::Tag(tag) => (value(query, "digest").map(route::digest).transpose()?, vec![tag]),
        };
        for (count, tag) in query.iter().filter(|(name, _)| name == "tag").enumerate() {
            if count == TAGS_A_PUSH_MAX {
                let message = format!("a push takes at most {TAGS_A_PUSH_MAX} tag parameters: send several requests");
                return Err(Refusal::new(Code::Unsupported, message).status(StatusCode::URI_TOO_LONG));
            }
            tags.push(route::tag(&tag.1)?);
        }
        let algorithm = expected.map_or(Algorithm::Sha256, |digest| digest.algorithm());
        let declared =
            text(headers, &CONTENT_TYPE).map(|text| text.split(';').next().unwrap_or(text).trim().to_owned());
        let manifest = Manifest::parse_with(raw, declared.as_deref(), algorithm)
            .map_err(|error| Refusal::new(Code::ManifestInvalid, error.to_string()))?;
        if let Some(expected) = expected.filter(|expected| expected != manifest.digest()) {
            let message = format!("the manifest's digest is {}, not {expected}", manifest.digest());
            return Err(Refusal::new(Code::DigestInvalid, message));
        }
        let subject = manifest.subject().map(|subject| subject.digest);
        let descriptor = self.off(|| self.store_manifest(repository, &manifest, subject.as_ref(), &tags)).await?;
        let mut answer = created(&format!("/v2/{repository}/manifests/{}", descriptor.digest), &descriptor.digest);
        if let Some(subject) = subject {
            set(answer.headers_mut(), SUBJECT, &subject.to_string());
        }
        for tag in &tags {
            if let Ok(value) = tag.parse() {
                answer.headers_mut().append(TAG, value);
            }
        }
        if let Some(pushes) = &self.pushes {
            let _ = pushes.try_send(Push { repository: repository.to_owned(), tags, digest: descriptor.digest });
        }
        Ok(answer)
    }

    /// Stores a pushed manifest and its tags, after checking that the repository has the blobs and
    /// manifests it refers to.
    pub(super) fn store_manifest(
        &self,
        repository: &str,
        manifest: &Manifest,
        subject: Option<&Digest>,
        tags: &[String],
    ) -> Result<Descriptor, Refusal> {
        self.check_children(repository, manifest)?;
        let mut descriptor = manifest.descriptor();
        descriptor.platform = None;
        descriptor.artifact_type = manifest.artifact_type().map(str::to_owned);
        descriptor.annotations = manifest.annotations().clone();
        let stays =
            self.storage.put_tagged(repository, &descriptor, manifest.raw(), subject, tags, !self.fixed_tags)?;
        match stays {
            None => Ok(descriptor),
            Some(tag) => {
                let message = format!("tag {tag} points to another manifest, and tags in this registry are immutable");
                Err(Refusal::new(Code::Denied, message).status(StatusCode::CONFLICT))
            }
        }
    }

    /// Checks that the repository has every blob and manifest that `manifest` refers to. The OCI
    /// `subject` field is exempt, because a signature may be pushed before the image it signs.
    fn check_children(&self, repository: &str, manifest: &Manifest) -> Result<(), Refusal> {
        for child in manifest.children() {
            // Layers with external URLs do not have to be uploaded.
            if media::is_foreign_layer(&child.media_type) || (!child.urls.is_empty() && manifest.image().is_some()) {
                continue;
            }
            let there = if manifest.index().is_some() {
                self.storage.manifest(repository, &child.digest)?.is_some()
                    || self.storage.renew_blob(repository, &child.digest)?.is_some()
            } else {
                match self.storage.renew_blob(repository, &child.digest)? {
                    Some(size) if size != child.size => {
                        let message = format!("{} has {size} bytes, the manifest says {}", child.digest, child.size);
                        return Err(Refusal::new(Code::ManifestInvalid, message));
                    }
                    found => found.is_some(),
                }
            };
            if !there {
                let message = format!("{} is not in this repository: push it first", child.digest);
                return Err(Refusal::new(Code::ManifestBlobUnknown, message));
            }
        }
        Ok(())
    }

    pub(super) fn delete_manifest(&self, repository: &str, name: &Name) -> Reply {
        let descriptor = self.find(repository, name)?;
        match name {
            Name::Tag(tag) => {
                self.storage.delete_tag(repository, tag)?;
            }
            Name::Digest(digest) => {
                let raw = image::source::read(&*self.storage.blobs, digest, MANIFEST_BYTES_MAX)?.unwrap_or_default();
                let parsed = Manifest::parse_with(raw, Some(&descriptor.media_type), digest.algorithm()).ok();
                let subject = parsed.as_ref().and_then(|manifest| manifest.subject()).map(|subject| subject.digest);
                self.storage.delete_manifest(repository, digest, subject.as_ref())?;
            }
        }
        accepted()
    }
}
