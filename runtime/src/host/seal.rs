//! Protects the runtime's executable from being overwritten by a container (CVE-2019-5736).
//!
//! A container can obtain the executable through `/proc/PID/exe` of a runtime process that enters
//! it. Mounting over the file does not help, because the link refers to the file that was executed.
//! A read-only host mount does not help either: the container could keep the file open until the
//! host remounts it writable.
//!
//! The runtime therefore runs from a detached, read-only bind mount of its executable. A detached
//! mount cannot be remounted writable. To switch to it, the runtime maps its code again from that
//! mount and points `/proc/self/exe` there. If it lacks the privilege for that, it falls back to
//! re-executing itself.

use std::ffi::{OsStr, OsString};
use std::io::{Seek, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use nix::fcntl::{AtFlags, FcntlArg, OFlag, SealFlag, fcntl};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::stat::Mode;
use nix::sys::statvfs::{FsFlags, statvfs};

use super::sys::exe;
use super::sys::mount::{self, Attr};
use super::sys::process::c_strings;
use crate::error::{During, Result};

const SELF: &str = "/proc/self/exe";

/// Ensures that containers cannot write to the runtime's executable. May re-execute the runtime
/// with `args`.
pub fn ensure(args: &[OsString]) -> Result<()> {
    let operation = || "protect the runtime's executable";
    if is_detached().during(operation)? {
        return Ok(());
    }
    let read_only = Attr { set: libc::MOUNT_ATTR_RDONLY, ..Attr::default() };
    let file = match mount::clone_with(SELF.as_bytes(), read_only) {
        Ok(detached) if switch_to(&detached).is_ok() => return Ok(()),
        Ok(detached) => detached,
        // Creating a read-only bind mount of the runtime's executable failed. If we are not root
        // and another user owns the executable, the container cannot overwrite it anyway, so
        // continue without that protection.
        Err(_) if belongs_to_another().during(operation)? => return Ok(()),
        Err(_) => match sealed_copy()? {
            Some(copy) => copy,
            None => return Ok(()),
        },
    };
    let env: Vec<_> = std::env::vars_os()
        .map(|(name, value)| [&name, OsStr::new("="), &value].map(OsStr::as_bytes).concat())
        .collect();
    let args = c_strings(args.iter().map(|arg| arg.as_bytes())).during(operation)?;
    let env = c_strings(&env).during(operation)?;
    match nix::unistd::execveat(file, c"", &args, &env, AtFlags::AT_EMPTY_PATH).during(operation)? {}
}

/// Returns `true` if the runtime already runs from a detached read-only bind mount of its
/// executable. In that case `/proc/self/exe` reads as `/`, because the file is the root of that
/// mount.
fn is_detached() -> nix::Result<bool> {
    Ok(nix::fcntl::readlink(SELF)?.as_bytes() == b"/" && statvfs(SELF)?.flags().contains(FsFlags::ST_RDONLY))
}

/// Returns `true` if the current user is neither root nor the owner of the executable.
fn belongs_to_another() -> std::io::Result<bool> {
    let user = super::probe::effective_uid();
    Ok(user != 0 && std::fs::metadata(SELF)?.uid() != user)
}

/// Switches the running process to the copy of its executable on the read-only `detached` mount,
/// without calling `execve`. This needs privileges.
fn switch_to(detached: &OwnedFd) -> nix::Result<()> {
    let path = format!("/proc/self/fd/{}", detached.as_raw_fd());
    exe::continue_from(nix::fcntl::open(path.as_str(), OFlag::O_RDONLY | OFlag::O_CLOEXEC, Mode::empty())?.as_fd())
}

/// Copies the executable to a sealed memfd. Returns `None` if the runtime already runs from one.
fn sealed_copy() -> Result<Option<OwnedFd>> {
    let operation = || "copy the runtime's executable";
    let mut original = std::fs::File::open(SELF).during(operation)?;
    let all = SealFlag::F_SEAL_SEAL | SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_WRITE;
    if fcntl(&original, FcntlArg::F_GET_SEALS).is_ok_and(|seals| seals == all.bits()) {
        return Ok(None);
    }
    let flags = MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING;
    let mut copy = std::fs::File::from(memfd_create(c"shoal-runtime", flags).during(operation)?);
    std::io::copy(&mut original, &mut copy).during(operation)?;
    copy.flush().and_then(|()| copy.rewind()).during(operation)?;
    fcntl(&copy, FcntlArg::F_ADD_SEALS(all)).during(operation)?;
    Ok(Some(copy.into()))
}
