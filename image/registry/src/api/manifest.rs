//! Handles requests to read and push manifests.

use super::auth::Target;
use super::changes::Origin;
use super::conditions::tag_write;
use super::delete::conflict;
use super::quota::Quota;
use super::reply::{Reply, created, full, set, status, text, value};
use super::{DIGEST, Push, Registry, SUBJECT, TAG};
use crate::cluster::Change;
use crate::error::{Code, Refusal};
use crate::route::{self, Name};
use access::registry::EventKind;
use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_NONE_MATCH};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use hyper::body::Body;
use image::remote::client::TagWrite;
use oci::descriptor::Descriptor;
use oci::digest::{Algorithm, Digest};
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest, media};
use std::time::{Duration, UNIX_EPOCH};

/// Maximum number of `?tag=` parameters in one manifest push.
const TAGS_A_PUSH_MAX: usize = 10;
/// Maximum number of entries in a member's manifest. A push reads a file for each.
const CHILDREN_MAX: usize = 1_000;
/// Maximum size of the types and annotations of a member's manifest, which listings load.
const DESCRIPTION_BYTES_MAX: usize = 64 << 10;
/// A manifest with more JSON entries is large once it is parsed, however short it is.
const SMALL_WEIGHT_MAX: usize = 1_024;
/// The memory of an annotation besides its texts.
const ANNOTATION_BYTES: usize = 128;
/// Maximum length of a media type (RFC 6838). Each tag repeats it.
const TYPE_BYTES_MAX: usize = 255;
/// Maximum size of a project's manifests and tags. Listings and the quota load all of them.
const PROJECT_BYTES_MAX: u64 = 128 << 20;
/// The cost of a tag, and that of a manifest besides its content.
const ENTRY_BYTES: u64 = 2 << 10;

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

    pub(super) async fn manifest(&self, repository: &str, name: &Name, headers: &HeaderMap) -> Reply {
        let descriptor = match self.find(repository, name) {
            Err(refusal) if refusal.status == StatusCode::NOT_FOUND => {
                self.refresh(repository).await?;
                self.find(repository, name)?
            }
            found => found?,
        };
        self.fetch(repository, &descriptor.digest).await?;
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
        target: &Target<'_>,
        name: &Name,
        parts: &Parts,
        query: &[(String, String)],
        body: B,
    ) -> Reply
    where
        B: Body<Data = Bytes> + Unpin,
        B::Error: std::fmt::Display,
    {
        let repository = target.repository;
        let headers = &parts.headers;
        let length = text(headers, &CONTENT_LENGTH).and_then(|text| text.parse::<u64>().ok());
        let party = crate::party::current();
        let memory = self.admission.document(&party, length).await;
        let raw = self.bounded(body, headers, MANIFEST_BYTES_MAX).await?;
        let _memory = match memory {
            None if oci::manifest::weight(&raw) > SMALL_WEIGHT_MAX => self.admission.document(&party, None).await,
            memory => memory,
        };
        // A slow body can take hours, so the rights and the project's settings may have changed.
        let mut visitor = self.stranger(parts);
        self.identify(parts, &mut visitor).await?;
        let target = &self.authorize(&visitor, repository, true)?;
        // Take the hash algorithm from the digest in the path or in `?digest=`. Default to sha256.
        let (expected, mut tags) = match name {
            Name::Digest(digest) => (Some(*digest), Vec::new()),
            Name::Tag(tag) => (value(query, "digest").map(route::digest).transpose()?, vec![tag.clone()]),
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
        let write = if tags.is_empty() { TagWrite::default() } else { tag_write(headers)? };
        let descriptor = self.accept_manifest(target, &manifest, &tags, write).await?;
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

    /// Checks, stores, replicates and reports a pushed manifest.
    async fn accept_manifest(
        &self,
        target: &Target<'_>,
        manifest: &Manifest,
        tags: &[String],
        write: TagWrite,
    ) -> Result<Descriptor, Refusal> {
        let repository = target.repository;
        if !target.visitor.rights.is_operator() {
            check_size(manifest)?;
        }
        self.check_reserve(target, 0)?;
        let lock = self.begin_change(repository).await?;
        self.check_children(target, manifest).await?;
        if let Some(quota) = Quota::of(target) {
            // This fetches the manifests that other nodes have added to the project.
            self.usage(&quota.pusher.project).await?;
        }
        let write = self.after_last_push(repository, tags, write)?;
        let descriptor = self.off(|| self.store_manifest(target, manifest, tags, write)).await?;
        let change = Change::Manifest {
            repository: repository.to_owned(),
            descriptor: Box::new(descriptor.clone()),
            subject: manifest.subject().map(|subject| subject.digest),
            tags: tags.to_vec(),
            pushed: write.pushed.unwrap_or_else(kernel::time::now),
        };
        lock.release_after(self.commit(&change)).await?;
        let origin = Origin { user: &target.visitor.name(), repository, project: target.project.as_ref() };
        self.emit(EventKind::Push, origin, tags.to_vec(), Some(descriptor.digest));
        Ok(descriptor)
    }

    /// Stores a manifest and its tags, if it fits into the quota and moves no immutable tag.
    fn store_manifest(
        &self,
        target: &Target<'_>,
        manifest: &Manifest,
        tags: &[String],
        write: TagWrite,
    ) -> Result<Descriptor, Refusal> {
        let repository = target.repository;
        self.admit_repository(target)?;
        let mut descriptor = manifest.descriptor();
        descriptor.platform = None;
        descriptor.artifact_type = manifest.artifact_type().map(str::to_owned);
        descriptor.annotations = manifest.annotations().clone();
        if let Some(project) = target.project.as_ref().filter(|_| !target.visitor.rights.is_operator()) {
            self.check_share(&project.name, repository, &descriptor, tags)?;
        }
        let parts: Vec<_> = manifest.children().chain([&descriptor]).map(|part| (part.digest, part.size)).collect();
        let quota = Quota::of(target);
        let _quota = quota.as_ref().map(|quota| self.admit_manifest(quota, &parts)).transpose()?;
        let is_immutable = |tag: &&String| {
            self.fixed_tags || target.project.as_ref().is_some_and(|own| own.settings.is_immutable(tag))
        };
        let immutable: Vec<&String> = tags.iter().filter(is_immutable).collect();
        let _turn = self.storage.lock_repository(repository, immutable.is_empty() && write.replaces.is_none())?;
        tags.iter().try_for_each(|tag| self.check_condition(repository, tag, write, Some(descriptor.digest)))?;
        for tag in immutable {
            if self.storage.tag(repository, tag)?.is_some_and(|old| old.digest != descriptor.digest) {
                return Err(conflict(format!("tag {tag} points to another manifest, and is immutable")));
            }
        }
        // A deletion may have come between the check of the children and the lock.
        for child in needed(target, manifest) {
            if !self.storage.lists_blob(repository, &child.digest)
                && self.storage.manifest(repository, &child.digest)?.is_none()
            {
                return Err(missing(&child.digest));
            }
        }
        let subject = manifest.subject().map(|subject| &subject.digest);
        let is_platform = tags.is_empty()
            && subject.is_none()
            && manifest.image().is_some()
            && matches!(self.storage.manifest(repository, &descriptor.digest), Ok(None));
        // Undoing the tag of a failed push would record a deletion, which mirrors repeat.
        let written: &[String] = if self.cluster.as_ref().is_some_and(|own| own.writes_tags()) { &[] } else { tags };
        self.storage.put_tagged(repository, &descriptor, manifest.raw(), subject, written, true)?;
        if let Some(pushed) = write.pushed {
            self.storage.date_tags(
                repository,
                &descriptor.digest,
                written,
                UNIX_EPOCH + Duration::from_nanos(pushed),
            )?;
        }
        if let Some(quota) = quota {
            let mut claimed: Vec<Digest> = parts.iter().map(|(digest, _)| *digest).collect();
            let is_awaited =
                |child: &&Descriptor| manifest.index().is_some() && self.ledger.is_reserved(repository, &child.digest);
            for platform in manifest.children().filter(is_awaited) {
                if let Ok(Some(listed)) = self.storage.manifest(repository, &platform.digest)
                    && let Ok(Some(references)) = self.reader.references(&self.storage, &listed)
                {
                    claimed.extend(references.children.iter().map(|(digest, _)| *digest));
                }
            }
            if !(is_platform && self.ledger.add_platform(&quota.pusher, descriptor.digest, &claimed)) {
                self.ledger.finish(&quota.pusher, &claimed);
            }
        }
        Ok(descriptor)
    }

    /// Fails if a push adds to the manifests and tags of a project beyond their limit.
    fn check_share(&self, project: &str, repository: &str, new: &Descriptor, tags: &[String]) -> Result<(), Refusal> {
        let mut bytes = if self.storage.manifest(repository, &new.digest)?.is_none() { cost(new) } else { 0 };
        for tag in tags {
            bytes += ENTRY_BYTES * u64::from(self.storage.tag(repository, tag)?.is_none());
        }
        if bytes == 0 {
            return Ok(());
        }
        for name in self.repositories_of(project)? {
            bytes += ENTRY_BYTES * self.storage.tags(&name)?.len() as u64;
            for stored in self.storage.manifests(&name)? {
                bytes += cost(&stored?.0);
            }
        }
        if bytes > PROJECT_BYTES_MAX {
            let message = format!("project {project} has too many manifests and tags: delete some, or set a retention");
            return Err(Refusal::new(Code::Denied, message));
        }
        Ok(())
    }

    /// Checks that the repository has every blob and manifest that `manifest` refers to. The OCI
    /// `subject` field is exempt, because a signature may be pushed before the image it signs.
    async fn check_children(&self, target: &Target<'_>, manifest: &Manifest) -> Result<(), Refusal> {
        for child in needed(target, manifest) {
            // The look-ups below need not wait, so a long list would hold the thread.
            tokio::task::yield_now().await;
            let listed = match manifest.index() {
                Some(_) => self.storage.manifest(target.repository, &child.digest)?,
                None => None,
            };
            let size = match listed {
                Some(listed) => listed.size,
                None => self
                    .blob_size(target.repository, &child.digest, true)
                    .await?
                    .ok_or_else(|| missing(&child.digest))?,
            };
            if size != child.size {
                let message = format!("{} has {size} bytes, the manifest says {}", child.digest, child.size);
                return Err(Refusal::new(Code::ManifestInvalid, message));
            }
        }
        Ok(())
    }
}

/// Returns the children that the repository must have. Only an operator may leave out layers with
/// external URLs: such a layer could name the digest of another project's blob, which a host that
/// runs the image would take from its store.
fn needed<'a>(target: &Target<'_>, manifest: &'a Manifest) -> Vec<&'a Descriptor> {
    let is_external = |child: &Descriptor| {
        media::is_foreign_layer(&child.media_type) || (!child.urls.is_empty() && manifest.image().is_some())
    };
    manifest.children().filter(|child| !(target.visitor.rights.is_operator() && is_external(child))).collect()
}

fn missing(digest: &Digest) -> Refusal {
    Refusal::new(Code::ManifestBlobUnknown, format!("{digest} is not in this repository: push it first"))
}

fn cost(manifest: &Descriptor) -> u64 {
    ENTRY_BYTES + manifest.size + (manifest.annotations.len() * ANNOTATION_BYTES) as u64
}

fn check_size(manifest: &Manifest) -> Result<(), Refusal> {
    if manifest.media_type().len().max(manifest.artifact_type().map_or(0, str::len)) > TYPE_BYTES_MAX {
        return Err(Refusal::new(Code::ManifestInvalid, format!("a media type can have {TYPE_BYTES_MAX} bytes")));
    }
    let annotations = manifest.annotations().iter().map(|(key, value)| ANNOTATION_BYTES + key.len() + value.len());
    let bytes = annotations.sum::<usize>() + manifest.media_type().len() + manifest.artifact_type().map_or(0, str::len);
    if manifest.children().count() > CHILDREN_MAX || bytes > DESCRIPTION_BYTES_MAX {
        let kibibytes = DESCRIPTION_BYTES_MAX >> 10;
        let message =
            format!("a manifest can have {CHILDREN_MAX} entries and {kibibytes} KiB of annotations: use fewer");
        return Err(Refusal::new(Code::ManifestInvalid, message));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_annotations_of_a_manifest_are_bounded() {
        for (bytes, fits) in [(60_000, true), (DESCRIPTION_BYTES_MAX, false)] {
            let index =
                serde_json::json!({"schemaVersion": 2, "manifests": [], "annotations": {"a": "a".repeat(bytes)}});
            let manifest =
                Manifest::parse_with(index.to_string().into_bytes(), Some(media::OCI_INDEX), Algorithm::Sha256);
            assert_eq!(check_size(&manifest.unwrap()).is_ok(), fits);
        }
    }
}
