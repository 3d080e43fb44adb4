//! Copies an image between any two [`Place`]s, such as registries, archives and the local store.
//!
//! An image's manifests are never rewritten, so it keeps its digest. Blobs are written first, then
//! manifests, then the tag. Blobs that the destination already has are skipped.

mod batch;
mod blobs;
mod collection;
mod related;
mod sink;
mod source;

pub(crate) use batch::Batch;
pub(crate) use collection::Collection;
pub(crate) use related::{History, subject_tag};

use crate::delta_transfer::DeltaTransfer;
use crate::progress::{Progress, Silent};
use crate::pull::{PullError, PullOptions};
use crate::push::{PushError, PushOptions};
use crate::remote;
use crate::remote::client::TagWrite;
use crate::store::{Store, StoreError};
use blobs::Blobs;
use oci::config::{CONFIG_BYTES_MAX, ImageConfig};
use oci::digest::Digest;
use oci::manifest::{Manifest, media};
use oci::platform::Platform;
use oci::reference::{Reference, ReferenceError};
use sink::Sink;
use source::Source;
use std::collections::{BTreeSet, HashSet, VecDeque};
use std::path::PathBuf;
use std::str::FromStr;
use text::time::Nanos;

/// Maximum nesting depth of indexes.
const DEPTH_MAX: usize = 4;
/// Maximum number of manifests in one copy.
const MANIFESTS_MAX: usize = 10_000;
/// Maximum total size of the manifests in one copy operation. The limit bounds memory use, because
/// all manifests are kept in memory until the copy finishes.
const MANIFESTS_BYTES_MAX: usize = 256 << 20;
/// The start of 2013. Reproducible builds claim earlier times, such as 1970, which are not true.
const BUILT_MIN: Nanos = 1_356_998_400_000_000_000;

/// The source or destination of a copy, in skopeo's `TRANSPORT:DETAILS` syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Place {
    /// `docker://NAME[:TAG][@DIGEST]`: a registry.
    Registry(Reference),
    /// `oci:DIRECTORY[:NAME]`: an OCI image layout.
    Layout(PathBuf, Option<String>),
    /// `oci-archive:FILE[:NAME]`.
    OciArchive(PathBuf, Option<String>),
    /// `docker-archive:FILE[:NAME]`.
    DockerArchive(PathBuf, Option<Reference>),
    /// `dir:DIRECTORY`: a directory with one file per manifest and blob.
    Dir(PathBuf),
    /// `store:NAME` or just a name: this host's store.
    Store(String),
}

/// An error from parsing a [`Place`].
#[derive(Debug, thiserror::Error)]
pub enum PlaceError {
    /// The transport is not known.
    #[error("transport `{0}:` is not known: use docker://, oci:, oci-archive:, docker-archive:, dir: or store:")]
    Transport(String),
    /// Nothing follows the transport prefix.
    #[error("`{0}` needs a path or image name after the transport")]
    Empty(String),
    /// A reference is not valid.
    #[error(transparent)]
    Reference(#[from] ReferenceError),
}

impl FromStr for Place {
    type Err = PlaceError;

    fn from_str(text: &str) -> Result<Self, PlaceError> {
        let Some((transport, rest)) = text.split_once(':') else { return Ok(Self::Store(text.to_owned())) };
        if rest.is_empty() && matches!(transport, "docker" | "oci" | "oci-archive" | "docker-archive" | "dir" | "store")
        {
            return Err(PlaceError::Empty(text.to_owned()));
        }
        // The path ends at the first colon. The rest is a name, which may contain more colons.
        let (path, name) = match rest.split_once(':') {
            Some((path, name)) => (PathBuf::from(path), Some(name.to_owned())),
            None => (PathBuf::from(rest), None),
        };
        Ok(match transport {
            "docker" => match rest.strip_prefix("//") {
                Some(name) => Self::Registry(name.parse()?),
                None => return Err(PlaceError::Transport("docker (without //)".to_owned())),
            },
            "oci" => Self::Layout(path, name),
            "oci-archive" => Self::OciArchive(path, name),
            "docker-archive" => Self::DockerArchive(path, name.map(|name| name.parse()).transpose()?),
            "dir" => Self::Dir(PathBuf::from(rest)),
            "store" => Self::Store(rest.to_owned()),
            // Reject text that looks like a transport but is not supported, such as `ostree:…` or
            // `http://…`. Any other text is an image name in the local store, where the colon
            // starts a tag or port.
            other
                if rest.starts_with("//")
                    || matches!(other, "containers-storage" | "docker-daemon" | "ostree" | "sif") =>
            {
                return Err(PlaceError::Transport(other.to_owned()));
            }
            _ => Self::Store(text.to_owned()),
        })
    }
}

impl Place {
    /// Returns the image reference of this source or destination, if it has one.
    fn reference(&self) -> Option<Reference> {
        match self {
            Self::Registry(name) | Self::DockerArchive(_, Some(name)) => Some(name.clone()),
            Self::Store(name) => name.parse().ok(),
            _ => None,
        }
    }

    /// Fails if the destination is given as `NAME@DIGEST` and that digest differs from `digest`,
    /// the digest of the image being copied.
    fn takes(&self, digest: &Digest) -> Result<(), CopyError> {
        let Some(name) = self.reference() else { return Ok(()) };
        match name.digest() {
            Some(promised) if promised != digest => {
                let reason = format!("cannot copy {digest}: the reference pins another digest");
                Err(CopyError::Place { place: name.to_string(), reason })
            }
            _ => Ok(()),
        }
    }
}

/// Options for copying an image.
#[derive(Debug, Clone, Default)]
pub struct CopyOptions {
    /// Options for reading the source. `platform` selects the image from an index.
    pub from: PullOptions,
    /// Options for writing the destination.
    pub to: PushOptions,
    /// Copy the whole index instead of one platform's image.
    pub all: bool,
    /// Also copy referrers such as signatures and SBOMs. Archives and the store cannot hold them.
    pub referrers: bool,
}

/// Statistics of a completed or estimated copy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Copied {
    /// Manifests written.
    pub manifests: u64,
    /// Number of blobs transferred.
    pub blobs: u64,
    /// Total size of the transferred blobs and deltas.
    pub bytes: u64,
    /// The bytes by which the deltas are smaller than their blobs.
    pub saved: u64,
    /// The reason why a layer has travelled whole, as a sentence that names it.
    pub whole: Option<String>,
}

/// An error from copying an image.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// A request to the source or destination registry failed.
    #[error("failed to {step} {place}")]
    Remote {
        /// `read` or `write`.
        step: &'static str,
        /// The source or destination that failed.
        place: String,
        source: Box<remote::Error>,
    },
    /// Reading or writing a store, layout or archive failed.
    #[error("failed to {step} {place}")]
    Store {
        /// `read` or `write`.
        step: &'static str,
        /// The source or destination that failed.
        place: String,
        source: Box<StoreError>,
    },
    /// A file operation failed.
    #[error("failed to {step} {}", path.display())]
    File {
        /// The operation that failed.
        step: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The records of a mirror's earlier runs are not accessible.
    #[error("failed to {step} the mirror's ledger")]
    Ledger { step: &'static str, source: std::io::Error },
    /// Pulling failed, for example because of the trust policy or a missing platform.
    #[error(transparent)]
    Pull(Box<PullError>),
    #[error(transparent)]
    Push(Box<PushError>),
    /// A mirror has found no tag. A registry hides the repositories that a client may not read.
    #[error(
        "no tag in {place} matches; check the name and the patterns, and give a login that may read it \
         (`shoal login`, or --src-secret for `mirror create`)"
    )]
    NoMatch { place: String },
    /// The source or destination cannot be used for this copy.
    #[error("{place}: {reason}")]
    Place { place: String, reason: String },
}

impl From<PullError> for CopyError {
    fn from(error: PullError) -> Self {
        Self::Pull(Box::new(error))
    }
}

impl From<PushError> for CopyError {
    fn from(error: PushError) -> Self {
        Self::Push(Box::new(error))
    }
}

impl CopyError {
    /// Returns advice on how to fix the error, if there is any.
    #[must_use]
    pub fn hint(&self) -> Option<String> {
        match self {
            Self::Remote { source, .. } => source.hint(),
            Self::Pull(error) => error.hint(),
            Self::Push(error) => error.hint(),
            _ => None,
        }
    }
}

/// Copies one image and returns its digest with transfer statistics.
///
/// Dropping the future cancels the copy. Completed blobs stay at the destination, so a retry skips
/// them.
pub async fn copy(
    store: &Store,
    from: &Place,
    to: &Place,
    options: &CopyOptions,
    progress: &dyn Progress,
) -> Result<(Digest, Copied), CopyError> {
    if let (Place::OciArchive(path, _), true) = (from, options.referrers) {
        let reason = "referrers cannot be read from an archive: unpack it and copy from oci:DIRECTORY";
        return Err(source::place_error(&path.to_string_lossy(), reason));
    }
    let sides = (Collection::open(store, from, options, false)?, Collection::open(store, to, options, true)?);
    let tag = match to {
        Place::Registry(reference) => reference.tag(),
        Place::Layout(_, name) => name.as_deref(),
        _ => None,
    };
    let batch = Batch::new(options.from.limits.bandwidth);
    let mut transfer = Transfer::new(store, (sides.0.as_ref(), sides.1.as_ref()), options, &batch, progress);
    let digest = transfer.image(from, to, tag).await?;
    Ok((digest, transfer.copied))
}

/// The time at which a copied tag counts as pushed.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Pushed {
    Now,
    At(Nanos),
    /// The time in the image's config, or now if it has no credible one.
    AtBuild,
}

/// The copy of one image, and of the artifacts that refer to it.
pub(crate) struct Transfer<'a> {
    store: Store,
    /// The collections in which the source and the destination keep such artifacts.
    from: Option<&'a Collection>,
    to: Option<&'a Collection>,
    options: &'a CopyOptions,
    batch: &'a Batch,
    progress: &'a dyn Progress,
    /// The source's tags, if they were listed. This saves the requests for cosign's tags.
    pub(crate) tags: Option<&'a BTreeSet<String>>,
    /// If set, the tag is written only while the destination still has this digest under it.
    pub(crate) replaces: Option<Option<Digest>>,
    /// The destination checks the condition of a write itself.
    pub(crate) is_conditional: bool,
    /// A list of signatures that the source's list has succeeded. It is replaced, not merged.
    pub(crate) outdated: Option<Digest>,
    pub(crate) pushed: Pushed,
    pub(crate) history: Option<&'a dyn History>,
    /// The destination lacks the image, so it gets all artifacts, whatever their `history`.
    pub(crate) is_new: bool,
    /// Only count the missing blobs, and write nothing.
    pub(crate) dry_run: bool,
    /// Use deltas even if the registries are near.
    pub(crate) saves_bytes: bool,
    pub(crate) copied: Copied,
    /// The [`subject_tag`] of each manifest whose artifacts were copied.
    pub(crate) followed: Vec<String>,
}

impl<'a> Transfer<'a> {
    pub(crate) fn new(
        store: &Store,
        (from, to): (Option<&'a Collection>, Option<&'a Collection>),
        options: &'a CopyOptions,
        batch: &'a Batch,
        progress: &'a dyn Progress,
    ) -> Self {
        Self {
            store: batch.store(store).leased(),
            from,
            to,
            options,
            batch,
            progress,
            tags: None,
            replaces: None,
            is_conditional: false,
            outdated: None,
            pushed: Pushed::Now,
            history: None,
            is_new: false,
            dry_run: false,
            saves_bytes: false,
            copied: Copied::default(),
            followed: Vec::new(),
        }
    }

    async fn source(&self, from: &Place) -> Result<Source, CopyError> {
        Source::open(&self.store, from, self.from.and_then(Collection::repository), self.options).await
    }

    /// Copies only the artifacts that refer to an image.
    pub(crate) async fn artifacts(&mut self, from: &Place, tag: &str) -> Result<(), CopyError> {
        let source = self.source(from).await?;
        let (mut top, _) = source.top(self.options, self.options.all).await?;
        if let (Some(side), Some(_)) = (self.from, subject_tag(tag)) {
            top = self.without_stale(side, tag, top).await?;
        }
        self.follow(&source, &gather(&source, top).await?).await
    }

    /// Copies an image and returns its digest at the destination. `tag` is the tag of `to`.
    pub(crate) async fn image(&mut self, from: &Place, to: &Place, tag: Option<&str>) -> Result<Digest, CopyError> {
        let relation = tag.filter(|tag| subject_tag(tag).is_some());
        let source = self.source(from).await?;
        let (mut top, is_chosen) = source.top(self.options, self.options.all || relation.is_some()).await?;
        if let (Some(tag), Some(from)) = (relation, self.from) {
            let original = *top.digest();
            top = self.without_stale(from, tag, top).await?;
            // The two sides of a shortened list never agree, but a mirror must not write each time.
            if *top.digest() != original
                && let Some(digest) = self.settled(tag, &top).await?
            {
                if self.options.referrers {
                    self.follow(&source, &gather(&source, top).await?).await?;
                }
                return Ok(digest);
            }
        }
        to.takes(top.digest())?;
        if !self.options.all && relation.is_none() && !is_chosen {
            self.check_platform(&source, &top).await?;
        }
        let mut sink = self.sink(to).await?;
        if let Some(sink) = &mut sink {
            sink.mounts_from(from);
        }
        let mut manifests = gather(&source, top).await?;
        let pushed = match self.pushed {
            Pushed::At(time) => Some(time),
            Pushed::AtBuild if !self.dry_run => self.built(&source, &manifests).await?,
            Pushed::AtBuild | Pushed::Now => None,
        };
        // Some registries accept a referrer only after its subject.
        self.content(&source, sink.as_ref(), &manifests, usize::from(!self.options.referrers)).await?;
        if self.options.referrers {
            self.follow(&source, &manifests).await?;
        }
        let mut top = manifests.swap_remove(0);
        let mut replaces = self.replaces;
        if let (Some(tag), Some(to)) = (relation, self.to) {
            let old = to.manifest(tag).await?;
            replaces = Some(old.as_ref().map(|old| *old.digest()));
            if let Some(old) = old.filter(|old| Some(*old.digest()) != self.outdated) {
                top = related::merge(tag, top, Some(self.without_stale(to, tag, old).await?))?;
            }
        }
        if let (Some(tag), Some(to), Some(expected), None) = (tag, self.to, self.replaces, relation)
            && !self.is_conditional
            && to.digest(tag).await? != expected
        {
            return Err(source::place_error(tag, "it was pushed during the copy: the next run decides anew"));
        }
        self.finish(sink, &top, TagWrite { replaces, pushed }).await?;
        Ok(*top.digest())
    }

    /// Returns the time at which the first image among `manifests` was built.
    async fn built(&self, source: &Source, manifests: &[Manifest]) -> Result<Option<Nanos>, CopyError> {
        let mut images = manifests.iter().filter_map(Manifest::image);
        let Some(image) = images.find(|image| image.is_image() && image.config.size <= CONFIG_BYTES_MAX) else {
            return Ok(None);
        };
        let _turn = self.batch.blobs.lock(&image.config.digest).await;
        let Some(file) = source.blob(&image.config, &Silent).await? else { return Ok(None) };
        let config = serde_json::from_reader::<_, ImageConfig>(std::io::BufReader::new(file)).ok();
        let built = config.and_then(|config| text::time::parse(&config.created?, 0));
        Ok(built.filter(|time| (BUILT_MIN..kernel::time::now()).contains(time)))
    }

    /// Fails if a platform was requested and the image's config names another one.
    async fn check_platform(&self, source: &Source, top: &Manifest) -> Result<(), CopyError> {
        let image = top.image().filter(|image| image.is_image() && image.config.size <= CONFIG_BYTES_MAX);
        let (Some(wanted), Some(image)) = (&self.options.from.platform, image) else { return Ok(()) };
        let _turn = self.batch.blobs.lock(&image.config.digest).await;
        let refused = |reason: String| CopyError::Place { place: source.to_string(), reason };
        let Some(file) = source.blob(&image.config, &Silent).await? else { return Ok(()) };
        let config: ImageConfig = serde_json::from_reader(std::io::BufReader::new(file))
            .map_err(|error| refused(format!("its config is invalid: {error}")))?;
        match config.named_platform().filter(|own| wanted.rank(own).is_none()) {
            Some(own) => Err(refused(format!("it has no image for {wanted}, only for {own}"))),
            None => Ok(()),
        }
    }

    /// Opens a destination. Returns `None` in a dry run if that would create files.
    async fn sink(&self, to: &Place) -> Result<Option<Sink>, CopyError> {
        match to {
            Place::Dir(_) if self.dry_run => Ok(None),
            Place::Layout(path, _) if self.dry_run && !collection::is_layout(path) => Ok(None),
            _ => Sink::open(&self.store, to, self.to.and_then(Collection::repository), self.options).await.map(Some),
        }
    }

    /// Copies the blobs of `manifests`, and then all but the first `skipped` manifests, untagged.
    async fn content(
        &mut self,
        source: &Source,
        sink: Option<&Sink>,
        manifests: &[Manifest],
        skipped: usize,
    ) -> Result<(), CopyError> {
        self.copied.manifests += manifests.len() as u64;
        let deltas = sink.and_then(Sink::reference).map(|name| {
            let mut deltas = DeltaTransfer::new(&self.store, manifests, name, self.progress);
            deltas.saves_bytes = self.saves_bytes;
            deltas
        });
        let blobs = Blobs { source, deltas, batch: self.batch, progress: self.progress };
        if self.dry_run {
            blobs.estimate(sink, manifests, &mut self.copied).await?;
        } else if let Some(sink) = sink {
            blobs.transfer(sink, manifests, &mut self.copied).await?;
            for manifest in manifests.iter().skip(skipped).rev() {
                sink.put_manifest(manifest, None).await?;
            }
        }
        Ok(())
    }

    /// Writes `top` under the name of the destination.
    async fn finish(&self, sink: Option<Sink>, top: &Manifest, write: TagWrite) -> Result<(), CopyError> {
        match sink {
            Some(mut sink) if !self.dry_run => {
                sink.write = TagWrite { replaces: write.replaces.filter(|_| self.is_conditional), ..write };
                sink.finish(top).await
            }
            _ => Ok(()),
        }
    }
}

/// Returns `top`, followed by all manifests below it if it is an index.
async fn gather(source: &Source, top: Manifest) -> Result<Vec<Manifest>, CopyError> {
    let mut all = Vec::new();
    let mut seen = HashSet::from([*top.digest()]);
    let mut queue = VecDeque::from([(top, 0)]);
    let mut bytes = 0;
    let too_many = || too_many(source, "its indexes are nested too deep or name too many manifests");
    while let Some((manifest, depth)) = queue.pop_front() {
        if depth > DEPTH_MAX {
            return Err(too_many());
        }
        if manifest.index().is_some() {
            for child in manifest.children() {
                if !media::is_document(&child.media_type) || !seen.insert(child.digest) {
                    continue;
                }
                if seen.len() > MANIFESTS_MAX || bytes > MANIFESTS_BYTES_MAX {
                    return Err(too_many());
                }
                let fetched = source.manifest(&child.digest.to_string(), Some(&child.media_type)).await?;
                bytes += fetched.raw().len();
                queue.push_back((fetched, depth + 1));
            }
        }
        all.push(manifest);
    }
    Ok(all)
}

fn too_many(source: &Source, reason: &str) -> CopyError {
    CopyError::Place { place: source.to_string(), reason: reason.to_owned() }
}

/// Returns the platform whose image is copied from a multi-platform index. Defaults to the host's.
fn platform(options: &CopyOptions) -> Platform {
    options.from.platform.clone().unwrap_or_else(Platform::host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gc_keeps_the_staging_store_of_a_running_copy() {
        use crate::gc;
        use crate::store::testing::{image, scratch};
        let (_dir, store) = scratch();
        let staging = source::Staging::new(&store).unwrap();
        image(&staging.store, b"on its way");
        assert_eq!(gc::run(&store, gc::Options::default()).unwrap(), gc::Report::default());
        assert_eq!(std::fs::read_dir(staging.store.path().join("blobs/sha256")).unwrap().count(), 3);
        let path = staging.store.path().to_owned();
        drop(staging);
        assert!(!path.exists());
    }

    #[tokio::test]
    async fn a_destination_pinned_by_digest_rejects_other_images() {
        use crate::store::testing::{image, scratch};
        let (dir, store) = scratch();
        let target = image(&store, b"base");
        store.tag(&"t/base:1".parse().unwrap(), &target).unwrap();
        let lie = format!("t/lie@sha256:{}", "0".repeat(64));
        let places =
            [format!("docker://127.0.0.1:1/{lie}"), format!("store:{lie}"), format!("docker-archive:/nowhere:{lie}")];
        for place in places {
            let to: Place = place.parse().unwrap();
            let from = Place::Store("t/base:1".to_owned());
            let error = copy(&store, &from, &to, &CopyOptions::default(), &Silent).await.unwrap_err();
            assert!(error.to_string().contains("another digest"), "{place}: {error}");
        }
        assert_eq!(std::fs::read_dir(dir.path().join("tmp")).unwrap().count(), 0);
        let place = format!("127.0.0.1:1/{lie}").parse().unwrap();
        let options = PushOptions::default();
        let push = crate::push::push(&store, &target, &place, &options, &Silent);
        assert!(push.await.unwrap_err().to_string().contains("another digest"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_policy_applies_to_every_source() {
        use crate::policy::Policy;
        use crate::store::testing::{image, scratch};
        let (dir, store) = scratch();
        let target = image(&store, b"base");
        store.tag(&"t/base:1".parse().unwrap(), &target).unwrap();
        let file = dir.path().join("policy.json");
        let mut options = CopyOptions::default();
        let mut judged = async |policy: &str, from: &str| {
            std::fs::write(&file, policy).unwrap();
            options.from.policy = Some(Policy::read(&file).unwrap());
            let to = Place::Dir(dir.path().join("out"));
            copy(&store, &from.parse().unwrap(), &to, &options, &Silent).await.map(drop)
        };
        let layout = dir.path().join("layout");
        let record = store.find("t/base:1").unwrap();
        crate::archive::save_layout(&store, &[(record.clone(), Vec::new())], &layout, Some("1")).unwrap();
        let tar = dir.path().join("a.tar");
        let archive = crate::archive::save(&store, &[(record, Vec::new())], crate::archive::Format::Docker, Vec::new());
        std::fs::write(&tar, archive.unwrap()).unwrap();
        let layout = layout.display().to_string();
        let tar = tar.display().to_string();
        let sources = [
            "store:t/base:1".to_owned(),
            format!("oci:{layout}:1"),
            format!("docker-archive:{tar}"),
            format!("oci-archive:{tar}"),
        ];
        let reject = r#"{"default":[{"type":"reject"}]}"#;
        for from in &sources {
            assert!(matches!(judged(reject, from).await, Err(CopyError::Pull(_))), "{from}");
            // Signatures can only be fetched from a registry, so a policy that requires a signature
            // must reject every local source.
            let signed = r#"{"default":[{"type":"sigstoreSigned","keyPath":"/nowhere"}]}"#;
            assert!(matches!(judged(signed, from).await, Err(CopyError::Pull(_))), "{from}");
            judged(r#"{"default":[{"type":"insecureAcceptAnything"}]}"#, from).await.unwrap();
        }
        let rule = |transport: &str, scope: &str| {
            format!(
                r#"{{"default":[{{"type":"reject"}}],"transports":{{"{transport}":{{"{scope}":[{{"type":"insecureAcceptAnything"}}]}}}}}}"#
            )
        };
        let parent = dir.path().display().to_string();
        judged(&rule("containers-storage", "docker.io/t"), &sources[0]).await.unwrap();
        judged(&rule("oci", &format!("{layout}:1")), &sources[1]).await.unwrap();
        judged(&rule("oci", &parent), &sources[1]).await.unwrap();
        judged(&rule("docker-archive", ""), &sources[2]).await.unwrap();
        judged(&rule("oci-archive", &tar), &sources[3]).await.unwrap();
        assert!(judged(&rule("oci-archive", "/elsewhere"), &sources[3]).await.is_err());
    }

    #[test]
    fn places_use_skopeo_syntax() {
        let place = |text: &str| text.parse::<Place>().unwrap();
        assert_eq!(place("docker://busybox"), Place::Registry("docker.io/library/busybox:latest".parse().unwrap()));
        assert_eq!(place("oci:/a/b:v1"), Place::Layout("/a/b".into(), Some("v1".into())));
        assert_eq!(place("oci:/a/b"), Place::Layout("/a/b".into(), None));
        assert_eq!(
            place("oci-archive:x.tar:r.example:5000/a:1"),
            Place::OciArchive("x.tar".into(), Some("r.example:5000/a:1".into()))
        );
        assert_eq!(
            place("docker-archive:x.tar:a:1"),
            Place::DockerArchive("x.tar".into(), Some("a:1".parse().unwrap()))
        );
        assert_eq!(place("dir:/x:y"), Place::Dir("/x:y".into()));
        assert_eq!(place("busybox:1"), Place::Store("busybox:1".into()));
        assert_eq!(place("localhost:5000/a:1"), Place::Store("localhost:5000/a:1".into()));
        assert!("docker:busybox".parse::<Place>().is_err());
        assert!("http://x/y".parse::<Place>().is_err());
        assert!("containers-storage:x".parse::<Place>().is_err());
        assert!("oci:".parse::<Place>().is_err());
    }
}
