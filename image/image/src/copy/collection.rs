//! A set of tags: a repository, an OCI layout, or a directory with one subdirectory per tag.

use super::source::{place_error, read_small, unreadable};
use super::{CopyError, CopyOptions, Place};
use crate::remote::client::{Repository, TagState, TagWrite, fallback_tag};
use crate::store::{Layout, Store};
use oci::manifest::{Manifest, media};
use oci::{Descriptor, Digest, Reference};
use std::path::{Path, PathBuf};

/// The source or destination of a mirror run, or of the artifacts that refer to an image.
pub(crate) enum Collection {
    Registry(Reference, Box<Repository>),
    Layout(PathBuf),
    Folders(PathBuf),
}

impl Collection {
    /// Opens the collection at `place`. Returns `None` for an archive and for the store.
    pub(crate) fn open(
        store: &Store,
        place: &Place,
        options: &CopyOptions,
        write: bool,
    ) -> Result<Option<Self>, CopyError> {
        let reference = match place {
            Place::Registry(reference) => reference.without_digest(),
            Place::Layout(path, _) => return Ok(Some(Self::Layout(path.clone()))),
            Place::Dir(path) => return Ok(Some(Self::Folders(path.clone()))),
            Place::OciArchive(..) | Place::DockerArchive(..) | Place::Store(_) => return Ok(None),
        };
        let repository = match write {
            true => options.to.writer(&reference),
            false => options.from.settings().reader(&reference, Some(store.path())),
        };
        let repository = repository.map_err(failed("open", &reference))?;
        Ok(Some(Self::Registry(reference, Box::new(repository))))
    }

    /// Returns the name for messages.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Registry(reference, _) => reference.name(),
            Self::Layout(path) | Self::Folders(path) => path.display().to_string(),
        }
    }

    pub(crate) async fn tags(&self) -> Result<Vec<String>, CopyError> {
        match self {
            Self::Registry(reference, repository) => {
                repository.tags().await.map_err(failed("list the tags of", reference))
            }
            Self::Layout(path) => Ok(names(path)?.into_iter().map(|(name, _)| name).collect()),
            Self::Folders(path) => {
                let failed = |source| CopyError::File { step: "list", path: path.clone(), source };
                let mut tags: Vec<String> = Vec::new();
                for entry in std::fs::read_dir(path).map_err(failed)? {
                    let entry = entry.map_err(failed)?;
                    let file = entry.path().join(MANIFEST);
                    // Other names are no images, and `lost+found` is closed to most users.
                    let is_tag = entry.file_name().to_str().is_some_and(oci::reference::is_tag);
                    match std::fs::metadata(&file) {
                        Ok(_) => tags.extend(entry.file_name().into_string().ok()),
                        Err(error) if !is_tag || kernel::file::is_missing(&error) => {}
                        Err(source) => return Err(CopyError::File { step: "read", path: file, source }),
                    }
                }
                tags.sort();
                Ok(tags)
            }
        }
    }

    /// Returns the digest of `tag`, or `None` if it is not known.
    pub(crate) async fn digest(&self, tag: &str) -> Result<Option<Digest>, CopyError> {
        match self {
            Self::Registry(reference, repository) => found(repository.resolve(tag).await, reference),
            Self::Layout(path) if !is_layout(path) => Ok(None),
            Self::Layout(path) => Ok(names(path)?.into_iter().find(|(name, _)| name == tag).map(|(_, digest)| digest)),
            Self::Folders(path) => {
                Ok(std::fs::read(path.join(tag).join(MANIFEST)).ok().map(|raw| Digest::sha256(&raw)))
            }
        }
    }

    /// Returns the digest of `tag`, with its times if a registry reports them.
    pub(crate) async fn state(&self, tag: &str) -> Result<TagState, CopyError> {
        let Self::Registry(reference, repository) = self else {
            return Ok(TagState { digest: self.digest(tag).await?, pushed: None, deleted: None });
        };
        Ok(found(repository.tag_state(tag).await, reference)?.unwrap_or_default())
    }

    /// Returns true if a registry still has the config of `image`, or the first of its platforms.
    pub(crate) async fn has_remains(&self, image: &Manifest) -> Result<bool, CopyError> {
        let Self::Registry(reference, repository) = self else { return Ok(false) };
        if let Some(image) = image.image() {
            return Ok(found(repository.blob_size(&image.config.digest).await, reference)?.flatten().is_some());
        }
        let Some(first) = image.children().next().map(|child| child.digest.to_string()) else { return Ok(false) };
        Ok(self.digest(&first).await?.is_some())
    }

    /// Returns the client, if this is a registry's repository.
    pub(crate) fn repository(&self) -> Option<&Repository> {
        match self {
            Self::Registry(_, repository) => Some(repository),
            Self::Layout(_) | Self::Folders(_) => None,
        }
    }

    /// Deletes a tag in a registry.
    pub(crate) async fn delete(&self, tag: &str, write: TagWrite) -> Result<(), CopyError> {
        let Self::Registry(reference, repository) = self else {
            return Err(place_error(tag, "tags are deleted only in registries"));
        };
        repository.delete_tag(tag, write).await.map_err(failed("delete a tag in", reference))
    }

    /// Returns the manifest of `tag`, or `None` if there is no such tag.
    pub(crate) async fn manifest(&self, tag: &str) -> Result<Option<Manifest>, CopyError> {
        match self {
            Self::Registry(reference, repository) => found(repository.manifest(tag).await, reference),
            Self::Layout(path) => Ok(manifests(path, |entry| entry.ref_name() == Some(tag))?.pop()),
            Self::Folders(path) => {
                let file = path.join(tag).join(MANIFEST);
                if !file.exists() {
                    return Ok(None);
                }
                let parsed = Manifest::parse(read_small(&file)?, None);
                parsed.map(Some).map_err(|error| place_error(&file.to_string_lossy(), &error.to_string()))
            }
        }
    }

    /// Lists the manifests whose subject is `subject`.
    pub(super) async fn referrers(&self, subject: &Digest) -> Result<Vec<Descriptor>, CopyError> {
        let untagged = match self {
            Self::Registry(reference, repository) => {
                return repository.referrers(subject).await.map_err(failed("list the referrers of", reference));
            }
            // oras lists each referrer in `index.json`.
            Self::Layout(path) => manifests(path, |entry| entry.ref_name().is_none() || entry.artifact_type.is_some())?,
            Self::Folders(_) => Vec::new(),
        };
        let index = self.manifest(&fallback_tag(subject)).await?;
        let mut all = index.as_ref().and_then(Manifest::index).map(|index| index.manifests.clone()).unwrap_or_default();
        let own = untagged.iter().filter(|manifest| manifest.subject().is_some_and(|own| own.digest == *subject));
        all.extend(own.map(Manifest::descriptor));
        Ok(all)
    }

    /// Removes the referrers whose manifests a registry lacks, and returns their digests.
    pub(super) async fn remove_stale(&self, referrers: &mut Vec<Descriptor>) -> Result<Vec<Digest>, CopyError> {
        let Self::Registry(reference, repository) = self else { return Ok(Vec::new()) };
        repository.remove_stale(referrers).await.map_err(failed("look up a referrer in", reference))
    }

    /// Returns the location of the image tagged `tag` in this repository, OCI layout or directory.
    pub(crate) fn place(&self, tag: &str) -> Result<Place, CopyError> {
        match self {
            Self::Registry(reference, _) => reference
                .with_tag(tag)
                .map(Place::Registry)
                .map_err(|error| CopyError::Place { place: reference.name(), reason: error.to_string() }),
            Self::Layout(path) => Ok(Place::Layout(path.clone(), Some(tag.to_owned()))),
            Self::Folders(path) => Ok(Place::Dir(path.join(tag))),
        }
    }
}

/// File name of the top-level manifest in the `dir:` format.
const MANIFEST: &str = "manifest.json";

/// Lists the image names in an OCI layout with their digests.
fn names(path: &Path) -> Result<Vec<(String, Digest)>, CopyError> {
    let read = |source| CopyError::Store { step: "read", place: path.display().to_string(), source: Box::new(source) };
    let index = Layout::open(path).and_then(|layout| layout.index()).map_err(read)?;
    Ok(index.manifests.iter().filter_map(|entry| Some((entry.ref_name()?.to_owned(), entry.digest))).collect())
}

/// Reads the manifests of a layout's selected entries. A layout that does not exist has none.
fn manifests(path: &Path, select: impl Fn(&Descriptor) -> bool) -> Result<Vec<Manifest>, CopyError> {
    if !is_layout(path) {
        return Ok(Vec::new());
    }
    let read = Layout::open(path).and_then(|layout| {
        let entries = layout.index()?.manifests.into_iter();
        let selected = entries.filter(|entry| media::is_document(&entry.media_type) && select(entry));
        selected
            .map(|entry| layout.read_manifest(&entry.digest, Some(&entry.media_type)))
            .collect::<Result<Vec<_>, _>>()
    });
    read.map_err(|source| unreadable(&path.to_string_lossy(), source))
}

pub(super) fn is_layout(path: &Path) -> bool {
    path.join("oci-layout").exists()
}

/// Turns the answer "not found" into `None`.
fn found<T>(answer: crate::remote::Result<T>, reference: &Reference) -> Result<Option<T>, CopyError> {
    match answer {
        Err(error) if error.is_not_found() => Ok(None),
        answer => answer.map(Some).map_err(failed("look up a tag in", reference)),
    }
}

fn failed(step: &'static str, reference: &Reference) -> impl FnOnce(crate::remote::Error) -> CopyError {
    move |source| CopyError::Remote { step, place: reference.name(), source: Box::new(source) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_unreadable_tag_fails_the_listing_of_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let collection = Collection::Folders(folder.path().to_owned());
        std::os::unix::fs::symlink("lost+found", folder.path().join("lost+found")).unwrap();
        assert!(collection.tags().await.unwrap().is_empty());
        std::os::unix::fs::symlink("v1", folder.path().join("v1")).unwrap();
        assert!(matches!(collection.tags().await, Err(CopyError::File { step: "read", .. })));
    }
}
