//! Access to the host's procfs that a container cannot redirect.
//!
//! A malicious container can mount over `/proc/self/attr` or `/proc/sys` to redirect the runtime's
//! writes (CVE-2019-19921, CVE-2025-52881). To prevent that, [`Procfs`] opens the host's `/proc`
//! before entering the container and verifies that it is procfs. Reads and writes through this
//! handle never cross a mount or follow a magic link. The handle also works after a fork, because
//! `self` always refers to the calling process.

use std::fs::File;
use std::io::Read;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::sys::statfs::{PROC_SUPER_MAGIC, fstatfs};

use super::sys::open::openat2;
use crate::error::{During, Error, Result};

/// Initial buffer size. Most procfs files fit, which avoids repeated small reads.
const FIRST: usize = 4096;

/// Maximum number of bytes read from a procfs file.
const FILE_LEN_MAX: u64 = 16 << 20;

fn read_all(file: OwnedFd) -> std::io::Result<String> {
    let mut text = Vec::with_capacity(FIRST);
    File::from(file).take(FILE_LEN_MAX).read_to_end(&mut text)?;
    Ok(escape_invalid(&text))
}

/// Writes bytes that are not UTF-8 as the octal escapes of mountinfo. Replacing them would lose the
/// path of a mount that must be unmounted.
fn escape_invalid(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\\{byte:03o}")));
    }
    text
}

/// Returns the canonical path of a directory, with all symlinks resolved by the kernel.
pub fn real_path(path: &Path) -> nix::Result<PathBuf> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let directory = nix::fcntl::open(path, flags, nix::sys::stat::Mode::empty())?;
    let link = format!("/proc/self/fd/{}", directory.as_raw_fd());
    Ok(nix::fcntl::readlink(link.as_str())?.into())
}

/// Reads a file of procfs by its path on the host.
pub fn read_file(path: &str) -> Result<String> {
    let operation = || format!("read {path}");
    let flags = OFlag::O_RDONLY | OFlag::O_CLOEXEC;
    let file = nix::fcntl::open(path, flags, nix::sys::stat::Mode::empty()).during(operation)?;
    read_all(file).during(operation)
}

const RESOLVE: u64 = libc::RESOLVE_NO_XDEV | libc::RESOLVE_NO_MAGICLINKS | libc::RESOLVE_BENEATH;

/// A verified handle to the host's `/proc`.
#[derive(Debug)]
pub struct Procfs {
    root: OwnedFd,
}

impl Procfs {
    /// Opens `/proc` of the host.
    pub fn open() -> Result<Self> {
        let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let root = nix::fcntl::open("/proc", flags, nix::sys::stat::Mode::empty()).during(|| "open /proc")?;
        let kind = fstatfs(&root).during(|| "examine /proc")?.filesystem_type();
        if kind != PROC_SUPER_MAGIC {
            return Err(Error::HostLack { what: "a procfs on /proc".into(), hint: "mount one".into() });
        }
        Ok(Self { root })
    }

    /// Writes `text` to the file `path`, relative to `/proc`, in one go.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        let operation = || format!("write {:?} to /proc/{path}", text.trim_end());
        let file = self.to_write(path).during(operation)?;
        nix::unistd::write(&file, text.as_bytes()).during(operation)?;
        Ok(())
    }

    /// Opens `path`, relative to `/proc`, for writing. Permissions are checked at open time, so the
    /// caller can drop privileges before it writes.
    pub fn to_write(&self, path: &str) -> nix::Result<OwnedFd> {
        openat2(self.root.as_fd(), path.as_bytes(), libc::O_WRONLY, 0, RESOLVE)
    }

    /// Reads `path`, relative to `/proc`.
    pub fn read(&self, path: &str) -> Result<String> {
        let operation = || format!("read /proc/{path}");
        let file = openat2(self.root.as_fd(), path.as_bytes(), libc::O_RDONLY, 0, RESOLVE).during(operation)?;
        read_all(file).during(operation)
    }

    /// Reopens an `O_PATH` descriptor with the given flags.
    pub fn reopen(&self, fd: BorrowedFd<'_>, flags: i32) -> nix::Result<OwnedFd> {
        // Open `/proc/self/fd/N`, because that link refers to the original file even if its path
        // has since been replaced.
        openat2(self.root.as_fd(), format!("self/fd/{}", fd.as_raw_fd()).as_bytes(), flags, 0, 0)
    }

    /// Opens the namespace file `name` of process `pid`.
    pub fn namespace(&self, pid: &str, name: &str) -> Result<OwnedFd> {
        // Pass no `RESOLVE_*` restrictions here. `/proc/PID/ns/*` files are magic links, so
        // `RESOLVE_NO_MAGICLINKS` would reject them.
        let path = format!("{pid}/ns/{name}");
        openat2(self.root.as_fd(), path.as_bytes(), libc::O_RDONLY, 0, 0).during(|| format!("open /proc/{path}"))
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_mount_point_need_not_be_utf8() {
        assert_eq!(super::escape_invalid(b"/caf\xc3\xa9 /caf\xe9 rw"), r"/café /caf\351 rw");
    }

    #[test]
    fn a_path_stays_inside_procfs() {
        let procfs = super::Procfs::open().expect("procfs");
        assert!(procfs.read("self/status").is_ok());
        for path in ["self/root/dev/null", "../dev/null"] {
            assert!(procfs.read(path).is_err() && procfs.to_write(path).is_err(), "{path}");
        }
    }
}
