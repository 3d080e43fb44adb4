//! Creates user namespaces in a `shoal-monitor` helper process, because a multi-threaded program
//! cannot unshare one itself.
//!
//! Callers use the namespaces through the helper's `/proc/PID/ns`. The helper exits with its parent
//! unless [`Holder::stay`] is called. It then exits when nothing uses its namespaces.

use kernel::process::ProcessId;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use oci::spec::LinuxIdMapping;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, Stdio};
use std::time::Duration;

/// The `shoal-monitor` subcommand that creates a user namespace and keeps it alive.
pub const VERB: &str = "hold-namespaces";
/// The handshake byte exchanged with the child process that holds the namespaces. The child sends
/// it after creating the namespaces, and again after detaching from its parent.
const READY: u8 = b'+';
/// The interval at which a detached helper checks for users. It spans a script's commands.
const IDLE_POLL: Duration = Duration::from_secs(2);

/// A helper process that holds namespaces. It exits on drop unless [`Holder::stay`] is called.
#[derive(Debug)]
pub struct Holder {
    child: Child,
    to: Option<ChildStdin>,
}

impl Holder {
    /// Spawns a child process in a new user namespace that has no id maps yet.
    pub fn start(monitor: &Path) -> io::Result<Self> {
        Self::spawn(monitor, &[])
    }

    /// Like [`Self::start`], with a new mount namespace. After [`Self::stay`], a shared lock on the
    /// file `users` keeps the child from exiting.
    pub fn start_with_mounts(monitor: &Path, users: &Path) -> io::Result<Self> {
        Self::spawn(monitor, &[OsStr::new("mounts"), users.as_os_str()])
    }

    /// Like [`Self::start`], but the user `owner` owns the namespace. Requires root.
    pub fn start_as(monitor: &Path, owner: u32) -> io::Result<Self> {
        Self::spawn(monitor, &[OsStr::new(&owner.to_string())])
    }

    fn spawn(monitor: &Path, arguments: &[&OsStr]) -> io::Result<Self> {
        let mut command = Command::new(monitor);
        command.arg(VERB).args(arguments);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let to = child.stdin.take();
        let mut holder = Self { child, to };
        holder.wait_ready()?;
        Ok(holder)
    }

    /// Returns the PID of the process that holds the namespaces.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Opens the user namespace that the child process holds.
    pub fn user_namespace(&self) -> io::Result<File> {
        File::open(self.namespace("user"))
    }

    fn namespace(&self, kind: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/{kind}", self.pid()))
    }

    /// Writes the uid and gid maps. Requires `CAP_SETUID` and `CAP_SETGID`.
    pub fn map(&self, uids: &[LinuxIdMapping], gids: &[LinuxIdMapping]) -> io::Result<()> {
        fs::write(format!("/proc/{}/gid_map", self.pid()), lines(gids))?;
        fs::write(format!("/proc/{}/uid_map", self.pid()), lines(uids))
    }

    /// Maps only the caller's uid and gid to root, which needs no privileges.
    pub fn map_self(&self) -> io::Result<()> {
        let uid = nix::unistd::geteuid();
        let gid = nix::unistd::getegid();
        fs::write(format!("/proc/{}/setgroups", self.pid()), "deny")?;
        fs::write(format!("/proc/{}/uid_map", self.pid()), format!("0 {uid} 1\n"))?;
        fs::write(format!("/proc/{}/gid_map", self.pid()), format!("0 {gid} 1\n"))
    }

    /// Detaches the child process so that it and its namespaces outlive the current process.
    /// Returns the child's PID and start time.
    pub fn stay(mut self) -> io::Result<ProcessId> {
        let mut to = self.to.take().ok_or_else(gone)?;
        to.write_all(&[READY])?;
        self.wait_ready()?;
        let pid = i32::try_from(self.pid()).map_err(io::Error::other)?;
        ProcessId::of(pid).ok_or_else(gone)
    }

    fn wait_ready(&mut self) -> io::Result<()> {
        let mut word = [0];
        match self.child.stdout.as_mut().ok_or_else(gone)?.read(&mut word)? {
            1 if word == [READY] => Ok(()),
            _ => Err(io::Error::other("this kernel or its settings do not allow user namespaces")),
        }
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        if self.to.take().is_some() {
            // Taking `self.to` closed the child's stdin, and that makes the child exit. Reap it.
            self.child.wait().ok();
        }
    }
}

/// Entry point of `shoal-monitor hold-namespaces [mounts LOCK|OWNER]`, the process that creates a
/// user namespace and keeps it alive.
pub fn main(arguments: &[std::ffi::OsString]) -> io::Result<()> {
    kernel::descriptor::close_inherited();
    let mounts = arguments.first().is_some_and(|word| word == "mounts");
    if let Some(owner) = arguments.first().and_then(|word| word.to_str()?.parse::<u32>().ok()) {
        nix::unistd::seteuid(nix::unistd::Uid::from_raw(owner))?;
        // This restores the capabilities, without which some hosts refuse a user namespace.
        kernel::user::make_files_as(0, 0)?;
    }
    unshare(if mounts { CloneFlags::CLONE_NEWUSER | CloneFlags::CLONE_NEWNS } else { CloneFlags::CLONE_NEWUSER })?;
    io::stdout().write_all(&[READY])?;
    io::stdout().flush()?;
    let mut word = [0];
    if io::stdin().read(&mut word)? == 0 {
        return Ok(());
    }
    if mounts {
        // Make all mounts in the new namespace slaves. Mounts that the host makes later then appear
        // here, but ours do not appear on the host.
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    }
    let users = kernel::file::open_lock(Path::new(arguments.get(1).ok_or(io::ErrorKind::InvalidInput)?))?;
    let inherited = private_mounts()?;
    nix::unistd::setsid()?;
    std::env::set_current_dir("/")?;
    io::stdout().write_all(&[READY])?;
    io::stdout().flush()?;
    let null = fs::OpenOptions::new().read(true).write(true).open("/dev/null")?;
    nix::unistd::dup2_stdin(&null)?;
    nix::unistd::dup2_stdout(&null)?;
    nix::unistd::dup2_stderr(&null)?;
    // One pass over the processes can miss one that forks and exits, so two must agree.
    let mut was_idle = false;
    loop {
        std::thread::sleep(IDLE_POLL);
        let is_idle = users.try_lock().is_ok() && !is_used(&inherited).unwrap_or(true);
        if is_idle && was_idle {
            // A command that waits for the lock must find this process exiting.
            std::mem::forget(users);
            return Ok(());
        }
        users.unlock().ok();
        was_idle = is_idle;
    }
}

/// Returns true if the namespaces have another process, or a mount that would be lost with them.
fn is_used(inherited: &HashSet<String>) -> io::Result<bool> {
    if !private_mounts()?.is_subset(inherited) {
        return Ok(true);
    }
    let own = fs::read_link("/proc/self/ns/user")?;
    let pids = fs::read_dir("/proc")?.flatten().filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let is_inside = |pid: &i32| fs::read_link(format!("/proc/{pid}/ns/user")).is_ok_and(|other| other == own);
    Ok(pids.filter(is_inside).filter_map(ProcessId::of).count() > 1)
}

/// Returns the lines of `mountinfo` for the mounts that do not follow a mount of the host.
fn private_mounts() -> io::Result<HashSet<String>> {
    let bytes = fs::read("/proc/self/mountinfo")?;
    let text = String::from_utf8_lossy(&bytes);
    // The fields after the mount point hold options, which the host can change.
    let identity = |line: &str| line.split(' ').take(5).collect::<Vec<_>>().join(" ");
    Ok(text.lines().filter(|line| !line.contains(" master:")).map(identity).collect())
}

fn lines(map: &[LinuxIdMapping]) -> String {
    map.iter().map(|one| format!("{} {} {}\n", one.container_id, one.host_id, one.size)).collect()
}

fn gone() -> io::Error {
    io::Error::other("the process that holds the namespaces is gone")
}
