//! Prepares the mounts for `-v`, `--mount`, `--tmpfs`, `--volumes-from` and an image's volumes.

use super::security::kernel;
use super::{Container, Engine};
use crate::container::check;
use crate::container::mounts::{bind, tmpfs};
use crate::container::record::Record;
use crate::container::selinux::Labels;
use crate::error::EngineError;
use crate::host::rootfs::Rootfs;
use crate::host::volume::Volumes;
use crate::host::volume::local::has_local_storage;
use crate::volume;
use container::overlay::{PROJECT_ID_LABEL, owner_id};
use container::{Mount, MountKind, is_socket};
use kernel::file::absent;
use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use oci::spec::Mount as SpecMount;
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Subdirectory of a container's run directory where volume subpaths are bind-mounted.
const PINS: &str = "pins";

/// Name of the marker file that records that the image's files were copied into the container's
/// volumes. Later starts skip the copy, so that files deleted from a volume do not reappear.
const FILLED: &str = "filled";

impl Engine {
    /// Returns a warning for each volume of a project that a container outside it mounts.
    pub(super) fn project_volume_warnings(&self, config: &container::ContainerConfig) -> Vec<String> {
        let own = owner_id(config);
        let named = config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.source.is_empty());
        named
            .filter_map(|mount| self.volumes().find(&mount.source).ok())
            .filter(|found| found.labels.get(PROJECT_ID_LABEL).is_some_and(|id| Some(id) != own.as_ref()))
            .map(|found| format!("volume {} belongs to a project, whose members can read and change it", found.name))
            .collect()
    }

    /// Creates the container's volumes, names anonymous ones and expands `--volumes-from`. Runs at
    /// `create`, so every start uses the same volumes.
    pub(super) fn anonymous_volumes(&self, record: &mut Record) -> Result<(), EngineError> {
        for text in record.config.volumes_from.clone() {
            let (name, access) = text.split_once(':').map_or((text.as_str(), ""), |(name, access)| (name, access));
            if !matches!(access, "" | "rw" | "ro" | "z" | "Z") {
                return Err(EngineError::Invalid(format!("--volumes-from {text:?}: expected NAME[:ro|rw]")));
            }
            let other = self.find(name)?;
            for mount in &other.record.config.mounts {
                let same = |own: &Mount| own.target.trim_end_matches('/') == mount.target.trim_end_matches('/');
                if mount.kind != MountKind::Tmpfs && !record.config.mounts.iter().any(same) {
                    let read_only = mount.read_only || access == "ro";
                    let mut taken = Mount { read_only, anonymous: false, ..mount.clone() };
                    taken.options.extend(["z", "Z"].contains(&access).then(|| access.to_owned()));
                    record.config.mounts.push(taken);
                }
            }
        }
        for path in record.defaults.volumes.clone() {
            let same = |own: &Mount| own.target.trim_end_matches('/') == path.trim_end_matches('/');
            if path.starts_with('/') && !record.config.mounts.iter().any(same) {
                record.config.mounts.push(Mount { target: path, ..Mount::default() });
            }
        }
        let project_id = owner_id(&record.config);
        for mount in &mut record.config.mounts {
            if mount.kind == MountKind::Volume {
                mount.anonymous |= mount.source.is_empty();
                if self.lacks_plugin_volume(mount) {
                    return Err(EngineError::Invalid(format!(
                        "volume driver {:?}: only local is supported; create the volume {:?} first, for example on NFS",
                        mount.driver, mount.source
                    )));
                }
                // Only a new volume gets the project's id. An existing one keeps its owner.
                if let Some(id) = project_id.as_ref().filter(|_| !mount.source.is_empty()) {
                    let labels = BTreeMap::from([(PROJECT_ID_LABEL.to_owned(), id.clone())]);
                    self.volumes().create(&mount.source, &volume_options(mount), &labels)?;
                }
                mount.source = self.volumes().obtain(&mount.source, &volume_options(mount), &record.id)?.name;
            }
        }
        self.label_volumes(record)
    }

    /// Fills the empty volumes of a new container from its image, and creates the directory of
    /// `--workdir`. Other containers and `cp` can see both before the first start.
    pub(super) fn populate(&self, id: &str) -> Result<(), EngineError> {
        let locked = self.lock(id)?;
        let container = &locked.container;
        let volumes = self.volumes();
        let config = &container.record.config;
        let mut wanted = Vec::new();
        for mount in config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.no_copy) {
            wanted.push((mount, volumes.find(&mount.source)?));
        }
        // A volume on a file server is read only after `prepare` has found that the server answers.
        let has_files = |volume| {
            !volumes.is_elsewhere(volume)
                && fs::read_dir(volumes.path(volume)).is_ok_and(|mut files| files.next().is_some())
        };
        if locked.is_active() || (config.workdir.is_empty() && wanted.iter().all(|(_, volume)| has_files(volume))) {
            return Ok(());
        }
        let run = fs::DirBuilder::new().recursive(true).mode(0o700).create(&container.run);
        run.map_err(EngineError::io(format!("create {}", container.run.display())))?;
        let rootfs = self.rootfs(container)?;
        let root = Rootfs::open(&rootfs).map_err(EngineError::io(format!("open {}", rootfs.display())))?;
        for (mount, volume) in wanted.iter().filter(|(mount, _)| root.is_dir(&mount.target)) {
            volumes.prepare(volume)?;
            self.fill_volume(container, &rootfs, mount, volume)?;
        }
        mark_filled(container)?;
        // Only the runtime can create it as the root of the container's own user namespace. The
        // runtime also repeats a failed attempt, and reports the error.
        if self.id_mappings(container)?.0.is_empty() {
            root.create_dirs(Path::new(&config.workdir)).ok();
        }
        drop(root);
        self.rootfs_release(container)?;
        fs::remove_dir(&container.run).ok();
        Ok(())
    }

    /// Labels the named volumes of a service's container with the service's name, so that
    /// `volume prune` keeps them. A one-off task leaves the name of its service there.
    fn label_volumes(&self, record: &Record) -> Result<(), EngineError> {
        let Some(service) = record.config.labels.get(volume::SERVICE) else { return Ok(()) };
        for mount in record.config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume && !mount.anonymous) {
            let is_labelled =
                || self.volumes().find(&mount.source).is_ok_and(|own| own.labels.contains_key(volume::SERVICE));
            if !record.config.labels.contains_key(volume::ONE_OFF) || !is_labelled() {
                self.volumes().label(&mount.source, volume::SERVICE, service)?;
            }
        }
        Ok(())
    }

    /// Returns the container's mounts for the runtime spec, creating missing `-v` directories and
    /// volumes.
    pub(super) fn mounts(
        &self,
        container: &Container,
        rootfs: &Path,
        labels: &Labels,
    ) -> Result<Vec<SpecMount>, EngineError> {
        let mounts = container.record.config.mounts.iter().map(|mount| self.mount(container, rootfs, mount, labels));
        let mounts = mounts.collect::<Result<_, _>>()?;
        self.label_volumes(&container.record)?;
        mark_filled(container)?;
        Ok(mounts)
    }

    /// Returns true if the data of a volume mount is stored only on this host. If the mount has
    /// driver options, they decide, because the volume may not exist here yet.
    pub fn is_local_volume(&self, mount: &Mount) -> Result<bool, EngineError> {
        let options = volume_options(mount);
        Ok(if options.is_empty() { self.volumes().is_local(&mount.source)? } else { has_local_storage(&options)? })
    }

    /// Returns true if a mount names the driver of a volume plugin, and its volume does not exist.
    ///
    /// shoal runs no plugins. Creating such a volume on the local disk would put the data elsewhere
    /// than the user asked, so the user must create the volume and choose its storage.
    pub(super) fn lacks_plugin_volume(&self, mount: &Mount) -> bool {
        names_plugin(mount) && matches!(self.volumes().find(&mount.source), Err(volume::Error::NotFound { .. }))
    }

    /// Returns a handle for managing volumes.
    pub fn volumes(&self) -> Volumes {
        Volumes::new(self.roots())
    }

    /// Prepares a volume for a container and returns its host path. The volume is mounted first if
    /// its driver options require it. At the container's first start, an empty volume is filled
    /// with the image's files.
    fn volume(&self, container: &Container, rootfs: &Path, mount: &Mount) -> Result<String, EngineError> {
        let volumes = self.volumes();
        // Register the container as a user of the volume. The volume normally exists since
        // `create`, but is created again here if it was removed by force.
        let volume = volumes.obtain(&mount.source, &BTreeMap::new(), container.id())?;
        let folder = volumes.prepare(&volume)?;
        self.fill_volume(container, rootfs, mount, &volume)?;
        if mount.subpath.is_empty() {
            return Ok(folder.to_string_lossy().into_owned());
        }
        let inside = check::subpath(&mount.subpath)?;
        let root = Rootfs::open(&folder).map_err(EngineError::io(format!("open {}", folder.display())))?;
        let part = root
            .file(inside, OFlag::O_PATH | OFlag::O_DIRECTORY)
            .map_err(|error| EngineError::Invalid(format!("volume {}: {}: {error}", volume.name, mount.subpath)))?;
        let step = || EngineError::io(format!("pin {} of volume {}", mount.subpath, volume.name));
        pin(&container.run, &part).map(|place| place.to_string_lossy().into_owned()).map_err(step())
    }

    /// Copies the image's files into an empty volume, once per container.
    pub(super) fn fill_volume(
        &self,
        container: &Container,
        rootfs: &Path,
        mount: &Mount,
        volume: &volume::Volume,
    ) -> Result<(), EngineError> {
        if !mount.no_copy && !container.data.join(FILLED).exists() {
            let is_confined = container::overlay::confined_to(&container.record.config).is_some();
            let volumes = self.volumes().keeping_reserve(is_confined);
            volumes.populate(volume, rootfs, Path::new(&mount.target), self.mapped_from(container))?;
        }
        Ok(())
    }

    /// Releases a removed container's volumes. With `remove`, also deletes its anonymous volumes
    /// that no other container uses. Those on an absent disk stay for `volume prune`.
    pub(super) fn release_volumes(&self, record: &Record, remove: bool) -> Result<(), EngineError> {
        let volumes = self.volumes();
        for mount in record.config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
            volumes.release(&mount.source, &record.id)?;
            if remove && mount.anonymous && volumes.require_disk().is_ok() {
                match volumes.remove(&mount.source) {
                    Ok(_) | Err(crate::volume::Error::InUse { .. } | crate::volume::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
        Ok(())
    }

    fn mount(
        &self,
        container: &Container,
        rootfs: &Path,
        mount: &Mount,
        labels: &Labels,
    ) -> Result<SpecMount, EngineError> {
        match mount.kind {
            MountKind::Tmpfs => Ok(tmpfs(mount)),
            MountKind::Bind => {
                let source = Path::new(&mount.source);
                has_source(mount)?;
                if !source.exists() {
                    make_shared(source).map_err(EngineError::io(format!("create {}", mount.source)))?;
                }
                self.label_mount(labels, mount, source)?;
                Ok(bind(mount, &mount.source, kernel()))
            }
            MountKind::Volume => {
                let folder = self.volume(container, rootfs, mount)?;
                self.label_mount(labels, mount, Path::new(&folder))?;
                Ok(bind(mount, &folder, kernel()))
            }
        }
    }
}

fn mark_filled(container: &Container) -> Result<(), EngineError> {
    if container.record.config.mounts.is_empty() {
        return Ok(());
    }
    let filled = container.data.join(FILLED);
    fs::write(&filled, "").map_err(EngineError::io(format!("write {}", filled.display())))
}

fn names_plugin(mount: &Mount) -> bool {
    mount.kind == MountKind::Volume && !matches!(mount.driver.as_str(), "" | "local")
}

/// Returns the options of a volume mount for the `local` driver. A plugin's options are left out.
pub(super) fn volume_options(mount: &Mount) -> BTreeMap<String, String> {
    let options = mount.driver_options.iter().filter(|_| !names_plugin(mount));
    let pairs = options.map(|text| text.split_once('=').unwrap_or((text, "")));
    pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Creates a directory and its parents with mode 0755, regardless of the umask.
fn make_shared(folder: &Path) -> io::Result<()> {
    if let Some(above) = folder.parent().filter(|above| !above.exists()) {
        make_shared(above)?;
    }
    match fs::create_dir(folder) {
        Ok(()) => fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o755)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        Err(error) => Err(error),
    }
}

/// Fails if the source of a bind mount does not exist, unless `create_source` allows shoal to
/// create it as a directory. This keeps a mistyped path from being mounted as an empty directory.
///
/// A missing source that is named like a socket is always an error, because a directory at that
/// path would prevent the socket's server from binding it.
pub(super) fn has_source(mount: &Mount) -> Result<(), EngineError> {
    let is_made = mount.create_source && !is_socket(&mount.source);
    if mount.kind == MountKind::Bind && !is_made && !Path::new(&mount.source).exists() {
        return Err(EngineError::NoSource { path: mount.source.clone() });
    }
    Ok(())
}

/// Bind-mounts `part`, an open subdirectory of a volume, under the container's run directory and
/// returns the mount point.
///
/// The OCI runtime is given this mount point instead of the subdirectory's own path. That path is
/// unsafe: another container that uses the volume could replace the subdirectory with a symlink to
/// a host directory before the runtime mounts it.
fn pin(run: &Path, part: &OwnedFd) -> io::Result<PathBuf> {
    let place = new_pin(run)?;
    let from = format!("/proc/self/fd/{}", part.as_raw_fd());
    let none = None::<&str>;
    mount(Some(from.as_str()), &place, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
    Ok(place)
}

/// Creates a mount point that [`unpin`] unmounts and removes.
pub(super) fn new_pin(run: &Path) -> io::Result<PathBuf> {
    let pins = run.join(PINS);
    fs::create_dir_all(&pins)?;
    let place = pins.join(fs::read_dir(&pins)?.count().to_string());
    fs::create_dir(&place)?;
    Ok(place)
}

/// Like [`new_pin`], but outside the private run directory. Only root and `group` can reach it.
pub(super) fn new_outside_pin(container: &Container, group: u32) -> io::Result<PathBuf> {
    let folder = PathBuf::from(format!("/run/shoal-rootfs-{}", container.id()));
    let place = folder.join("rootfs");
    let link = new_pin(&container.run)?;
    fs::remove_dir(&link)?;
    std::os::unix::fs::symlink(&place, &link)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&place)?;
    std::os::unix::fs::chown(&folder, None, Some(group))?;
    fs::set_permissions(&folder, std::os::unix::fs::PermissionsExt::from_mode(0o710))?;
    Ok(place)
}

/// Unmounts everything mounted by [`pin`]. Removes only the mount points, so volume data is never
/// deleted.
pub(super) fn unpin(run: &Path) -> io::Result<()> {
    let pins = run.join(PINS);
    let Some(entries) = absent(fs::read_dir(&pins))? else { return Ok(()) };
    for entry in entries {
        let place = entry?.path();
        loop {
            match umount2(&place, MntFlags::MNT_DETACH) {
                Ok(()) => {}
                Err(Errno::EINVAL | Errno::ENOENT) => break,
                Err(errno) => return Err(errno.into()),
            }
        }
        if let Ok(outside) = fs::read_link(&place) {
            for folder in outside.ancestors().take(2) {
                absent(fs::remove_dir(folder))?;
            }
            fs::remove_file(&place)?;
        } else if place.is_file() {
            fs::remove_file(&place)?;
        } else {
            fs::remove_dir(&place)?;
        }
    }
    fs::remove_dir(&pins)
}
