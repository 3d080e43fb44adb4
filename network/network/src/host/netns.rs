//! Pins namespaces by bind-mounting them on files, so that they outlive their processes.

use kernel::file::absent;
use kernel::process::ProcessId;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, unshare};
use std::fs;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;

/// The largest gid that the kernel accepts in `ping_group_range`.
const GROUP_MAX: u32 = 0x7fff_ffff;

/// The sysctls that docker sets in every container, so that any user can ping and bind ports below
/// 1024.
pub const DEFAULTS: [&str; 2] = ["net.ipv4.ip_unprivileged_port_start", "net.ipv4.ping_group_range"];

/// Creates a network namespace and bind-mounts it on the new file `file`.
///
/// If `groups` is given, also sets the sysctls in [`DEFAULTS`], because a container in its own user
/// namespace lacks the permission to set them. `groups` is the number of gids that
/// `ping_group_range` should cover.
pub fn pin(file: &Path, groups: Option<u32>) -> io::Result<()> {
    fs::File::create(file)?;
    let work = || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNET)?;
        if let Some(groups) = groups {
            let range = format!("0 {}", groups.saturating_sub(1).min(GROUP_MAX));
            for (name, value) in DEFAULTS.iter().zip(["0", range.as_str()]) {
                // Ignore a failure to set the sysctl. The container still runs, but its
                // unprivileged users may be unable to ping or to bind low ports.
                fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value).ok();
            }
        }
        mount(Some("/proc/thread-self/ns/net"), file, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        Ok(())
    };
    kernel::netlink::preserving_namespace(work)
}

/// Bind-mounts a process's `pid`, `ipc`, `uts` or `net` namespace on the new file `file`. Returns
/// false if the process has exited, even if its PID was reused.
pub fn pin_of(process: ProcessId, kind: &str, file: &Path) -> io::Result<bool> {
    let Some(namespace) = absent(fs::File::open(format!("/proc/{}/ns/{kind}", process.pid)))? else { return Ok(false) };
    if !process.alive() {
        return Ok(false);
    }
    fs::File::create(file)?;
    let source = format!("/proc/self/fd/{}", namespace.as_raw_fd());
    mount(Some(source.as_str()), file, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(true)
}

/// Unmounts a pinned namespace and removes its file.
pub fn unpin(file: &Path) -> io::Result<()> {
    match umount2(file, MntFlags::MNT_DETACH) {
        // EINVAL means that the file is not mounted, and ENOENT that it does not exist. Either way
        // there is nothing to unmount.
        Ok(()) | Err(nix::Error::EINVAL | nix::Error::ENOENT) => {}
        Err(error) => return Err(error.into()),
    }
    kernel::file::remove(file)
}
