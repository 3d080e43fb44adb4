//! The mount points and files that every container has, and that an image may lack.

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

const DIRECTORIES: [&str; 3] = ["dev", "proc", "sys"];
/// The generated files, which are mounted in `/etc`.
pub(super) const FILES: [&str; 3] = ["hostname", "hosts", "resolv.conf"];

/// Returns true if `path`, an absolute path in a container, is one of these mount points.
pub(super) fn contains(path: &Path) -> bool {
    let is_in = |parent: &str, names: &[&str]| names.iter().any(|name| Path::new(parent).join(name) == path);
    is_in("/", &DIRECTORIES) || is_in("/etc", &FILES)
}

/// Returns the directory `data/mount-points`, and creates it if needed. It has all mount points,
/// `/.dockerenv` and `/etc/mtab`. Containers share it as their lowest layer.
pub(super) fn shared(data: &Path) -> io::Result<PathBuf> {
    let top = data.join("mount-points");
    let files = FILES.map(|name| top.join("etc").join(name));
    // The last file is created last, so a command that finds it knows that the rest is complete.
    if files.last().is_some_and(|last| last.exists()) {
        return Ok(top);
    }
    for directory in DIRECTORIES.iter().chain(&["etc"]).map(|name| top.join(name)) {
        fs::create_dir_all(&directory)?;
        // Whatever the umask is, every user of a container must be able to enter `/etc`.
        fs::set_permissions(&directory, fs::Permissions::from_mode(0o755))?;
    }
    match symlink("/proc/mounts", top.join("etc/mtab")) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
        other => other?,
    }
    let create = |file: &Path, mode| fs::File::create(file)?.set_permissions(fs::Permissions::from_mode(mode));
    create(&top.join(".dockerenv"), 0o755)?;
    files.iter().try_for_each(|file| create(file, 0o644))?;
    Ok(top)
}
