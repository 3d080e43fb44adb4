//! The engine's paths: persistent data, runtime files and the configuration file.

use std::path::{Path, PathBuf};

/// Number of leading digits of a container's id that name its streams directory.
pub(crate) const STREAMS_NAME_DIGITS: usize = 24;

/// The directories of one engine. Engines with different roots are independent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Roots {
    /// Persistent records, images and volumes; by default `/var/lib/shoal`.
    pub data: PathBuf,
    /// Sockets, mounts and bundles; by default `/run/shoal`.
    pub run: PathBuf,
    /// The configuration file; by default `/etc/shoal/config.toml`.
    pub config: PathBuf,
}

impl Roots {
    /// Returns the paths `data/`, `run/` and `config.toml` under `root`.
    pub fn below(root: &Path) -> Self {
        Self { data: root.join("data"), run: root.join("run"), config: root.join("config.toml") }
    }

    /// Returns the `--root` directory that contains the data directory, run directory and
    /// configuration file. Returns `None` if they are not laid out under one directory as in
    /// [`Self::below`].
    pub fn root(&self) -> Option<PathBuf> {
        let root = self.data.parent().filter(|_| self.data.ends_with("data"))?;
        (Self::below(root) == *self).then(|| root.to_owned())
    }

    /// Returns the directory that holds a container's record.
    pub fn container_data(&self, id: &str) -> PathBuf {
        self.data.join("containers").join(id)
    }

    /// Returns the directory that holds a container's socket, bundle and mounts.
    pub fn container_run(&self, id: &str) -> PathBuf {
        self.run.join("containers").join(id)
    }

    /// Returns a container's streams directory, which holds its exec instances and the sockets of
    /// clients that wait for its start. Unlike the run directory, it is kept when the container
    /// stops.
    pub fn container_streams(&self, id: &str) -> PathBuf {
        self.run.join("streams").join(id.get(..STREAMS_NAME_DIGITS).unwrap_or(id))
    }

    /// Returns the runtime's state directory (its `--root`).
    pub fn runtime(&self) -> PathBuf {
        self.run.join("runtime")
    }

    /// Returns the path with which the cgroups of this engine's containers begin.
    pub fn cgroup(&self) -> String {
        format!("/shoal/{:016x}", text::hash::fnv64(self.run.as_os_str().as_encoded_bytes().iter().copied()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_folder_holds_everything_when_asked() {
        let roots = Roots::below(Path::new("/x"));
        assert_eq!(roots.data, Path::new("/x/data"));
        assert_eq!(roots.container_run("a"), Path::new("/x/run/containers/a"));
        assert_ne!(roots.cgroup(), Roots::below(Path::new("/y")).cgroup());
    }
}
