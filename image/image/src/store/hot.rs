//! Unpacked copies of hot layers: the indexed layers that one-off containers mount again and again.
//!
//! The kernel drops a layer's cached pages when its last container unmounts it. Each `run --rm` in
//! a loop therefore mounts the layer and reads its programs from the tar again. The store counts
//! these mounts. Once they have cost about as much as unpacking would, it unpacks the layer into
//! `copy-BOOT_ID` beside the index. A copy is never synced, so it is valid only until a reboot.

use crate::store::layers::{Form, LayerOnDisk};
use crate::store::mounts::{self, Holder, HolderKind};
use crate::store::record::{layer_name, names};
use crate::store::{Store, StoreError, erofs, index, remove_tree, rootfs};
use crate::sys;
use oci::Digest;
use rustix::fs::OFlags;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

/// The file beside a layer's index that grows by one byte for each mount.
const MOUNTS: &str = "mounts";
/// The start of a copy's name.
const COPY: &str = "copy-";
/// Unpacking this many bytes takes about the CPU time that one mount wastes, 2 to 7 ms.
const BYTES_PER_MOUNT: u64 = 2 << 20;
/// Disk space that a file takes besides its content.
const FILE_BYTES: u64 = 4096;
/// Maximum size of a copy. A start waits for the unpacking, about 0.3 s for 100 MB.
const COPY_BYTES_MAX: u64 = 512 << 20;
/// Maximum number of files in a copy. Creating one takes about 50 µs.
const COPY_FILES_MAX: u64 = 30_000;
/// A copy may take one in this many of the free bytes and inodes.
const FREE_SHARE: u64 = 10;
/// Maximum number of attempts to make a copy. Each waits for twice as many mounts as the last.
const ATTEMPTS_MAX: u32 = 4;

/// Returns the directory of an indexed layer's copy, if it exists and `holder` may use it.
pub(crate) fn copy(holder: Holder<'_>, layer: &LayerOnDisk) -> Option<PathBuf> {
    copy_path(holder, layer).filter(|path| path.exists())
}

fn copy_path(holder: Holder<'_>, layer: &LayerOnDisk) -> Option<PathBuf> {
    let is_wanted = holder.kind == HolderKind::OneOff && layer.meta.form == Form::Index && !index::is_required();
    Some(layer.path.join(format!("{COPY}{}", kernel::boot::id().filter(|_| is_wanted)?)))
}

/// Counts a mount of each layer that `holder` is about to mount, and unpacks at most one that has
/// become hot. After a failure, the layer is mounted as before.
pub(crate) fn count_and_unpack(store: &Store, holder: Holder<'_>, layers: &[LayerOnDisk]) {
    for layer in layers {
        let Some(copy) = copy_path(holder, layer) else { continue };
        if !copy.exists() && !mounts::is_held(holder.layers, &layer.diff_id) && is_due(layer).unwrap_or(false) {
            if let Err(error) = unpack(store, layer, &copy) {
                tracing::warn!(layer = %layer.diff_id, %error, "failed to unpack a hot layer");
            }
            return;
        }
    }
}

/// Counts a mount if a copy would fit. Returns true if this process should make the copy.
fn is_due(layer: &LayerOnDisk) -> io::Result<bool> {
    let files = erofs::inodes(&File::open(layer.index())?)?;
    let bytes = files.saturating_mul(FILE_BYTES).saturating_add(layer.meta.plain);
    let disk = rustix::fs::statvfs(&layer.path)?;
    let has_bytes = bytes <= COPY_BYTES_MAX.min(disk.f_bavail.saturating_mul(disk.f_frsize) / FREE_SHARE);
    // btrfs has no limit on inodes, and reports none.
    let has_inodes = files <= COPY_FILES_MAX && (disk.f_files == 0 || files <= disk.f_favail / FREE_SHARE);
    Ok(has_bytes && has_inodes && count(&layer.path.join(MOUNTS), bytes.div_ceil(BYTES_PER_MOUNT))?)
}

/// Increments the counter at `path`. Returns true if it has reached `first`, or twice the count of
/// the previous attempt.
fn count(path: &Path, first: u64) -> io::Result<bool> {
    let attempts = || (0..ATTEMPTS_MAX).map(|attempt| first << attempt);
    let mut file = File::options().create(true).append(true).open(path)?;
    let earlier = file.metadata()?.len();
    if attempts().all(|due| due <= earlier) {
        return Ok(false);
    }
    // An append is atomic, so each process gets a position of its own.
    file.write_all(b".")?;
    let position = file.stream_position()?;
    Ok(attempts().any(|due| due == position))
}

/// Unpacks `layer` into `copy`, and removes its counter and the copies of earlier boots.
fn unpack(store: &Store, layer: &LayerOnDisk, copy: &Path) -> Result<(), StoreError> {
    let (temporary, _) = store.unpack_indexed(&layer.diff_id, &layer.path, layer.meta.plain)?;
    let tree = temporary.path().join("fs");
    reset_implied_times(&tree, layer).map_err(StoreError::io("set the times in", &tree))?;
    std::fs::rename(&tree, copy).map_err(StoreError::io("move the layer to", copy))?;
    let mut outdated = own_files(&layer.path)?.into_iter().filter(|path| path != copy);
    outdated.try_for_each(|path| remove_tree(&path).map_err(StoreError::io("remove", &path)))
}

/// Gives the directories without a tar entry the time that they have in the index.
fn reset_implied_times(tree: &Path, layer: &LayerOnDisk) -> io::Result<()> {
    let root = sys::open_dir(tree)?;
    layer.meta.below.implied_paths().try_for_each(|path| {
        let directory = sys::open_no_links(&root, path.as_slice(), OFlags::RDONLY | OFlags::DIRECTORY)?;
        File::from(directory).set_modified(std::time::UNIX_EPOCH)
    })
}

/// Returns the copies and counters of those `kept` layers that no one-off container has. The caller
/// must hold `gc.lock`.
pub(crate) fn unused(store: &Store, kept: &HashSet<Digest>) -> Result<Vec<PathBuf>, StoreError> {
    let one_offs = rootfs::uses(store, false)?.into_iter().filter(|(_, used)| !used.is_persistent);
    let used: HashSet<Digest> = one_offs.flat_map(|(_, used)| used.diff_ids).collect();
    let mut paths = Vec::new();
    for (path, name) in names(&store.path().join("layers"))? {
        let Some((diff_id, _)) = layer_name(&name) else { continue };
        if kept.contains(&diff_id) && !used.contains(&diff_id) && path == store.layer_path(&diff_id, Form::Index) {
            paths.extend(own_files(&path)?);
        }
    }
    Ok(paths)
}

/// Returns the copies and the counter in the directory of an indexed layer.
fn own_files(indexed: &Path) -> Result<Vec<PathBuf>, StoreError> {
    let own = names(indexed)?.into_iter().filter(|(_, name)| name == MOUNTS || name.starts_with(COPY));
    Ok(own.map(|(path, _)| path).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_become_rarer_and_then_end() {
        let counter = tempfile::NamedTempFile::new().unwrap();
        let due: Vec<u64> = (1..=100).filter(|_| count(counter.path(), 3).unwrap()).collect();
        assert_eq!((due, counter.path().metadata().unwrap().len()), (vec![3, 6, 12, 24], 24));
    }
}
