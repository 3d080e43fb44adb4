//! Deletes tags, manifests, blobs and repositories, but nothing that an immutable tag needs.

use super::Registry;
use super::changes::{Origin, unavailable};
use super::reply::blob_unknown;
use crate::cluster::{Change, InUse};
use crate::contents::{Contents, Tag};
use crate::error::{Code, Refusal};
use crate::route::{self, Name};
use access::registry::EventKind;
use http::StatusCode;
use image::remote::client::TagWrite;
use oci::Digest;
use std::collections::HashSet;
use std::io;
use std::time::SystemTime;

/// The object of a deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deletion {
    /// A tag alone, or a manifest with its tags.
    Image(Name),
    Blob(Digest),
    /// The whole repository.
    Repository,
}

impl Deletion {
    /// Returns the first of `tags` that the deletion removes, or whose image it breaks.
    fn broken_tag<'a>(&self, contents: &Contents, tags: impl Iterator<Item = &'a Tag>) -> Option<&'a Tag> {
        let tags = Vec::from_iter(tags);
        let position = match self {
            Self::Image(Name::Tag(name)) => tags.iter().position(|tag| tag.name == *name),
            _ => self.broken_image(contents, tags.iter().map(|tag| tag.digest)),
        };
        position.map(|position| tags[position])
    }

    /// Returns the position of the first image that needs something that the deletion removes.
    fn broken_image(&self, contents: &Contents, mut images: impl Iterator<Item = Digest>) -> Option<usize> {
        match self {
            Self::Image(Name::Tag(_)) => None,
            Self::Image(Name::Digest(digest)) | Self::Blob(digest) => contents.first_needing(images, digest),
            Self::Repository => images.next().map(|_| 0),
        }
    }

    fn breaks_used(&self, repository: &str, contents: &Contents, in_use: &InUse) -> bool {
        let tags = contents.tags.iter().filter(|tag| in_use.tags.contains(&(repository.to_owned(), tag.name.clone())));
        let images = contents.manifests.keys().filter(|digest| in_use.has(repository, **digest));
        self.broken_tag(contents, tags).is_some() || self.broken_image(contents, images.copied()).is_some()
    }
}

pub(super) fn conflict(message: String) -> Refusal {
    Refusal::new(Code::Denied, message).status(StatusCode::CONFLICT)
}

impl Registry {
    /// Deletes from a repository in the name of `user`, whose rights the caller has checked.
    /// Without `force`, an image that is in use stays. An immutable one always does.
    pub async fn delete(&self, user: &str, repository: &str, deletion: &Deletion, force: bool) -> Result<(), Refusal> {
        self.delete_if(user, repository, deletion, force, TagWrite::default()).await
    }

    /// Like [`Self::delete`], but a tag must meet the condition of `write`.
    pub(super) async fn delete_if(
        &self,
        user: &str,
        repository: &str,
        deletion: &Deletion,
        force: bool,
        write: TagWrite,
    ) -> Result<(), Refusal> {
        route::name(repository)?;
        let lock = self.begin_change(repository).await?;
        let project = self.project_of(repository);
        let settings = project.as_ref().map(|project| &project.settings).filter(|own| !own.immutable_tags.is_empty());
        let in_use = if force { None } else { Some(self.in_use().await?) };
        // An image without one of its layers would fail every backup of the mesh.
        let keeps_images = project.is_some() && matches!(deletion, Deletion::Blob(_));
        let is_checked = settings.is_some() || in_use.is_some() || keeps_images;
        if is_checked {
            self.contents(repository).await?;
        }
        let delete = || {
            let _turn = self.storage.lock_repository(repository, false)?;
            if is_checked {
                let contents = self.reader.read(&self.storage, repository)?;
                let is_missing =
                    matches!(deletion, Deletion::Image(Name::Digest(digest)) if contents.missing.contains(digest));
                let needs_all =
                    !is_missing && !matches!(deletion, Deletion::Image(Name::Tag(_)) | Deletion::Repository);
                let contents = if needs_all { self.whole_contents(repository)? } else { contents };
                let immutable =
                    contents.tags.iter().filter(|tag| settings.is_some_and(|own| own.is_immutable(&tag.name)));
                if let Some(tag) = deletion.broken_tag(&contents, immutable) {
                    return Err(conflict(format!("the tag {repository}:{} is immutable", tag.name)));
                }
                if keeps_images && deletion.broken_image(&contents, contents.manifests.keys().copied()).is_some() {
                    return Err(conflict(format!("an image of {repository} needs the blob; delete the image instead")));
                }
                if in_use.as_ref().is_some_and(|in_use| deletion.breaks_used(repository, &contents, in_use)) {
                    let cause = "a service or container uses the image, or can roll back to it";
                    return Err(conflict(format!("failed to delete from {repository}: {cause}; --force deletes it")));
                }
            }
            if let Deletion::Image(Name::Tag(tag)) = deletion {
                self.check_condition(repository, tag, write, None)?;
            }
            self.remove(repository, deletion)
        };
        let changes = self.off(delete).await?;
        let origin = Origin { user, repository, project: project.as_ref() };
        if let Deletion::Blob(digest) = deletion {
            self.emit(EventKind::Delete, origin, Vec::new(), Some(*digest));
        }
        lock.release_after(self.commit_deletions(origin, &changes)).await
    }

    /// Removes the blobs that were pushed before `end` to the repositories of the project `name`,
    /// and that no manifest needs. The project's removal does not count them as its objects.
    pub(super) async fn remove_orphans(&self, name: &str, end: SystemTime) -> Result<(), Refusal> {
        let is_own = |first: &str| access::rights::owns(name, first);
        let mut outcome = Ok(());
        for repository in self.off(|| Ok(self.storage.repositories_below(is_own)?)).await? {
            // Of two overlapping projects, the other one keeps the repository.
            if self.project_of(&repository).is_none_or(|project| project.name == name) {
                outcome = outcome.and(self.unlink_orphans(&repository, end).await);
            }
        }
        outcome
    }

    async fn unlink_orphans(&self, repository: &str, end: SystemTime) -> Result<(), Refusal> {
        if self.off(|| Ok(self.storage.blobs_before(repository, end)?)).await?.is_empty() {
            return Ok(());
        }
        self.refresh(repository).await?;
        self.contents(repository).await?;
        let unlink = || {
            let _turn = self.storage.lock_repository(repository, false)?;
            let contents = self.whole_contents(repository)?;
            let children = contents.manifests.values().flat_map(|manifest| &manifest.references.children);
            let needed: HashSet<&Digest> = children.map(|(digest, _)| digest).collect();
            for digest in self.storage.blobs_before(repository, end)?.iter().filter(|own| !needed.contains(own)) {
                self.storage.delete_blob(repository, digest)?;
            }
            Ok(())
        };
        self.off(unlink).await
    }

    pub(super) async fn in_use(&self) -> Result<InUse, Refusal> {
        let in_use = match &self.cluster {
            Some(cluster) => cluster.in_use().await,
            None => Err(io::Error::other("the registry knows no host or mesh")),
        };
        in_use.map_err(unavailable("list the images in use"))
    }

    /// Removes links without any check. The caller holds the repository's lock.
    fn remove(&self, repository: &str, deletion: &Deletion) -> Result<Vec<Change>, Refusal> {
        let blob_removed = |digest: Digest| Change::BlobRemoved { repository: repository.to_owned(), digest };
        match deletion {
            Deletion::Image(name) => {
                let descriptor = self.find(repository, name)?;
                match name {
                    Name::Tag(tag) => Ok(vec![self.remove_tag(repository, tag)?]),
                    Name::Digest(_) => {
                        let contents = self.reader.read(&self.storage, repository)?;
                        Ok(vec![self.remove_manifest(repository, &contents, descriptor.digest)?])
                    }
                }
            }
            Deletion::Blob(digest) if self.storage.delete_blob(repository, digest)? => Ok(vec![blob_removed(*digest)]),
            Deletion::Blob(_) => Err(blob_unknown()),
            Deletion::Repository if self.storage.is_empty(repository) => {
                Err(Refusal::new(Code::NameUnknown, "no such repository"))
            }
            Deletion::Repository => {
                let contents = self.reader.read(&self.storage, repository)?;
                let mut changes = Vec::new();
                for digest in contents.manifests.keys() {
                    changes.push(self.remove_manifest(repository, &contents, *digest)?);
                }
                for digest in self.storage.listed_blobs(repository)? {
                    self.storage.delete_blob(repository, &digest)?;
                    changes.push(blob_removed(digest));
                }
                Ok(changes)
            }
        }
    }

    pub(super) fn remove_tag(&self, repository: &str, tag: &str) -> Result<Change, Refusal> {
        self.storage.delete_tag(repository, &route::tag(tag)?)?;
        Ok(Change::TagRemoved { repository: repository.to_owned(), tag: tag.to_owned() })
    }

    pub(super) fn remove_manifest(&self, repository: &str, contents: &Contents, digest: Digest) -> io::Result<Change> {
        let subject = contents.manifests.get(&digest).and_then(|stored| stored.references.subject);
        let tags = contents.tags_of(&digest);
        self.storage.delete_tagged(repository, &digest, subject.as_ref(), || Ok(tags.clone()))?;
        Ok(Change::ManifestRemoved { repository: repository.to_owned(), digest, subject, tags })
    }
}
