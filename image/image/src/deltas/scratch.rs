//! Gives the work on a delta its thread and its temporary files, and ends it at its limits.

use crate::store::{Store, into_io, reserve};
use futures::future::BoxFuture;
use std::fmt;
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The size of a write. Each asks for the free space.
const WRITE_BYTES: usize = 256 << 10;
/// The time for each step of the work on a delta, which includes the wait for a free worker.
const WORK_WITHIN: Duration = Duration::from_secs(60);
/// A step gets another second for this many bytes of the blob. A slow processor manages that rate.
const WORK_RATE_MIN: u64 = 1 << 20;
/// The longest time for a step, whatever size a manifest claims.
const WORK_MAX: Duration = Duration::from_secs(3600);
/// The factor on the time for each step of a transfer for which nobody waits.
const PATIENCE: u32 = 10;

/// Returns the time for one step of the work on the delta of a blob of `size` bytes.
pub(crate) fn work_time(size: u64) -> Duration {
    WORK_MAX.min(WORK_WITHIN + Duration::from_secs(size / WORK_RATE_MIN))
}

/// Returns the time for one step if no person waits for it.
pub(crate) fn patient_time(size: u64) -> Duration {
    WORK_MAX.min(work_time(size) * PATIENCE)
}

/// The resources for making or applying one delta.
pub struct Scratch {
    folder: PathBuf,
    /// Fails if the disk must not take this many more bytes.
    admit: Box<dyn Fn(u64) -> io::Result<()> + Send + Sync>,
    is_unwanted: Arc<AtomicBool>,
    pub(super) deadline: Option<Instant>,
}

impl fmt::Debug for Scratch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Scratch").field(&self.folder).finish()
    }
}

impl Scratch {
    /// Keeps the files in `folder`, and to half of the space above the reserve of its disk.
    pub fn in_folder(folder: PathBuf) -> Self {
        let disk = folder.clone();
        let written = AtomicU64::new(0);
        let admit = move |bytes| {
            let total = written.fetch_add(bytes, Ordering::Relaxed) + bytes;
            let full = || io::Error::new(io::ErrorKind::StorageFull, "the server's disk has too little space");
            reserve::has_space(&disk, total)?.then_some(()).ok_or_else(full)
        };
        Self { folder, admit: Box::new(admit), is_unwanted: Arc::default(), deadline: None }
    }

    /// Keeps the files in `store`, within the limits of that handle.
    pub(crate) fn in_store(store: &Store) -> Self {
        let own = store.clone();
        let admit = move |bytes| {
            own.check_reserve(bytes).map_err(into_io)?;
            own.check_free(u64::MAX, bytes)
        };
        Self { folder: store.path().join("tmp"), admit: Box::new(admit), is_unwanted: Arc::default(), deadline: None }
    }

    /// Limits the time from now on to what the most patient client waits for a blob of `size`
    /// bytes. A server's work outlasts its requests, so nothing else ends it on a hostile delta.
    #[must_use]
    pub fn timed(self, size: u64) -> Self {
        Self { deadline: Some(Instant::now() + patient_time(size)), ..self }
    }

    /// Fails once the work should end.
    fn check(&self) -> io::Result<()> {
        if self.is_unwanted.load(Ordering::Relaxed) {
            return Err(io::Error::other("the transfer was cancelled"));
        }
        if self.deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Err(io::Error::other("the work took too long"));
        }
        Ok(())
    }

    /// Starts `work` on a thread of its own, so that no runtime waits for it when it shuts down.
    /// Dropping the result makes the next read or write of `work` fail.
    pub fn spawn<T, E>(
        self,
        work: impl FnOnce(&Self) -> Result<T, E> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, E>>
    where
        T: Send + 'static,
        E: From<io::Error> + Send + 'static,
    {
        let cancellation = Cancellation(Arc::clone(&self.is_unwanted));
        let (sender, result) = tokio::sync::oneshot::channel();
        let thread = std::thread::Builder::new().name("delta".to_owned()).spawn(move || drop(sender.send(work(&self))));
        Box::pin(async move {
            let _cancellation = cancellation;
            thread?;
            result.await.map_err(|_| io::Error::other("the thread panicked"))?
        })
    }

    /// Creates a file without a name, which therefore goes away even if the process is killed.
    pub(super) fn file(&self) -> io::Result<File> {
        let path = self.folder.join(kernel::file::unique_name("delta"));
        let file = File::options().read(true).write(true).create_new(true).open(&path)?;
        kernel::file::remove(&path).map(|()| file)
    }

    /// Returns a reader that fails after `bytes_max`.
    pub(super) fn reader<R: Read>(&self, inner: R, bytes_max: u64) -> Limited<'_, R> {
        Limited { scratch: self, inner, left: Some(bytes_max) }
    }

    /// Returns a file that fails only once the work should end.
    pub(super) fn watched<F>(&self, file: F) -> Limited<'_, F> {
        Limited { scratch: self, inner: file, left: Some(u64::MAX) }
    }

    /// Returns a writer that fails after `bytes_max`, and before the disk is full.
    pub(super) fn writer<W: Write>(&self, inner: W, bytes_max: u64) -> BufWriter<Limited<'_, W>> {
        BufWriter::with_capacity(WRITE_BYTES, Limited { scratch: self, inner, left: Some(bytes_max) })
    }
}

struct Cancellation(Arc<AtomicBool>);

impl Drop for Cancellation {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A reader or writer with a limit on its bytes.
pub(super) struct Limited<'a, T> {
    scratch: &'a Scratch,
    inner: T,
    /// `None` once the limit is exceeded.
    left: Option<u64>,
}

impl<T> Limited<'_, T> {
    pub(super) fn inner(&self) -> &T {
        &self.inner
    }

    pub(super) fn is_exceeded(&self) -> bool {
        self.left.is_none()
    }

    fn count(&mut self, bytes: usize) -> io::Result<()> {
        self.scratch.check()?;
        self.left = self.left.and_then(|left| left.checked_sub(bytes as u64));
        match self.left {
            Some(_) => Ok(()),
            None => Err(io::Error::new(io::ErrorKind::FileTooLarge, "the data expands too much")),
        }
    }
}

impl<R: Read> Read for Limited<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.inner.read(buffer)?;
        self.count(bytes).map(|()| bytes)
    }
}

impl<S: Seek> Seek for Limited<'_, S> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.inner.seek(position)
    }
}

impl delta::Base for Limited<'_, File> {
    fn size(&self) -> io::Result<u64> {
        self.inner.size()
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.scratch.check()?;
        self.inner.read_exact_at(buffer, offset)
    }
}

impl<W: Write> Write for Limited<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.count(bytes.len())?;
        (self.scratch.admit)(bytes.len() as u64)?;
        self.inner.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
