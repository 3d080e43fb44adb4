//! Mountable layers on disk, built once and shared by all images and containers.
//!
//! A layer is either unpacked (`layers/ALG-HEX.d/fs/`) or kept as a `tar` with an EROFS `index`
//! (`layers/ALG-HEX.i/`). Both forms have a `meta.json`. One process at a time builds a layer in
//! `tmp/`, verifies its `diff_id` and renames it into place.
//!
//! Layers are built independently. A few depend on lower layers, for example through a hard link.
//! `meta.json` records this, and [`stack`](super::stack) then unpacks them together with the lower
//! layers into `layers/ALG-HEX.c/`, named by chain id.
//!
//! A layer that was made on this host is a directory too (`layers/ALG-HEX.t/fs/`), but has a random
//! name and no blob. [`built`](super::built) describes it.

use crate::layer::compression::{self, Compression};
use crate::layer::extract::{ExtractError, Extractor, Options, Whiteouts};
use crate::layer::tar::Reader;
use crate::layer::{LayerError, RootEntry, TarError};
use crate::progress::{Event, Progress};
use crate::store::record::read_record;
use crate::store::{BlobReader, Store, StoreError, TemporaryDir, layout, reserve};
use crate::sys;
use kernel::boot;
use kernel::file::{self, Unsynced};
use oci::digest::Hasher;
use oci::{Descriptor, Digest};
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The version of `meta.json` for the forms that are unpacked from a blob.
const META_VERSION: u32 = 3;
/// The version of `meta.json` for [`Form::Tree`].
const TREE_META_VERSION: u32 = 4;
/// A new EROFS layer or small layer is not synced to disk right away, but on its first use after it
/// reaches this age. The kernel normally writes its pages back within 30 seconds.
pub(crate) const SETTLE_AFTER: Duration = Duration::from_secs(60);
/// Maximum uncompressed size of a layer. Free disk space is usually the tighter limit.
pub(crate) const PLAIN_BYTES_MAX: u64 = 1 << 40;
/// The compression ratio limit applies only to layers that unpack to more than this many bytes.
const RATIO_FREE_BYTES: u64 = 1 << 30;
/// Maximum compression ratio. Real layers reach 2 to 20, a gzip bomb about 1000.
const RATIO_MAX: u64 = 200;
/// The bytes of a layer after which the free space is read again, because others write too.
const RECHECK_BYTES: u64 = 1 << 20;

/// The on-disk format of a layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Form {
    /// Unpacked into a directory.
    Directory,
    /// The uncompressed tar, and an EROFS image whose files point into it.
    Index,
    /// Unpacked into one directory together with all lower layers. The directory is named after the
    /// OCI chain id of those layers.
    Merged,
    /// A directory that a build or a commit wrote. It is named after a random id.
    Tree,
}

impl Form {
    /// Returns the form whose directories in `layers/` end with `suffix`.
    pub(crate) fn from_suffix(suffix: &str) -> Option<Self> {
        [Self::Directory, Self::Index, Self::Merged, Self::Tree].into_iter().find(|form| form.suffix() == suffix)
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Directory => "d",
            Self::Index => "i",
            Self::Merged => "c",
            Self::Tree => "t",
        }
    }

    fn version(self) -> u32 {
        match self {
            Self::Directory | Self::Index | Self::Merged => META_VERSION,
            Self::Tree => TREE_META_VERSION,
        }
    }
}

/// The metadata of a layer, stored in `meta.json`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct LayerMeta {
    /// The version of the format.
    pub version: u32,
    pub form: Form,
    /// Size of the uncompressed tar in bytes, or 0 for [`Form::Tree`].
    pub plain: u64,
    /// The owner, mode and mtime of `/`, or `None` if the layer's tar has no entry for `/`.
    pub root: Option<RootEntry>,
    #[serde(default)]
    pub below: Below,
    /// The kernel's boot id at the time the layer was built, or `None` once the layer has been
    /// synced to disk. A boot id other than the current one means that the host rebooted before the
    /// sync. The layer may then be corrupt, so it is rebuilt from its blob.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot: Option<String>,
}

/// A layer's dependencies on lower layers, recorded when it is built and checked when mounting.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Below {
    /// The reason why the layer cannot be built without its lower layers, such as a hard link to
    /// one of their files. If this is set, the layer's directory contains only `meta.json`.
    #[serde(default)]
    pub needs: Option<String>,
    /// Hex-encoded paths of parent directories that have no entry in the layer's tar, outermost
    /// first. Such directories are created with a default owner and mode. They are recorded because
    /// in an overlay mount, those defaults would hide the owner and mode that a lower layer set.
    #[serde(default)]
    pub implied: Vec<String>,
}

/// Maximum number of parent directories without a tar entry that are recorded for a layer. A layer
/// that has more is always unpacked into one directory together with its lower layers.
const IMPLIED_MAX: usize = 4096;
/// The same for the size of their paths, which symbolic links can make very long.
const IMPLIED_BYTES_MAX: usize = 256 << 10;

impl Below {
    /// Describes a layer that cannot be built without its lower layers.
    pub(crate) fn needs(reason: impl Into<String>) -> Self {
        Self { needs: Some(reason.into()), implied: Vec::new() }
    }

    /// Describes a layer that has no tar entries for the parent directories `paths`.
    pub(crate) fn implied(paths: impl IntoIterator<Item = Vec<u8>>) -> Self {
        let mut implied = Vec::new();
        let mut bytes = 0;
        for path in paths {
            bytes += path.len();
            if implied.len() == IMPLIED_MAX || bytes > IMPLIED_BYTES_MAX {
                return Self::too_many_implied();
            }
            implied.push(hex::encode(path));
        }
        implied.sort();
        Self { needs: None, implied }
    }

    /// Takes the memory of the paths from `left`, or drops them and needs the lower layers instead.
    pub(crate) fn fit(&mut self, left: &mut usize) {
        match left.checked_sub(self.implied.iter().map(|path| 2 * size_of_val(path) + path.len()).sum()) {
            Some(rest) => *left = rest,
            None => *self = Self::too_many_implied(),
        }
    }

    fn too_many_implied() -> Self {
        Self::needs("it has too many directories without a tar entry")
    }

    /// Returns the decoded paths of the implicit parent directories.
    pub(crate) fn implied_paths(&self) -> impl Iterator<Item = Vec<u8>> {
        // Skip a path that is not valid hex. That can only happen if `meta.json` was modified by
        // something other than shoal.
        self.implied.iter().filter_map(|path| hex::decode(path).ok())
    }
}

impl LayerMeta {
    pub(crate) fn new(form: Form, plain: u64, root: Option<RootEntry>, below: Below) -> Self {
        Self { version: form.version(), form, plain, root, below, boot: None }
    }
}

/// A layer whose tar and index have been written.
pub(crate) struct Indexed {
    pub(crate) meta: LayerMeta,
    /// True if unpacking the layer once is better than mounting it for every container.
    pub(crate) is_small: bool,
}

/// A layer that is ready to be mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerOnDisk {
    /// The digest of the uncompressed tar, or the chain id for [`Form::Merged`].
    pub diff_id: Digest,
    /// The layer's directory in `layers/`.
    pub path: PathBuf,
    pub meta: LayerMeta,
}

impl LayerOnDisk {
    /// Returns the path of the unpacked tree, for every form but [`Form::Index`].
    #[must_use]
    pub fn tree(&self) -> PathBuf {
        self.path.join("fs")
    }

    /// Returns the path of the uncompressed tar, for [`Form::Index`].
    #[must_use]
    pub fn tar(&self) -> PathBuf {
        self.path.join("tar")
    }

    /// Returns the path of the EROFS image, for [`Form::Index`].
    #[must_use]
    pub fn index(&self) -> PathBuf {
        self.path.join("index")
    }
}

impl Store {
    /// Returns the directory that holds a layer in the given on-disk format.
    pub(crate) fn layer_path(&self, diff_id: &Digest, form: Form) -> PathBuf {
        self.layer_file(diff_id, form.suffix())
    }

    /// Returns the path `layers/ALG-HEX.SUFFIX`.
    pub(crate) fn layer_file(&self, id: &Digest, suffix: &str) -> PathBuf {
        self.path().join("layers").join(format!("{}-{}.{suffix}", id.algorithm().name(), id.hex()))
    }

    /// Returns the layer if it has already been built in the on-disk format `form`.
    pub fn layer(&self, diff_id: &Digest, form: Form) -> Result<Option<LayerOnDisk>, StoreError> {
        let layer = self.unchecked_layer(diff_id, form)?;
        Ok(if form == Form::Tree { layer.and_then(|tree| self.intact(tree)) } else { layer.and_then(settled) })
    }

    /// Like [`Store::layer`], but also returns a layer that a crash may have damaged.
    pub(crate) fn unchecked_layer(&self, id: &Digest, form: Form) -> Result<Option<LayerOnDisk>, StoreError> {
        let path = self.layer_path(id, form);
        // Report the layer as missing if its `meta.json` is invalid or has another format version,
        // so that the caller rebuilds it.
        let meta = read_record::<LayerMeta>(&path.join("meta.json"))?;
        let meta = meta.filter(|meta| meta.version == form.version() && meta.form == form);
        Ok(meta.map(|meta| LayerOnDisk { diff_id: *id, path, meta }))
    }

    /// Returns the layer in the on-disk format `form`, building it from `blob` if needed.
    pub fn ensure_layer(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
        form: Form,
        progress: &dyn Progress,
    ) -> Result<LayerOnDisk, StoreError> {
        self.hold(diff_id)?;
        if let Some(layer) = self.layer(diff_id, form)? {
            return Ok(layer);
        }
        // If an EROFS index was requested but the layer is already unpacked, use the unpacked
        // directory. Small layers and those that EROFS cannot represent have only that format.
        if form == Form::Index
            && let Some(layer) = self.layer(diff_id, Form::Directory)?
        {
            return Ok(layer);
        }
        if let Some(layer) = self.mountable_tree(&blob.digest, diff_id)? {
            return Ok(layer);
        }
        self.make_once(diff_id, form, |path| self.make_layer(blob, diff_id, form, path, progress))
    }

    /// Builds a layer with `make` unless it exists. A file lock prevents concurrent builds, except
    /// by different projects: one could choose a slow encoding of a layer that another needs.
    pub(crate) fn make_once(
        &self,
        id: &Digest,
        form: Form,
        make: impl FnOnce(&Path) -> Result<LayerOnDisk, StoreError>,
    ) -> Result<LayerOnDisk, StoreError> {
        let path = self.layer_path(id, form);
        let _lock = layout::Turn::take(path.with_extension(format!("{}{}.lock", form.suffix(), self.project_tag())))?;
        self.layer(id, form)?.map_or_else(|| make(&path), Ok)
    }

    fn make_layer(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
        form: Form,
        path: &Path,
        progress: &dyn Progress,
    ) -> Result<LayerOnDisk, StoreError> {
        let temporary = self.temporary_dir("layer")?;
        let meta = match form {
            Form::Index => match self.make_index(blob, diff_id, temporary.path(), progress)? {
                Ok(Indexed { meta, is_small }) => {
                    // If unpacking fails, for example on a full disk, the index still works.
                    if is_small && let Ok(layer) = self.unpack_small(diff_id, temporary.path(), meta.plain) {
                        return Ok(layer);
                    }
                    meta
                }
                Err(reason) => {
                    drop(temporary);
                    return self.make_fallback(blob, diff_id, &reason.0, progress);
                }
            },
            Form::Directory | Form::Merged | Form::Tree => self.make_directory(temporary.path(), |extract| {
                self.read_layer(blob, diff_id, progress, |tar| extract(tar))
            })?,
        };
        self.name_layer(temporary, diff_id, path, meta)
    }

    /// Writes `meta.json` and moves a finished layer from `temporary` to `path`, unless another
    /// build of it has finished first.
    pub(crate) fn name_layer(
        &self,
        temporary: TemporaryDir,
        id: &Digest,
        path: &Path,
        meta: LayerMeta,
    ) -> Result<LayerOnDisk, StoreError> {
        // The index and the last files are written after the last read.
        self.check_reserve(0)?;
        let mut meta = meta;
        if meta.form == Form::Tree || (meta.form == Form::Index && meta.below.needs.is_none()) {
            // Record the current boot id instead of doing a slow fsync. If the host reboots before
            // the layer is synced, the changed boot id causes the layer to be rebuilt.
            meta.boot = boot::id().map(str::to_owned);
        }
        let meta_path = temporary.path().join("meta.json");
        let raw = serde_json::to_vec(&meta).expect("layer metadata has only string keys");
        std::fs::write(&meta_path, raw).map_err(StoreError::io("write", &meta_path))?;
        if meta.boot.is_none() {
            make_durable(temporary.path(), &meta)?;
        }
        let _lock = layout::Turn::take(self.layer_file(id, "name.lock"))?;
        if let Some(earlier) = self.layer(id, meta.form)? {
            return Ok(earlier);
        }
        // A directory for this layer can already exist if its `meta.json` is outdated or missing.
        // Move it into a temporary directory, which is deleted on drop.
        if path.exists() {
            let old = self.temporary_dir("old")?;
            std::fs::rename(path, old.path().join("layer")).map_err(StoreError::io("replace", path))?;
        }
        std::fs::rename(temporary.path(), path).map_err(StoreError::io("move the layer to", path))?;
        if meta.boot.is_none() {
            let layers = self.path().join("layers");
            file::sync_folder(&layers).map_err(StoreError::io("sync", &layers))?;
        }
        Ok(LayerOnDisk { diff_id: *id, path: path.to_owned(), meta })
    }

    /// Returns `true` if the host rebooted before this layer was synced to disk. Such a layer may
    /// be corrupt and must be rebuilt.
    pub(crate) fn is_of_another_boot(&self, diff_id: &Digest, form: Form) -> bool {
        let Ok(raw) = std::fs::read(self.layer_path(diff_id, form).join("meta.json")) else { return false };
        // The layer is unusable if its `meta.json` records an earlier boot. An empty or zero-filled
        // `meta.json` counts too, because a crash leaves such files.
        match serde_json::from_slice::<LayerMeta>(&raw) {
            Ok(meta) => meta.boot.is_some() && meta.boot.as_deref() != boot::id(),
            Err(_) => raw.is_empty() || raw.contains(&0),
        }
    }

    /// Unpacks a layer into a directory because EROFS cannot represent it.
    fn make_fallback(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
        reason: &str,
        progress: &dyn Progress,
    ) -> Result<LayerOnDisk, StoreError> {
        progress.event(Event::Message(&format!("layer {} is unpacked: {reason}", blob.digest.short())));
        self.ensure_layer(blob, diff_id, Form::Directory, progress)
    }

    /// Stores the layer that was just indexed in `indexed` as a directory instead.
    fn unpack_small(&self, diff_id: &Digest, indexed: &Path, plain: u64) -> Result<LayerOnDisk, StoreError> {
        self.check_reserve(plain)?;
        self.make_once(diff_id, Form::Directory, |path| {
            let temporary = self.temporary_dir("layer")?;
            let tar = indexed.join("tar");
            let file = File::open(&tar).map_err(StoreError::io("open", &tar))?;
            let failed = |source| StoreError::Layer { digest: diff_id.to_string(), source: Box::new(source) };
            let meta = self.make_directory(temporary.path(), |extract| {
                extract(&mut io::BufReader::new(file)).map(|()| plain).map_err(failed)
            })?;
            // A sync would also wait for the large layers that the same pull is writing.
            self.name_layer(temporary, diff_id, path, LayerMeta { boot: boot::id().map(str::to_owned), ..meta })
        })
    }

    /// Returns the reader for the tar of a layer. A project's layer gets less memory.
    pub(super) fn layer_reader<R: Read>(&self, tar: R, memory: &kernel::memory::MemoryShare) -> Reader<R> {
        if self.keeps_reserve { Reader::for_project(tar).within(memory.clone()) } else { Reader::new(tar) }
    }

    /// Unpacks a layer into `dir`. `read` must pass the tar to its argument, and return its size.
    pub(crate) fn make_directory(
        &self,
        dir: &Path,
        read: impl FnOnce(&mut dyn FnMut(&mut dyn Read) -> Result<(), LayerError>) -> Result<u64, StoreError>,
    ) -> Result<LayerMeta, StoreError> {
        let tree = self.empty_tree(dir)?;
        let root = sys::open_dir(&tree).map_err(StoreError::io("open", &tree))?;
        let owners = sys::keeps_owners();
        let mut extractor = Extractor::new(root, Options { whiteouts: Whiteouts::overlay(), owners });
        let mut below = Below::default();
        let plain = read(&mut |plain| {
            let mut reader = self.layer_reader(plain, &self.memory.fresh());
            match extractor.layer(&mut reader) {
                Ok(()) => below = Below::implied(extractor.implied()),
                Err(ExtractError::Below { path, reason }) => below = Below::needs(format!("{path}: {reason}")),
                Err(error) => return Err(error.into()),
            }
            Ok(reader.drain()?)
        })?;
        let root = extractor.root_entry();
        if below.needs.is_some() {
            super::remove_tree(&tree).map_err(StoreError::io("remove", &tree))?;
        }
        Ok(LayerMeta::new(Form::Directory, plain, root, below))
    }

    /// Creates an empty `fs/` in `dir` with the default root mode 0755.
    pub(crate) fn empty_tree(&self, dir: &Path) -> Result<PathBuf, StoreError> {
        let tree = dir.join("fs");
        sys::create_dirs(&tree).map_err(StoreError::io("create", &tree))?;
        let root = sys::open_dir(&tree).map_err(StoreError::io("open", &tree))?;
        rustix::fs::fchmod(&root, rustix::fs::Mode::from_raw_mode(0o755))
            .map_err(StoreError::errno("change the mode of", &tree))?;
        Ok(tree)
    }

    /// Calls `work` with a reader of the decompressed layer, then checks the data against the
    /// digest `diff_id`. `work` must read to the end. Returns the uncompressed size.
    pub(crate) fn read_layer(
        &self,
        blob: &Descriptor,
        diff_id: &Digest,
        progress: &dyn Progress,
        work: impl FnOnce(&mut Plain<'_>) -> Result<(), LayerError>,
    ) -> Result<u64, StoreError> {
        let failed =
            |source: LayerError| StoreError::Layer { digest: blob.digest.to_string(), source: Box::new(source) };
        let mut plain = self.plain_layer(blob, diff_id, progress)?;
        let worked = work(&mut plain);
        if let Some(max) = plain.exceeded {
            reserve::count_refusal();
            return Err(failed(LayerError::Bomb { max, packed: blob.size }));
        }
        match worked {
            Ok(()) => {}
            Err(LayerError::Tar(TarError::Read { source, .. })) => {
                return Err(failed(LayerError::Io { step: "read it", source }));
            }
            Err(error) => return Err(failed(error)),
        }
        let actual = plain.hasher.map_or(blob.digest, Hasher::finish);
        let bytes = plain.read;
        if actual != *diff_id {
            return Err(failed(LayerError::DiffId { expected: diff_id.to_string(), actual: actual.to_string() }));
        }
        progress.event(Event::Done { digest: &blob.digest });
        Ok(bytes)
    }

    /// Opens a layer as a decompressing reader that hashes the data and limits its size.
    pub(crate) fn plain_layer<'a>(
        &self,
        blob: &'a Descriptor,
        diff_id: &Digest,
        progress: &'a dyn Progress,
    ) -> Result<Plain<'a>, StoreError> {
        let path = self.layout().blob_path(&blob.digest);
        let (file, _) = self.stream_blob(&blob.digest)?;
        let packed = Packed { store: self.clone(), file, done: 0, shown: 0, blob, progress };
        let (stream, compression) =
            compression::plain_within(packed, &self.memory).map_err(StoreError::io("read the layer", &path))?;
        // These have no media type, and a few MB of them can take minutes to decode.
        if self.share.is_some() && matches!(compression, Compression::Xz | Compression::Bzip2) {
            let refusal = io::Error::other("a project's layer must be plain, or compressed with gzip or zstd");
            return Err(StoreError::io("read the layer", &path)(refusal));
        }
        let free = sys::free_bytes(self.path()).map_err(StoreError::io("ask for the free space of", self.path()))?;
        let available = free.saturating_sub(reserve::FREE_BYTES_MIN);
        let ratio = RATIO_FREE_BYTES.max(blob.size.saturating_mul(RATIO_MAX));
        let max = PLAIN_BYTES_MAX.min(available).min(ratio);
        let is_verified = compression == Compression::None && blob.digest == *diff_id;
        let hasher = (!is_verified).then(|| Hasher::new(diff_id.algorithm()));
        Ok(Plain { store: self.clone(), stream, hasher, read: 0, max, exceeded: None })
    }
}

/// Checks that a layer's files can be trusted, and returns `None` if the host rebooted before they
/// were synced to disk. If the layer is still unsynced and older than [`SETTLE_AFTER`], it is
/// synced now.
fn settled(layer: LayerOnDisk) -> Option<LayerOnDisk> {
    let Some(boot) = &layer.meta.boot else { return Some(layer) };
    if boot::id() != Some(boot) {
        return None;
    }
    let meta_path = layer.path.join("meta.json");
    let age = std::fs::metadata(&meta_path).and_then(|metadata| metadata.modified()).map(|at| at.elapsed());
    if !matches!(age, Ok(Ok(age)) if age > SETTLE_AFTER) {
        return Some(layer);
    }
    let settled = LayerMeta { boot: None, ..layer.meta.clone() };
    if make_durable(&layer.path, &settled).is_err() {
        // Syncing the layer to disk failed, so its files may be corrupt. Report it as missing so
        // that it is rebuilt. A directory must stay, because running containers would lose its
        // files. It is rebuilt after the next reboot.
        return (layer.meta.form == Form::Directory).then_some(layer);
    }
    // Record in `meta.json` that the layer is now synced. Ignore a failure, because the worst
    // outcome is an unnecessary rebuild after the next reboot.
    let raw = serde_json::to_vec(&settled).expect("layer metadata has only string keys");
    let _ = file::replace_unsynced(&meta_path, &raw, Unsynced::OldSuffices);
    Some(LayerOnDisk { meta: settled, ..layer })
}

/// Syncs a layer's files to disk.
fn make_durable(dir: &Path, meta: &LayerMeta) -> Result<(), StoreError> {
    let files: &[&str] = match meta.form {
        Form::Directory | Form::Index if meta.below.needs.is_some() => &["meta.json"],
        // An EROFS layer has only these three files, so sync them individually. `syncfs` would also
        // wait for unrelated writes on the same file system.
        Form::Index => &["tar", "index", "meta.json"],
        // An unpacked layer can have thousands of files. Syncing the whole file system with one
        // `syncfs` is faster than syncing each of them.
        Form::Directory | Form::Merged | Form::Tree => {
            let folder = File::open(dir).map_err(StoreError::io("open", dir))?;
            return rustix::fs::syncfs(&folder).map_err(StoreError::errno("sync", dir));
        }
    };
    for name in files {
        let path = dir.join(name);
        let file = File::open(&path).map_err(StoreError::io("open", &path))?;
        file.sync_data().map_err(StoreError::io("sync", &path))?;
    }
    file::sync_folder(dir).map_err(StoreError::io("sync", dir))
}

/// A reader of a layer's compressed blob that reports progress.
struct Packed<'a> {
    store: Store,
    file: BlobReader,
    done: u64,
    shown: u64,
    blob: &'a Descriptor,
    progress: &'a dyn Progress,
}

impl Read for Packed<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.store.check_wanted()?;
        let read = self.file.read(buffer)?;
        self.done += read as u64;
        if read == 0 || self.done - self.shown >= 1024 * 1024 {
            self.shown = self.done;
            let digest = &self.blob.digest;
            let size = self.blob.size;
            self.progress.event(Event::Unpacking { digest, done: self.done, size });
        }
        Ok(read)
    }
}

/// A reader of an uncompressed layer that hashes the data and enforces a size limit.
pub(crate) struct Plain<'a> {
    store: Store,
    stream: Box<dyn Read + Send + 'a>,
    /// Hashes the decompressed data. `None` if the blob is not compressed, because its digest was
    /// already verified when it entered the store.
    hasher: Option<Hasher>,
    read: u64,
    max: u64,
    exceeded: Option<u64>,
}

impl Plain<'_> {
    /// Returns `true` if the layer is not compressed, so that this reader returns exactly the
    /// stored blob.
    pub(crate) fn is_blob(&self) -> bool {
        self.hasher.is_none()
    }
}

impl Read for Plain<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.store.check_wanted()?;
        let read = self.stream.read(buffer)?;
        if (self.read + read as u64) / RECHECK_BYTES > self.read / RECHECK_BYTES {
            let available = sys::free_bytes(self.store.path())?.saturating_sub(reserve::FREE_BYTES_MIN);
            self.max = self.max.min(self.read.saturating_add(available));
        }
        self.read += read as u64;
        if self.read > self.max {
            self.exceeded = Some(self.max);
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, "the uncompressed layer exceeds the size limit"));
        }
        // Other writers share the disk, and a few bytes of a tar can take many blocks and inodes.
        self.store.check_reserve(read as u64).map_err(io::Error::other)?;
        if let Some(hasher) = &mut self.hasher {
            hasher.update(&buffer[..read]);
        }
        Ok(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::testing::scratch;
    use std::time::SystemTime;

    fn index(store: &Store) -> LayerOnDisk {
        let id = Digest::sha256(b"layer");
        let made = |path: &Path| {
            let temporary = store.temporary_dir("layer")?;
            std::fs::write(temporary.path().join("tar"), "tar").unwrap();
            std::fs::write(temporary.path().join("index"), "index").unwrap();
            let meta = LayerMeta::new(Form::Index, 3, None, Below::default());
            store.name_layer(temporary, &id, path, meta)
        };
        store.make_once(&id, Form::Index, made).unwrap()
    }

    fn read_meta(layer: &LayerOnDisk) -> LayerMeta {
        serde_json::from_slice(&std::fs::read(layer.path.join("meta.json")).unwrap()).unwrap()
    }

    #[test]
    fn an_unsynced_index_is_invalid_after_a_reboot() {
        let (_dir, store) = scratch();
        let layer = index(&store);
        assert_eq!(read_meta(&layer).boot.as_deref(), boot::id());
        assert!(store.layer(&layer.diff_id, Form::Index).unwrap().is_some());
        assert!(!store.is_of_another_boot(&layer.diff_id, Form::Index));
        let before = LayerMeta { boot: Some("another".into()), ..layer.meta.clone() };
        std::fs::write(layer.path.join("meta.json"), serde_json::to_vec(&before).unwrap()).unwrap();
        assert!(store.layer(&layer.diff_id, Form::Index).unwrap().is_none());
        assert!(store.is_of_another_boot(&layer.diff_id, Form::Index));
        // Requesting the layer again must rebuild it and record the current boot id.
        let again = index(&store);
        assert_eq!(read_meta(&again).boot.as_deref(), boot::id());
        // Simulate a crash that left `meta.json` filled with zeros.
        std::fs::write(layer.path.join("meta.json"), [0; 100]).unwrap();
        assert!(store.layer(&layer.diff_id, Form::Index).unwrap().is_none());
        assert!(store.is_of_another_boot(&layer.diff_id, Form::Index));
    }

    #[test]
    fn an_index_is_flushed_at_its_first_use_after_a_minute() {
        let (_dir, store) = scratch();
        let layer = index(&store);
        let path = layer.path.join("meta.json");
        let old = SystemTime::now() - SETTLE_AFTER - Duration::from_secs(1);
        File::options().write(true).open(&path).unwrap().set_modified(old).unwrap();
        let found = store.layer(&layer.diff_id, Form::Index).unwrap().unwrap();
        assert_eq!((found.meta.boot.clone(), read_meta(&layer).boot), (None, None));
        assert_eq!(std::fs::read_dir(&layer.path).unwrap().count(), 3, "tar, index and meta.json");
        assert_eq!(store.layer(&layer.diff_id, Form::Index).unwrap(), Some(found));
    }

    #[test]
    fn an_uncompressed_layer_shares_its_file_with_the_blob() {
        let (_dir, store) = scratch();
        let manifest = crate::store::testing::image(&store, &vec![0; 16 << 20]);
        let blob = store.record(&manifest, &oci::Platform::host()).unwrap().layers.remove(0);
        let layer = store.ensure_layer(&blob, &blob.digest, Form::Index, &crate::progress::Silent).unwrap();
        assert!(layout::same_file(&store.open_blob(&blob.digest).unwrap(), &layer.tar()));
        assert!(store.verify_blob(&blob.digest).unwrap());
    }

    #[test]
    fn the_limit_of_a_layer_follows_the_free_space() {
        let (_dir, store) = scratch();
        let blob = store.put("x/y", &vec![0; 2 << 20]).unwrap();
        let mut plain = store.plain_layer(&blob, &blob.digest, &crate::progress::Silent).unwrap();
        // The disk had more space at the start.
        plain.max = u64::MAX;
        io::copy(&mut plain, &mut io::sink()).unwrap();
        assert!(plain.max < u64::MAX);
    }

    #[test]
    fn a_layer_is_unpacked_only_if_it_has_few_files() {
        let (_dir, store) = scratch();
        for (files, form) in [(10, Form::Directory), (2_000, Form::Index)] {
            let mut tar = crate::layer::write::Writer::new(Vec::new());
            (0..files).for_each(|name| tar.plain_file(&name.to_string(), 0, &mut io::empty()).unwrap());
            let blob = store.put("x/y", &tar.finish().unwrap()).unwrap();
            let layer = store.ensure_layer(&blob, &blob.digest, Form::Index, &crate::progress::Silent).unwrap();
            assert_eq!(layer.meta.form, form);
        }
        assert_eq!(std::fs::read_dir(store.path().join("tmp")).unwrap().count(), 0);
    }

    #[test]
    fn a_wrong_diff_id_is_rejected_with_and_without_compression() {
        let (_dir, store) = scratch();
        let plain = store.put("x/y", &[0; 1024]).unwrap();
        let packed = store.put("x/y", &zstd::encode_all(&[0u8; 1024][..], 1).unwrap()).unwrap();
        for blob in [&plain, &packed] {
            let error = store.ensure_layer(blob, &packed.digest, Form::Index, &crate::progress::Silent).unwrap_err();
            assert!(format!("{error:?}").contains("DiffId"), "{error:?}");
        }
    }

    #[test]
    fn the_paths_of_implied_directories_are_bounded_for_a_layer_and_for_an_image() {
        assert!(Below::implied(vec![vec![b'a'; 100 << 10]; 3]).needs.is_some());
        assert!(Below::implied(std::iter::repeat(Vec::new())).needs.is_some());
        let mut left = 3_000;
        for fits in [true, false] {
            let mut below = Below::implied([vec![b'a'; 1_000]]);
            below.fit(&mut left);
            assert_eq!((below.needs.is_none(), below.implied.len()), (fits, usize::from(fits)));
        }
    }

    #[test]
    fn a_project_that_builds_a_layer_holds_up_no_other() {
        let (_dir, store) = scratch();
        let of = |project: &str| store.clone().within_share(project, Default::default(), Default::default());
        let id = Digest::sha256(b"layer");
        let slow = |path: &Path| {
            index(&of("shop"));
            let temporary = store.temporary_dir("layer")?;
            store.name_layer(temporary, &id, path, LayerMeta::new(Form::Index, 7, None, Below::default()))
        };
        assert_eq!(of("slow").make_once(&id, Form::Index, slow).unwrap().meta.plain, 3);
    }

    #[test]
    fn an_unwanted_layer_is_not_read() {
        let (_dir, store) = scratch();
        let blob = store.put("application/vnd.oci.image.layer.v1.tar", &[0; 1024]).unwrap();
        for is_unwanted in [false, true] {
            let handle = || store.clone().within_share("shop", Default::default(), Default::default());
            let handle = crate::store::reserve::cancellable(std::sync::Arc::new(is_unwanted.into()), handle);
            let layer = handle.read_layer(&blob, &blob.digest, &crate::progress::Silent, |_| Ok(()));
            assert_eq!(layer.is_err(), is_unwanted);
        }
    }
}
