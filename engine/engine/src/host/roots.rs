//! Selects the calling user's data, run and configuration paths, and keeps the directories private.

use crate::roots::Roots;
use crate::volume::identity::is_unmounted;
use kernel::user::rootless;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The system-wide configuration file.
const SYSTEM_CONFIG: &str = "/etc/shoal/config.toml";
/// The file beside the configuration that holds the mount point of the data directory's disk.
const DATA_MOUNT: &str = "data-mount";

/// A folder with data lies on another disk than before, because that one is not mounted.
#[derive(Debug, thiserror::Error)]
#[error(
    "shoal's disk at {} is not mounted; mount it, or remove {} if the data has moved or is lost",
    mount.display(), record.display()
)]
pub struct DataUnmounted {
    mount: PathBuf,
    record: PathBuf,
}

impl Roots {
    /// Fails if the data directory had a disk of its own at the last call, which is not mounted.
    pub fn check_data_disk(&self) -> Result<(), DataUnmounted> {
        check_mounted(&self.data, self.data_mount_record())
    }

    pub(crate) fn data_mount_record(&self) -> PathBuf {
        if self.root().is_some() || self.config == Path::new(SYSTEM_CONFIG) {
            return self.config.with_file_name(DATA_MOUNT);
        }
        // With `XDG_DATA_HOME`, one configuration serves several data directories.
        let hash = text::hash::fnv64(self.data.as_os_str().as_bytes().iter().copied());
        self.config.with_file_name(format!("{DATA_MOUNT}-{hash:016x}"))
    }

    /// Returns the default paths: system-wide for root, XDG directories for other users.
    pub fn default_for_user() -> Self {
        let var = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let Some(uid) = rootless() else {
            return Self { data: "/var/lib/shoal".into(), run: "/run/shoal".into(), config: SYSTEM_CONFIG.into() };
        };
        let home = var("HOME").unwrap_or_else(|| PathBuf::from("/"));
        Self {
            data: var("XDG_DATA_HOME").unwrap_or_else(|| home.join(".local/share")).join("shoal"),
            run: var("XDG_RUNTIME_DIR").unwrap_or_else(|| shared_run(uid)).join("shoal"),
            config: user_config(),
        }
    }

    /// Returns the paths under `root` if given, and otherwise the user's defaults.
    pub fn from_option(root: Option<&Path>) -> io::Result<Self> {
        match root {
            Some(root) => Ok(Self::below(&std::path::absolute(root)?)),
            None => Ok(Self::default_for_user()),
        }
    }

    /// Returns the configuration files in order of increasing precedence: the system's, then the
    /// user's. With `--root` there is only one.
    pub fn configs(&self) -> Vec<PathBuf> {
        let system = (self.root().is_none() && self.config != Path::new(SYSTEM_CONFIG)).then(|| SYSTEM_CONFIG.into());
        system.into_iter().chain([self.config.clone()]).chain(self.users_config()).collect()
    }

    /// Returns root's per-user configuration file, which supplements the system file.
    fn users_config(&self) -> Option<PathBuf> {
        (self.config == Path::new(SYSTEM_CONFIG)).then(user_config)
    }

    /// Creates the data and run directories with mode 0700, because they hold sensitive data such
    /// as volumes and logs. Errors are ignored here and surface when a file is first written.
    ///
    /// Does nothing in rootless mode. The run directory may then be under `/tmp`, so
    /// `rootless::enter` creates it and checks its owner.
    pub fn make_private(&self) {
        if rootless().is_some() {
            return;
        }
        for folder in [&self.data, &self.run] {
            let closed = match fs::metadata(folder) {
                Ok(meta) if meta.mode() & 0o077 == 0 => Ok(()),
                Ok(_) => fs::set_permissions(folder, fs::Permissions::from_mode(0o700)),
                Err(_) => fs::DirBuilder::new().recursive(true).mode(0o700).create(folder),
            };
            closed.ok();
        }
    }
}

/// Fails if the folder `data` had a disk of its own at the last call, which is not mounted. The
/// file `record` keeps that disk's mount point between the calls, and must lie outside of `data`.
pub(crate) fn check_mounted(data: &Path, record: PathBuf) -> Result<(), DataUnmounted> {
    let known = recorded_mount(data, &record)?;
    let (Some(now), Some(folder)) = (mount_point(data), record.parent()) else { return Ok(()) };
    let own_disk = Some(now).filter(|now| mount_point(folder).as_ref() != Some(now));
    let store = || match &own_disk {
        Some(mount) => {
            fs::create_dir_all(folder)?;
            folder.parent().map_or(Ok(()), kernel::file::sync_folder)?;
            kernel::file::replace(&record, mount.as_os_str().as_bytes())
        }
        None => fs::remove_file(&record),
    };
    if known != own_disk {
        // The record's folder may be read-only. The check then never fails.
        store().ok();
    }
    Ok(())
}

/// Returns the mount point that [`check_mounted`] has recorded, and fails if its disk is absent.
/// Writes nothing.
pub(crate) fn recorded_mount(data: &Path, record: &Path) -> Result<Option<PathBuf>, DataUnmounted> {
    let Ok(mount) = fs::read(record).map(|bytes| PathBuf::from(OsString::from_vec(bytes))) else { return Ok(None) };
    match mount_point(data) {
        Some(now) if is_unmounted(&mount, &now) => Err(DataUnmounted { mount, record: record.to_owned() }),
        _ => Ok(Some(mount)),
    }
}

/// Returns the mount point of the file system that has `path`, or its nearest existing parent.
pub fn mount_point(path: &Path) -> Option<PathBuf> {
    let real = path.ancestors().find_map(|part| part.canonicalize().ok())?;
    let device = |part: &Path| fs::metadata(part).ok().map(|found| found.dev());
    let own = device(&real)?;
    real.ancestors().take_while(|part| device(part) == Some(own)).last().map(Path::to_owned)
}

/// Returns the directory under `/tmp` to use if `XDG_RUNTIME_DIR` is unset. Check its owner before
/// using it, because another user could have created it.
pub(crate) fn shared_run(uid: u32) -> PathBuf {
    PathBuf::from(format!("/tmp/shoal-{uid}"))
}

/// Returns the path of the per-user configuration file.
fn user_config() -> PathBuf {
    let var = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = || var("HOME").unwrap_or_else(|| PathBuf::from("/")).join(".config");
    var("XDG_CONFIG_HOME").unwrap_or_else(home).join("shoal/config.toml")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_data_directory_of_a_user_has_its_own_record_of_the_disk() {
        let roots = |data: &str| Roots { data: data.into(), run: "/run".into(), config: "/me/config.toml".into() };
        assert_ne!(roots("/me/shoal").data_mount_record(), roots("/mnt/shoal").data_mount_record());
    }
}
