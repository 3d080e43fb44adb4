//! Unpacks untrusted archives into volumes.
//!
//! A volume that is in use or is a mount cannot be swapped for a copy. An import therefore unpacks
//! the whole archive into a staging directory on the volume's file system, and then renames the
//! entries into place. A bad archive or a full disk fails before the first rename. The marker
//! [`MIXED`] tells of an import that has not got past its last rename.

use super::reserve::ReserveGuard;
use crate::host::copy::{self, DIRECTORY, Merge};
use crate::host::rootfs::Rootfs;
use image::layer::extract::{Extractor, Filter, Options, Whiteouts};
use image::layer::{compression, tar};
use image::store::remove_tree;
use kernel::memory::MemoryShare;
use nix::errno::Errno;
use nix::fcntl::{OFlag, open, openat, renameat};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::{mkdir, syncfs};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// Size of a block of a tar, in bytes.
pub(super) const TAR_BLOCK_BYTES: usize = 512;
/// Name of the staging directory of an import.
pub(super) const STAGING: &str = ".shoal-import";
/// Name of the marker file in a volume that may hold a part of an archive.
pub(super) const MIXED: &str = "mixed";
/// Maximum depth to which directories are merged. Each level holds two descriptors.
const DEPTH_MAX: usize = 500;

/// Drops the device nodes and the extended attributes that only the host's root can create.
pub(super) fn confined(mut entry: tar::Entry) -> Option<tar::Entry> {
    let allowed = ["user.", "system.posix_acl_"];
    entry.xattrs.retain(|(name, _)| {
        name.as_slice() == b"security.capability" || allowed.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
    });
    (!matches!(entry.kind, tar::Kind::Char | tar::Kind::Block)).then_some(entry)
}

/// Merges an archive into the directory `content`. `folder` holds the volume's record.
pub(super) fn import(
    content: &Path,
    folder: &Path,
    input: &mut (dyn Read + Send),
    filter: Filter,
    memory: MemoryShare,
) -> io::Result<()> {
    let inside = content.join(STAGING);
    let outside = folder.join(STAGING);
    remove_tree(&inside)?;
    remove_tree(&outside)?;
    // A directory made in the volume inherits its SELinux label and default ACL. Move it out of the
    // containers' sight, unless the volume is on another mount.
    mkdir(&inside, Mode::S_IRWXU)?;
    let staging = if fs::rename(&inside, &outside).is_ok() { outside } else { inside };
    let imported = import_through(&staging, content, &folder.join(MIXED), input, filter, memory);
    let removed = remove_tree(&staging);
    imported.and(removed)?;
    Ok(syncfs(fs::File::open(content)?)?)
}

fn import_through(
    staging: &Path,
    content: &Path,
    marker: &Path,
    input: &mut (dyn Read + Send),
    filter: Filter,
    memory: MemoryShare,
) -> io::Result<()> {
    let from = open(staging, DIRECTORY, Mode::empty())?;
    let extractor = unpack(from.try_clone()?, input, filter, memory)?;
    // A power failure must not replace old files with empty ones.
    syncfs(&from)?;
    let mut implied = extractor.implied_inodes();
    if extractor.root_entry().is_none() {
        implied.insert(fstat(&from)?.st_ino);
    }
    let mover = Mover { volume: Rootfs::open(content)?, implied };
    kernel::file::replace(marker, b"")?;
    mover.directory(&from, &fs::File::open(content)?.into(), Path::new("")).map_err(|error| {
        io::Error::new(error.kind(), format!("{error}; the volume may now hold a part of the archive"))
    })
}

/// Moves an unpacked archive into a volume. No symlink leads it out of either.
struct Mover {
    volume: Rootfs,
    /// Inodes of the directories without an entry in the archive. They change no existing one.
    implied: BTreeSet<u64>,
}

impl Mover {
    /// Merges the directory `from` into `to`, which is at `path` in the volume.
    fn directory(&self, from: &OwnedFd, to: &OwnedFd, path: &Path) -> io::Result<()> {
        if path.iter().count() > DEPTH_MAX {
            return Err(io::Error::other(format!("directories nest deeper than {DEPTH_MAX}")));
        }
        let stat = fstat(from)?;
        let names =
            fs::read_dir(proc_path(from))?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
        for name in names {
            let path = path.join(&name);
            // The archive may be the export of a volume in which an import was killed.
            if path != Path::new(STAGING) {
                self.entry(from, to, &name, &path)?;
            }
        }
        if self.implied.contains(&stat.st_ino) { Ok(()) } else { copy::metadata(from.as_fd(), to.as_fd(), &stat) }
    }

    fn entry(&self, from: &OwnedFd, to: &OwnedFd, name: &OsStr, path: &Path) -> io::Result<()> {
        if let Some(source) = open_directory(from, name)? {
            let mut target = open_directory(to, name)?;
            // An archive may hold `link/file` alone, while `link` is a symlink in the volume.
            if target.is_none() && self.implied.contains(&fstat(&source)?.st_ino) {
                target = kernel::file::absent(self.volume.file(path, OFlag::O_DIRECTORY))?;
            }
            if let Some(target) = target {
                return self.directory(&source, &target, path);
            }
        }
        match renameat(from, name, to, name) {
            // A file replaces a directory, or the reverse.
            Err(Errno::EISDIR | Errno::ENOTDIR) => {
                remove_tree(&proc_path(to).join(name))?;
                Ok(renameat(from, name, to, name)?)
            }
            // Another file system is mounted within the volume.
            Err(Errno::EXDEV) => {
                let merge = Merge { owners: copy::SAME, attributes: true, unpacked: None };
                merge.entry(from.as_fd(), name, to.as_fd(), name).map(drop)
            }
            renamed => Ok(renamed?),
        }
    }
}

/// Opens the entry `name` of `parent` if it is a directory.
fn open_directory(parent: &OwnedFd, name: &OsStr) -> io::Result<Option<OwnedFd>> {
    match openat(parent, name, DIRECTORY, Mode::empty()) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

fn proc_path(directory: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", directory.as_raw_fd()).into()
}

/// Unpacks a tar archive into `folder`. The kernel confines path resolution to that directory, so
/// entries cannot escape it.
pub(super) fn unpack(
    folder: OwnedFd,
    input: &mut (dyn Read + Send),
    filter: Filter,
    memory: MemoryShare,
) -> io::Result<Extractor> {
    let options = Options { whiteouts: Whiteouts::Keep, owners: nix::unistd::geteuid().is_root() };
    let (plain, _) = compression::plain_within(input, &memory)?;
    let mut reader =
        tar::Reader::new(Tail { inner: ReserveGuard::new(plain, folder.try_clone()?), zeros: 0 }).within(memory);
    let mut extractor = Extractor::new(folder, options);
    extractor.filtered_layer(&mut reader, filter).map_err(|error| io::Error::other(text::error::chain(&error)))?;
    // Read to the end of the stream even though the tar archive is complete. `input` may verify a
    // checksum, and can report corrupt data only at its end.
    let mut tail = reader.into_inner();
    let _ = io::copy(&mut tail, &mut io::sink())?;
    if tail.zeros < TAR_BLOCK_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "the archive is empty or was cut short: its end marker is missing",
        ));
    }
    Ok(extractor)
}

/// A reader that counts the zero bytes at the end of a stream. It is used to detect truncation,
/// because a complete tar archive ends with blocks of zeros.
struct Tail<R> {
    inner: R,
    zeros: usize,
}

impl<R: Read> Read for Tail<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(out)?;
        let zeros = out[..count].iter().rev().take_while(|byte| **byte == 0).count();
        self.zeros = if zeros == count { self.zeros + zeros } else { zeros };
        Ok(count)
    }
}
