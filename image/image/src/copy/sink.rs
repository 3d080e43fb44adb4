//! The destination of a copy. Blobs are verified before they become visible, and the image is
//! tagged last.

use super::source::{Staging, place_error};
use super::{CopyError, CopyOptions, Place};
use crate::archive::Format;
use crate::progress::{Event, Progress};
use crate::remote::client::{Repository, TagWrite};
use crate::store::{Layout, Store, StoreError};
use kernel::file::Draft;
use oci::descriptor::{ANNOTATION_REF_NAME, Descriptor};
use oci::digest::Digest;
use oci::digest::Hasher;
use oci::manifest::Manifest;
use oci::platform::Platform;
use oci::reference::Reference;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Size of the copy buffer.
const COPY_BYTES: usize = 1 << 20;

/// The opened destination of an image copy.
pub(super) struct Sink {
    kind: Kind,
    place: String,
    /// The repository being copied from, if it is in the same registry as the destination. The
    /// registry can then link its existing blobs into the destination repository (a
    /// cross-repository mount), so they need no upload.
    mount_from: Option<String>,
    /// The condition and the time with which a registry gets the tag.
    pub(super) write: TagWrite,
}

enum Kind {
    Registry { repository: Box<Repository>, reference: Reference },
    Layout { layout: Layout, name: Option<String> },
    Store { store: Store, name: Reference },
    Archive { staging: Staging, path: PathBuf, name: Name },
    Dir(PathBuf),
}

/// The archive format, with the image's name in that archive.
enum Name {
    /// A docker archive.
    Docker(Option<Reference>),
    /// An OCI archive, where the name can be any string.
    Label(Option<String>),
}

impl Sink {
    /// Opens `place`. For a registry, `opened` is a client to reuse.
    pub(super) async fn open(
        store: &Store,
        place: &Place,
        opened: Option<&Repository>,
        options: &CopyOptions,
    ) -> Result<Self, CopyError> {
        let (kind, text) = match place {
            Place::Registry(reference) => {
                let text = format!("docker://{reference}");
                let repository = opened.cloned().map_or_else(|| options.to.writer(reference), Ok);
                let repository = repository.map_err(|source| CopyError::Remote {
                    step: "write",
                    place: text.clone(),
                    source: Box::new(source),
                })?;
                (Kind::Registry { repository: Box::new(repository), reference: reference.clone() }, text)
            }
            Place::Layout(path, name) => {
                let text = format!("oci:{}", path.display());
                let layout = Layout::create(path).map_err(|source| unwritable(&text, source))?;
                (Kind::Layout { layout, name: name.clone() }, text)
            }
            Place::Store(name) => {
                let text = format!("store:{name}");
                let name = name
                    .parse()
                    .map_err(|error: oci::reference::ReferenceError| place_error(&text, &error.to_string()))?;
                (Kind::Store { store: store.clone(), name }, text)
            }
            Place::OciArchive(path, name) => {
                let text = format!("oci-archive:{}", path.display());
                let staging = Staging::new(store).map_err(|source| unwritable(&text, source))?;
                (Kind::Archive { staging, path: path.clone(), name: Name::Label(name.clone()) }, text)
            }
            Place::DockerArchive(path, name) => {
                let text = format!("docker-archive:{}", path.display());
                let staging = Staging::new(store).map_err(|source| unwritable(&text, source))?;
                (Kind::Archive { staging, path: path.clone(), name: Name::Docker(name.clone()) }, text)
            }
            Place::Dir(path) => {
                let text = format!("dir:{}", path.display());
                let fail = |source| CopyError::File { step: "create", path: path.clone(), source };
                std::fs::create_dir_all(path).map_err(fail)?;
                write_new(&path.join("version"), b"Directory Transport Version: 1.1\n")?;
                (Kind::Dir(path.clone()), text)
            }
        };
        Ok(Self { kind, place: text, mount_from: None, write: TagWrite::default() })
    }

    /// Records the copy's source `from` if it is another repository in the destination registry.
    /// Blobs can then be mounted from that repository instead of being uploaded.
    pub(super) fn mounts_from(&mut self, from: &Place) {
        if let (Kind::Registry { reference, .. }, Place::Registry(from)) = (&self.kind, from)
            && from.registry() == reference.registry()
            && from.repository() != reference.repository()
        {
            self.mount_from = Some(from.repository().to_owned());
        }
    }

    /// Returns the repository, if the destination is a registry.
    pub(super) fn reference(&self) -> Option<&Reference> {
        self.registry().map(|(_, reference)| reference)
    }

    /// Returns the client and the image's name, if the destination is a registry.
    pub(super) fn registry(&self) -> Option<(&Repository, &Reference)> {
        match &self.kind {
            Kind::Registry { repository, reference } => Some((repository, reference)),
            _ => None,
        }
    }

    /// Asks the destination registry to reuse a blob from its repository `holder`, or else from the
    /// source repository (a cross-repository mount). Returns `false` if the blob must be uploaded.
    pub(super) async fn mount(&self, blob: &Descriptor, holder: Option<&str>) -> bool {
        match (&self.kind, holder.or(self.mount_from.as_deref())) {
            // If the cross-repository mount fails, return `false` so that the caller uploads the
            // blob. A failure is harmless: the push credentials may simply not allow reading the
            // source repository.
            (Kind::Registry { repository, .. }, Some(from)) => {
                repository.mount(&blob.digest, from).await.unwrap_or(false)
            }
            _ => false,
        }
    }

    fn remote(&self, source: crate::remote::Error) -> CopyError {
        CopyError::Remote { step: "write", place: self.place.clone(), source: Box::new(source) }
    }

    fn store(&self, source: StoreError) -> CopyError {
        unwritable(&self.place, source)
    }

    /// Returns `true` if the destination already has the blob.
    pub(super) async fn has(&self, blob: &Descriptor) -> Result<bool, CopyError> {
        match &self.kind {
            Kind::Registry { repository, .. } => repository
                .blob_size(&blob.digest)
                .await
                .map(|size| size.is_some())
                .map_err(|source| self.remote(source)),
            Kind::Layout { layout, .. } => {
                let found = layout.find_blob(&blob.digest).map_err(|source| self.store(source))?;
                Ok(found.is_some_and(|(_, size)| size == blob.size))
            }
            Kind::Store { store, .. } => {
                store.hold(&blob.digest).map_err(|source| self.store(source))?;
                store.has(&blob.digest).map_err(|source| self.store(source))
            }
            Kind::Archive { staging, .. } => staging.store.has(&blob.digest).map_err(|source| self.store(source)),
            // For a `dir:` destination, always report the blob as missing so that it is written
            // again. A file that is already there has not been verified and could be corrupt.
            Kind::Dir(_) => Ok(false),
        }
    }

    /// Writes a blob.
    pub(super) async fn put_blob(
        &self,
        blob: &Descriptor,
        file: File,
        progress: &dyn Progress,
    ) -> Result<(), CopyError> {
        match &self.kind {
            Kind::Registry { repository, .. } => {
                let sent = |done| progress.event(Event::Moved { digest: &blob.digest, done, size: blob.size });
                repository
                    .push_blob(blob, Arc::new(file), None, &[], &sent)
                    .await
                    .map(drop)
                    .map_err(|source| self.remote(source))
            }
            Kind::Store { store, .. } | Kind::Archive { staging: Staging { store, .. }, .. } => {
                tokio::task::block_in_place(|| {
                    let ingest =
                        store.ingest(Some(blob.digest), Some(blob.size)).map_err(|source| self.store(source))?;
                    let mut out = ingest;
                    let mut from = file;
                    io::copy(&mut from, &mut out).map_err(|source| CopyError::File {
                        step: "copy a blob into",
                        path: store.path().to_owned(),
                        source,
                    })?;
                    out.commit().map(drop).map_err(|source| self.store(source))
                })
            }
            Kind::Layout { layout, .. } => {
                let path = layout.blob_path(&blob.digest);
                tokio::task::block_in_place(|| copy_verified(file, &path, blob))
            }
            Kind::Dir(folder) => {
                let path = folder.join(blob.digest.hex());
                tokio::task::block_in_place(|| copy_verified(file, &path, blob))
            }
        }
    }

    /// Writes a manifest to the destination under its digest. If the destination is a registry and
    /// `name` is given, the manifest is pushed under that tag.
    pub(super) async fn put_manifest(&self, manifest: &Manifest, name: Option<&str>) -> Result<(), CopyError> {
        let digest = *manifest.digest();
        match &self.kind {
            Kind::Registry { repository, .. } => {
                let name = name.map_or_else(|| digest.to_string(), str::to_owned);
                crate::push::send_manifest(repository, &name, manifest, self.write)
                    .await
                    .map_err(|source| self.remote(source))
            }
            Kind::Store { store, .. } | Kind::Archive { staging: Staging { store, .. }, .. } => {
                let put = store.put_as(manifest.media_type(), manifest.raw(), digest.algorithm());
                put.map(drop).map_err(|source| self.store(source))
            }
            Kind::Layout { layout, .. } => write_new(&layout.blob_path(&digest), manifest.raw()),
            Kind::Dir(folder) => write_new(&folder.join(format!("{}.manifest.json", digest.hex())), manifest.raw()),
        }
    }

    /// Writes the top-level manifest and tags the image.
    pub(super) async fn finish(&mut self, top: &Manifest) -> Result<(), CopyError> {
        if let Kind::Registry { reference, .. } = &self.kind {
            let tag = reference.tag().map(str::to_owned);
            return self.put_manifest(top, tag.as_deref()).await;
        }
        if let Kind::Dir(folder) = &self.kind {
            return write_new(&folder.join("manifest.json"), top.raw());
        }
        self.put_manifest(top, None).await?;
        let target = top.descriptor();
        match &self.kind {
            Kind::Layout { layout, name } => layout
                .update_index(|index| {
                    index.manifests.retain(|entry| match name {
                        Some(name) => entry.ref_name() != Some(name),
                        None => entry.digest != target.digest || entry.ref_name().is_some(),
                    });
                    let mut entry = target.clone();
                    if let Some(name) = name {
                        entry.annotations.insert(ANNOTATION_REF_NAME.to_owned(), name.clone());
                    }
                    index.manifests.push(entry);
                    Ok::<(), StoreError>(())
                })
                .map_err(|source| self.store(source)),
            Kind::Store { store, name } => store.tag(name, &target).map_err(|source| self.store(source)),
            Kind::Archive { staging, path, name } => {
                let record = staging.store.record(&target, &Platform::host()).map_err(|source| self.store(source))?;
                let fail = |source| CopyError::File { step: "write", path: path.clone(), source };
                // The archive is normally written to a temporary file and renamed into place.
                // Resolve the path first, so that the rename does not replace a symlink. If the
                // target is a device or pipe, write to it directly.
                let target = path.canonicalize().unwrap_or_else(|_| path.clone());
                let is_special = target.metadata().is_ok_and(|found| !found.is_file());
                let draft = if is_special { None } else { Some(Draft::new(&target).map_err(fail)?) };
                let file = match &draft {
                    Some(draft) => draft.file.try_clone(),
                    None => File::options().write(true).open(&target),
                };
                let out = io::BufWriter::with_capacity(COPY_BYTES, file.map_err(fail)?);
                let out = match name {
                    Name::Label(label) => crate::archive::save_labelled(&staging.store, &record, label.as_deref(), out),
                    Name::Docker(name) => {
                        let names = name.iter().cloned().collect();
                        crate::archive::save(&staging.store, &[(record, names)], Format::Docker, out)
                    }
                };
                out.map_err(|source| self.store(source))?.flush().map_err(fail)?;
                draft.map_or(Ok(()), |draft| draft.place().map_err(fail))
            }
            Kind::Registry { .. } | Kind::Dir(_) => Ok(()),
        }
    }
}

/// Copies `from` to `path` through a temporary file. Fails if the digest does not match `blob`.
fn copy_verified(mut from: File, path: &Path, blob: &Descriptor) -> Result<(), CopyError> {
    let fail = |source| CopyError::File { step: "write", path: path.to_owned(), source };
    let mut copy = || {
        let mut draft = Draft::new(path)?;
        let mut hasher = Hasher::new(blob.digest.algorithm());
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let read = from.read(&mut buffer)?;
            if read == 0 {
                break;
            }
            hasher.update(&buffer[..read]);
            draft.file.write_all(&buffer[..read])?;
        }
        let found: Digest = hasher.finish();
        if found != blob.digest {
            let message = format!("digest mismatch: got {found}, expected {}", blob.digest);
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        draft.place()
    };
    copy().map_err(fail)
}

fn write_new(path: &Path, bytes: &[u8]) -> Result<(), CopyError> {
    let fail = |source| CopyError::File { step: "write", path: path.to_owned(), source };
    kernel::file::replace(path, bytes).map_err(fail)
}

fn unwritable(place: &str, source: StoreError) -> CopyError {
    CopyError::Store { step: "write", place: place.to_owned(), source: Box::new(source) }
}
