//! Selects the calling user's data, run and configuration paths, and keeps the directories private.

use crate::roots::Roots;
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The system-wide configuration file.
const SYSTEM_CONFIG: &str = "/etc/shoal/config.toml";

impl Roots {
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

/// Returns the user's host uid in rootless mode, even from inside the rootless user namespace.
/// Returns `None` for real root.
pub fn rootless() -> Option<u32> {
    static USER: std::sync::OnceLock<Option<u32>> = std::sync::OnceLock::new();
    *USER.get_or_init(|| {
        let own = nix::unistd::geteuid();
        if own.is_root() {
            root_of(&std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default())
        } else {
            Some(own.as_raw())
        }
    })
}

/// Detects a rootless user namespace from the text of `/proc/self/uid_map`. If the first line maps
/// uid 0, and only uid 0, to a non-root host user, returns that user's uid. Returns `None` if the
/// line maps a range of ids, as on the host or inside a container.
fn root_of(map: &str) -> Option<u32> {
    let mut numbers = map.lines().next()?.split_whitespace().map(str::parse::<u32>);
    match (numbers.next()?, numbers.next()?, numbers.next()?) {
        (Ok(0), Ok(user), Ok(1)) if user > 0 => Some(user),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_user_mapped_to_root_counts_as_rootless() {
        for (map, user) in [
            ("         0          0 4294967295\n", None),
            ("0 1000 1\n1 100000 65536\n", Some(1000)),
            ("0 1000 1\n", Some(1000)),
            ("0 100000 65536\n", None),
            ("", None),
        ] {
            assert_eq!(root_of(map), user, "{map}");
        }
    }
}
