//! The state that all threads of a request share: its first failure and its progress.

use backup::{Error, ErrorKind, Event, Phase};
use engine::host::volume::check_project_reserve;
use kernel::memory::MemoryShare;
use kernel::sync::locked;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, OnceLock};

/// Further warnings of a request are dropped. There could be one for each file.
const WARNINGS_MAX: usize = 20;
/// The memory of an entry in a map, without its key.
const ENTRY_BYTES: usize = 96;

pub(crate) struct Job {
    emit: Box<dyn Fn(Event) + Send + Sync>,
    failure: OnceLock<Error>,
    /// The current phase with its total of bytes.
    phase: Mutex<Option<(Phase, u64)>>,
    bytes: AtomicU64,
    warnings: AtomicUsize,
    is_in_hooks: AtomicBool,
    /// A folder on the disk that has a project's temporary files.
    watched: OnceLock<PathBuf>,
    memory: OnceLock<MemoryShare>,
    /// The sum of all calls of [`Self::keep_memory`].
    kept_bytes: AtomicUsize,
}

impl Job {
    pub(crate) fn new(emit: impl Fn(Event) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            emit: Box::new(emit),
            failure: OnceLock::new(),
            phase: Mutex::default(),
            bytes: AtomicU64::new(0),
            warnings: AtomicUsize::new(0),
            is_in_hooks: AtomicBool::new(false),
            watched: OnceLock::new(),
            memory: OnceLock::new(),
            kept_bytes: AtomicUsize::new(0),
        })
    }

    /// Fails the request, whatever the caller does next. Returns the first failure.
    pub(crate) fn fail(&self, error: Error) -> Error {
        self.failure.get_or_init(|| error).clone()
    }

    pub(crate) fn check(&self) -> Result<(), Error> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Makes [`Self::check_space`] keep the reserve of the disk that has `folder`.
    pub(crate) fn watch_disk(&self, folder: &Path) {
        self.watched.get_or_init(|| folder.to_owned());
    }

    /// Fails the request if `length` more bytes would take the reserve of the watched disk.
    pub(crate) fn check_space(&self, length: u64) -> Result<(), Error> {
        match self.watched.get().map(|folder| check_project_reserve(folder, length)) {
            // A finished restore has renamed its folder.
            Some(Err(error)) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(self.fail(Error::new(ErrorKind::Other, error.to_string())))
            }
            _ => Ok(()),
        }
    }

    /// Makes [`Self::reserve_memory`] take from `share`.
    pub(crate) fn limit_memory(&self, share: MemoryShare) {
        self.memory.get_or_init(|| share);
    }

    /// Counts an entry of a map, whose key has `key_bytes`, in all later reservations.
    pub(crate) fn keep_memory(&self, key_bytes: usize) {
        self.kept_bytes.fetch_add(ENTRY_BYTES + key_bytes, Relaxed);
    }

    /// Fails the request if other work keeps it from holding `bytes` beside the kept memory.
    pub(crate) fn reserve_memory(&self, bytes: usize) -> Result<(), Error> {
        let bytes = bytes + self.kept_bytes.load(Relaxed);
        let reserved = self.memory.get().map_or(Ok(()), |share| share.reserve(bytes));
        reserved.map_err(|error| self.fail(Error::new(ErrorKind::Other, error.to_string())))
    }

    pub(crate) fn emit(&self, event: Event) {
        (self.emit)(event);
    }

    pub(crate) fn warn(&self, message: String) {
        if self.warnings.fetch_add(1, Relaxed) < WARNINGS_MAX {
            self.emit(Event::Warning(message));
        }
    }

    pub(crate) fn begin(&self, phase: Phase, total_bytes: u64) {
        *locked(&self.phase) = Some((phase, total_bytes));
        self.bytes.store(0, Relaxed);
        self.report();
    }

    pub(crate) fn advance(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Relaxed);
    }

    /// Returns the bytes of the current phase so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn report(&self) {
        let current = *locked(&self.phase);
        if let Some((phase, total_bytes)) = current {
            self.emit(Event::Progress { phase, bytes: self.bytes(), total_bytes });
        }
    }

    /// Runs `work`, and keeps the process alive meanwhile, so that the hook `after` always runs.
    pub(crate) fn in_hooks<T>(&self, work: impl FnOnce() -> T) -> T {
        self.is_in_hooks.store(true, Relaxed);
        let result = work();
        self.is_in_hooks.store(false, Relaxed);
        result
    }

    pub(crate) fn is_in_hooks(&self) -> bool {
        self.is_in_hooks.load(Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_entries_count_in_every_later_reservation() {
        let folder = tempfile::tempdir().unwrap();
        let other = MemoryShare::new(folder.path().join("accounts"), "a", 100 << 10);
        other.add(50 << 10).unwrap();
        let job = Job::new(drop);
        job.limit_memory(other.fresh());
        job.reserve_memory(30 << 10).unwrap();
        job.keep_memory(30 << 10);
        assert!(job.reserve_memory(30 << 10).is_err());
    }
}
