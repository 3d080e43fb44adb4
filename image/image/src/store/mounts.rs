//! Reference-counted, read-only EROFS mounts of image layers.
//!
//! Each layer is mounted once at `run/layers/ALG-HEX`, so containers share its page cache. Every
//! container that uses the layer has a marker file `run/layers/.held/ALG-HEX/ID`. The layer is
//! unmounted when the last marker is removed. All changes are made under a lock on
//! `run/layers/.lock`.

use crate::store::layers::LayerOnDisk;
use crate::store::record::names;
use crate::store::{StoreError, label, layout, overlay};
use crate::sys;
use oci::Digest;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The subdirectory that records which containers use each mounted layer.
const HELD: &str = ".held";

/// A container or build that uses layer mounts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Holder<'a> {
    /// The directory of the shared layer mounts.
    pub(crate) layers: &'a Path,
    pub(crate) id: &'a str,
    /// True for a build or a one-off container.
    pub(crate) is_short_lived: bool,
}

/// Mounts a layer if it is not mounted yet, and returns the mount point. Records the requesting
/// container as a user, so the layer stays mounted until that container calls [`release`].
pub(crate) fn hold(holder: Holder<'_>, layer: &LayerOnDisk) -> Result<PathBuf, StoreError> {
    let Holder { layers, id, is_short_lived } = holder;
    let name = name(&layer.diff_id);
    let target = layers.join(&name);
    let held = layers.join(HELD).join(&name);
    let hold = held.join(id);
    sys::create_dirs(layers).map_err(StoreError::io("create", layers))?;
    let _lock = lock(layers)?;
    sys::create_dirs(&held).map_err(StoreError::io("create", &held))?;
    std::fs::File::create(&hold).map_err(StoreError::io("create", &hold))?;
    sys::create_dirs(&target).map_err(StoreError::io("create", &target))?;
    if !overlay::is_mount_point(&target)? {
        // Normally read the layer's tar with direct I/O, so that the page cache does not hold the
        // file data twice, for the tar and for the EROFS mount. For a short-lived container, let
        // the kernel cache the tar as well. The mount's cache is lost when the layer is unmounted,
        // whereas the tar's cache survives and speeds up the next run.
        let direct = !is_short_lived && supports_direct_io(&layer.tar());
        mount_index(&layer.index(), &layer.tar(), &target, direct)?;
    }
    Ok(target)
}

/// Mounts the EROFS image `index` with its data in `tar`, without a loop device.
pub(crate) fn mount_index(index: &Path, tar: &Path, target: &Path, direct: bool) -> Result<(), StoreError> {
    let mount = open_index(index, tar, direct).map_err(StoreError::errno("mount the layer", index))?;
    rustix::mount::move_mount(mount.as_fd(), "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(StoreError::errno("mount the layer on", target))
}

/// Mounts a layer's EROFS image without attaching it to a path, and returns the mount descriptor.
///
/// If `direct` is set, the kernel reads the backing tar file with direct I/O. This avoids caching
/// file data twice, once for the tar and once for the mount.
pub(crate) fn open_index(index: &Path, tar: &Path, direct: bool) -> Result<std::os::fd::OwnedFd, rustix::io::Errno> {
    let fs = rustix::mount::fsopen("erofs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(fs.as_fd(), "source", index)?;
    rustix::mount::fsconfig_set_string(fs.as_fd(), "device", tar)?;
    rustix::mount::fsconfig_set_flag(fs.as_fd(), "ro")?;
    if direct {
        // Ignore an error from kernels that lack the `directio` option, because it is only an
        // optimization.
        let _ = rustix::mount::fsconfig_set_flag(fs.as_fd(), "directio");
    }
    if let Some(contexts) = label::Contexts::host() {
        // Files in the EROFS image have no SELinux labels, so set one label for the whole mount.
        rustix::mount::fsconfig_set_string(fs.as_fd(), "context", &contexts.read_only)?;
    }
    rustix::mount::fsconfig_create(fs.as_fd())?;
    rustix::mount::fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)
}

/// Returns `true` if the file `tar` supports direct I/O with 512-byte alignment, the alignment of
/// file data in a tar. Disks with 4 KiB sectors do not support it.
fn supports_direct_io(tar: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    statx(CWD, tar, AtFlags::empty(), StatxFlags::DIOALIGN).is_ok_and(|stat| {
        [stat.stx_dio_offset_align, stat.stx_dio_mem_align].iter().all(|alignment| (1..=512).contains(alignment))
    })
}

/// Releases container `id`'s references to these layers and unmounts the unused ones. Idempotent.
pub(crate) fn release(layers: &Path, diff_ids: &[Digest], id: &str) -> Result<(), StoreError> {
    // Skip the lock if no layer has a mount point or a holder, as with unpacked layers.
    let is_absent = |path: PathBuf| path.try_exists().is_ok_and(|exists| !exists);
    if diff_ids.iter().map(name).all(|name| is_absent(layers.join(&name)) && is_absent(layers.join(HELD).join(&name))) {
        return Ok(());
    }
    let _lock = lock(layers)?;
    for diff_id in diff_ids {
        let name = name(diff_id);
        let held = layers.join(HELD).join(&name);
        let hold = held.join(id);
        kernel::file::remove(&hold).map_err(StoreError::io("remove", &hold))?;
        match kernel::file::absent(std::fs::remove_dir(&held)).map(drop) {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => continue,
            other => other.map_err(StoreError::io("remove", &held))?,
        }
        let target = layers.join(&name);
        if !target.try_exists().map_err(StoreError::io("stat", &target))? {
            continue;
        }
        if overlay::is_mount_point(&target)? {
            overlay::unmount(&target)?;
        }
        // Remove the empty mount point. If something else has put files there, ignore the error and
        // leave them alone.
        let _ = std::fs::remove_dir(&target);
    }
    Ok(())
}

/// Releases every layer that `id` holds.
pub(crate) fn release_all(layers: &Path, id: &str) -> Result<(), StoreError> {
    let held = names(&layers.join(HELD))?.into_iter().filter(|(path, _)| path.join(id).exists());
    let diff_ids: Vec<Digest> = held.filter_map(|(_, name)| name.replacen('-', ":", 1).parse().ok()).collect();
    release(layers, &diff_ids, id)
}

fn name(diff_id: &Digest) -> String {
    format!("{}-{}", diff_id.algorithm().name(), diff_id.hex())
}

fn lock(layers: &Path) -> Result<std::fs::File, StoreError> {
    let path = layers.join(".lock");
    let lock = layout::open_lock(&path)?;
    lock.lock().map_err(StoreError::io("lock", &path))?;
    Ok(lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_stays_until_its_last_user_releases_it() {
        let dir = tempfile::tempdir().unwrap();
        let layers = dir.path().join("run/layers");
        let layer = oci::Digest::sha256(b"layer");
        let held = layers.join(HELD).join(name(&layer));
        let place = layers.join(name(&layer));
        // Simulate a mounted layer by creating its mount point and the files that record its users.
        // A real mount would need root.
        for folder in [&held, &place] {
            std::fs::create_dir_all(folder).unwrap();
        }
        for id in ["a", "b"] {
            std::fs::write(held.join(id), "").unwrap();
        }
        release(&layers, &[layer], "stranger").unwrap();
        release(&layers, &[layer], "a").unwrap();
        release(&layers, &[layer], "a").unwrap();
        assert!(place.exists() && held.join("b").exists());
        release(&layers, &[layer], "b").unwrap();
        assert!(!place.exists() && !held.exists());
        release(&layers, &[layer], "b").unwrap();
    }

    #[test]
    fn concurrent_releases_remove_the_layer() {
        let dir = tempfile::tempdir().unwrap();
        let layers = dir.path().join("run/layers");
        let layer = oci::Digest::sha256(b"layer");
        let held = layers.join(HELD).join(name(&layer));
        let place = layers.join(name(&layer));
        std::fs::create_dir_all(&held).unwrap();
        std::fs::create_dir_all(&place).unwrap();
        let ids: Vec<String> = (0..16).map(|number| number.to_string()).collect();
        ids.iter().for_each(|id| std::fs::write(held.join(id), "").unwrap());
        std::thread::scope(|scope| {
            for id in &ids {
                scope.spawn(|| release(&layers, &[layer], id).unwrap());
            }
        });
        assert!(!place.exists() && !held.exists());
    }
}
