//! Hashes frozen drafts, finds them again by digest, and decides whether they survived a reboot.
//!
//! Nothing is synced when a layer is made. Its `meta.json` names the boot instead. In a later boot,
//! a sealed layer is hashed once more before it is trusted, and an unsealed one counts as lost.
//! Garbage collection syncs older layers, and a commit or a long build syncs its own.
//!
//! A directory that no longer gives its digest is marked as changed. It then provides no blob and
//! no cache hit, but containers that depend on it still start.

use super::{Layer, Sealed};
use crate::store::layers::{Form, LayerMeta, LayerOnDisk};
use crate::store::layout::Turn;
use crate::store::record::{layer_name, names, read_record};
use crate::store::{Store, StoreError};
use kernel::boot;
use kernel::file::{self, Unsynced};
use oci::digest::{Algorithm, Hasher};
use oci::manifest::media;
use oci::{Descriptor, Digest};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The suffix of the record `layers/ALG-HEX.b`, which leads from a digest to a directory.
pub(crate) const SEAL_SUFFIX: &str = "b";
/// The name prefix of the records in a layer's directory, one for each epoch it was hashed with.
const SEAL_PREFIX: &str = "seal";
/// The file in a layer's directory that shows that its last verification failed.
const CHANGED_MARK: &str = "changed";
/// The format version of a [`Seal`]. It also stands for the bytes that the tar writer produces.
const SEAL_VERSION: u32 = 1;

/// A record that the tar of a directory has a certain digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Seal {
    version: u32,
    /// The id of the directory.
    pub(crate) tree: Digest,
    digest: Digest,
    /// The size of the tar in bytes.
    pub(crate) size: u64,
    /// The time to which the tar clamps mtimes. `None` if the tar has the times of the files.
    pub(crate) epoch: Option<i64>,
}

impl Seal {
    fn compute(tree: &LayerOnDisk, epoch: Option<i64>) -> Result<Self, StoreError> {
        let mut hasher = Hasher::new(Algorithm::Sha256);
        let hashed = tree.generate(epoch)?.write_to(&mut hasher);
        let (size, is_clamped) = hashed.map_err(StoreError::io("hash the layer", &tree.path))?;
        let epoch = epoch.filter(|_| is_clamped);
        Ok(Self { version: SEAL_VERSION, tree: tree.diff_id, digest: hasher.finish(), size, epoch })
    }

    fn read(path: &Path) -> Result<Option<Self>, StoreError> {
        Ok(read_record::<Self>(path)?.filter(|seal| seal.version == SEAL_VERSION))
    }

    /// Hashes `tree` again and returns `true` if its tar still has this digest.
    pub(crate) fn matches(&self, tree: &LayerOnDisk) -> Result<bool, StoreError> {
        let is_equal = Self::compute(tree, self.epoch)?.digest == self.digest;
        tree.set_changed(!is_equal);
        Ok(is_equal)
    }
}

impl LayerOnDisk {
    /// Returns `true` if the last verification found that the files do not give their digest.
    pub(crate) fn is_changed(&self) -> bool {
        self.path.join(CHANGED_MARK).exists()
    }

    /// Records the result of a verification. If that fails, the next reader verifies again.
    pub(crate) fn set_changed(&self, is_changed: bool) {
        let path = self.path.join(CHANGED_MARK);
        let _ = if is_changed { std::fs::write(path, "") } else { std::fs::remove_file(path) };
    }
}

fn own_seal(tree: &LayerOnDisk) -> Option<Seal> {
    let mut records = names(&tree.path).ok()?.into_iter().filter(|(_, name)| name.starts_with(SEAL_PREFIX));
    records.find_map(|(path, _)| Seal::read(&path).ok()?)
}

fn seal_path(tree: &LayerOnDisk, epoch: Option<i64>) -> PathBuf {
    tree.path.join(epoch.map_or_else(|| SEAL_PREFIX.to_owned(), |epoch| format!("{SEAL_PREFIX}@{epoch}")))
}

impl Store {
    /// Hashes the tar of a frozen draft, unless that was done before; a blob is returned as it is.
    /// In the tar, no mtime is later than `epoch` (`SOURCE_DATE_EPOCH`). The files stay unchanged.
    pub fn seal(&self, layer: &Layer, epoch: Option<i64>) -> Result<Sealed, StoreError> {
        if let Some(sealed) = self.sealed(layer, epoch)? {
            return Ok(sealed);
        }
        let tree = self.existing_tree(&layer.id())?;
        let _lock = Turn::take(self.layer_file(&tree.diff_id, "t.lock"))?;
        if let Some(sealed) = self.sealed(layer, epoch)? {
            return Ok(sealed);
        }
        let seal = Seal::compute(&tree, epoch)?;
        self.write_record(&seal_path(&tree, epoch), &seal)?;
        self.publish_seal(&seal)
    }

    /// Like [`Store::seal`] without an epoch, for a layer that must survive a power loss because
    /// it cannot be made again. The files are synced while they are hashed.
    pub fn seal_durably(&self, layer: &Layer) -> Result<Sealed, StoreError> {
        let sealed = std::thread::scope(|scope| {
            let early = std::thread::Builder::new().spawn_scoped(scope, || self.sync_disk());
            let sealed = self.seal(layer, None)?;
            // Linux reports a write error to one `syncfs` only.
            early.ok().and_then(|thread| thread.join().ok()).transpose().map(|_| sealed)
        })?;
        // The blob's directory is this layer's, or an earlier one with equal files.
        let provider = self.sealed_tree(&sealed.diff_id)?;
        self.sync_disk()?;
        drop(provider.map(|(_, tree)| mark_synced(tree)));
        Ok(sealed)
    }

    /// Returns the result of an earlier [`Store::seal`] without hashing anything.
    pub fn sealed(&self, layer: &Layer, epoch: Option<i64>) -> Result<Option<Sealed>, StoreError> {
        match layer {
            Layer::Blob(sealed) => Ok(Some(Sealed::clone(sealed))),
            Layer::Tree(id) => {
                let seal = Seal::read(&seal_path(&self.existing_tree(id)?, epoch))?;
                seal.map(|seal| self.publish_seal(&seal)).transpose()
            }
        }
    }

    /// Makes the blob of `seal` readable by its digest. If an equal directory provides it already,
    /// that one stays in charge, because containers may have it mounted.
    fn publish_seal(&self, seal: &Seal) -> Result<Sealed, StoreError> {
        self.hold(&seal.digest)?;
        if self.sealed_tree(&seal.digest)?.is_none() {
            let _lock = Turn::take(self.layer_file(&seal.digest, "b.lock"))?;
            if self.sealed_tree(&seal.digest)?.is_none() {
                self.write_record(&self.layer_file(&seal.digest, SEAL_SUFFIX), seal)?;
            }
        }
        Ok(Sealed { blob: Descriptor::new(media::OCI_LAYER, seal.digest, seal.size), diff_id: seal.digest })
    }

    /// Compares a directory with the seal in it. If it has none, writes one and returns `None`.
    pub(crate) fn compare_or_seal(&self, tree: &LayerOnDisk) -> Result<Option<bool>, StoreError> {
        match own_seal(tree) {
            Some(seal) => seal.matches(tree).map(Some),
            None => self.write_record(&seal_path(tree, None), &Seal::compute(tree, None)?).map(|()| None),
        }
    }

    /// Holds and returns a frozen draft. Fails if it is gone.
    pub(crate) fn existing_tree(&self, id: &Digest) -> Result<LayerOnDisk, StoreError> {
        self.hold(id)?;
        self.layer(id, Form::Tree)?.ok_or(StoreError::Changed { digest: *id })
    }

    /// Returns the record of the blob `digest` if that is a built layer. Its directory may be gone.
    pub(crate) fn seal_record(&self, digest: &Digest) -> Result<Option<Seal>, StoreError> {
        Ok(Seal::read(&self.layer_file(digest, SEAL_SUFFIX))?.filter(|seal| seal.digest == *digest))
    }

    /// Returns the directory from which the blob `digest` can be generated.
    pub(crate) fn sealed_tree(&self, digest: &Digest) -> Result<Option<(Seal, LayerOnDisk)>, StoreError> {
        Ok(self.recorded_tree(digest)?.filter(|(_, tree)| !tree.is_changed()))
    }

    /// Like [`Store::sealed_tree`], but also returns a directory that is marked as changed.
    pub(crate) fn recorded_tree(&self, digest: &Digest) -> Result<Option<(Seal, LayerOnDisk)>, StoreError> {
        let Some(seal) = self.seal_record(digest)? else { return Ok(None) };
        Ok(self.layer(&seal.tree, Form::Tree)?.map(|tree| (seal, tree)))
    }

    /// Returns the built directory that equals the unpacked layer `diff_id`, if there is one. A
    /// changed directory counts only while the layer cannot be unpacked from `blob`.
    pub(crate) fn mountable_tree(&self, blob: &Digest, diff_id: &Digest) -> Result<Option<LayerOnDisk>, StoreError> {
        let found = self.recorded_tree(diff_id)?;
        let found = found.filter(|(_, tree)| !tree.is_changed() || !self.layout().blob_path(blob).exists());
        Ok(found.filter(|(seal, tree)| seal.epoch.is_none() && tree.meta.below.needs.is_none()).map(|(_, tree)| tree))
    }

    /// Returns `tree` unless a crash may have damaged it.
    pub(crate) fn intact(&self, tree: LayerOnDisk) -> Option<LayerOnDisk> {
        if tree.meta.boot.is_none() || tree.meta.boot.as_deref() == boot::id() {
            return Some(tree);
        }
        // Many containers of one image start at boot, and one of them should hash it.
        let _lock = Turn::take(self.layer_file(&tree.diff_id, "boot.lock"));
        let tree = self.unchecked_layer(&tree.diff_id, Form::Tree).ok()?.filter(|tree| !tree.is_changed())?;
        if tree.meta.boot.is_none() {
            return Some(tree);
        }
        let seal = own_seal(&tree)?;
        // The page cache did not survive the reboot, so files that match are on the disk.
        seal.matches(&tree).ok()?.then(|| mark_synced(tree))
    }

    /// Syncs the layers of this boot that were built at least `age` ago, so that they are trusted
    /// after a reboot. If there is one, this waits for all writes to the file system.
    pub fn settle_trees(&self, age: Duration) -> Result<(), StoreError> {
        let layers = self.path().join("layers");
        let mut unsynced = Vec::new();
        for (path, name) in names(&layers)? {
            let Some((id, "t")) = layer_name(&name) else { continue };
            let written = path.join("meta.json").metadata().and_then(|metadata| metadata.modified());
            if written.is_ok_and(|time| time.elapsed().is_ok_and(|elapsed| elapsed >= age)) {
                let tree = self.unchecked_layer(&id, Form::Tree)?;
                unsynced
                    .extend(tree.filter(|tree| tree.meta.boot.is_some() && tree.meta.boot.as_deref() == boot::id()));
            }
        }
        // If syncing fails, the layers stay marked as unsynced, which is safe.
        if !unsynced.is_empty() && self.sync_disk().is_ok() {
            unsynced.into_iter().map(mark_synced).for_each(drop);
        }
        Ok(())
    }

    fn sync_disk(&self) -> Result<(), StoreError> {
        let dir = std::fs::File::open(self.path()).map_err(StoreError::io("open", self.path()))?;
        rustix::fs::syncfs(dir).map_err(StoreError::errno("sync", self.path()))
    }
}

/// Records that a layer's files are on the disk. A failure only causes another check later.
fn mark_synced(tree: LayerOnDisk) -> LayerOnDisk {
    let meta = LayerMeta { boot: None, ..tree.meta };
    let raw = serde_json::to_vec(&meta).expect("layer metadata has only string keys");
    let _ = file::replace_unsynced(&tree.path.join("meta.json"), &raw, Unsynced::OldSuffices);
    LayerOnDisk { meta, ..tree }
}
