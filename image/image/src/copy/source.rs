//! The source of a copy: a registry, an OCI layout, an archive, a directory or the local store.

use super::{CopyError, CopyOptions, Place, platform};
use crate::delta_transfer::Holder;
use crate::download::{Failure, fetch_blob};
use crate::policy::Local;
use crate::progress::Progress;
use crate::pull::PullError;
use crate::remote::client::Repository;
use crate::store::{Layout, Store, StoreError, TemporaryDir};
use oci::descriptor::Descriptor;
use oci::digest::Digest;
use oci::manifest::{MANIFEST_BYTES_MAX, Manifest, media};
use std::fmt;
use std::fs::File;
use std::path::{Path, PathBuf};

/// The opened source of an image copy.
pub(super) struct Source {
    kind: Kind,
    place: String,
    /// Holds downloaded blobs until they are written to the destination.
    store: Store,
    /// The temporary store that an archive source was loaded into. It is deleted on drop.
    _staging: Option<Staging>,
}

/// Checks a local source against the trust policy.
fn check_policy(options: &CopyOptions, text: &str, local: Local<'_>) -> Result<(), CopyError> {
    let Some(policy) = &options.from.policy else { return Ok(()) };
    let refused = |source| PullError::Policy { reference: text.to_owned(), source };
    Ok(policy.check_local(local).map_err(refused)?)
}

enum Kind {
    Registry { repository: Repository, reference: oci::reference::Reference },
    Layout { layout: Layout, target: Descriptor },
    Dir(PathBuf),
}

/// A temporary image store for reading or writing an archive. It is on the same file system as the
/// main store.
pub(super) struct Staging {
    pub(super) store: Store,
    /// The temporary store's directory. This handle holds a lock on it, so that garbage collection
    /// does not delete it during the copy.
    _folder: TemporaryDir,
}

impl Staging {
    pub(super) fn new(store: &Store) -> Result<Self, StoreError> {
        let folder = store.temporary_dir("copy")?;
        Ok(Self { store: Store::open(folder.path())?, _folder: folder })
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.place)
    }
}

impl Source {
    /// Opens `place`. For a registry, `opened` is a client to reuse.
    pub(super) async fn open(
        store: &Store,
        place: &Place,
        opened: Option<&Repository>,
        options: &CopyOptions,
    ) -> Result<Self, CopyError> {
        let mut staging = None;
        let (kind, text) = match place {
            Place::Registry(reference) => {
                let text = format!("docker://{reference}");
                let open = || options.from.settings().reader(reference, Some(store.path()));
                let repository = opened.cloned().map_or_else(open, Ok).map_err(|source| CopyError::Remote {
                    step: "read",
                    place: text.clone(),
                    source: Box::new(source),
                })?;
                (Kind::Registry { repository, reference: reference.clone() }, text)
            }
            Place::Layout(path, name) => {
                let text = format!("oci:{}", path.display());
                check_policy(options, &text, Local::Layout(path, name.as_deref()))?;
                let layout = Layout::open(path).map_err(|source| unreadable(&text, source))?;
                let target = choose(&layout, name.as_deref(), &text)?;
                (Kind::Layout { layout, target }, text)
            }
            Place::Store(name) => {
                let text = format!("store:{name}");
                let reference = name.parse().ok();
                let image = store.find(name).map_err(|source| unreadable(&text, source))?;
                check_policy(options, &text, Local::Store(reference.as_ref().or_else(|| image.names.first())))?;
                let layout = Layout::open(store.path()).map_err(|source| unreadable(&text, source))?;
                (Kind::Layout { layout, target: image.target }, text)
            }
            Place::OciArchive(path, _) | Place::DockerArchive(path, _) => {
                let text = path.display().to_string();
                let local = match place {
                    Place::OciArchive(_, name) => Local::OciArchive(path, name.as_deref()),
                    _ => Local::DockerArchive,
                };
                check_policy(options, &text, local)?;
                if crate::archive::is_update(path) {
                    return Err(place_error(&text, crate::archive::ONLY_LOAD));
                }
                let file =
                    File::open(path).map_err(|source| CopyError::File { step: "open", path: path.clone(), source })?;
                let stage = Staging::new(store).map_err(|source| unreadable(&text, source))?;
                let loaded =
                    crate::archive::load(&stage.store, file, None).map_err(|source| unreadable(&text, source))?;
                let wanted = match place {
                    Place::DockerArchive(_, Some(reference)) => Some(reference.to_string()),
                    Place::OciArchive(_, name) => name.clone(),
                    _ => None,
                };
                let fits = |image: &&crate::archive::Loaded| match &wanted {
                    None => true,
                    Some(wanted) => {
                        image.labels.contains(wanted)
                            || image.names.iter().any(|name| {
                                name.to_string() == *wanted || name.tag() == Some(wanted) || name.familiar() == *wanted
                            })
                    }
                };
                let target = only_image(loaded.iter().filter(fits), &text)?.target.clone();
                let layout = Layout::open(stage.store.path()).map_err(|source| unreadable(&text, source))?;
                staging = Some(stage);
                (Kind::Layout { layout, target }, text)
            }
            Place::Dir(path) => {
                let text = format!("dir:{}", path.display());
                check_policy(options, &text, Local::Dir(path))?;
                (Kind::Dir(path.clone()), text)
            }
        };
        Ok(Self { kind, place: text, store: store.clone(), _staging: staging })
    }

    /// Returns the manifest to copy. If `all` is set, this is the top-level manifest or
    /// index. Otherwise it is the manifest for the requested platform. The second value is true if
    /// an index has chosen it.
    pub(super) async fn top(&self, options: &CopyOptions, all: bool) -> Result<(Manifest, bool), CopyError> {
        let mut manifest = match &self.kind {
            Kind::Registry { repository, reference } => {
                let manifest = self.manifest(&reference.identifier(), None).await?;
                if let Some(policy) = &options.from.policy {
                    let refused = |source| PullError::Policy { reference: reference.to_string(), source };
                    policy.check(reference, manifest.digest(), repository).await.map_err(refused)?;
                }
                manifest
            }
            Kind::Layout { target, .. } => self.manifest(&target.digest.to_string(), Some(&target.media_type)).await?,
            Kind::Dir(_) => self.manifest("", None).await?,
        };
        for depth in 0..super::DEPTH_MAX {
            let Some(index) = manifest.index().filter(|_| !all) else { return Ok((manifest, depth > 0)) };
            let wanted = platform(options);
            let child = crate::platform::select(index, &wanted).ok_or_else(|| {
                place_error(
                    &self.place,
                    &format!(
                        "it has no image for {wanted}, only for {}: pass --platform or --all",
                        crate::platform::available(index)
                    ),
                )
            })?;
            let child = child.clone();
            manifest = self.manifest(&child.digest.to_string(), Some(&child.media_type)).await?;
        }
        Err(place_error(&self.place, "its indexes are nested too deep"))
    }

    /// Reads and verifies a manifest by tag or digest.
    pub(super) async fn manifest(&self, name: &str, declared: Option<&str>) -> Result<Manifest, CopyError> {
        match &self.kind {
            Kind::Registry { repository, .. } => repository.manifest(name).await.map_err(|source| CopyError::Remote {
                step: "read",
                place: self.place.clone(),
                source: Box::new(source),
            }),
            Kind::Layout { layout, .. } => {
                let digest: Digest =
                    name.parse().map_err(|_| place_error(&self.place, "its manifests can only be read by digest"))?;
                layout.read_manifest(&digest, declared).map_err(|source| unreadable(&self.place, source))
            }
            Kind::Dir(folder) => {
                let digest: Option<Digest> = name.parse().ok();
                let file = digest.map_or_else(|| "manifest.json".to_owned(), |d| format!("{}.manifest.json", d.hex()));
                let raw = read_small(&folder.join(file))?;
                if digest.is_some_and(|digest| !digest.matches(&raw)) {
                    return Err(place_error(&self.place, &format!("its manifest does not match the digest {name}")));
                }
                let algorithm = digest.map_or(oci::digest::Algorithm::Sha256, |digest| digest.algorithm());
                Manifest::parse_with(raw, declared, algorithm)
                    .map_err(|error| place_error(&self.place, &error.to_string()))
            }
        }
    }

    /// Returns the place of the blobs, unless it holds only one image.
    pub(super) fn holder(&self) -> Option<Holder<'_>> {
        match &self.kind {
            Kind::Registry { repository, .. } => Some(Holder::Registry(repository)),
            Kind::Layout { layout, .. } if layout.path() == self.store.path() => Some(Holder::Store(&self.store)),
            Kind::Layout { layout, .. } => Some(Holder::Layout(layout)),
            Kind::Dir(_) => None,
        }
    }

    /// Returns true if a copy of the blob from elsewhere may stand in for the source's. Fails if
    /// the source's repository lacks it, because a manifest can name the blob of another project.
    pub(super) async fn may_reuse(&self, blob: &Descriptor) -> Result<bool, CopyError> {
        // Local files have no owners to keep apart.
        let Kind::Registry { repository, .. } = &self.kind else { return Ok(true) };
        if media::is_foreign_layer(&blob.media_type) {
            return Ok(false);
        }
        let failed = |source| CopyError::Remote { step: "read", place: self.place.clone(), source: Box::new(source) };
        repository.confirm_blob(blob).await.map(|()| true).map_err(failed)
    }

    /// Opens a blob. Returns `None` for a foreign layer that the source does not store.
    pub(super) async fn blob(&self, blob: &Descriptor, progress: &dyn Progress) -> Result<Option<File>, CopyError> {
        let place = || self.place.clone();
        let file = match &self.kind {
            Kind::Registry { repository, .. } => {
                if media::is_foreign_layer(&blob.media_type) {
                    return Ok(None);
                }
                if self.store.has(&blob.digest).unwrap_or(true) {
                    self.may_reuse(blob).await?;
                }
                fetch_blob(&self.store, repository, blob, &Unfinished(progress)).await.map_err(
                    |failure| match failure {
                        Failure::Remote(source) => {
                            CopyError::Remote { step: "read", place: place(), source: Box::new(source) }
                        }
                        Failure::Store(source) => {
                            CopyError::Store { step: "store a blob from", place: place(), source: Box::new(source) }
                        }
                    },
                )?;
                Some(self.store.open_blob(&blob.digest).map_err(|source| unreadable(&self.place, source))?)
            }
            Kind::Layout { layout, .. } => {
                let found = match layout.path() == self.store.path() {
                    true => self.store.transient_blob(&blob.digest),
                    false => layout.find_blob(&blob.digest).map(|found| found.map(|(file, _)| file)),
                };
                found.map_err(|source| unreadable(&self.place, source))?
            }
            Kind::Dir(folder) => {
                let path = folder.join(blob.digest.hex());
                match File::open(&path) {
                    Ok(file) => Some(file),
                    Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
                    Err(source) => return Err(CopyError::File { step: "open", path, source }),
                }
            }
        };
        match file {
            None if !media::is_foreign_layer(&blob.media_type) => {
                Err(place_error(&self.place, &format!("{} is missing", blob.digest)))
            }
            Some(file) => match file.metadata() {
                Ok(metadata) if metadata.len() != blob.size => {
                    let reason =
                        format!("{} has {} bytes, its manifest says {}", blob.digest, metadata.len(), blob.size);
                    Err(place_error(&self.place, &reason))
                }
                _ => Ok(Some(file)),
            },
            None => Ok(None),
        }
    }
}

/// A progress wrapper for downloading blobs during an image copy. It drops the `Queued`, `Exists`
/// and `Done` events, so that a blob is not shown as done before it has also been written to the
/// destination.
struct Unfinished<'a>(&'a dyn Progress);

impl Progress for Unfinished<'_> {
    fn event(&self, event: crate::progress::Event<'_>) {
        use crate::progress::Event;
        if !matches!(event, Event::Done { .. } | Event::Exists { .. } | Event::Queued { .. }) {
            self.0.event(event);
        }
    }
}

fn choose(layout: &Layout, name: Option<&str>, text: &str) -> Result<Descriptor, CopyError> {
    let index = layout.index().map_err(|source| unreadable(text, source))?;
    let fits = |entry: &&Descriptor| match name {
        Some(_) => entry.ref_name() == name,
        None => index.manifests.len() == 1 || entry.ref_name().and_then(super::subject_tag).is_none(),
    };
    only_image(index.manifests.iter().filter(fits), text).cloned()
}

fn only_image<T>(mut found: impl Iterator<Item = T>, text: &str) -> Result<T, CopyError> {
    match (found.next(), found.next()) {
        (Some(one), None) => Ok(one),
        (Some(_), Some(_)) => Err(place_error(text, "it holds several images: name one after the path")),
        (None, _) => Err(place_error(text, "it holds no such image")),
    }
}

pub(super) fn read_small(path: &Path) -> Result<Vec<u8>, CopyError> {
    use std::io::Read as _;
    let fail = |source| CopyError::File { step: "read", path: path.to_owned(), source };
    let mut raw = Vec::new();
    File::open(path).map_err(fail)?.take(MANIFEST_BYTES_MAX + 1).read_to_end(&mut raw).map_err(fail)?;
    if raw.len() as u64 > MANIFEST_BYTES_MAX {
        return Err(fail(std::io::Error::new(std::io::ErrorKind::FileTooLarge, "it exceeds the manifest size limit")));
    }
    Ok(raw)
}

pub(super) fn unreadable(place: &str, source: StoreError) -> CopyError {
    CopyError::Store { step: "read", place: place.to_owned(), source: Box::new(source) }
}

pub(super) fn place_error(place: &str, reason: &str) -> CopyError {
    CopyError::Place { place: place.to_owned(), reason: reason.to_owned() }
}
