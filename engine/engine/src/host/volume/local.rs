//! Determines whether a volume or path holds persistent data that exists only on this host, and
//! measures it. NFS does not count because other hosts see it, nor does tmpfs because a reboot
//! erases it.

use super::Volumes;
use super::content::UsedSpace;
use crate::volume::local::{stays, type_of};
use crate::volume::options::{self, Source};
use crate::volume::{Error, Step, Volume};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use text::time::{Nanos, rfc3339};

/// Maximum directory depth visited when measuring the size of a volume.
const DEPTH_MAX: usize = 64;

/// Returns true if `path` is a directory on a local, persistent file system (not NFS or tmpfs, for
/// example). If the path does not exist, its nearest existing ancestor is checked instead.
///
/// Returns false for anything other than a directory, because mounting a socket or a single
/// configuration file should not restrict a service to this host.
///
/// # Errors
/// When the path or the list of mounts cannot be read.
pub fn is_local(path: &Path) -> io::Result<bool> {
    let found = nearest(path)?;
    if !found.is_dir() {
        return Ok(false);
    }
    let mountinfo = String::from_utf8_lossy(&fs::read("/proc/self/mountinfo")?).into_owned();
    // Treat a device number that is missing from mountinfo as local. This happens on btrfs, where
    // each subvolume has its own device number.
    Ok(type_of(&mountinfo, (libc::major(found.dev()), libc::minor(found.dev()))).is_none_or(stays))
}

/// Returns true if a volume with these driver options stores its data only on this host.
pub(crate) fn has_local_storage(options: &BTreeMap<String, String>) -> Result<bool, Error> {
    match options::parse(options)? {
        Source::Folder => Ok(true),
        Source::Bind { device } => is_local(&device).step(|| format!("inspect {}", device.display())),
        Source::Mount { kind, .. } => Ok(stays(&kind)),
    }
}

/// Returns the metadata of a path, or of its nearest existing parent.
fn nearest(path: &Path) -> io::Result<fs::Metadata> {
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    for part in path.ancestors() {
        match fs::metadata(part) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => last = error,
            other => return other,
        }
    }
    Err(last)
}

impl Volumes {
    /// Returns true if the volume's data is stored only on this host. A volume that does not exist
    /// yet also counts as local, because new volumes are local by default.
    ///
    /// # Errors
    /// Fails if the volume's record or directory cannot be read.
    pub fn is_local(&self, name: &str) -> Result<bool, Error> {
        match self.find(name) {
            Ok(volume) => has_local_storage(&volume.options),
            Err(Error::NotFound { .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the names of the non-empty named volumes. Volumes with driver options are skipped,
    /// because they may be on a file server and reading them could hang.
    ///
    /// # Errors
    /// When the volumes cannot be listed.
    pub fn with_data(&self) -> Result<Vec<String>, Error> {
        let has_data = |volume: &Volume| {
            // Treat an unreadable directory as non-empty, because it may hold data.
            let is_empty = fs::read_dir(self.path(volume)).is_ok_and(|mut entries| entries.next().is_none());
            !is_empty
        };
        let named =
            self.list_mounted()?.into_iter().filter(|volume| !volume.is_anonymous() && volume.options.is_empty());
        Ok(named.filter(has_data).map(|volume| volume.name).collect())
    }

    /// Returns a volume's disk usage in bytes, and the latest modification time of its files as an
    /// RFC 3339 timestamp.
    ///
    /// # Errors
    /// When there is no such volume.
    pub fn measure(&self, name: &str) -> Result<(u64, Option<String>), Error> {
        let mut space = UsedSpace::default();
        let mut changed = None;
        walk(&self.path(&self.find(name)?), 0, &mut space, &mut changed);
        Ok((space.bytes, changed.map(rfc3339)))
    }
}

fn walk(folder: &Path, depth: usize, space: &mut UsedSpace, changed: &mut Option<Nanos>) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for (entry, found) in entries.flatten().filter_map(|entry| entry.metadata().ok().map(|found| (entry, found))) {
        let seconds = u64::try_from(found.mtime()).unwrap_or(0);
        *changed = (*changed).max(Some(seconds.saturating_mul(1_000_000_000)));
        if found.is_dir() && depth < DEPTH_MAX {
            walk(&entry.path(), depth + 1, space, changed);
        } else {
            space.add(&found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roots::Roots;
    use std::collections::BTreeMap;

    #[test]
    fn file_system_type_decides_whether_data_is_local() {
        let mountinfo = "36 35 8:1 / / rw,noatime shared:1 - ext4 /dev/sda1 rw\n\
                         40 36 0:48 / /srv/share rw - nfs4 host:/export rw\n\
                         41 36 0:49 / /run rw shared:2 master:3 - tmpfs tmpfs rw\n";
        let kind = |major, minor| type_of(mountinfo, (major, minor));
        assert_eq!(
            (kind(8, 1), kind(0, 48), kind(0, 49), kind(0, 50)),
            (Some("ext4"), Some("nfs4"), Some("tmpfs"), None)
        );
        assert!(stays("ext4") && !stays("nfs4") && !stays("tmpfs"));
        assert!(!is_local(Path::new("/proc/self")).unwrap() && !is_local(Path::new("/proc/version")).unwrap());
        assert!(is_local(Path::new("relative/that/is/not/there")).is_err());
    }

    #[test]
    fn volumes_with_data_of_this_host_alone_are_listed() {
        let root = std::env::temp_dir().join(format!("shoal-volume-{}-local", std::process::id()));
        let volumes = Volumes::new(&Roots::below(&root));
        let make = |name: &str, options: &[(&str, &str)]| {
            let options = options.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
            volumes.create(name, &options, &BTreeMap::new()).expect("a volume")
        };
        make("empty", &[]);
        make("shared", &[("type", "nfs"), ("device", ":/export"), ("o", "addr=192.0.2.1")]);
        let data = make("data", &[]);
        fs::write(volumes.path(&data).join("a"), vec![1; 10_000]).expect("writable");
        assert_eq!(volumes.with_data().expect("readable"), ["data"]);
        assert!(volumes.is_local("data").expect("readable") && volumes.is_local("none yet").is_ok());
        assert!(!volumes.is_local("shared").expect("readable"));
        let (bytes, changed) = volumes.measure("data").expect("readable");
        assert!(bytes >= 8_192 && changed.is_some_and(|at| at.starts_with("20")), "{bytes}");
        fs::hard_link(volumes.path(&data).join("a"), volumes.path(&data).join("b")).expect("linkable");
        assert_eq!(volumes.measure("data").expect("readable").0, bytes);
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(60);
        assert_eq!(volumes.usage(&data, deadline).bytes, bytes);
        fs::remove_dir_all(root).expect("removable");
    }
}
