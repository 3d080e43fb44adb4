//! Finds the deleted files that processes keep open or mapped, and that therefore still take space.

use rustix::fs::{AtFlags, CWD, FsWord, StatxFlags};
use std::collections::{BTreeMap, BTreeSet};

const OVERLAYFS_MAGIC: FsWord = 0x794c_7630;

/// The bytes of files, by their device and inode numbers.
pub(super) type Files = BTreeMap<(u64, u64), u64>;

/// The major and minor numbers of the devices of mounts that are no overlays.
pub(super) type Devices = BTreeSet<(u32, u32)>;

/// Reads the mounts of `/proc/PROCESS`, which asks no file system.
pub(super) fn other_devices(process: &str) -> Devices {
    let text = std::fs::read(format!("/proc/{process}/mountinfo")).unwrap_or_default();
    String::from_utf8_lossy(&text).lines().filter_map(other_device).collect()
}

fn other_device(line: &str) -> Option<(u32, u32)> {
    let (mount, _) = line.split_once(" - ").filter(|(_, kind)| !kind.starts_with("overlay "))?;
    let (major, minor) = mount.split(' ').nth(2)?.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Adds the deleted files of a process whose writable layer is on the device `layer`. Each
/// descriptor and mapping takes one from `budget`.
pub(super) fn collect(pid: i32, layer: u64, of_host: &Devices, budget: &mut u64, files: &mut Files) {
    let of_process = std::cell::LazyCell::new(|| other_devices(&pid.to_string()));
    let lists =
        ["fd", "map_files"].into_iter().filter_map(|list| std::fs::read_dir(format!("/proc/{pid}/{list}")).ok());
    for entry in lists.flat_map(|list| list.map_while(Result::ok)) {
        let Some(rest) = budget.checked_sub(1) else { return };
        *budget = rest;
        let path = entry.path();
        // Cached attributes need no answer from a file server.
        if let Ok(file) = rustix::fs::statx(CWD, &path, AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS)
            && file.stx_nlink == 0
        {
            // `statfs` would wait for a dead file server, so the lists of mounts come first. They
            // cannot replace it, because `chroot` hides the layer from a process's list.
            let numbers = (file.stx_dev_major, file.stx_dev_minor);
            let is_in_layer = !of_host.contains(&numbers)
                && !of_process.contains(&numbers)
                && rustix::fs::statfs(&path).is_ok_and(|found| found.f_type == OVERLAYFS_MAGIC);
            let device = if is_in_layer { layer } else { rustix::fs::makedev(file.stx_dev_major, file.stx_dev_minor) };
            files.insert((device, file.stx_ino), file.stx_blocks.saturating_mul(512));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn a_file_server_is_known_without_asking_it() {
        assert_eq!(other_device("40 30 0:52 / /data rw shared:1 - nfs4 overlay:/a rw"), Some((0, 52)));
        assert_eq!(other_device("30 20 0:51 / / rw - overlay overlay rw"), None);
    }

    #[test]
    fn an_open_file_counts_once_it_is_deleted() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        std::fs::write(&path, [1_u8; 8192]).unwrap();
        let about = file.metadata().unwrap();
        let bytes = || {
            let mut files = Files::new();
            collect(std::process::id().cast_signed(), about.dev(), &Devices::new(), &mut 1_000_000, &mut files);
            files.remove(&(about.dev(), about.ino()))
        };
        assert_eq!(bytes(), None);
        path.close().unwrap();
        assert!(bytes() > Some(0));
    }
}
