//! Drafts: writable directories that become layers by being renamed.

use super::Layer;
use crate::layer::diff::{DEPTH_MAX, View};
use crate::layer::extract::{Extractor, Options, Whiteouts, open_directory};
use crate::layer::whiteout::{self, Name};
use crate::store::layers::{Below, Form, LayerMeta};
use crate::store::{Store, StoreError, TemporaryDir, label, overlay};
use crate::sys;
use oci::Digest;
use rustix::fs::{AtFlags, FileType, Timespec, Timestamps};
use rustix::io::Errno;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

/// The name prefix of the directories in `tmp/` that can contain mount points.
const SCRATCH_PREFIX: &str = "scratch";

/// A locked, writable directory in the store's `tmp/`. It is removed on drop unless it is frozen.
#[derive(Debug)]
pub struct Draft {
    store: Store,
    /// The future `layers/ALG-ID.t`.
    layer: TemporaryDir,
    scratch: TemporaryDir,
}

impl Store {
    /// Creates an empty draft.
    pub fn draft(&self) -> Result<Draft, StoreError> {
        let layer = self.temporary_dir("draft")?;
        self.empty_tree(layer.path())?;
        Ok(Draft { store: self.clone(), layer, scratch: self.temporary_dir(SCRATCH_PREFIX)? })
    }
}

impl Draft {
    /// Returns the directory that becomes the layer, in the format of an overlayfs upper directory.
    ///
    /// Where the file system refuses whiteouts, the `.wh.` files of a layer's tar may be used
    /// instead. Such a layer is merged with its lower layers when it is stacked, which is slow.
    #[must_use]
    pub fn tree(&self) -> PathBuf {
        self.layer.path().join("fs")
    }

    /// Returns a directory for the caller's own files, such as a bundle. It never enters the layer.
    /// [`Stack::mount`](super::Stack::mount) uses the names that start with `overlay`.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// Fills the draft with a copy of a container's overlayfs upper directory.
    pub fn copy_changes(&self, upper: &Path, view: &View) -> Result<(), StoreError> {
        let options = Options { whiteouts: Whiteouts::overlay(), owners: sys::keeps_owners() };
        let copied =
            sys::open_dir(&self.tree()).and_then(|root| Extractor::new(root, options).copy_changes(upper, view));
        copied.map_err(StoreError::io("copy the changes in", upper))
    }

    /// Turns the directory into a layer by renaming it. Nothing may write to it any more.
    pub fn freeze(self) -> Result<Layer, StoreError> {
        let tree = self.tree();
        let mut below = Below::default();
        let checked = sys::open_dir(&tree).and_then(|root| normalize(&root, 0, &mut below));
        checked.map_err(StoreError::io("make a layer of", &tree))?;
        if let Some(contexts) = label::Contexts::host() {
            label::give(&tree, &contexts.read_only).map_err(StoreError::io("label", &tree))?;
        }
        // The draft's name holds the process id, the time and a counter.
        let id = Digest::sha256(format!("{:?} {:?}", kernel::boot::id(), self.layer.path()).as_bytes());
        self.store.hold(&id)?;
        let meta = LayerMeta::new(Form::Tree, 0, None, below);
        self.store.name_layer(self.layer, &id, &self.store.layer_path(&id, Form::Tree), meta)?;
        Ok(Layer::Tree(id))
    }
}

/// Returns the name of the xattr that marks an opaque directory in this process's layers.
#[must_use]
pub fn opaque_xattr() -> &'static str {
    if sys::has_trusted_xattrs() { "trusted.overlay.opaque" } else { "user.overlay.opaque" }
}

/// Makes a directory equal to its unpacked tar by removing sockets, or notes in `below` that it
/// differs. Regular files are not examined, so the walk costs little more than listing the names.
fn normalize(dir: &OwnedFd, depth: usize, below: &mut Below) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories nest deeper than {DEPTH_MAX}")));
    }
    check_marks(dir)?;
    for (name, kind) in sys::list(dir)? {
        if whiteout::name(&name) != Name::Plain {
            *below = Below::needs("it has a file whose name marks a deletion");
        }
        match kind {
            FileType::Directory => normalize(&open_directory(dir, &name)?, depth + 1, below)?,
            FileType::Socket => {
                let stat = rustix::fs::fstat(dir)?;
                rustix::fs::unlinkat(dir, name.as_slice(), AtFlags::empty())?;
                let time = Timespec { tv_sec: stat.st_mtime, tv_nsec: stat.st_mtime_nsec.try_into().unwrap_or(0) };
                rustix::fs::futimens(dir, &Timestamps { last_access: time, last_modification: time })?;
            }
            _ => {}
        }
    }
    Ok(())
}

/// Refuses a directory that overlayfs keeps as a reference to a lower layer. Removes the
/// `user.overlay.` xattrs that a step set under a mount that ignores them: the tar would obey them.
fn check_marks(dir: &OwnedFd) -> io::Result<()> {
    let mut names = match rustix::fs::flistxattr_query(dir) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(()),
        length => vec![0; length?],
    };
    let length = rustix::fs::flistxattr(dir, &mut names)?;
    for name in names[..length].split(|byte| *byte == 0) {
        if name.starts_with(b"user.overlay.") && sys::has_trusted_xattrs() {
            rustix::fs::fremovexattr(dir, name)?;
        } else if matches!(name, b"trusted.overlay.redirect" | b"user.overlay.redirect") {
            return Err(io::Error::other("overlayfs keeps a renamed directory as a reference to a lower layer"));
        }
    }
    Ok(())
}

/// Unmounts everything in `path` if that is the scratch directory of a killed build's draft.
pub(super) fn unmount_abandoned(path: &Path) -> Result<(), StoreError> {
    if !path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(SCRATCH_PREFIX.as_bytes())) {
        return Ok(());
    }
    let mut todo = vec![path.to_owned()];
    while let Some(dir) = todo.pop() {
        // A directory that cannot be listed, for example because it is too deep, has no mounts.
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let path = entry.path();
            if overlay::is_mount_point(&path).unwrap_or(false) {
                overlay::unmount(&path)?;
            } else if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                todo.push(path);
            }
        }
    }
    Ok(())
}
