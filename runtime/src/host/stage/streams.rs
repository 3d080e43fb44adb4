//! Replaces stdio streams that refer to the host's `/dev/null` with the container's, like runc.
//!
//! A descriptor for the host's device keeps a host mount busy, and CRIU cannot checkpoint it. It
//! also lets root in the container change the mode and owner of that device.

use std::os::fd::{AsFd, OwnedFd};

use nix::sys::stat::{FchmodatFlags, FileStat, Mode, SFlag, fchmodat, mknodat};

use super::super::procfs::Procfs;
use super::super::root_dir::stat;
use super::super::sys::open::openat2;
use super::super::sys::process::dup_to;
use super::tree::filesystem;
use crate::error::{During, Result};

/// The device number of `/dev/null`. See the kernel's Documentation/admin-guide/devices.txt.
const NULL: libc::dev_t = libc::makedev(1, 3);

/// The `stat` results for stdin, stdout and stderr.
pub type Streams = [nix::Result<FileStat>; 3];

/// Replaces each stdio stream that refers to the host's `/dev/null` with the container's
/// `/dev/null`. Returns the `stat` results of stdin, stdout and stderr after the replacement.
///
/// If the container has no usable `/dev/null`, the streams get a new one. Without the privilege to
/// create it, they stay unchanged.
pub fn own_null(procfs: &Procfs) -> Result<Streams> {
    let input = std::io::stdin();
    let output = std::io::stdout();
    let errors = std::io::stderr();
    let mut found = [input.as_fd(), output.as_fd(), errors.as_fd()].map(stat);
    let mut own: Option<(OwnedFd, FileStat)> = None;
    for (number, stream) in (0..).zip(&mut found) {
        if !stream.as_ref().is_ok_and(is_null) {
            continue;
        }
        if own.is_none() {
            own = open(procfs).or_else(create);
        }
        let Some((own, own_stat)) = &own else { break };
        dup_to(own.as_fd(), number).during(|| "open /dev/null for a standard stream")?;
        *stream = Ok(*own_stat);
    }
    Ok(found)
}

/// Opens the container's `/dev/null` after verifying that it is the null device. Opening a fifo or
/// another device from a hostile image could have side effects.
fn open(procfs: &Procfs) -> Option<(OwnedFd, FileStat)> {
    let root = nix::fcntl::AT_FDCWD;
    let flags = libc::O_PATH | libc::O_NOFOLLOW | libc::O_CLOEXEC;
    let path = openat2(root, b"/dev/null", flags, 0, libc::RESOLVE_NO_SYMLINKS).ok()?;
    let found = stat(path.as_fd()).ok().filter(is_null)?;
    Some((procfs.reopen(path.as_fd(), libc::O_RDWR | libc::O_CLOEXEC).ok()?, found))
}

/// Opens a new null device on a tmpfs that is mounted nowhere.
fn create() -> Option<(OwnedFd, FileStat)> {
    let tmpfs = filesystem("tmpfs", "tmpfs", &[], 0).ok()?;
    mknodat(&tmpfs, "null", SFlag::S_IFCHR, Mode::empty(), NULL).ok()?;
    fchmodat(&tmpfs, "null", Mode::from_bits_truncate(0o666), FchmodatFlags::FollowSymlink).ok()?;
    let null = openat2(tmpfs.as_fd(), b"null", libc::O_RDWR | libc::O_CLOEXEC, 0, 0).ok()?;
    let found = stat(null.as_fd()).ok()?;
    Some((null, found))
}

fn is_null(found: &FileStat) -> bool {
    found.st_mode & libc::S_IFMT == libc::S_IFCHR && found.st_rdev == NULL
}
