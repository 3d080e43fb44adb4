//! System call helpers, mainly for resolving untrusted paths inside a directory descriptor.

use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

/// Maximum number of retries when `openat2` races with a rename and returns EAGAIN.
const RESOLVE_ATTEMPTS_MAX: usize = 64;

/// Opens a directory that the caller trusts, by path.
pub(crate) fn open_dir(path: &Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(path, OFlags::DIRECTORY | OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty())?)
}

/// Opens `name` with openat2(2), resolving symlinks as if `root` were `/`. Rejects magic links.
pub(crate) fn open_in_root(
    root: impl AsFd,
    name: impl rustix::path::Arg + Copy,
    flags: OFlags,
) -> Result<OwnedFd, Errno> {
    open2(root.as_fd(), name, flags, ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS)
}

/// Opens `name` under `root` with openat2(2). Fails if any component is a symlink.
pub(crate) fn open_no_links(
    root: impl AsFd,
    name: impl rustix::path::Arg + Copy,
    flags: OFlags,
) -> Result<OwnedFd, Errno> {
    open2(root.as_fd(), name, flags, ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS)
}

fn open2(
    root: BorrowedFd<'_>,
    name: impl rustix::path::Arg + Copy,
    flags: OFlags,
    resolve: ResolveFlags,
) -> Result<OwnedFd, Errno> {
    let mut attempts = 0;
    loop {
        match rustix::fs::openat2(root, name, flags | OFlags::CLOEXEC, Mode::empty(), resolve) {
            Err(Errno::AGAIN | Errno::INTR) if attempts < RESOLVE_ATTEMPTS_MAX => attempts += 1,
            result => return result,
        }
    }
}

/// Opens the regular file `name` under `root`, or returns `None` if it does not exist. Symlinks and
/// special files are rejected, because an untrusted OCI layout could use them to read host files.
pub(crate) fn open_regular(root: impl AsFd, name: impl rustix::path::Arg + Copy) -> io::Result<Option<(File, Stat)>> {
    let fd = match open_no_links(root, name, OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK) {
        Ok(fd) => fd,
        Err(Errno::NOENT) => return Ok(None),
        Err(Errno::LOOP) => {
            return Err(io::Error::other("it is a symbolic link, which could point to a file of the host"));
        }
        Err(errno) => return Err(errno.into()),
    };
    let stat = rustix::fs::fstat(&fd)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(Some((File::from(fd), stat)))
}

/// Stats `name` in `dir` without following symlinks. Returns `None` if it does not exist.
pub(crate) fn stat_at(dir: impl AsFd, name: impl rustix::path::Arg) -> Result<Option<Stat>, Errno> {
    match rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(stat) => Ok(Some(stat)),
        Err(Errno::NOENT) => Ok(None),
        Err(errno) => Err(errno),
    }
}

/// Creates a directory and its missing parents with mode 0700. Succeeds if it already exists.
pub(crate) fn create_dirs(path: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    // The directory usually exists, and `stat` is cheaper than a failing `mkdir`.
    if path.is_dir() {
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Returns the bytes available to unprivileged users on the file system of `path`.
pub(crate) fn free_bytes(path: &Path) -> io::Result<u64> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the number of uids mapped in this process's user namespace.
fn ids_known() -> u64 {
    static IDS: std::sync::OnceLock<u64> = std::sync::OnceLock::new();
    *IDS.get_or_init(|| {
        let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        let count = map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok()).sum();
        if map.is_empty() { u64::MAX } else { count }
    })
}

/// Returns `true` if this process is root in the host's user namespace. Only such a process can
/// create device nodes and set `trusted.` xattrs.
pub(crate) fn is_host_root() -> bool {
    rustix::process::geteuid().is_root() && ids_known() >= u64::from(u32::MAX)
}

/// Returns `true` if this process can chown files: it is root and has more than one uid mapped.
pub(crate) fn keeps_owners() -> bool {
    rustix::process::geteuid().is_root() && ids_known() > 1
}

/// Returns `true` if this process can use `trusted.` xattrs. Root in an unprivileged container
/// cannot, because it lacks `CAP_SYS_ADMIN`.
pub(crate) fn has_trusted_xattrs() -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    static IS_ADMIN: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    let is_admin = || {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let effective =
            status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("CapEff:")?.trim(), 16).ok());
        effective.is_none_or(|set| set & CAP_SYS_ADMIN != 0)
    };
    is_host_root() && *IS_ADMIN.get_or_init(is_admin)
}

/// Lists the names and file types in a directory, without `.` and `..`.
pub(crate) fn list(directory: &OwnedFd) -> io::Result<Vec<(Vec<u8>, FileType)>> {
    let mut names = Vec::new();
    for entry in rustix::fs::Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            let kind = match entry.file_type() {
                FileType::Unknown => {
                    stat_at(directory, name)?.map_or(FileType::Unknown, |stat| FileType::from_raw_mode(stat.st_mode))
                }
                kind => kind,
            };
            names.push((name.to_vec(), kind));
        }
    }
    Ok(names)
}
