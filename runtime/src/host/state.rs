//! The per-container state directory under `--root`.
//!
//! - `state.json`: the runtime's [`Record`], versioned and replaced atomically.
//! - `state.json.new`: its next version. Until the init process exists, it is the only version.
//! - `config.json`: a copy of the configuration, taken at `create`.
//! - `start`: the socket on which the init process waits.
//! - `notify/`: the directory of the container's sd_notify socket.
//!
//! Commands lock the directory itself. After a crash at any point, `delete --force` can remove it
//! together with all resources it records.

mod lock;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::fcntl::{AtFlags, OFlag};
use nix::sys::stat::Mode;
use nix::unistd::{AccessFlags, UnlinkatFlags};
use oci::ContainerId;
use oci::spec::{LinuxResources, OCI_VERSION, Spec, State, Status};
use serde::{Deserialize, Serialize};

use super::cgroup::resctrl::Group;
use super::cgroup::{Cgroup, CgroupState};
use super::sys::open::openat2;
use crate::error::{During, Error, Result};
use kernel::file::absent;
use kernel::process::ProcessId;

/// The version of [`Record`]; see docs/internals/formats.md.
pub const VERSION: u32 = 1;

/// The name of the socket on which a created container waits for `start`.
pub const START_SOCKET: &str = "start";
/// Name of the directory that holds the sd_notify socket. It is created in the container's state
/// directory and mounted in the container at [`crate::plan::NOTIFY_FOLDER`].
pub const NOTIFY_FOLDER: &str = "notify";
/// The name of the socket inside [`FOLDER`].
pub const NOTIFY_SOCKET: &str = "notify.sock";

/// The file that stores the [`Record`].
const RECORD: &str = "state.json";
/// The file that is renamed to [`RECORD`].
const DRAFT: &str = "state.json.new";
const CONFIG: &str = "config.json";

/// Maximum length of a write that SIGKILL cannot interrupt halfway: the smallest page size.
const WHOLE_WRITE_MAX: usize = 4096;

/// Maximum size of a state file, equal to the size limit of `config.json`.
const FILE_LEN_MAX: u64 = 16 << 20;

/// Initial read buffer size, enough for a typical record or configuration.
const FIRST_READ: usize = 8 * 1024;

/// The persistent state of a container.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Record {
    /// The version of this format.
    pub version: u32,
    pub id: String,
    /// The `ociVersion` of the configuration.
    pub oci_version: String,
    /// Absolute path of the bundle.
    pub bundle: String,
    /// Absolute path of the root file system.
    pub rootfs: String,
    /// The creation time, in RFC 3339 with nanoseconds.
    pub created: String,
    /// The uid that created the container.
    pub owner: u32,
    /// The pid of the init process, or 0 before it exists.
    pub pid: i32,
    /// The init process's start time in clock ticks since boot, used to detect pid reuse.
    pub start_time: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cgroup: Option<CgroupState>,
    /// The Intel RDT class of service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rdt: Option<Group>,
    /// The container's current resource limits. `None` until an `update` command changes those from
    /// `config.json`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limits: Option<Box<LinuxResources>>,
    /// True if the container has its own pid namespace, so killing init kills all its processes.
    pub own_pids: bool,
    pub annotations: BTreeMap<String, String>,
    /// True if the configuration has poststart hooks.
    pub poststart: bool,
    /// True if the configuration has poststop hooks.
    pub poststop: bool,
    /// The host's sd_notify socket. If set, the container has its own socket in `notify/`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify: Option<String>,
}

/// The directory that holds the state of all containers (`--root`).
#[derive(Debug, Clone)]
pub struct Root {
    path: PathBuf,
}

/// The open state directory of one container, with its lock.
#[derive(Debug)]
pub struct Directory {
    fd: File,
    path: PathBuf,
    /// The length of the draft that [`Directory::save_planned`] wrote, until the next save.
    planned: Cell<Option<usize>>,
}

impl Root {
    /// Uses `path` as the state root. The directory is created with the first container.
    pub fn new(path: PathBuf) -> Self {
        Self { path }
    }

    /// Returns the path of the state root.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates and locks the directory of a new container.
    pub fn create(&self, id: &ContainerId) -> Result<Directory> {
        let path = self.path.join(id.as_str());
        let mut builder = std::fs::DirBuilder::new();
        builder.mode(0o711);
        let made = match builder.create(&path) {
            Err(cause) if cause.kind() == std::io::ErrorKind::NotFound => {
                builder.recursive(true);
                builder.create(&self.path).during(|| format!("create {}", self.path.display()))?;
                builder.recursive(false);
                builder.create(&path)
            }
            made => made,
        };
        match made {
            Err(cause) if cause.kind() == std::io::ErrorKind::AlreadyExists => {
                Err(Error::state("container with given ID already exists"))
            }
            made => {
                made.during(|| format!("create {}", path.display()))?;
                self.open(id)
            }
        }
    }

    /// Opens and locks the state directory of an existing container. If another command holds the
    /// lock, waits up to ten seconds for it.
    pub fn open(&self, id: &ContainerId) -> Result<Directory> {
        let directory = self.open_unlocked(id)?;
        directory.lock(lock::WAIT).map_err(|refused| refused.into_error(&directory.path))?;
        Ok(directory)
    }

    /// Opens the state directory for `delete --force`. If another command hangs while it holds the
    /// lock, returns the directory without the lock.
    pub fn open_forced(&self, id: &ContainerId) -> Result<Directory> {
        let directory = self.open_unlocked(id)?;
        match directory.lock(lock::FORCED_WAIT) {
            Ok(()) | Err(lock::Refused::TimedOut(_)) => Ok(directory),
            Err(refused) => Err(refused.into_error(&directory.path)),
        }
    }

    fn open_unlocked(&self, id: &ContainerId) -> Result<Directory> {
        let path = self.path.join(id.as_str());
        let flags = OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_RDONLY | OFlag::O_CLOEXEC;
        let fd = match nix::fcntl::open(&path, flags, Mode::empty()) {
            Err(nix::Error::ENOENT) => return Err(Error::state("container does not exist")),
            opened => opened.during(|| format!("open {}", path.display()))?,
        };
        Ok(Directory { fd: fd.into(), path, planned: Cell::new(None) })
    }

    /// Returns the sorted ids of all containers, skipping unrelated entries.
    pub fn ids(&self) -> Result<Vec<ContainerId>> {
        let Some(entries) = absent(std::fs::read_dir(&self.path)).during(|| format!("list {}", self.path.display()))?
        else {
            return Ok(Vec::new());
        };
        let name = |entry: std::io::Result<std::fs::DirEntry>| {
            let entry = entry.ok()?;
            entry.file_type().ok().filter(std::fs::FileType::is_dir)?;
            entry.file_name().to_str()?.parse().ok()
        };
        let mut ids: Vec<ContainerId> = entries.filter_map(name).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// Reads a container's `state.json` without locking its state directory.
    pub fn record(&self, id: &ContainerId) -> Result<Record> {
        let path = self.path.join(id.as_str());
        match std::fs::symlink_metadata(&path) {
            Ok(found) if found.is_dir() => {}
            _ => return Err(Error::state("container does not exist")),
        }
        let read =
            |name| read_record(&std::fs::read(path.join(name)).during(|| format!("read {}/{name}", path.display()))?);
        match read(RECORD) {
            // The draft may be renamed at any moment, so look for the record once more.
            Err(error) if error.errno() == libc::ENOENT => read(DRAFT).or_else(|_| read(RECORD)),
            record => record,
        }
    }

    /// Returns the uid that owns a container's directory, or `None` if it does not exist.
    pub fn owner(&self, id: &ContainerId) -> Option<u32> {
        std::fs::symlink_metadata(self.path.join(id.as_str())).ok().map(|found| found.uid())
    }
}

fn encode(record: &Record) -> Result<Vec<u8>> {
    serde_json::to_vec(record).map_err(|cause| Error::Bug { what: cause.to_string() })
}

fn read_record(text: &[u8]) -> Result<Record> {
    let record: Record = serde_json::from_slice(text).map_err(|cause| {
        Error::state(format!("the container's {RECORD} is damaged ({cause}); remove it with delete --force"))
    })?;
    if record.version > VERSION {
        let hint = format!("its state has version {}, this runtime supports {VERSION}", record.version);
        return Err(Error::HostLack { what: "a runtime new enough for this container".into(), hint });
    }
    Ok(record)
}

impl Directory {
    /// Releases the lock, so that other commands can use the container while this one waits.
    pub fn unlock(&self) -> Result<()> {
        self.fd.unlock().during(|| format!("unlock {}", self.path.display()))
    }

    /// Reacquires the lock. Returns `false` if the container was deleted meanwhile.
    pub fn lock_again(&self) -> Result<bool> {
        self.lock(lock::WAIT).map_err(|refused| refused.into_error(&self.path))?;
        Ok(nix::unistd::faccessat(&self.fd, RECORD, AccessFlags::F_OK, AtFlags::empty()).is_ok())
    }

    fn lock(&self, timeout: Duration) -> Result<(), lock::Refused> {
        let inode = || nix::sys::stat::fstat(&self.fd).map_or(0, |found| found.st_ino);
        lock::wait_for(inode, timeout, || {
            self.fd.try_lock().map_err(|error| match error {
                TryLockError::WouldBlock => nix::Error::EWOULDBLOCK,
                TryLockError::Error(cause) => nix::Error::from_raw(cause.raw_os_error().unwrap_or(libc::EIO)),
            })
        })
    }

    /// Returns `true` if the container was deleted by force, and a new one has taken its id.
    pub fn is_replaced(&self) -> bool {
        let own = nix::sys::stat::fstat(&self.fd);
        let named = nix::sys::stat::lstat(&self.path);
        matches!((own, named), (Ok(own), Ok(named)) if own.st_ino != named.st_ino)
    }

    /// Returns a short path to `name` in this directory, through `/proc/self/fd`. The real path
    /// could exceed the 108-byte limit of a unix socket address.
    pub fn socket_path(&self, name: &str) -> String {
        format!("/proc/self/fd/{}/{name}", self.fd.as_raw_fd())
    }

    /// Reads the container's `state.json`.
    pub fn record(&self) -> Result<Record> {
        match self.read(RECORD) {
            Err(error) if error.errno() == libc::ENOENT => read_record(&self.read(DRAFT).map_err(|_| error)?),
            text => read_record(&text?),
        }
    }

    /// Stores the first record of a new container, so that `delete` can clean up after a crash. The
    /// next [`Directory::save`] reuses the file, because creating one costs more than writing it.
    pub fn save_planned(&self, record: &Record) -> Result<()> {
        let text = encode(record)?;
        self.write(DRAFT, &text, libc::O_TRUNC).during(|| format!("write {}/{RECORD}", self.path.display()))?;
        self.planned.set(Some(text.len()));
        Ok(())
    }

    /// Atomically replaces the container's `state.json`.
    pub fn save(&self, record: &Record) -> Result<()> {
        let operation = || format!("write {}/{RECORD}", self.path.display());
        let publish = || nix::fcntl::renameat(&self.fd, DRAFT, &self.fd, RECORD).during(operation);
        let text = encode(record)?;
        let truncate = match self.planned.take() {
            // The draft is the only record, so it must stay complete. One short write covers it.
            Some(length) if (length..=WHOLE_WRITE_MAX).contains(&text.len()) => 0,
            Some(_) => publish().map(|()| libc::O_TRUNC)?,
            None => libc::O_TRUNC,
        };
        self.write(DRAFT, &text, truncate).during(operation)?;
        publish()
    }

    /// Stores a copy of the configuration. Call this before the first [`Directory::save`]: the file
    /// is written in place, and only the record shows that it is complete.
    pub fn save_config(&self, text: &[u8]) -> Result<()> {
        self.write(CONFIG, text, libc::O_TRUNC).during(|| format!("write {}/{CONFIG}", self.path.display()))
    }

    /// Reads the configuration that the container was created with.
    pub fn config(&self) -> Result<Spec> {
        Spec::parse(&self.read(CONFIG)?).map_err(|error| Error::refusal(error.place, error.cause.to_string()))
    }

    fn read(&self, name: &str) -> Result<Vec<u8>> {
        let operation = || format!("read {}/{name}", self.path.display());
        let file = openat2(
            self.fd.as_fd(),
            name.as_bytes(),
            libc::O_RDONLY | libc::O_NOFOLLOW,
            0,
            libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS,
        )
        .during(operation)?;
        let mut text = Vec::with_capacity(FIRST_READ);
        let mut file = std::io::Read::take(File::from(file), FILE_LEN_MAX);
        std::io::Read::read_to_end(&mut file, &mut text).during(operation)?;
        Ok(text)
    }

    fn write(&self, name: &str, text: &[u8], more_flags: i32) -> std::io::Result<()> {
        let flags = libc::O_WRONLY | libc::O_CREAT | libc::O_NOFOLLOW | more_flags;
        let file = openat2(self.fd.as_fd(), name.as_bytes(), flags, 0o600, libc::RESOLVE_BENEATH)?;
        std::io::Write::write_all(&mut File::from(file), text)
    }

    /// Removes the directory and its known files. Fails if it contains anything else. Never follows
    /// symlinks.
    pub fn remove(self) -> Result<()> {
        let operation = || format!("remove {}", self.path.display());
        for name in [CONFIG, RECORD, START_SOCKET, DRAFT, "config.json.new"] {
            match nix::unistd::unlinkat(&self.fd, name, UnlinkatFlags::NoRemoveDir) {
                Ok(()) | Err(nix::Error::ENOENT) => {}
                Err(errno) => return Err(errno).during(operation),
            }
        }
        self.remove_notify().during(operation)?;
        absent(std::fs::remove_dir(&self.path)).map(drop).during(operation)
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Closing the descriptor would keep the lock while a child process has a copy of it.
        let _ = self.fd.unlock();
    }
}

impl Directory {
    /// Removes the notification socket and its directory. Fails if the directory is a symlink.
    fn remove_notify(&self) -> nix::Result<()> {
        let flags = libc::O_DIRECTORY | libc::O_RDONLY | libc::O_NOFOLLOW;
        let resolve = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS;
        let folder = match openat2(self.fd.as_fd(), NOTIFY_FOLDER.as_bytes(), flags, 0, resolve) {
            Err(nix::Error::ENOENT) => return Ok(()),
            opened => opened?,
        };
        match nix::unistd::unlinkat(&folder, NOTIFY_SOCKET, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(nix::Error::ENOENT) => {}
            Err(errno) => return Err(errno),
        }
        nix::unistd::unlinkat(&self.fd, NOTIFY_FOLDER, UnlinkatFlags::RemoveDir)
    }
}

impl AsFd for Directory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Returns the container's current lifecycle status.
pub fn status(root: &Root, record: &Record) -> Status {
    if !is_alive(record) {
        return Status::Stopped;
    }
    let socket = root.path.join(&record.id).join(START_SOCKET);
    if is_waiting(&socket) {
        Status::Created
    } else if is_paused(record) {
        Status::Paused
    } else {
        Status::Running
    }
}

/// Returns `true` if the container's cgroup is frozen.
pub fn is_paused(record: &Record) -> bool {
    let cgroup = record.cgroup.as_ref().and_then(|state| Cgroup::open(state).ok());
    cgroup.is_some_and(|cgroup| cgroup.is_frozen().unwrap_or(false))
}

/// Returns `true` if any thread of the recorded init process is running. Zombies count as dead.
pub fn is_alive(record: &Record) -> bool {
    init_process(record).alive()
}

/// Returns the identity of the recorded init process.
pub(super) fn init_process(record: &Record) -> ProcessId {
    ProcessId { pid: record.pid, start: record.start_time }
}

/// Builds the OCI state document of a container.
pub fn state_of(record: &Record, status: Status) -> State {
    State {
        oci_version: if record.oci_version.is_empty() { OCI_VERSION.into() } else { record.oci_version.clone() },
        id: record.id.clone(),
        status,
        pid: if status == Status::Stopped { 0 } else { record.pid },
        bundle: record.bundle.clone(),
        annotations: record.annotations.clone(),
    }
}

/// Returns `true` if an init process is listening on `socket`.
fn is_waiting(socket: &Path) -> bool {
    match UnixStream::connect(socket) {
        Ok(_) => true,
        Err(cause) if cause.kind() == std::io::ErrorKind::WouldBlock => true,
        // The path is too long for a unix socket address. Open its directory and connect through
        // the shorter path `/proc/self/fd/N/start`.
        Err(cause) if cause.kind() == std::io::ErrorKind::InvalidInput => {
            let Some(Ok(parent)) = socket.parent().map(std::fs::File::open) else { return false };
            let fd = parent.as_raw_fd();
            UnixStream::connect(format!("/proc/self/fd/{fd}/{START_SOCKET}")).is_ok()
        }
        Err(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_whose_name_is_not_utf8_is_alive() {
        let init = ProcessId::of(nix::unistd::gettid().as_raw()).unwrap();
        nix::sys::prctl::set_name(c"caf\xc3").unwrap();
        assert!(is_alive(&Record { pid: init.pid, start_time: init.start, ..Record::default() }));
    }

    #[test]
    fn a_planned_record_is_readable_and_is_replaced_by_one_of_any_length() {
        let root = Root::new(std::env::temp_dir().join(format!("shoal-state-{}", std::process::id())));
        let id: ContainerId = "one".parse().unwrap();
        let record = |length| Record { bundle: "b".repeat(length), ..Record::default() };
        for length in [10, 200, 2 * WHOLE_WRITE_MAX] {
            let directory = root.create(&id).unwrap();
            let stored = || [directory.record(), root.record(&id)].map(|record| record.unwrap().bundle.len());
            directory.save_planned(&record(100)).unwrap();
            assert_eq!(stored(), [100; 2]);
            directory.save(&record(length)).unwrap();
            assert_eq!(stored(), [length; 2]);
            assert!(!directory.path.join(DRAFT).exists());
            directory.remove().unwrap();
        }
        std::fs::remove_dir(root.path()).unwrap();
    }
}
