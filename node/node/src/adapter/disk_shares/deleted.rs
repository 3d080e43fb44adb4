//! Finds the deleted files that processes keep open or mapped, and that therefore still take space.

use rustix::fs::{AtFlags, CWD, FsWord, StatxFlags};
use std::collections::BTreeMap;

const OVERLAYFS_MAGIC: FsWord = 0x794c_7630;

/// The bytes of files, by their device and inode numbers.
pub(super) type Files = BTreeMap<(u64, u64), u64>;

/// Adds the deleted files of a process whose writable layer is on the device `layer`. Each
/// descriptor and mapping takes one from `budget`.
pub(super) fn collect(pid: i32, layer: u64, budget: &mut u64, files: &mut Files) {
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
            let is_in_layer = rustix::fs::statfs(&path).is_ok_and(|found| found.f_type == OVERLAYFS_MAGIC);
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
    fn an_open_file_counts_once_it_is_deleted() {
        let (file, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
        std::fs::write(&path, [1_u8; 8192]).unwrap();
        let about = file.metadata().unwrap();
        let bytes = || {
            let mut files = Files::new();
            collect(std::process::id().cast_signed(), about.dev(), &mut 1_000_000, &mut files);
            files.remove(&(about.dev(), about.ino()))
        };
        assert_eq!(bytes(), None);
        path.close().unwrap();
        assert!(bytes() > Some(0));
    }
}
