//! Wrappers for the descriptor-based mount API: open_tree(2), fsopen(2), fsconfig(2), fsmount(2),
//! mount_setattr(2) and move_mount(2).

use std::ffi::CString;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

use nix::errno::Errno;

use super::{c_path, check, errno};
pub use crate::plan::mount_options::Attr;

fn owned(fd: libc::c_long) -> nix::Result<OwnedFd> {
    // SAFETY: all callers pass a newly created descriptor that has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(RawFd::try_from(fd).map_err(|_| Errno::EBADF)?) })
}

/// Returns a detached clone of the mount at `path` relative to `dir`, including submounts if
/// `recursive`. An empty path refers to `dir` itself.
pub fn clone_tree(dir: BorrowedFd<'_>, path: &[u8], recursive: bool) -> nix::Result<OwnedFd> {
    let path = c_path(path)?;
    let mut flags = libc::OPEN_TREE_CLONE | libc::OPEN_TREE_CLOEXEC;
    if recursive {
        flags |= libc::AT_RECURSIVE as libc::c_uint;
    }
    if path.is_empty() {
        flags |= libc::AT_EMPTY_PATH as libc::c_uint;
    }
    // SAFETY: `dir` is open, and `path` is a C string that outlives the call.
    owned(check(unsafe { libc::syscall(libc::SYS_open_tree, dir.as_raw_fd(), path.as_ptr(), flags) })?)
}

/// Returns a non-recursive detached clone of the mount at the absolute `path`, with `attr` applied.
pub fn clone_with(path: &[u8], attr: Attr) -> nix::Result<OwnedFd> {
    let tree = clone_tree(nix::fcntl::AT_FDCWD, path, false)?;
    setattr(tree.as_fd(), attr, false)?;
    Ok(tree)
}

/// Opens a configuration context for a file system of type `kind`.
pub fn fsopen(kind: &str) -> nix::Result<OwnedFd> {
    let kind = c_path(kind.as_bytes())?;
    // SAFETY: `kind` is a C string that outlives the call.
    owned(check(unsafe { libc::syscall(libc::SYS_fsopen, kind.as_ptr(), libc::FSOPEN_CLOEXEC) })?)
}

fn fsconfig(context: BorrowedFd<'_>, command: u32, key: Option<&CString>, value: Option<&CString>) -> nix::Result<()> {
    let pointer = |text: Option<&CString>| text.map_or(std::ptr::null(), |text| text.as_ptr());
    // SAFETY: `context` is open, and each pointer is null or a C string that outlives the call.
    check(unsafe { libc::syscall(libc::SYS_fsconfig, context.as_raw_fd(), command, pointer(key), pointer(value), 0) })
        .map(drop)
}

/// Sets the option `key` on a file system context. If `value` is `None`, the option is set as a
/// flag.
pub fn fsconfig_set(context: BorrowedFd<'_>, key: &str, value: Option<&str>) -> nix::Result<()> {
    let key = c_path(key.as_bytes())?;
    match value {
        Some(value) => {
            let value = c_path(value.as_bytes())?;
            fsconfig(context, libc::FSCONFIG_SET_STRING, Some(&key), Some(&value))
        }
        None => fsconfig(context, libc::FSCONFIG_SET_FLAG, Some(&key), None),
    }
}

/// Creates the configured file system and returns a detached mount of it with `MOUNT_ATTR_*` bits.
pub fn fsmount(context: BorrowedFd<'_>, attr: u64) -> nix::Result<OwnedFd> {
    fsconfig(context, libc::FSCONFIG_CMD_CREATE, None, None)?;
    // SAFETY: the descriptor is open, and the call takes no pointers.
    owned(check(unsafe { libc::syscall(libc::SYS_fsmount, context.as_raw_fd(), libc::FSMOUNT_CLOEXEC, attr) })?)
}

/// Changes options of the file system whose mount has the root `mount`. See fspick(2).
pub fn reconfigure(mount: BorrowedFd<'_>, options: &[(String, Option<String>)]) -> nix::Result<()> {
    let flags = libc::FSPICK_CLOEXEC | libc::FSPICK_EMPTY_PATH;
    // SAFETY: `mount` is open, and the path is a static C string.
    let context = owned(check(unsafe { libc::syscall(libc::SYS_fspick, mount.as_raw_fd(), c"".as_ptr(), flags) })?)?;
    for (key, value) in options {
        fsconfig_set(context.as_fd(), key, value.as_deref())?;
    }
    fsconfig(context.as_fd(), libc::FSCONFIG_CMD_RECONFIGURE, None, None)
}

/// Sets the SELinux label of an open file by writing its `security.selinux` xattr.
pub fn set_label(file: BorrowedFd<'_>, label: &str) -> nix::Result<()> {
    let label = CString::new(label).map_err(|_| Errno::EINVAL)?;
    let bytes = label.as_bytes_with_nul();
    let name = c"security.selinux".as_ptr();
    // SAFETY: the name is a C string, and the value pointer is valid for the given length.
    let answer = unsafe { libc::fsetxattr(file.as_raw_fd(), name, bytes.as_ptr().cast(), bytes.len(), 0) };
    check(answer.into()).map(drop)
}

/// Reads the kernel's error message from a file system context, if there is one.
pub fn fs_message(context: BorrowedFd<'_>) -> Option<String> {
    let mut text = [0u8; 256];
    let length = nix::unistd::read(context, &mut text).ok()?;
    Some(String::from_utf8_lossy(&text[..length]).trim().to_owned())
}

/// Attaches the detached `mount` on the directory or file that `target` refers to.
pub fn attach(mount: BorrowedFd<'_>, target: BorrowedFd<'_>) -> nix::Result<()> {
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH | libc::MOVE_MOUNT_T_EMPTY_PATH;
    // SAFETY: both descriptors are open, and both paths are static C strings.
    check(unsafe {
        libc::syscall(libc::SYS_move_mount, mount.as_raw_fd(), c"".as_ptr(), target.as_raw_fd(), c"".as_ptr(), flags)
    })
    .map(drop)
}

/// Attaches the detached `mount` on the entry `name` of `dir`, without following a symlink. `name`
/// must be a single component.
pub fn attach_at(mount: BorrowedFd<'_>, dir: BorrowedFd<'_>, name: &str) -> nix::Result<()> {
    let name = c_path(name.as_bytes())?;
    let flags = libc::MOVE_MOUNT_F_EMPTY_PATH;
    // SAFETY: both descriptors are open, and both paths are C strings that outlive the call.
    check(unsafe {
        libc::syscall(libc::SYS_move_mount, mount.as_raw_fd(), c"".as_ptr(), dir.as_raw_fd(), name.as_ptr(), flags)
    })
    .map(drop)
}

fn setattr_at(dir: RawFd, path: &[u8], flags: i32, attr: &libc::mount_attr) -> nix::Result<()> {
    let path = c_path(path)?;
    // SAFETY: `path` is a C string and `attr` has the size that is passed. Both outlive the call.
    check(unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            dir,
            path.as_ptr(),
            flags,
            std::ptr::from_ref(attr),
            size_of::<libc::mount_attr>(),
        )
    })
    .map(drop)
}

fn raw(attr: Attr) -> libc::mount_attr {
    libc::mount_attr { attr_set: attr.set, attr_clr: attr.clear, propagation: attr.propagation, userns_fd: 0 }
}

/// Sets the attributes of `mount`, and of its submounts if `recursive`.
pub fn setattr(mount: BorrowedFd<'_>, attr: Attr, recursive: bool) -> nix::Result<()> {
    let flags = libc::AT_EMPTY_PATH | if recursive { libc::AT_RECURSIVE } else { 0 };
    setattr_at(mount.as_raw_fd(), b"", flags, &raw(attr))
}

/// Sets the attributes of the mount at the absolute `path`, and of its submounts if `recursive`.
pub fn setattr_path(path: &[u8], attr: Attr, recursive: bool) -> nix::Result<()> {
    setattr_at(libc::AT_FDCWD, path, if recursive { libc::AT_RECURSIVE } else { 0 }, &raw(attr))
}

/// Maps the ids of a detached mount through the user namespace `userns`.
pub fn set_idmap(mount: BorrowedFd<'_>, userns: BorrowedFd<'_>, recursive: bool) -> nix::Result<()> {
    kernel::mount::set_idmap(mount, userns, recursive).map_err(errno)
}

/// The identity of a file: its mount, device and inode.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileId {
    /// The mount id, or 0 before Linux 5.8.
    pub mount: u64,
    device: (u32, u32),
    inode: u64,
}

/// Returns the identity of `path` relative to `dir`, without following a final symlink. An empty
/// path refers to `dir` itself.
pub fn file_id(dir: BorrowedFd<'_>, path: &str) -> nix::Result<FileId> {
    let path = c_path(path.as_bytes())?;
    let flags = libc::AT_SYMLINK_NOFOLLOW | libc::AT_NO_AUTOMOUNT | libc::AT_EMPTY_PATH;
    let wanted = libc::STATX_INO | libc::STATX_MNT_ID;
    let mut found = std::mem::MaybeUninit::<libc::statx>::zeroed();
    // SAFETY: `dir` is open, `path` is a C string, and `found` is large enough for the `statx`
    // struct that the kernel writes.
    check(unsafe {
        libc::syscall(libc::SYS_statx, dir.as_raw_fd(), path.as_ptr(), flags, wanted, found.as_mut_ptr())
    })?;
    // SAFETY: the struct holds only integers and was zero-initialized.
    let found = unsafe { found.assume_init() };
    let mount = if found.stx_mask & libc::STATX_MNT_ID != 0 { found.stx_mnt_id } else { 0 };
    Ok(FileId { mount, device: (found.stx_dev_major, found.stx_dev_minor), inode: found.stx_ino })
}
