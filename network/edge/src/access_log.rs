//! Writes one line for each request.
//!
//! Each worker appends lines to a [`Buffer`] of its own, and one thread writes the buffers to the
//! file. A worker therefore never waits for the disk. Surplus lines are dropped and counted.

mod file;
pub(crate) mod line;

use kernel::sync::locked;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, Thread};
use std::time::Duration;

/// The time for which lines are collected before they are written. Each batch costs two wake-ups
/// and opens two files.
const BATCH_TIME: Duration = Duration::from_millis(50);
/// The size at which a buffer drops lines. It holds about 20,000, which is several batches.
const BUFFER_BYTES_MAX: usize = 8 << 20;
/// The memory that an empty buffer keeps, enough for a batch of a busy worker.
const BUFFER_BYTES_KEPT: usize = 2 << 20;

/// The log file, shared by all workers.
#[derive(Debug)]
pub(crate) struct AccessLog {
    dir: PathBuf,
    buffers: Mutex<Vec<Arc<Mutex<Vec<u8>>>>>,
    /// The lines that are being written. Its lock keeps batches in order.
    batch: Mutex<Vec<u8>>,
    /// `None` if the thread could not be started.
    writer: Option<Thread>,
    dropped: AtomicU64,
}

/// The lines of one worker that are not yet written.
#[derive(Debug)]
pub(crate) struct Buffer {
    log: Arc<AccessLog>,
    lines: Arc<Mutex<Vec<u8>>>,
}

impl AccessLog {
    /// Opens the log in the proxy's directory.
    pub(crate) fn open(dir: &Path) -> Arc<Self> {
        Arc::new_cyclic(|log| {
            let log = log.clone();
            let writer = thread::Builder::new().name("access-log".to_owned()).spawn(move || write_batches(&log));
            let writer = writer.inspect_err(|error| tracing::warn!("failed to start the access log's thread: {error}"));
            Self {
                dir: dir.to_owned(),
                buffers: Mutex::default(),
                batch: Mutex::default(),
                writer: writer.ok().map(|writer| writer.thread().clone()),
                dropped: AtomicU64::new(0),
            }
        })
    }

    /// Creates the buffer of a worker.
    pub(crate) fn buffer(self: &Arc<Self>) -> Buffer {
        let lines = Arc::<Mutex<_>>::default();
        locked(&self.buffers).push(lines.clone());
        Buffer { log: self.clone(), lines }
    }

    /// Writes the remaining lines. The process calls this before it exits.
    pub(crate) fn flush(&self) {
        let mut batch = locked(&self.batch);
        let buffers = locked(&self.buffers).clone();
        for buffer in buffers {
            std::mem::swap(&mut *batch, &mut *locked(&buffer));
            if !batch.is_empty()
                && let Err(error) = file::append(&self.dir, &batch, file::BYTES_MAX)
                && self.dropped.fetch_add(memchr::memchr_iter(b'\n', &batch).count() as u64, Relaxed) == 0
            {
                tracing::warn!("failed to write the access log in {}: {error}", self.dir.display());
            }
            batch.clear();
            batch.shrink_to(BUFFER_BYTES_KEPT);
        }
    }

    /// Returns the number of lines that were lost.
    pub(crate) fn dropped(&self) -> u64 {
        self.dropped.load(Relaxed)
    }

    fn wake_writer(&self) {
        self.writer.iter().for_each(Thread::unpark);
    }
}

impl Drop for AccessLog {
    fn drop(&mut self) {
        self.wake_writer();
    }
}

impl Buffer {
    /// Lets `write` append one line, including its line feed.
    pub(crate) fn append(&self, write: impl FnOnce(&mut Vec<u8>)) {
        let mut lines = locked(&self.lines);
        let before = lines.len();
        if before >= BUFFER_BYTES_MAX {
            self.log.dropped.fetch_add(1, Relaxed);
            return;
        }
        write(&mut lines);
        drop(lines);
        if before == 0 {
            self.log.wake_writer();
        }
    }
}

/// Runs until the log is dropped. The thread does not wake up while there are no requests.
fn write_batches(log: &Weak<AccessLog>) {
    loop {
        thread::park();
        thread::sleep(BATCH_TIME);
        let Some(log) = log.upgrade() else { return };
        log.flush();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_cannot_be_written_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/dev/full", dir.path().join(routes::control::ACCESS_LOG)).unwrap();
        let log = AccessLog::open(dir.path());
        let buffer = log.buffer();
        (0..3).for_each(|_| buffer.append(|out| out.extend(b"line\n")));
        log.flush();
        assert_eq!(log.dropped(), 3);
    }

    #[test]
    fn a_worker_drops_lines_while_the_writer_is_stuck() {
        let dir = tempfile::tempdir().unwrap();
        let log = AccessLog::open(dir.path());
        let buffer = log.buffer();
        let _stuck = locked(&log.batch);
        (0..6).for_each(|_| buffer.append(|out| out.extend_from_slice(&vec![b'x'; BUFFER_BYTES_MAX / 4])));
        assert_eq!(log.dropped(), 2);
    }
}
