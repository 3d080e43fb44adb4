//! The parts that all transfers share: progress, cancellation, temporary directories and the limit
//! on disk space.

use crate::error::BuildError;
use crate::progress::{Cancel, Event, Progress, TaskId};
use crate::request::{RunSettings, SecretSource};
use image::Store;
use image::store::TemporaryDir;
use kernel::sync::locked;
use oci::Digest;
use std::collections::HashMap;
use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;

/// The longest wait between two checks for cancellation.
pub(super) const CANCEL_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes between two progress events and checks of the free space.
const CHECK_BYTES: u64 = 4 << 20;
/// Disk space that a transfer leaves free, so that an endless one does not fill the disk.
const RESERVE_BYTES: u64 = 64 << 20;
/// Maximum size of one download or unpacked context, far above any real one.
const TRANSFER_BYTES_MAX: u64 = 256 << 30;

/// The task that an operation reports its transfers to. The caller starts and finishes the task.
#[derive(Clone, Copy)]
pub(crate) struct Task<'a> {
    pub(crate) id: TaskId,
    pub(crate) progress: &'a dyn Progress,
    pub(crate) cancel: &'a Cancel,
}

impl Task<'_> {
    /// Returns a receiver that reports the blobs of a pull or push as parts of this task.
    pub(crate) fn transfers(self) -> impl image::Progress {
        Transfers { task: self, sizes: Mutex::default() }
    }

    /// Adds a line to the task's output.
    pub(crate) fn line(self, text: &str) {
        self.progress.event(Event::Output { task: self.id, is_stderr: false, bytes: format!("{text}\n").as_bytes() });
    }

    pub(super) fn status(self, text: &str, done: u64, total: Option<u64>) {
        self.progress.event(Event::Status { task: self.id, text, done, total });
    }

    /// Runs `work` on a new runtime until it ends or the build is cancelled.
    pub(crate) fn block_on<T>(self, work: impl Future<Output = Result<T, BuildError>>) -> Result<T, BuildError> {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
        let runtime = runtime.map_err(BuildError::failed("start the network runtime"))?;
        let cancelled = async {
            while !self.cancel.is_cancelled() {
                tokio::time::sleep(CANCEL_INTERVAL).await;
            }
        };
        let result = runtime.block_on(async {
            tokio::select! {
                result = work => result,
                () = cancelled => Err(BuildError::Cancelled),
            }
        });
        // A DNS lookup or the unpacking of a layer cannot be interrupted, so do not wait for them.
        runtime.shutdown_background();
        result
    }
}

/// Counts the bytes that a transfer writes below a directory.
pub(super) struct Meter<'a> {
    task: Task<'a>,
    text: &'a str,
    directory: &'a Path,
    total: Option<u64>,
    done: u64,
    checked: u64,
}

impl<'a> Meter<'a> {
    pub(super) fn new(task: Task<'a>, text: &'a str, directory: &'a Path, total: Option<u64>) -> Self {
        Self { task, text, directory, total, done: 0, checked: 0 }
    }

    pub(super) fn done(&self) -> u64 {
        self.done
    }

    /// Counts more bytes. Fails if the transfer must stop.
    pub(super) fn add(&mut self, bytes: usize) -> io::Result<()> {
        self.task.cancel.check().map_err(io::Error::other)?;
        self.done += bytes as u64;
        if self.done - self.checked < CHECK_BYTES {
            return Ok(());
        }
        self.checked = self.done;
        self.task.status(self.text, self.done, self.total);
        if self.done > TRANSFER_BYTES_MAX {
            return Err(io::Error::other(format!("it is larger than {} GiB", TRANSFER_BYTES_MAX >> 30)));
        }
        require_space(self.directory, 0)
    }

    pub(super) fn finish(&self) {
        self.task.status(self.text, self.done, Some(self.done));
    }
}

/// Fails unless `bytes` fit on the file system of `directory`.
pub(crate) fn require_space(directory: &Path, bytes: u64) -> io::Result<()> {
    let disk = rustix::fs::statvfs(directory)?;
    if disk.f_bavail.saturating_mul(disk.f_frsize) < bytes.saturating_add(RESERVE_BYTES) {
        return Err(io::Error::new(io::ErrorKind::StorageFull, "there is not enough free disk space"));
    }
    Ok(())
}

/// Returns the first line of a secret that holds a credential.
pub(super) fn secret(run: &RunSettings, name: &str) -> Result<Option<String>, BuildError> {
    let value = match run.secrets.get(name) {
        None => return Ok(None),
        Some(SecretSource::File(path)) => std::fs::read_to_string(path),
        Some(SecretSource::Value(value)) => Ok(value.clone()),
        Some(SecretSource::Env(variable)) => std::env::var(variable).map_err(io::Error::other),
    };
    let value = value.map_err(BuildError::failed(format!("read the secret {name}")))?;
    Ok(value.lines().next().map(|line| line.trim().to_owned()))
}

/// Creates a temporary directory that other users cannot enter.
pub(super) fn scratch(store: &Store) -> Result<TemporaryDir, BuildError> {
    let action = "create a temporary directory";
    let directory = store.temporary_dir("source").map_err(BuildError::failed(action))?;
    std::fs::set_permissions(directory.path(), Permissions::from_mode(0o700)).map_err(BuildError::failed(action))?;
    Ok(directory)
}

/// Creates a directory whose mode does not depend on the umask, and returns its absolute path.
pub(super) fn create_dir(path: &Path) -> Result<PathBuf, BuildError> {
    std::fs::create_dir(path)
        .and_then(|()| std::fs::set_permissions(path, Permissions::from_mode(0o755)))
        .and_then(|()| path.canonicalize())
        .map_err(BuildError::failed(format!("create {}", path.display())))
}

/// Reports the blobs of a pull or push as parts of a task.
struct Transfers<'a> {
    task: Task<'a>,
    /// The size of each blob that is being transferred, and the bytes reported so far.
    sizes: Mutex<HashMap<Digest, (u64, u64)>>,
}

/// Bytes of a blob between two progress events.
const REPORT_BYTES: u64 = 1 << 20;

impl image::Progress for Transfers<'_> {
    fn event(&self, event: image::progress::Event<'_>) {
        use image::progress::Event as Pull;
        let mut sizes = locked(&self.sizes);
        match event {
            Pull::Moved { digest, done, size } => {
                let (_, reported) = sizes.entry(*digest).or_insert((size, 0));
                if done.abs_diff(*reported) >= REPORT_BYTES && done < size {
                    *reported = done;
                    self.task.status(&digest.to_string(), done, Some(size));
                }
            }
            Pull::Done { digest } => {
                if let Some((size, _)) = sizes.remove(digest) {
                    self.task.status(&digest.to_string(), size, Some(size));
                }
            }
            Pull::Retry { digest, cause, .. } => {
                let line = format!("retrying {}: {cause}\n", digest.short());
                self.task.progress.event(Event::Output { task: self.task.id, is_stderr: true, bytes: line.as_bytes() });
            }
            // The counts that follow have another total.
            Pull::Delta { digest, .. } | Pull::Whole { digest, .. } => _ = sizes.remove(digest),
            Pull::Queued { .. } | Pull::Exists { .. } | Pull::Unpacking { .. } | Pull::Message(_) => {}
        }
    }
}
