//! Mounts and unmounts overlayfs, for containers and build steps.

use crate::layer::RootEntry;
use crate::store::StoreError;
use crate::sys;
use rustix::fs::{Mode, Timespec, Timestamps};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Returns the lower directories `lower`, or a new empty directory in `dir` if there are none.
pub(crate) fn or_empty(mut lower: Vec<PathBuf>, dir: &Path) -> Result<Vec<PathBuf>, StoreError> {
    if lower.is_empty() {
        // The image has no layers, but overlayfs requires a lower directory.
        let empty = dir.join("empty");
        sys::create_dirs(&empty).map_err(StoreError::io("create", &empty))?;
        lower.push(empty);
    }
    Ok(lower)
}

/// Gives the directory `dir` the owner, mode and mtime of an image's `/`.
pub(crate) fn set_root(dir: &Path, root: Option<RootEntry>) -> Result<(), StoreError> {
    let fd = sys::open_dir(dir).map_err(StoreError::io("open", dir))?;
    let root = root.unwrap_or(RootEntry { mode: 0o755, uid: 0, gid: 0, mtime: 0, mtime_nanos: 0 });
    let step = "set the attributes of";
    if sys::keeps_owners() {
        let uid = rustix::fs::Uid::from_raw(root.uid);
        let gid = rustix::fs::Gid::from_raw(root.gid);
        rustix::fs::fchown(&fd, Some(uid), Some(gid)).map_err(StoreError::errno(step, dir))?;
    }
    rustix::fs::fchmod(&fd, Mode::from_raw_mode(root.mode)).map_err(StoreError::errno(step, dir))?;
    let time = Timespec { tv_sec: root.mtime, tv_nsec: root.mtime_nanos.into() };
    rustix::fs::futimens(&fd, &Timestamps { last_access: time, last_modification: time })
        .map_err(StoreError::errno(step, dir))?;
    Ok(())
}

/// The writable part and the options of an overlay mount.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Overlay<'a> {
    pub(crate) upper: &'a Path,
    pub(crate) work: &'a Path,
    pub(crate) target: &'a Path,
    pub(crate) label: Option<&'a str>,
    /// Skip all syncs.
    pub(crate) is_volatile: bool,
    /// The upper directory becomes a layer, so it must not refer to files of lower layers.
    pub(crate) is_layer: bool,
}

/// Mounts overlayfs, adding each layer with `lowerdir+` to avoid the 4096-byte option limit of
/// mount(2). Falls back to mount(2) on older kernels.
pub(crate) fn mount_overlay(lower: &[PathBuf], overlay: Overlay<'_>) -> Result<(), StoreError> {
    let Overlay { upper, work, target, label, is_volatile, is_layer } = overlay;
    let step = "mount the layers on";
    let user = !sys::is_host_root();
    // `userxattr` turns these features off by itself, and conflicts with naming them.
    let features_off: &[&str] = if is_layer && !user { &["redirect_dir", "metacopy"] } else { &[] };
    // Overlayfs removes backslashes from the paths of all options but `lowerdir+`.
    let escape = |path: &Path| path.display().to_string().replace('\\', "\\\\").replace(':', "\\:").replace(',', "\\,");
    let made = (|| {
        let fs = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
        rustix::mount::fsconfig_set_string(fs.as_fd(), "source", "shoal")?;
        for dir in lower {
            rustix::mount::fsconfig_set_string(fs.as_fd(), "lowerdir+", dir)?;
        }
        for (key, dir) in [("upperdir", upper), ("workdir", work)] {
            let escaped = dir.to_str().map(|_| PathBuf::from(escape(dir)));
            rustix::mount::fsconfig_set_string(fs.as_fd(), key, escaped.as_deref().unwrap_or(dir))?;
        }
        // Turn off the overlayfs `index` feature even if the host enables it by default. With it, a
        // container could not be mounted again while its previous mount is still in use.
        rustix::mount::fsconfig_set_string(fs.as_fd(), "index", "off")?;
        for feature in features_off {
            rustix::mount::fsconfig_set_string(fs.as_fd(), *feature, "off")?;
        }
        if is_volatile {
            // `volatile` tells overlayfs to skip all syncs, which a throwaway container does not
            // need. Without it, unmounting would flush the whole file system that holds the upper
            // directory.
            rustix::mount::fsconfig_set_flag(fs.as_fd(), "volatile")?;
        }
        if user {
            rustix::mount::fsconfig_set_flag(fs.as_fd(), "userxattr")?;
        }
        if let Some(label) = label {
            rustix::mount::fsconfig_set_string(fs.as_fd(), "context", label)?;
        }
        rustix::mount::fsconfig_create(fs.as_fd())?;
        rustix::mount::fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
    })();
    match made {
        Ok(mount) => rustix::mount::move_mount(
            mount.as_fd(),
            "",
            rustix::fs::CWD,
            target,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
        )
        .map_err(StoreError::errno(step, target)),
        Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOSYS) => {
            let dirs: Vec<String> = lower.iter().map(|dir| escape(dir)).collect();
            let options = format!(
                "lowerdir={},upperdir={},workdir={},index=off{}{}{}",
                dirs.join(":"),
                escape(upper),
                escape(work),
                features_off.iter().map(|feature| format!(",{feature}=off")).collect::<String>(),
                if user { ",userxattr" } else { "" },
                label.map_or_else(String::new, |label| format!(",context=\"{label}\""))
            );
            let options = std::ffi::CString::new(options)
                .map_err(|_| StoreError::io(step, target)(std::io::Error::other("a path holds a NUL")))?;
            rustix::mount::mount(
                "shoal",
                target,
                "overlay",
                rustix::mount::MountFlags::empty(),
                Some(options.as_c_str()),
            )
            .map_err(StoreError::errno(step, target))
        }
        Err(errno) => Err(StoreError::errno(step, target)(errno)),
    }
}

/// Returns `true` if `path` is a mount point.
pub(crate) fn is_mount_point(path: &Path) -> Result<bool, StoreError> {
    use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};
    let stat = rustix::fs::statx(
        rustix::fs::CWD,
        path,
        AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT,
        StatxFlags::empty(),
    )
    .map_err(StoreError::errno("stat", path))?;
    Ok(stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

pub(crate) fn unmount(path: &Path) -> Result<(), StoreError> {
    match rustix::mount::unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(()),
        Err(errno) => Err(StoreError::errno("unmount", path)(errno)),
    }
}
