//! Stacks for a build: layers as directories, and an overlay of them with a draft on top.

use super::{Draft, Layer};
use crate::layer::RootEntry;
use crate::progress::Progress;
use crate::store::mounts::{self, Holder};
use crate::store::overlay::{self, Overlay};
use crate::store::{Store, StoreError, TemporaryDir, label, remove_tree, stack};
use crate::sys;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

/// The symlink in a stacker's directory that names the directory of the layer mounts.
const MOUNTS_LINK: &str = "layer-mounts";

/// Makes stacks, and keeps the EROFS layers in them mounted until it is dropped. Threads share it.
#[derive(Debug)]
pub struct Stacker {
    store: Store,
    mounts: PathBuf,
    /// A directory in `tmp/`. Its name holds the mounts, and its lock shows that the build lives.
    dir: TemporaryDir,
}

impl Store {
    /// Starts making stacks. `mounts` is the directory of the shared layer mounts (`run/layers`).
    pub fn stacker(&self, mounts: &Path) -> Result<Stacker, StoreError> {
        if let Some(contexts) = label::Contexts::host() {
            label::settle(self.path(), &contexts.read_only).map_err(StoreError::io("label", self.path()))?;
        }
        let dir = self.temporary_dir("stacker")?;
        let link = dir.path().join(MOUNTS_LINK);
        let mounts = std::path::absolute(mounts).map_err(StoreError::io("resolve", mounts))?;
        std::os::unix::fs::symlink(&mounts, &link).map_err(StoreError::io("create", &link))?;
        Ok(Stacker { store: self.clone(), mounts, dir })
    }
}

impl Stacker {
    /// Makes `layers` (base first) available as directories, unpacking or merging them if needed.
    pub fn stack(&self, layers: &[Layer], progress: &dyn Progress) -> Result<Stack, StoreError> {
        layers.iter().flat_map(Layer::digests).try_for_each(|digest| self.store.hold(&digest))?;
        let id = holder_id(self.dir.path());
        let holder = Holder { layers: &self.mounts, id: &id, is_short_lived: true };
        let made = stack::make(&self.store, layers, holder, progress)?;
        Ok(Stack { lower: stack::top_first(&made.dirs), root: made.root })
    }
}

impl Drop for Stacker {
    fn drop(&mut self) {
        if let Err(error) = mounts::release_all(&self.mounts, &holder_id(self.dir.path())) {
            tracing::warn!(%error, "failed to unmount the layers of a build");
        }
    }
}

fn holder_id(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Releases the layer mounts of `dir` if that is the directory of a killed build's stacker.
pub(super) fn release_abandoned(dir: &Path) -> Result<(), StoreError> {
    std::fs::read_link(dir.join(MOUNTS_LINK)).map_or(Ok(()), |mounts| mounts::release_all(&mounts, &holder_id(dir)))
}

/// Layers as directories. They are valid as long as their [`Stacker`] exists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Stack {
    /// The lower directories of an overlay, **top first**; empty for `scratch`. A whiteout is a
    /// character device 0:0, and an opaque directory has [`super::opaque_xattr`] set to `y`.
    pub lower: Vec<PathBuf>,
    /// The attributes of `/`, from the topmost layer that has an entry for it.
    pub root: Option<RootEntry>,
}

impl Stack {
    /// Gives the root directory of `draft` the attributes of `/`, for a caller that mounts it.
    pub fn set_root(&self, draft: &Draft) -> Result<(), StoreError> {
        overlay::set_root(&draft.tree(), self.root)
    }

    /// Mounts an overlay of the layers with `draft` on top. `label` is an SELinux context. To read
    /// a stack through a mount, pass a draft and drop it afterwards.
    pub fn mount<'a>(&self, draft: &'a Draft, label: Option<&str>) -> Result<Mounted<'a>, StoreError> {
        let upper = draft.tree();
        let work = draft.scratch().join("overlay-work");
        let target = draft.scratch().join("overlay");
        // An earlier volatile mount of this draft has left a marker that would refuse this one.
        remove_tree(&work).map_err(StoreError::io("remove", &work))?;
        for dir in [&work, &target] {
            sys::create_dirs(dir).map_err(StoreError::io("create", dir))?;
        }
        self.set_root(draft)?;
        if let Some(label) = label {
            label::give(&upper, label).map_err(StoreError::io("label", &upper))?;
        }
        let lower = overlay::or_empty(self.lower.clone(), &draft.scratch().join("overlay-lower"))?;
        let overlay = Overlay { upper: &upper, work: &work, target: &target, label, is_volatile: true, is_layer: true };
        overlay::mount_overlay(&lower, overlay)?;
        Ok(Mounted { target, _draft: PhantomData })
    }
}

/// An overlay that is unmounted on drop, or by garbage collection if the process is killed.
#[derive(Debug)]
pub struct Mounted<'a> {
    target: PathBuf,
    _draft: PhantomData<&'a Draft>,
}

impl Mounted<'_> {
    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.target
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        if let Err(error) = overlay::unmount(&self.target) {
            tracing::warn!(%error, "failed to unmount a build step");
        }
    }
}
