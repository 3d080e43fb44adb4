//! Turns an image's layers into the lower directories of an overlay mount.
//!
//! Normally each layer becomes one lower directory. That does not work if a layer has a hard link
//! to a file in a lower layer, or if its tar omits a parent directory whose owner or mode is set by
//! a lower layer. Such a layer is unpacked into a single directory together with all layers below
//! it. The layers above it still get their own directories. The lowest layers are also merged if
//! there are more than overlayfs accepts.

use crate::layer::extract::{Extractor, Options, Whiteouts};
use crate::layer::{LayerError, RootEntry};
use crate::progress::{Event, Progress};
use crate::store::layer_ref::Layer;
use crate::store::layers::{Below, Form, LayerMeta, LayerOnDisk};
use crate::store::mounts::{self, Holder};
use crate::store::{Store, StoreError};
use crate::sys;
use oci::Digest;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags};
use std::collections::HashSet;
use std::io::Read;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Maximum number of lower directories. Overlayfs accepts 500, but each one slows down the lookup
/// of a missing file and the mount itself.
const LOWER_MAX: usize = 128;
/// Maximum number of lower directories before Linux 6.8, where their paths share 4096 bytes.
const LOWER_MAX_IN_ONE_OPTION: usize = 24;
/// Maximum memory for the directories without a tar entry in all layers. Further layers are merged.
const IMPLIED_BYTES_MAX: usize = 8 << 20;

/// An image's layers as directories.
pub(crate) struct Stack {
    /// The layer directories, base first. May contain duplicates.
    pub(crate) dirs: Vec<PathBuf>,
    /// Metadata of `/` from the topmost layer that has an entry for it.
    pub(crate) root: Option<RootEntry>,
}

/// Makes each of `wanted` available as a directory for an overlay mount. Layers that are already
/// built or mounted are reused.
pub(crate) fn make(
    store: &Store,
    wanted: &[Layer],
    holder: Holder<'_>,
    progress: &dyn Progress,
) -> Result<Stack, StoreError> {
    let mut layers = Vec::with_capacity(wanted.len());
    let mut implied_bytes_left = IMPLIED_BYTES_MAX;
    for layer in wanted {
        let mut layer = match layer {
            Layer::Blob(sealed) => store.ensure_layer(&sealed.blob, &sealed.diff_id, store.layer_form(), progress)?,
            Layer::Tree(id) => store.existing_tree(id)?,
        };
        layer.meta.below.fit(&mut implied_bytes_left);
        layers.push(layer);
    }
    let alone = layers.iter().all(|layer| layer.meta.below == Below::default());
    let mut merged = if alone { None } else { merged_already(store, wanted)? };
    if let Some(last) = last_of_surplus(layers.len())
        && merged.as_ref().is_none_or(|(covered, _)| *covered < last)
    {
        merged = Some((last, ensure_merged(store, &wanted[..=last], progress)?));
    }
    // Try to use each layer as a separate overlay directory. If a layer turns out to depend on the
    // layers below it, unpack it and all those layers into one directory and try again. Each retry
    // merges more layers, so the loop ends.
    loop {
        let first = merged.as_ref().map_or(0, |(last, _)| last + 1);
        let rest = &layers[first..];
        let found = match rest.iter().rposition(|layer| layer.meta.below.needs.is_some()) {
            Some(place) => Found::Needs(place),
            None => mount(holder, merged.as_ref().map(|(_, layer)| layer), rest)?,
        };
        match found {
            Found::Mounted(dirs) => {
                let own = rest.iter().rev().find_map(|layer| layer.meta.root);
                let root = own.or_else(|| merged.and_then(|(_, layer)| layer.meta.root));
                return Ok(Stack { dirs, root });
            }
            Found::Needs(place) => {
                let last = first + place;
                merged = Some((last, ensure_merged(store, &wanted[..=last], progress)?));
            }
        }
    }
}

/// Returns the index of the last layer to merge if `count` layers are too many for one overlay. The
/// index grows in large steps, so that the following steps of a build reuse the merged directory.
fn last_of_surplus(count: usize) -> Option<usize> {
    let adds_singly = || {
        let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap_or(0u32));
        (numbers.next(), numbers.next()) >= (Some(6), Some(8))
    };
    let max = if count <= LOWER_MAX_IN_ONE_OPTION || adds_singly() { LOWER_MAX } else { LOWER_MAX_IN_ONE_OPTION };
    (count > max).then(|| (count - 1) / max * max - 1)
}

/// The result of trying to use each layer as a separate overlayfs lower directory.
enum Found {
    /// All layers are available in these directories, base first.
    Mounted(Vec<PathBuf>),
    /// The layer at this index must be merged with its lower layers.
    Needs(usize),
}

/// Orders directories top first for overlayfs, keeping only the topmost of any duplicates.
pub(crate) fn top_first(dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen = HashSet::new();
    dirs.iter().rev().filter(|dir| seen.insert(dir.as_path())).cloned().collect()
}

/// Looks for an existing directory in which the image's lowest layers were unpacked together.
/// Returns the one that covers the most layers, and the index of its top layer.
fn merged_already(store: &Store, layers: &[Layer]) -> Result<Option<(usize, LayerOnDisk)>, StoreError> {
    for (place, chain_id) in chain_ids(layers).iter().enumerate().rev() {
        if !store.layer_path(chain_id, Form::Merged).exists() {
            continue;
        }
        store.hold(chain_id)?;
        if let Some(layer) = store.layer(chain_id, Form::Merged)? {
            return Ok(Some((place, layer)));
        }
    }
    Ok(None)
}

fn chain_ids(layers: &[Layer]) -> Vec<Digest> {
    oci::config::chain_ids(&layers.iter().map(Layer::id).collect::<Vec<_>>())
}

/// Mounts layers in order, stopping at the first that must be merged with its lower layers.
fn mount(holder: Holder<'_>, merged: Option<&LayerOnDisk>, layers: &[LayerOnDisk]) -> Result<Found, StoreError> {
    let mut dirs: Vec<PathBuf> = merged.map(LayerOnDisk::tree).into_iter().collect();
    for (place, layer) in layers.iter().enumerate() {
        let has_implied = !layer.meta.below.implied.is_empty();
        if has_implied && !dirs.is_empty() && !stands_alone(&top_first(&dirs), &layer.meta.below)? {
            return Ok(Found::Needs(place));
        }
        dirs.push(match layer.meta.form {
            Form::Index => mounts::hold(holder, layer)?,
            Form::Directory | Form::Merged | Form::Tree => layer.tree(),
        });
    }
    Ok(Found::Mounted(dirs))
}

/// Returns `true` if a layer can be overlaid on the directories `lower` as it is. Parent
/// directories that the layer's tar omits get a default owner and mode. The result is `false` if
/// those defaults would override different attributes from a lower layer.
fn stands_alone(lower: &[PathBuf], below: &Below) -> Result<bool, StoreError> {
    let Some(view) = view(lower)? else { return Ok(false) };
    for path in below.implied_paths() {
        let opened = sys::open_no_links(&view, path.as_slice(), OFlags::RDONLY | OFlags::DIRECTORY);
        match opened {
            Ok(directory) if is_plain(&directory).map_err(StoreError::errno("stat a directory of", &lower[0]))? => {}
            // The lower layers have no directory at this path. There is thus no existing owner or
            // mode to preserve, and this path does not prevent mounting the layer as it is.
            Err(Errno::NOENT | Errno::LOOP | Errno::NOTDIR) => {}
            Ok(_) => return Ok(false),
            Err(errno) => return Err(StoreError::errno("stat a directory of", &lower[0])(errno)),
        }
    }
    Ok(true)
}

/// Returns `true` if a directory has the default attributes: mode 0755, owner root, no xattrs.
fn is_plain(directory: &OwnedFd) -> Result<bool, Errno> {
    let stat = rustix::fs::fstat(directory)?;
    let owned = !rustix::process::geteuid().is_root() || (stat.st_uid, stat.st_gid) == (0, 0);
    let mut names = vec![0u8; 4096];
    let length = match rustix::fs::flistxattr(directory, &mut names) {
        Ok(length) => length,
        Err(Errno::OPNOTSUPP) => 0,
        // ERANGE means that the xattr names do not fit in the 4 KiB buffer. The directory therefore
        // has xattrs and does not count as plain.
        Err(Errno::RANGE) => return Ok(false),
        Err(errno) => return Err(errno),
    };
    let mut names = names[..length].split(|b| *b == 0).filter(|name| !name.is_empty());
    // Ignore overlayfs and SELinux xattrs, which do not come from the image.
    let bare = names.all(|name| name.starts_with(b"trusted.overlay.") || name == b"security.selinux");
    Ok(stat.st_mode & 0o7777 == 0o755 && owned && bare)
}

/// Opens a read-only overlay of the directories `lower`, without attaching it to a mount point.
/// Returns `None` if the kernel does not support or permit that.
fn view(lower: &[PathBuf]) -> Result<Option<OwnedFd>, StoreError> {
    if let [only] = lower {
        return sys::open_dir(only).map(Some).map_err(StoreError::io("open", only));
    }
    let mounted = (|| {
        let fs = rustix::mount::fsopen("overlay", FsOpenFlags::FSOPEN_CLOEXEC)?;
        for dir in lower {
            rustix::mount::fsconfig_set_string(fs.as_fd(), "lowerdir+", dir)?;
        }
        if !sys::is_host_root() {
            rustix::mount::fsconfig_set_flag(fs.as_fd(), "userxattr")?;
        }
        rustix::mount::fsconfig_create(fs.as_fd())?;
        let attributes = MountAttrFlags::MOUNT_ATTR_RDONLY;
        let mount = rustix::mount::fsmount(fs.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, attributes)?;
        rustix::fs::openat(&mount, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())
    })();
    match mounted {
        Ok(view) => Ok(Some(view)),
        // The kernel is too old for this overlay mount or does not permit it. Return `None`, so
        // that the caller unpacks the layers into one directory instead.
        Err(Errno::INVAL | Errno::NOSYS | Errno::PERM | Errno::NODEV) => Ok(None),
        Err(errno) => Err(StoreError::errno("stack the layers over", &lower[lower.len() - 1])(errno)),
    }
}

/// Returns `layers`, which must not be empty, merged into one directory. Unpacks them if needed.
fn ensure_merged(store: &Store, layers: &[Layer], progress: &dyn Progress) -> Result<LayerOnDisk, StoreError> {
    let last = layers.len() - 1;
    let chain_id = chain_ids(layers)[last];
    store.hold(&chain_id)?;
    if let Some(layer) = store.layer(&chain_id, Form::Merged)? {
        return Ok(layer);
    }
    let short = match &layers[last] {
        Layer::Blob(sealed) => sealed.blob.digest.short(),
        Layer::Tree(id) => id.short(),
    };
    progress.event(Event::Message(&format!("layer {short} is unpacked together with the lower layers it depends on")));
    store.make_once(&chain_id, Form::Merged, |path| {
        let temporary = store.temporary_dir("merged")?;
        let meta = merge(store, layers, temporary.path(), progress)?;
        store.name_layer(temporary, &chain_id, path, meta)
    })
}

/// Unpacks `layers` on top of each other into `fs/` of `dir`.
pub(crate) fn merge(
    store: &Store,
    layers: &[Layer],
    dir: &Path,
    progress: &dyn Progress,
) -> Result<LayerMeta, StoreError> {
    let tree = store.empty_tree(dir)?;
    let root = sys::open_dir(&tree).map_err(StoreError::io("open", &tree))?;
    let owners = sys::keeps_owners();
    let mut extractor = Extractor::new(root, Options { whiteouts: Whiteouts::Merge, owners });
    let mut plain = 0;
    let mut unpack = |tar: &mut dyn Read| -> Result<(), LayerError> {
        let mut reader = store.layer_reader(tar, &store.memory.fresh());
        extractor.layer(&mut reader)?;
        Ok(reader.drain()?)
    };
    for layer in layers {
        match layer {
            Layer::Blob(sealed) => {
                plain += store.read_layer(&sealed.blob, &sealed.diff_id, progress, |tar| unpack(tar))?
            }
            Layer::Tree(id) => unpack(&mut store.existing_tree(id)?.generate(None)?)
                .map_err(|source| StoreError::Layer { digest: id.to_string(), source: Box::new(source) })?,
        }
    }
    Ok(LayerMeta::new(Form::Merged, plain, extractor.root_entry(), Below::default()))
}
