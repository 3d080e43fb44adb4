//! Creates, populates, mounts and removes volumes.
//!
//! Each volume is a directory `data/volumes/NAME`. The directory contains the metadata in
//! `volume.json` and the volume's files in `_data`, unless driver options select other storage.

mod content;
mod hold;
mod identity;
pub mod local;
mod mount;
mod nfs;
mod replace;
mod reserve;
mod standby;
mod unpack;

pub use content::Usage;
pub(crate) use hold::Hold;
pub use reserve::{ReserveGuard, check_project_reserve, check_reserve, is_of_project};

use crate::container::record::Record;
use crate::host::copy;
use crate::host::record::container_exists;
use crate::host::rootfs::Rootfs;
use crate::roots::Roots;
use crate::volume::options::{self, Source};
use crate::volume::{ANONYMOUS, Error, Step, VERSION, Volume, check_name, is_name};
use image::store::{clear_tree, label, remove_tree};
use kernel::file::{absent, is_full, is_missing, sync_folder};
use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, Flock, FlockArg, OFlag, RenameFlags, renameat2};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Maximum size of `volume.json`.
const RECORD_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of attempts to create a volume and register a container as its user. A retry is
/// needed if another command removes the volume between the two steps.
const OBTAIN_MAX: usize = 8;

/// A handle for managing an engine's volumes.
#[derive(Debug, Clone)]
pub struct Volumes {
    data: PathBuf,
    containers: PathBuf,
    /// The directory for the move markers that a full or read-only data disk cannot store.
    markers: PathBuf,
    identities: PathBuf,
    roots: Roots,
    /// See [`Volumes::keeping_reserve`].
    keeps_reserve: bool,
}

impl Volumes {
    /// Creates a handle for the volumes under `roots`, without any I/O.
    pub fn new(roots: &Roots) -> Self {
        Self {
            data: roots.data.join("volumes"),
            containers: roots.data.join("containers"),
            markers: roots.run.join("leaving-volumes"),
            identities: roots.data.join("volume-identities"),
            roots: roots.clone(),
            keeps_reserve: false,
        }
    }

    /// Sets whether [`Self::populate`] copies for a project, and so leaves the disk's reserve.
    #[must_use]
    pub fn keeping_reserve(self, keeps_reserve: bool) -> Self {
        Self { keeps_reserve, ..self }
    }

    /// Creates a volume, or returns the existing one with that name. An empty name creates an
    /// anonymous volume.
    pub fn create(
        &self,
        name: &str,
        options: &BTreeMap<String, String>,
        labels: &BTreeMap<String, String>,
    ) -> Result<Volume, Error> {
        self.create_for(name, options, labels, "")
    }

    fn create_for(
        &self,
        name: &str,
        options: &BTreeMap<String, String>,
        labels: &BTreeMap<String, String>,
        maker: &str,
    ) -> Result<Volume, Error> {
        options::parse(options)?;
        let mut labels = labels.clone();
        let name = if name.is_empty() {
            labels.insert(ANONYMOUS.to_owned(), String::new());
            kernel::random::new_id()
        } else {
            check_name(name)?;
            name.to_owned()
        };
        if let Some(volume) = self.read(&name)? {
            return if options.is_empty() || volume.options == *options {
                Ok(volume)
            } else {
                Err(Error::Differs { name })
            };
        }
        let volume = self.described(&name, &labels, options, maker);
        match self.write_new(&volume, |_| Ok(())) {
            Ok(()) => Ok(volume),
            // Another command created the volume concurrently; use that one.
            Err(Error::Io { source, .. }) if matches!(source.raw_os_error(), Some(libc::ENOTEMPTY | libc::EEXIST)) => {
                self.find(&name)
            }
            Err(error) => Err(error),
        }
    }

    fn described(
        &self,
        name: &str,
        labels: &BTreeMap<String, String>,
        options: &BTreeMap<String, String>,
        maker: &str,
    ) -> Volume {
        Volume {
            version: VERSION,
            name: name.to_owned(),
            driver: "local".to_owned(),
            created: kernel::time::now(),
            labels: labels.clone(),
            options: options.clone(),
            maker: maker.to_owned(),
            unknown: BTreeMap::new(),
        }
    }

    /// Creates a volume atomically: builds its directory under a temporary name, calls `fill` to
    /// add content, and renames the directory into place.
    fn write_new(&self, volume: &Volume, fill: impl FnOnce(&Path) -> io::Result<()>) -> Result<(), Error> {
        let tail = kernel::random::new_id();
        let draft = self.data.join(format!(".new-{tail}"));
        let write = || -> io::Result<()> {
            self.check_disk().map_err(io::Error::other)?;
            fs::create_dir_all(&draft)?;
            // Hold the lock until the rename, because `sweep` removes unlocked temporary
            // directories.
            let lock = File::create(draft.join("lock"))?;
            let _lock = kernel::file::flock(lock, FlockArg::LockExclusive)?;
            if !volume.maker.is_empty() {
                // Record the container for which this volume is created as one of its users, before
                // the volume becomes visible. If this command is killed, `forget` can then find the
                // volume when it cleans up that container.
                fs::create_dir(draft.join("users"))?;
                File::create(draft.join("users").join(&volume.maker))?;
            }
            // The files can be setuid programs of root, and `volumes` may lie on a disk that the
            // host's users can enter.
            if kernel::user::rootless().is_none() {
                fs::set_permissions(&draft, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
            }
            fs::create_dir(draft.join("_data"))?;
            // Set mode 0755 explicitly, so that every user in the container can enter the volume
            // whatever our umask is.
            fs::set_permissions(draft.join("_data"), std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            fs::write(draft.join("volume.json"), serde_json::to_vec_pretty(volume)?)?;
            File::open(draft.join("volume.json"))?.sync_all()?;
            fill(&draft)?;
            // The anonymous volume of a container reaches the disk with the container's record.
            let is_synced_later = volume.is_anonymous() && !volume.maker.is_empty();
            let sync = |folder: &Path| if is_synced_later { Ok(()) } else { sync_folder(folder) };
            sync(&draft)?;
            fs::rename(&draft, self.data.join(&volume.name))?;
            sync(&self.data)
        };
        let written = write();
        if written.is_err() {
            // Creating the volume failed, so remove its temporary directory. Ignore errors, because
            // a leftover directory only wastes space.
            let _ = remove_tree(&draft);
        }
        written.step(|| format!("create volume {}", volume.name))
    }

    /// Finds a volume by name.
    pub fn find(&self, name: &str) -> Result<Volume, Error> {
        let found = if is_name(name) { self.read(name)? } else { None };
        found.ok_or_else(|| Error::NotFound { name: name.to_owned() })
    }

    /// Like [`Self::find`], for a user's request: an absent disk is an error of its own.
    pub fn require(&self, name: &str) -> Result<Volume, Error> {
        self.require_disk().and_then(|()| self.find(name))
    }

    /// Lists the volumes, sorted by name. Fails if their disk is not mounted.
    pub fn list(&self) -> Result<Vec<Volume>, Error> {
        self.require_disk()?;
        let Some(entries) = absent(fs::read_dir(&self.data)).step(|| format!("list {}", self.data.display()))? else {
            return Ok(Vec::new());
        };
        let mut volumes = Vec::new();
        for entry in entries {
            let name = entry.step(|| format!("list {}", self.data.display()))?.file_name();
            if let Some(name) = name.to_str().filter(|name| is_name(name)) {
                volumes.extend(self.read_on_any_disk(name)?);
            }
        }
        volumes.sort_by(|a: &Volume, b| a.name.cmp(&b.name));
        Ok(volumes)
    }

    /// Like [`Self::list`], for work that goes on without the disk. There are no volumes then.
    pub fn list_mounted(&self) -> Result<Vec<Volume>, Error> {
        if self.require_disk().is_ok() { self.list() } else { Ok(Vec::new()) }
    }

    /// Returns the host path of a volume's content.
    pub fn path(&self, volume: &Volume) -> PathBuf {
        match options::parse(&volume.options) {
            Ok(Source::Bind { device }) => device,
            _ => self.data.join(&volume.name).join("_data"),
        }
    }

    /// Returns true if the volume mounts a file system of its own, such as NFS or tmpfs.
    pub fn is_elsewhere(&self, volume: &Volume) -> bool {
        matches!(options::parse(&volume.options), Ok(Source::Mount { .. }))
    }

    /// Finds or creates a volume and registers `container` as its user.
    pub fn obtain(&self, name: &str, options: &BTreeMap<String, String>, container: &str) -> Result<Volume, Error> {
        for _ in 0..OBTAIN_MAX {
            let volume = self.create_for(name, options, &BTreeMap::new(), container)?;
            match self.acquire(&volume, container) {
                // Another command removed the volume after we found or created it, but before we
                // registered the container as its user. Try again.
                Err(Error::NotFound { .. }) => {}
                other => return other.map(|()| volume),
            }
        }
        Err(Error::Invalid { reason: format!("volume {name} keeps being removed by another process") })
    }

    /// Registers `container` as a user of the volume, which protects it from `rm` and `prune`. Call
    /// this when the container is created.
    pub fn acquire(&self, volume: &Volume, container: &str) -> Result<(), Error> {
        let _lock = self.lock(&volume.name)?;
        if self.is_importing(&volume.name) {
            return Err(content::importing(&volume.name));
        }
        if self.is_mixed(&volume.name) {
            return Err(Error::Mixed { name: volume.name.clone() });
        }
        self.begin_use(&volume.name)?;
        let folder = self.data.join(&volume.name).join("users");
        fs::create_dir_all(&folder)
            .and_then(|()| File::create(folder.join(container)).map(|_| ()))
            .step(|| format!("record that container {container} uses volume {}", volume.name))
    }

    /// Sets a label of a volume. Does nothing if the label has that value already or the volume
    /// does not exist.
    pub fn label(&self, name: &str, key: &str, value: &str) -> Result<(), Error> {
        let is_set = |volume: &Volume| volume.labels.get(key).is_some_and(|label| label == value);
        if self.read(name)?.is_none_or(|volume| is_set(&volume)) {
            return Ok(());
        }
        let _lock = self.lock(name)?;
        let Some(mut volume) = self.read(name)? else { return Ok(()) };
        volume.labels.insert(key.to_owned(), value.to_owned());
        self.rewrite(&volume)
    }

    /// Replaces the record of an existing volume. The caller holds the volume's lock.
    fn rewrite(&self, volume: &Volume) -> Result<(), Error> {
        let path = self.data.join(&volume.name).join("volume.json");
        kernel::file::save(&path, volume).map_err(|error| Error::Record { path, reason: error.to_string() })
    }

    /// Unregisters `container` as a user, and unmounts the volume if it has no users left.
    pub fn release(&self, name: &str, container: &str) -> Result<(), Error> {
        let Some(volume) = self.read_on_any_disk(name)? else { return Ok(()) };
        let _lock = match self.lock(name) {
            Err(Error::NotFound { .. }) => return Ok(()),
            other => other?,
        };
        let note = self.data.join(name).join("users").join(container);
        kernel::file::remove(&note).step(|| format!("remove {}", note.display()))?;
        if self.users(name)?.is_empty() { self.unmount(&volume) } else { Ok(()) }
    }

    /// Cleans up after a killed `create`: unregisters the container from all volumes and removes
    /// the anonymous ones it created. The caller must hold the container's lock.
    pub fn forget(&self, container: &str) -> Result<(), Error> {
        let Ok(entries) = fs::read_dir(&self.data) else { return Ok(()) };
        for name in entries.flatten().filter_map(|entry| entry.file_name().into_string().ok()) {
            if !is_name(&name) || !self.data.join(&name).join("users").join(container).exists() {
                continue;
            }
            let Some(volume) = self.read_on_any_disk(&name)? else { continue };
            if volume.is_anonymous() && volume.maker == container && self.require_disk().is_ok() {
                match self.remove_ignoring(&name, container) {
                    Ok(_) | Err(Error::NotFound { .. }) => continue,
                    Err(Error::InUse { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            self.release(&name, container)?;
        }
        Ok(())
    }

    /// Removes what interrupted commands left behind: half-created volumes, half-removed volumes,
    /// and the staged files of imports and captures.
    pub fn sweep(&self) -> Result<(), Error> {
        snapshot::sweep(self.staging());
        let Ok(entries) = fs::read_dir(&self.data) else { return Ok(()) };
        for entry in entries.flatten() {
            let name = entry.file_name();
            let draft = name.as_encoded_bytes().starts_with(b".new-");
            let old = name.as_encoded_bytes().starts_with(b".old-");
            if !draft && !old {
                Self::sweep_import(&entry.path())?;
                continue;
            }
            let path = entry.path();
            let step = || format!("remove {}", path.display());
            match File::open(path.join("lock")) {
                Ok(lock) => {
                    if let Ok(_lock) = Flock::lock(lock, FlockArg::LockExclusiveNonblock) {
                        remove_tree(&path).step(step)?;
                    }
                }
                // This directory is the remainder of an interrupted volume removal that had already
                // deleted the lock file. Finish removing it.
                Err(_) if old => remove_tree(&path).step(step)?,
                // This half-created volume has no lock file yet, so a command may still be creating
                // it. Remove the directory only if it is empty.
                Err(_) => drop(fs::remove_dir(&path)),
            }
        }
        Ok(())
    }

    /// Returns the ids of the existing containers that use a volume.
    pub fn users(&self, name: &str) -> Result<Vec<String>, Error> {
        let folder = self.data.join(name).join("users");
        let entries = match fs::read_dir(&folder).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if is_missing(&error) => return Ok(Vec::new()),
            entries => entries.step(|| format!("list {}", folder.display()))?,
        };
        let mut users: Vec<String> = entries
            .into_iter()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|id| container_exists(&self.containers.join(id)))
            .collect();
        users.sort();
        Ok(users)
    }

    /// Fills an empty volume with the image's files at the path `target`, preserving their
    /// metadata. Returns false if the volume is not empty or the image has no such directory.
    ///
    /// Existing data is never removed. For a volume without driver options, the files are copied to
    /// a staging directory first, so that an interrupted copy can be repeated.
    pub fn populate(&self, volume: &Volume, rootfs: &Path, target: &Path, first: u32) -> Result<bool, Error> {
        let to = self.path(volume);
        let step = || format!("fill volume {} from {} of the image", volume.name, target.display());
        let _lock = self.lock(&volume.name)?;
        let own = matches!(options::parse(&volume.options), Ok(Source::Folder));
        let draft = self.data.join(&volume.name).join("filling");
        let whole = self.data.join(&volume.name).join("filled");
        if whole.exists() {
            return move_in(&whole, &to).step(step).map(|()| true);
        }
        remove_tree(&draft).step(step)?;
        if fs::read_dir(&to).step(step)?.next().is_some() {
            return Ok(false);
        }
        let flags = OFlag::O_DIRECTORY | OFlag::O_RDONLY;
        let from = match Rootfs::open(rootfs).and_then(|root| root.file(target, flags)) {
            Ok(from) => from,
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => return Ok(false),
            Err(source) => return Err(Error::Io { step: step(), source }),
        };
        let owners = move |user: u32, group: u32| (user.saturating_sub(first), group.saturating_sub(first));
        // Files that a power failure empties would stay, because a volume is filled only once.
        let is_durable = !self.is_one_off(volume);
        let admit = |length: u64| if own && self.keeps_reserve { check_project_reserve(&to, length) } else { Ok(()) };
        let fill = |place: &Path| copy::tree(from.as_fd(), File::open(place)?.as_fd(), &owners, is_durable, &admit);
        if own {
            let filled = fs::create_dir(&draft).and_then(|()| fill(&draft));
            filled.inspect_err(|_| drop(remove_tree(&draft))).step(step)?;
            // The staging directory now holds the volume's future content. Copy the SELinux label
            // of the volume's data directory to it, because an earlier container may have
            // relabelled the volume.
            let label = label::Contexts::host().and_then(|_| label::of(&to));
            label.map_or(Ok(()), |label| label::give(&draft, &label)).step(step)?;
            fs::rename(&draft, &whole).and_then(|()| move_in(&whole, &to)).step(step)?;
            if is_durable && fs::read_dir(&to).step(step)?.next().is_some() {
                sync_folder(&to).step(step)?;
            }
        } else {
            // A volume backed by a host directory or a mounted file system is filled directly,
            // without a staging directory. If the copy fails, the files copied so far remain.
            fill(&to).step(step)?;
        }
        Ok(true)
    }

    /// Removes a volume that no container uses.
    pub fn remove(&self, name: &str) -> Result<Volume, Error> {
        self.remove_ignoring(name, "")
    }

    /// Removes a volume that no container other than `user` uses.
    fn remove_ignoring(&self, name: &str, user: &str) -> Result<Volume, Error> {
        let volume = self.require(name)?;
        let lock = self.lock(name)?;
        let mut users = self.users(name)?;
        users.retain(|id| id != user);
        if !users.is_empty() {
            let short: Vec<&str> = users.iter().map(|id| id.get(..12).unwrap_or(id)).collect();
            return Err(Error::InUse { name: name.to_owned(), containers: short.join(", ") });
        }
        if let Some(error) = self.in_transfer(name) {
            return Err(error);
        }
        self.refuse_stand_in(name)?;
        let _ = fs::remove_file(self.markers.join(name));
        self.unmount(&volume)?;
        let gone = self.data.join(format!(".old-{}", kernel::random::new_id()));
        let folder = self.data.join(name);
        let removed = match fs::rename(&folder, &gone) {
            // The new name may need a block, which a full disk does not have.
            Err(error) if is_full(&error) => clear_tree(&folder.join("_data")).and_then(|()| remove_tree(&folder)),
            renamed => renamed.and_then(|()| remove_tree(&gone)),
        };
        let sync = |()| if self.is_one_off(&volume) { Ok(()) } else { sync_folder(&self.data) };
        removed.and_then(sync).step(|| format!("remove volume {name}"))?;
        self.forget_identity(name)?;
        drop(lock);
        Ok(volume)
    }

    /// Removes the unused volumes for which `wanted` returns true. Returns their names and the
    /// number of bytes freed. Volumes of cluster services are always kept, because a service may
    /// need its data even while it has no container on this host.
    pub fn prune(&self, wanted: impl Fn(&Volume) -> bool) -> Result<(Vec<String>, u64), Error> {
        let mut names = Vec::new();
        let mut bytes = 0;
        for volume in self.list()?.into_iter().filter(|volume| !volume.is_kept() && wanted(volume)) {
            if !self.users(&volume.name)?.is_empty() || self.in_transfer(&volume.name).is_some() {
                continue;
            }
            let size = self.size(&volume);
            match self.remove(&volume.name) {
                Ok(_) => {
                    names.push(volume.name);
                    bytes += size;
                }
                // Skip this volume: since we found it unused, a container has started using it or
                // another command has removed it.
                Err(Error::InUse { .. } | Error::StandIn { .. } | Error::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok((names, bytes))
    }

    /// Returns a volume's disk usage in bytes, or 0 if it has driver options.
    pub fn size(&self, volume: &Volume) -> u64 {
        if volume.options.is_empty() { image::store::bytes_below(&self.path(volume)) } else { 0 }
    }

    /// Returns true for the anonymous volume of a one-off container, which needs no syncs.
    fn is_one_off(&self, volume: &Volume) -> bool {
        let maker = || Record::load(&self.containers.join(&volume.maker).join("record.json"));
        volume.is_anonymous() && maker().is_ok_and(|record| record.is_ephemeral())
    }

    /// Locks a volume. Fails with `NotFound` if it was removed while waiting.
    fn lock(&self, name: &str) -> Result<Flock<File>, Error> {
        // Validate the volume name to prevent path traversal, because it may have come from another
        // cluster node.
        check_name(name)?;
        let path = self.data.join(name).join("lock");
        loop {
            // Fall back to reading, so that a volume can leave a read-only disk.
            let file = match File::create(&path).or_else(|error| File::open(&path).map_err(|_| error)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    return Err(Error::NotFound { name: name.to_owned() });
                }
                other => other.step(|| format!("create {}", path.display()))?,
            };
            let lock =
                kernel::file::flock(file, FlockArg::LockExclusive).step(|| format!("lock {}", path.display()))?;
            let inode = |meta: fs::Metadata| (meta.dev(), meta.ino());
            if fs::metadata(&path).map(inode).ok() == lock.metadata().map(inode).ok() {
                return Ok(lock);
            }
        }
    }

    /// Reads a volume's record. Fails for an old copy below the mount point of an absent disk.
    fn read(&self, name: &str) -> Result<Option<Volume>, Error> {
        let Some(volume) = self.read_on_any_disk(name)? else { return Ok(None) };
        self.require_disk().map(|()| Some(volume))
    }

    fn read_on_any_disk(&self, name: &str) -> Result<Option<Volume>, Error> {
        let path = self.data.join(name).join("volume.json");
        let Some(file) = absent(File::open(&path)).step(|| format!("open {}", path.display()))? else {
            return Ok(None);
        };
        let mut text = String::new();
        file.take(RECORD_BYTES_MAX).read_to_string(&mut text).step(|| format!("read {}", path.display()))?;
        let mut volume: Volume = serde_json::from_str(&text)
            .map_err(|error| Error::Record { path: path.clone(), reason: error.to_string() })?;
        // Take the volume's name from its directory, because renaming a volume does not update
        // `volume.json`.
        name.clone_into(&mut volume.name);
        if volume.version != VERSION {
            return Err(Error::Record {
                path,
                reason: format!("version {} is not {VERSION}: written by a newer shoal", volume.version),
            });
        }
        Ok(Some(volume))
    }
}

/// Moves the entries of the staging directory `whole` into the directory `to`, skipping names that
/// already exist there. Then copies the owner, mode and extended attributes of `whole` to `to`, and
/// removes `whole`.
fn move_in(whole: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(whole)? {
        let entry = entry?;
        let place = to.join(entry.file_name());
        match renameat2(AT_FDCWD, &entry.path(), AT_FDCWD, &place, RenameFlags::RENAME_NOREPLACE) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    clear_tree(whole)?;
    copy::tree(File::open(whole)?.as_fd(), File::open(to)?.as_fd(), copy::SAME, false, copy::UNLIMITED)?;
    fs::remove_dir(whole)
}

#[cfg(test)]
mod tests;
