//! Mounts a container's rootfs as an overlay of the image's layers and a writable directory.
//!
//! The file `uses/ID` protects the container's layers from garbage collection until [`remove`],
//! also across reboots. Preparing a rootfs is idempotent.

use crate::layer::RootEntry;
use crate::progress::Progress;
use crate::store::layer_ref::Layer;
use crate::store::layers::Form;
use crate::store::overlay::{Overlay, is_mount_point, mount_overlay, or_empty, set_root, unmount};
use crate::store::{ImageRecord, Store, StoreError, label, layout, mounts, stack};
use crate::sys;
use kernel::file;
use oci::Digest;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Format version of the `uses/ID` files, which record the image layers that each container uses.
const USE_VERSION: u32 = 1;

/// Parameters for mounting a container's rootfs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RootfsRequest {
    /// The container id, used as the file name in `uses/`.
    pub id: String,
    /// Persistent directory for the overlay's `upper` and `work` directories.
    pub dir: PathBuf,
    /// Mount point of the rootfs. Created if needed.
    pub mount: PathBuf,
    /// Directory of the layer mounts shared by all containers (`run/layers`).
    pub layers: PathBuf,
    /// SELinux label for all files in the rootfs. `None` keeps the layers' label.
    pub label: Option<String>,
    /// True for a one-off container whose changes are deleted when it exits. Its overlay is mounted
    /// with `volatile`, which skips syncing to disk. That option is not used for an idmapped
    /// rootfs, or on old kernels that need mount(2).
    pub ephemeral: bool,
    /// A directory that shows where no layer has a file. It is left out if the kernel refuses it.
    pub bottom: Option<PathBuf>,
}

/// The id mapping for an idmapped rootfs.
#[derive(Debug, Clone, Copy)]
pub struct Mapping<'a> {
    /// The user namespace that defines the mapping.
    pub userns: BorrowedFd<'a>,
    /// Host uid of the namespace's root user.
    pub user: u32,
    /// Host gid of the namespace's root group.
    pub group: u32,
}

/// A mounted root file system.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rootfs {
    /// The mount point.
    pub path: PathBuf,
    /// The overlay's upper directory, which holds the container's changes.
    pub upper: PathBuf,
    /// The layers' directories, top first.
    pub lower: Vec<PathBuf>,
}

/// A record that a container uses an image's layers, stored in `uses/ID`.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Use {
    /// The version of the format.
    pub(crate) version: u32,
    /// The container's directory. The record is stale once it no longer exists.
    pub(crate) dir: PathBuf,
    /// Mount point of the rootfs.
    pub(crate) mount: PathBuf,
    /// Directory of the shared layer mounts.
    pub(crate) layers: PathBuf,
    /// The image's manifest.
    pub(crate) manifest: Digest,
    /// The image's config.
    pub(crate) config: Digest,
    /// The layers, base first.
    pub(crate) diff_ids: Vec<Digest>,
    pub(crate) form: Form,
}

/// Returns the manifests of the images of all containers, even of images that have lost their name.
pub fn used_manifests(store: &Store) -> Result<Vec<Digest>, StoreError> {
    Ok(uses(store, false)?.into_iter().map(|(_, used)| used.manifest).collect())
}

/// Records that a container uses `image`, so that garbage collection keeps its layers. Nothing is
/// mounted. Used for containers that are created but not yet started.
pub fn claim(store: &Store, image: &ImageRecord, request: &RootfsRequest) -> Result<(), StoreError> {
    let diff_ids = store.diff_ids(image)?;
    sys::create_dirs(&request.dir).map_err(StoreError::io("create", &request.dir))?;
    write_use(store, image, request, &diff_ids)
}

/// Mounts the rootfs of `image` for a container, creating missing layers and directories.
///
/// With the `mapping` of a user namespace, the rootfs uses idmapped mounts, so files on disk keep
/// the owners from the image and need no chown. This requires idmapped mount support in overlayfs
/// and in the layers' file system (Linux 5.19 and 6.5).
pub fn prepare(
    store: &Store,
    image: &ImageRecord,
    request: &RootfsRequest,
    mapping: Option<Mapping<'_>>,
    progress: &dyn Progress,
) -> Result<Rootfs, StoreError> {
    let diff_ids = store.diff_ids(image)?;
    if let Some(contexts) = label::Contexts::host() {
        // Make sure the layer files in the store have an SELinux label that containers may read.
        // Labelling the overlay mount is not enough, because SELinux also checks the underlying
        // file on mmap.
        label::settle(store.path(), &contexts.read_only).map_err(StoreError::io("label", store.path()))?;
    }
    sys::create_dirs(&request.dir).map_err(StoreError::io("create", &request.dir))?;
    write_use(store, image, request, &diff_ids)?;
    let store = &store.using(&diff_ids);
    let layers: Vec<Layer> =
        image.layers.iter().cloned().zip(diff_ids).map(|(blob, id)| Layer::blob(blob, id)).collect();
    let holder = mounts::Holder { layers: &request.layers, id: &request.id, is_short_lived: request.ephemeral };
    let stack = stack::make(store, &layers, holder, progress)?;
    let lower = or_empty(stack::top_first(&stack.dirs), &request.dir)?;
    let upper = request.dir.join("upper");
    let work = request.dir.join("work");
    make_upper(&upper, stack.root)?;
    sys::create_dirs(&work).map_err(StoreError::io("create", &work))?;
    sys::create_dirs(&request.mount).map_err(StoreError::io("create", &request.mount))?;
    if !is_mount_point(&request.mount)? {
        let label = request.label.as_deref();
        if let Some(label) = label {
            label::settle(&upper, label).map_err(StoreError::io("label", &upper))?;
        }
        // Remove the marker left by an earlier mount with the `volatile` option. Overlayfs refuses
        // to mount while that marker exists.
        let marker = work.join("work/incompat");
        crate::tree::remove_tree(&marker).map_err(StoreError::io("remove", &marker))?;
        let target = request.mount.as_path();
        let is_volatile = request.ephemeral;
        let overlay = Overlay { upper: &upper, work: &work, target, label, is_volatile, is_layer: false };
        let mount = |lower: &[PathBuf]| match mapping {
            None => mount_overlay(lower, overlay),
            Some(mapping) => mount_mapped(lower, &request.dir, target, mapping, label),
        };
        // The kernel refuses a lower directory on a file system that is stacked too deep.
        let mounts_with = |bottom: &PathBuf| {
            label::Contexts::host().is_none_or(|contexts| label::settle(bottom, &contexts.read_only).is_ok())
                && mount(&[lower.as_slice(), std::slice::from_ref(bottom)].concat()).is_ok()
        };
        if !request.bottom.as_ref().is_some_and(mounts_with) {
            mount(&lower)?;
        }
    }
    Ok(Rootfs { path: request.mount.clone(), upper, lower })
}

/// Unmounts a stopped container's rootfs. The container's changes are kept, and its image layers
/// stay protected from garbage collection. `store` is the path of the image store.
pub fn release(store: &Path, request: &RootfsRequest) -> Result<(), StoreError> {
    if request.mount.exists() && is_mount_point(&request.mount)? {
        unmount(&request.mount)?;
    }
    // Ignore errors, because the mount point may never have been created.
    let _ = std::fs::remove_dir(&request.mount);
    match read_use(&use_path(store, &request.id))? {
        Some(used) => mounts::release(&used.layers, &used.diff_ids, &request.id),
        None => Ok(()),
    }
}

/// Unmounts a container's rootfs and deletes its changes. The container then no longer protects its
/// image layers from garbage collection. `store` is the path of the image store.
pub fn remove(store: &Path, request: &RootfsRequest) -> Result<(), StoreError> {
    release(store, request)?;
    if request.ephemeral {
        remove_volatile_marker(&request.dir.join("work"));
    }
    for name in ["upper", "work"] {
        let path = request.dir.join(name);
        // Use `remove_tree`, because the container may have created directories nested deeper than
        // PATH_MAX.
        crate::tree::remove_tree(&path).map_err(StoreError::io("remove", &path))?;
    }
    let path = use_path(store, &request.id);
    file::remove(&path).map_err(StoreError::io("remove", &path))
}

/// Removes the files that a `volatile` mount leaves in its work directory. Removing them by name is
/// cheaper than walking the tree.
fn remove_volatile_marker(work: &Path) {
    let marker = work.join("work/incompat/volatile/dirty");
    if std::fs::remove_file(&marker).is_ok() {
        marker.ancestors().skip(1).take(3).try_for_each(std::fs::remove_dir).ok();
    }
}

/// Returns each container's id with the record of which image layers it uses. If `sweep` is set,
/// also deletes the records of containers that no longer exist.
pub(crate) fn uses(store: &Store, sweep: bool) -> Result<Vec<(String, Use)>, StoreError> {
    let dir = store.path().join("uses");
    let mut uses = Vec::new();
    for entry in std::fs::read_dir(&dir).map_err(StoreError::io("read the directory", &dir))? {
        let entry = entry.map_err(StoreError::io("read the directory", &dir))?;
        let id = entry.file_name().to_string_lossy().into_owned();
        if id.starts_with('.') {
            continue;
        }
        // Skip a record that no longer exists. Its container was removed after the directory was
        // listed.
        let Some(used) = read_use(&entry.path())? else {
            if sweep && entry.metadata().is_ok_and(|file| file.len() == 0) {
                drop(std::fs::remove_file(entry.path()));
            }
            continue;
        };
        // Fail if the container's directory cannot be checked. Treating it as deleted would let
        // garbage collection remove layers that are still in use.
        if used.dir.try_exists().map_err(StoreError::io("stat", &used.dir))? {
            uses.push((id, used));
        } else if sweep {
            match mounts::release(&used.layers, &used.diff_ids, &id) {
                Ok(()) => drop(std::fs::remove_file(entry.path())),
                // The container is gone, but its layers could not be unmounted. Report them as
                // still in use, so that they are not deleted. The next garbage collection tries
                // again.
                Err(_) => uses.push((id, used)),
            }
        }
    }
    Ok(uses)
}

/// Reads the record of which image layers a container uses. Returns `None` if it does not exist.
fn read_use(path: &Path) -> Result<Option<Use>, StoreError> {
    let raw = match std::fs::read(path) {
        // A power failure can empty the record of a one-off container, which has ended by then.
        Ok(raw) if raw.is_empty() => return Ok(None),
        Ok(raw) => raw,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io("read the layer usage record", path)(error)),
    };
    let used: Use =
        serde_json::from_slice(&raw).map_err(StoreError::document("the layer usage record", path.display()))?;
    if used.version != USE_VERSION {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let reason = format!("uses/{name} has version {}, which a newer shoal wrote", used.version);
        return Err(StoreError::Invalid { name, reason });
    }
    Ok(Some(used))
}

fn use_path(store: &Path, id: &str) -> PathBuf {
    store.join("uses").join(id)
}

fn write_use(
    store: &Store,
    image: &ImageRecord,
    request: &RootfsRequest,
    diff_ids: &[Digest],
) -> Result<(), StoreError> {
    let id = &request.id;
    if id.is_empty() || id.starts_with('.') || !id.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b)) {
        return Err(StoreError::Invalid { name: id.clone(), reason: "it is not a container id".into() });
    }
    let used = Use {
        version: USE_VERSION,
        dir: request.dir.clone(),
        mount: request.mount.clone(),
        layers: request.layers.clone(),
        manifest: image.manifest.digest,
        config: image.config.digest,
        diff_ids: diff_ids.to_vec(),
        form: store.layer_form(),
    };
    let raw = serde_json::to_vec(&used).expect("a usage record has only string keys");
    let path = use_path(store.path(), id);
    if std::fs::read(&path).is_ok_and(|old| old == raw) {
        return Ok(());
    }
    let lock_path = store.path().join("gc.lock");
    let lock = layout::open_lock(&lock_path)?;
    lock.lock_shared().map_err(StoreError::io("lock", &lock_path))?;
    // Sync the record of which layers the container uses to disk. After a power loss, a corrupt
    // record would make garbage collection fail, and a lost record would let it delete those
    // layers. A one-off container does not outlive a power loss.
    let written = match request.ephemeral {
        true => file::replace_unsynced(&path, &raw, file::Unsynced::ShortLived),
        false => file::replace(&path, &raw),
    };
    written.map_err(StoreError::io("write", &path))
}

/// Creates the overlay's upper directory with the owner, mode and mtime of the image's `/`.
/// Overlayfs takes the attributes of the container's root directory from the upper directory.
fn make_upper(upper: &Path, root: Option<RootEntry>) -> Result<(), StoreError> {
    if upper.exists() {
        return Ok(());
    }
    // Use a temporary name so that a crash cannot leave `upper` with wrong attributes.
    let temporary = upper.with_file_name(file::unique_name("upper"));
    sys::create_dirs(&temporary).map_err(StoreError::io("create", &temporary))?;
    set_root(&temporary, root)?;
    std::fs::rename(&temporary, upper).map_err(StoreError::io("create", upper))
}

/// Mounts overlayfs on idmapped clones of the layer mounts and the container's directory.
///
/// The idmapped clones are mounted in the private mount namespace of a short-lived thread, so they
/// are cleaned up when it exits. The overlay keeps working because it holds its own references to
/// them.
fn mount_mapped(
    lower: &[PathBuf],
    dir: &Path,
    target: &Path,
    mapping: Mapping<'_>,
    label: Option<&str>,
) -> Result<(), StoreError> {
    let step = "mount the layers with mapped owners on";
    let made = std::thread::scope(|scope| scope.spawn(|| mapped_overlay(lower, dir, target, mapping, label)).join());
    let made = made.unwrap_or_else(|_| Err(std::io::Error::other("the mount thread panicked")));
    let mount = made.map_err(StoreError::io(step, target))?;
    rustix::mount::move_mount(mount.as_fd(), "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
        .map_err(StoreError::errno(step, target))
}

fn mapped_overlay(
    lower: &[PathBuf],
    dir: &Path,
    target: &Path,
    mapping: Mapping<'_>,
    label: Option<&str>,
) -> std::io::Result<OwnedFd> {
    use rustix::mount::{MountFlags, MountPropagationFlags, OpenTreeFlags};
    kernel::mount::own_mounts()?;
    rustix::mount::mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
    let mut mapped = Vec::with_capacity(lower.len() + 1);
    for folder in lower.iter().map(PathBuf::as_path).chain([dir]) {
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = rustix::mount::open_tree(rustix::fs::CWD, folder, flags)?;
        kernel::mount::set_idmap(tree.as_fd(), mapping.userns, false)?;
        mapped.push(tree);
    }
    rustix::mount::mount("shoal", target, "tmpfs", MountFlags::empty(), None)?;
    // Switch this thread's file system uid and gid to the container's root. Overlayfs creates its
    // internal files as the user who mounted it, and that user must exist in the id mapping.
    kernel::user::make_files_as(mapping.user, mapping.group)?;
    let fs = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
    rustix::mount::fsconfig_set_string(fs.as_fd(), "source", "shoal")?;
    for (at, tree) in mapped.iter().enumerate() {
        let place = target.join(at.to_string());
        std::fs::create_dir(&place)?;
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        rustix::mount::move_mount(tree.as_fd(), "", rustix::fs::CWD, &place, flags)?;
        if at < lower.len() {
            rustix::mount::fsconfig_set_string(fs.as_fd(), "lowerdir+", &place)?;
        } else {
            rustix::mount::fsconfig_set_string(fs.as_fd(), "upperdir", place.join("upper"))?;
            rustix::mount::fsconfig_set_string(fs.as_fd(), "workdir", place.join("work"))?;
        }
    }
    rustix::mount::fsconfig_set_string(fs.as_fd(), "index", "off")?;
    if let Some(label) = label {
        rustix::mount::fsconfig_set_string(fs.as_fd(), "context", label)?;
    }
    rustix::mount::fsconfig_create(fs.as_fd())?;
    Ok(rustix::mount::fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?)
}
