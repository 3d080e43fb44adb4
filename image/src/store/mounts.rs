//! Reference-counted, read-only EROFS mounts of indexed layers.
//!
//! Each layer is mounted once at `run/layers/ALG-HEX`, so containers share its page cache. Each
//! container that uses it has a file `run/layers/.held/ALG-HEX/ID`, and the last one to leave
//! unmounts it. `run/layers/.lock` serializes these short updates.

use crate::store::layers::LayerOnDisk;
use crate::store::rootfs::RootfsRequest;
use crate::store::{StoreError, label, layout, rootfs};
use crate::sys;
use oci::Digest;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// The subdirectory that records which containers use each mounted layer.
const HELD: &str = ".held";

/// Mounts a layer under `layers` if needed and returns the mount point. It stays mounted at least
/// until [`release`] is called for container `id`.
pub(crate) fn hold(request: &RootfsRequest, layer: &LayerOnDisk) -> Result<PathBuf, StoreError> {
    let RootfsRequest { layers, id, ephemeral, .. } = request;
    let name = name(&layer.diff_id);
    let target = layers.join(&name);
    let held = layers.join(HELD).join(&name);
    let hold = held.join(id);
    sys::create_dirs(layers).map_err(StoreError::io("create", layers))?;
    let _lock = lock(layers)?;
    sys::create_dirs(&held).map_err(StoreError::io("create", &held))?;
    std::fs::File::create(&hold).map_err(StoreError::io("create", &hold))?;
    sys::create_dirs(&target).map_err(StoreError::io("create", &target))?;
    if !rootfs::is_mount_point(&target)? {
        // Unmounting drops the layer's cached pages. A one-off command therefore reads through the
        // tar's page cache, where its next run finds the data again.
        let direct = !ephemeral && supports_direct_io(&layer.tar());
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

/// Creates a detached mount of an EROFS index.
///
/// With `direct`, reads bypass the tar's page cache, so file data is cached once instead of twice.
pub(crate) fn open_index(index: &Path, tar: &Path, direct: bool) -> Result<std::os::fd::OwnedFd, rustix::io::Errno> {
    let fs = rustix::mount::fsopen("erofs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(fs.as_fd(), "source", index)?;
    rustix::mount::fsconfig_set_string(fs.as_fd(), "device", tar)?;
    rustix::mount::fsconfig_set_flag(fs.as_fd(), "ro")?;
    if direct {
        // A kernel that rejects the option still mounts the layer.
        let _ = rustix::mount::fsconfig_set_flag(fs.as_fd(), "directio");
    }
    if let Some(contexts) = label::Contexts::host() {
        // The index has no SELinux labels, so set one for the whole mount.
        rustix::mount::fsconfig_set_string(fs.as_fd(), "context", &contexts.read_only)?;
    }
    rustix::mount::fsconfig_create(fs.as_fd())?;
    rustix::mount::fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_RDONLY)
}

/// Returns `true` if `tar` allows direct I/O at the 512-byte offsets where its files begin. Disks
/// with 4 KiB sectors do not.
fn supports_direct_io(tar: &Path) -> bool {
    use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
    statx(CWD, tar, AtFlags::empty(), StatxFlags::DIOALIGN).is_ok_and(|stat| {
        [stat.stx_dio_offset_align, stat.stx_dio_mem_align].iter().all(|alignment| (1..=512).contains(alignment))
    })
}

/// Releases container `id`'s references to these layers and unmounts the unused ones. Idempotent.
pub(crate) fn release(layers: &Path, diff_ids: &[Digest], id: &str) -> Result<(), StoreError> {
    if diff_ids.is_empty() || !layers.try_exists().map_err(StoreError::io("stat", layers))? {
        return Ok(());
    }
    let _lock = lock(layers)?;
    for diff_id in diff_ids {
        let name = name(diff_id);
        let held = layers.join(HELD).join(&name);
        let hold = held.join(id);
        unless_missing(std::fs::remove_file(&hold)).map_err(StoreError::io("remove", &hold))?;
        match unless_missing(std::fs::remove_dir(&held)) {
            Err(error) if error.kind() == std::io::ErrorKind::DirectoryNotEmpty => continue,
            other => other.map_err(StoreError::io("remove", &held))?,
        }
        let target = layers.join(&name);
        if !target.try_exists().map_err(StoreError::io("stat", &target))? {
            continue;
        }
        if rootfs::is_mount_point(&target)? {
            rootfs::unmount(&target)?;
        }
        // This fails if the directory contains foreign files, which should stay.
        let _ = std::fs::remove_dir(&target);
    }
    // This succeeds only once no layer is in use.
    let _ = std::fs::remove_dir(layers.join(HELD));
    Ok(())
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

fn unless_missing(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_stays_until_its_last_user_releases_it() {
        let dir = tempfile::tempdir().unwrap();
        let layers = dir.path().join("run/layers");
        let layer = oci::Digest::sha256(b"layer");
        let (held, place) = (layers.join(HELD).join(name(&layer)), layers.join(name(&layer)));
        // Create the same files as `hold`, but skip the mount, which needs root.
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
        assert!(!place.exists() && !layers.join(HELD).exists());
        release(&layers, &[layer], "b").unwrap();
    }

    #[test]
    fn concurrent_releases_remove_the_layer() {
        let dir = tempfile::tempdir().unwrap();
        let layers = dir.path().join("run/layers");
        let layer = oci::Digest::sha256(b"layer");
        let (held, place) = (layers.join(HELD).join(name(&layer)), layers.join(name(&layer)));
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
