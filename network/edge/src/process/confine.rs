//! Drops the privileges of the process before it reads anything from the network.

use kernel::seccomp::FileAccess;
use routes::control::{self, USER};
use routes::snapshot;
use rustix::fs::Mode;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt, lchown};
use std::path::Path;

/// The mode bits that share the directory with the proxy's group. The node's new files inherit the
/// group, and the sticky bit keeps the proxy from replacing them.
const SHARED: u32 = 0o3070;

/// Leaves the process only the capability to open low ports, and write access to `dir`. Must be
/// called before any thread is started.
pub(super) fn apply(dir: &Path) -> io::Result<()> {
    if kernel::user::can_become(USER) {
        share(dir)?;
    }
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    kernel::user::drop_privileges(USER, kernel::user::BIND_SERVICE)?;
    kernel::seccomp::restrict_to_server(FileAccess::Write)
}

/// Gives the proxy's user the snapshot to read, and the files of a predecessor that ran as root.
fn share(dir: &Path) -> io::Result<()> {
    lchown(dir, None, Some(USER))?;
    add_mode(dir, SHARED)?;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let path = entry.path();
        let shared = entry.file_type().and_then(|kind| {
            if kind.is_file() && [snapshot::FILE, snapshot::PATCH_FILE].iter().any(|own| entry.file_name() == *own) {
                lchown(&path, None, Some(USER)).and_then(|()| add_mode(&path, 0o040))
            } else if kind.is_socket() || path.file_prefix() == Path::new(control::ACCESS_LOG).file_prefix() {
                lchown(&path, Some(USER), Some(USER))
            } else {
                Ok(())
            }
        });
        // The predecessor may just have rotated its log or closed a socket.
        kernel::file::absent(shared)?;
    }
    Ok(())
}

fn add_mode(path: &Path, bits: u32) -> io::Result<()> {
    fs::set_permissions(path, Permissions::from_mode(fs::metadata(path)?.permissions().mode() | bits))
}
