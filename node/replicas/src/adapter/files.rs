//! Provides an instance's secrets and configs as files in memory.
//!
//! Each instance gets its own tmpfs in the run directory, and each file is bind-mounted from there
//! into the container. The tmpfs exists until the container is removed, so it outlives the node
//! process and restarts of the container.

use container::{Mount, MountKind};
use host::file_memory;
use host::rendered::{self, INSTANCES_FOLDER, RenderedFile};
use host::traits::FileContent;
use rustix::io::Errno;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::{RwLock, RwLockReadGuard};
use thiserror::Error;
use tracing::warn;

/// Failure to provide the files of an instance.
#[derive(Debug, Error)]
#[error("failed to provide secrets and configs in {}", path.display())]
pub(super) struct FilesError {
    path: PathBuf,
    source: io::Error,
}

/// The in-memory files of this host's instances.
#[derive(Debug)]
pub(super) struct Files {
    folder: PathBuf,
    /// Held for reading while an instance has files but may have no container yet, and for writing
    /// while files without a container are removed.
    starting: RwLock<()>,
}

impl Files {
    pub(super) fn new(run: &Path) -> Self {
        let files = Self { folder: run.join(INSTANCES_FOLDER), starting: RwLock::default() };
        for instance in files.instances() {
            file_memory::recount(&files.folder.join(instance));
        }
        files
    }

    /// Returns a guard that keeps [`Self::sweep`] from removing files. Hold it from before
    /// [`Self::write`] until the container exists.
    pub(super) fn protect(&self) -> RwLockReadGuard<'_, ()> {
        self.starting.read().expect("the lock is not poisoned")
    }

    /// Writes an instance's files to a new tmpfs, and returns the mounts for its container.
    pub(super) fn write(
        &self,
        instance: &str,
        project: Option<&str>,
        contents: &[FileContent],
    ) -> Result<Vec<Mount>, FilesError> {
        if contents.is_empty() {
            return Ok(Vec::new());
        }
        let path = self.folder.join(instance);
        let written = match is_valid(instance) {
            true => fill(&path, contents).and_then(|mounts| {
                project.map_or(Ok(()), |project| file_memory::assign(&path, project)).map(|()| mounts)
            }),
            false => Err(io::Error::other("the instance id is invalid")),
        };
        written.map_err(|source| FilesError { path, source })
    }

    /// Removes the files of instances that have no container. `with_container` lists the instances
    /// that have one, or returns `None` on failure. Does nothing while an instance is starting.
    pub(super) fn sweep(&self, with_container: impl FnOnce() -> Option<BTreeSet<String>>) {
        let Ok(_exclusive) = self.starting.try_write() else { return };
        let instances = self.instances();
        let Some(needed) = (!instances.is_empty()).then(with_container).flatten() else { return };
        instances.difference(&needed).for_each(|instance| self.remove(instance));
    }

    /// Removes the files of an instance that has no container, if there are any.
    pub(super) fn remove(&self, instance: &str) {
        let path = self.folder.join(instance);
        // A plain folder needs no unmount, and so no privileges.
        let remove = || fs::remove_dir(&path).or_else(|_| detach(&path).and_then(|()| fs::remove_dir(&path)));
        if is_valid(instance)
            && path.exists()
            && let Err(error) = kernel::file::absent(remove())
        {
            warn!("failed to remove {}: {error}", path.display());
        }
        if is_valid(instance) {
            file_memory::recount(&path);
        }
    }

    /// Returns true if a rendered config of an instance has yet to pass its first check.
    pub(super) fn has_unchecked(&self, instance: &str) -> bool {
        is_valid(instance) && rendered::has_unchecked(&self.folder.join(instance))
    }

    /// Returns the ids of the instances that have files.
    pub(super) fn instances(&self) -> BTreeSet<String> {
        let entries = fs::read_dir(&self.folder).into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }
}

/// Accepts only alphanumeric instance ids, to prevent path traversal. An id comes from another node
/// or from a label, and is used as a directory name.
fn is_valid(instance: &str) -> bool {
    !instance.is_empty() && instance.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

fn fill(folder: &Path, contents: &[FileContent]) -> io::Result<Vec<Mount>> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    // Unmount any tmpfs that an earlier, interrupted call left at this path.
    detach(folder)?;
    // Mount a separate tmpfs instead of writing to the run directory itself. The run directory may
    // be on a disk, where secrets must not be stored. It may also be mounted `noexec`, which would
    // break configs that are scripts.
    let mount_with = |options| mount("tmpfs", folder, "tmpfs", MountFlags::NOSUID | MountFlags::NODEV, options);
    // Use `noswap` to keep secrets out of swap. Retry without it if the mount fails, because the
    // option needs Linux 6.4 and is not allowed in a user namespace.
    mount_with(c"mode=0711,noswap").or_else(|_| mount_with(c"mode=0711"))?;
    let files = contents.iter().enumerate().map(|(index, content)| create(&folder.join(index.to_string()), content));
    let has_templates = contents.iter().any(|content| content.template.is_some());
    let copies = has_templates.then(|| Ok(bind(&rendered::copies(folder), service::RENDERED_FOLDER.to_owned())));
    files.chain(copies).collect()
}

/// Creates one file and returns its read-only bind mount.
fn create(path: &Path, FileContent { file, bytes, template, charge: _ }: &FileContent) -> io::Result<Mount> {
    let mut created = fs::File::create_new(path)?;
    fchown(&created, Some(file.uid), Some(file.gid))?;
    created.set_permissions(fs::Permissions::from_mode(file.mode))?;
    created.write_all(bytes)?;
    if let Some((stored, rendered_ms)) = template {
        RenderedFile::create(path, stored, bytes, *rendered_ms)?;
    }
    Ok(bind(path, file.path()))
}

fn bind(path: &Path, target: String) -> Mount {
    Mount {
        kind: MountKind::Bind,
        source: path.to_string_lossy().into_owned(),
        target,
        read_only: true,
        // On SELinux hosts, label the file for this container alone.
        options: vec!["Z".to_owned()],
        ..Mount::default()
    }
}

/// Unmounts the tmpfs at `folder`, if there is one. A running container keeps its files.
fn detach(folder: &Path) -> io::Result<()> {
    match unmount(folder, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(Errno::INVAL) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}
