//! Allocates a pseudoterminal in the container's devpts and sends its master to the caller.
//!
//! The slave is opened through the master (`TIOCGPTPEER`) instead of by a path that an attacker
//! could replace. That same descriptor is mounted on `/dev/console` (CVE-2025-52565).

use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use nix::sys::statfs::fstatfs;

use super::root_dir::RootDir;
use super::sys::open::{adopt, openat2};
use super::sys::{mount, terminal};
use crate::error::{During, Error, Result};

/// The file system type that statfs(2) reports for devpts.
const DEVPTS_SUPER_MAGIC: i64 = 0x1cd1;

/// Connects to a unix socket that will receive a descriptor. `what` names the socket in errors.
pub fn connect(path: &Path, what: &str) -> Result<OwnedFd> {
    Ok(UnixStream::connect(path).during(|| format!("connect to {what} {}", path.display()))?.into())
}

/// Opens a pseudoterminal in the container's `/dev/pts`. Returns the master and the slave.
pub fn open(root_dir: &RootDir) -> Result<(OwnedFd, OwnedFd)> {
    let operation = || "open a pseudo terminal in the container's /dev/pts";
    let directory = root_dir.open("/dev/pts", libc::O_PATH | libc::O_DIRECTORY).during(operation)?;
    let kind = fstatfs(&directory).during(operation)?.filesystem_type();
    if kind.0 != DEVPTS_SUPER_MAGIC {
        return Err(Error::refusal("process.terminal", "needs a devpts mounted on /dev/pts"));
    }
    let flags = libc::O_RDWR | libc::O_NOCTTY;
    let beneath = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_XDEV | libc::RESOLVE_NO_SYMLINKS;
    let master = openat2(directory.as_fd(), b"ptmx", flags, 0, beneath).during(operation)?;
    terminal::unlock(master.as_fd()).during(operation)?;
    let other = kernel::terminal::terminal_peer(master.as_fd()).during(operation)?;
    Ok((master, other))
}

/// Bind-mounts the slave end of the pseudoterminal on `/dev/console`.
pub fn cover_dev_console(root_dir: &RootDir, other: BorrowedFd<'_>) -> Result<()> {
    let operation = || "mount the terminal on /dev/console";
    // Fail if `/dev/console` is a symlink. A malicious image could point it at a file in procfs,
    // and the terminal would then be mounted over that file.
    let target = match root_dir.plain_file("/dev/console") {
        Err(nix::Error::ELOOP) => {
            let reason = "/dev/console of the root file system is a symbolic link; mount a tmpfs on /dev";
            return Err(Error::refusal("process.terminal", reason));
        }
        found => found.during(operation)?,
    };
    let detached = mount::clone_tree(other, b"", false).during(operation)?;
    mount::attach(detached.as_fd(), target.as_fd()).during(operation)
}

/// Sends the pseudoterminal master over the console socket as runc does: the payload is the file
/// name `/dev/ptmx`, and the descriptor is attached with `SCM_RIGHTS`.
pub fn send(socket: BorrowedFd<'_>, master: &OwnedFd) -> Result<()> {
    send_named(socket, b"/dev/ptmx", master)
}

/// Sends `fd` over a unix socket with `SCM_RIGHTS`, using `name` as the message payload.
pub fn send_named(socket: BorrowedFd<'_>, name: &[u8], fd: &OwnedFd) -> Result<()> {
    let fds = [fd.as_raw_fd()];
    let control = [ControlMessage::ScmRights(&fds)];
    sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(name)], &control, MsgFlags::MSG_NOSIGNAL, None)
        .during(|| "send a descriptor through the caller's socket")?;
    Ok(())
}

/// Waits for a descriptor that [`send_named`] sends.
pub fn receive(socket: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    let mut name = [0];
    let mut control = nix::cmsg_space!([RawFd; 1]);
    let mut parts = [IoSliceMut::new(&mut name)];
    let answer = recvmsg::<()>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let fds = answer.cmsgs()?.flat_map(|part| match part {
        ControlMessageOwned::ScmRights(fds) => fds,
        _ => Vec::new(),
    });
    fds.map(adopt).next().ok_or(nix::Error::ENOMSG)?
}

/// Makes the pseudoterminal slave (`other`) the controlling terminal and the stdio of this process.
/// The process must be a session leader.
pub fn take(other: BorrowedFd<'_>, size: Option<(u16, u16)>) -> Result<()> {
    terminal::take_control(other).during(|| "set the controlling terminal")?;
    if let Some((rows, columns)) = size {
        kernel::terminal::set_window_size(other, rows, columns).during(|| "set the size of the terminal")?;
    }
    (0..3)
        .try_for_each(|stream| super::sys::process::dup_to(other, stream))
        .during(|| "make the terminal stdin, stdout and stderr")
}
