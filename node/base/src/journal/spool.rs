//! Non-blocking log output: a queue drained by a background thread, and a size-limited file.
//!
//! Logging never waits for a disk or pipe, so the node keeps answering its peers even when its disk
//! is slow or full.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// Queue capacity, sized for bursts such as joining a mesh of a thousand members. Excess lines are
/// dropped and counted.
const LINES_MAX: usize = 4_096;
/// Timeout of [`Spool::flush`].
const FLUSH_WITHIN: Duration = Duration::from_secs(2);

/// Retry interval of [`Spool::flush`] while the queue is full.
const FLUSH_RETRY: Duration = Duration::from_millis(5);

enum Job {
    Line(String),
    Flush(SyncSender<()>),
}

/// A queue of lines that a background thread writes.
#[derive(Debug, Clone)]
pub struct Spool {
    jobs: SyncSender<Job>,
    lost: Arc<AtomicU64>,
}

impl Spool {
    /// Starts the writer thread. The thread calls `write` with each line and with the number of
    /// lines dropped since the previous call because the queue was full.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start(name: &str, mut write: impl FnMut(&str, u64) + Send + 'static) -> io::Result<Self> {
        let (jobs, inbox) = sync_channel::<Job>(LINES_MAX);
        let lost = Arc::new(AtomicU64::new(0));
        let missing = Arc::clone(&lost);
        std::thread::Builder::new().name(name.to_owned()).spawn(move || {
            for job in inbox {
                match job {
                    Job::Line(line) => write(&line, missing.swap(0, Ordering::Relaxed)),
                    Job::Flush(done) => drop(done.send(())),
                }
            }
        })?;
        Ok(Self { jobs, lost })
    }

    /// Queues a line without blocking. The line is dropped if the queue is full.
    pub fn line(&self, line: String) {
        if self.jobs.try_send(Job::Line(line)).is_err() {
            self.lost.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Waits up to two seconds for the queued lines to be written.
    pub fn flush(&self) {
        let (done, written) = sync_channel(1);
        let until = Instant::now() + FLUSH_WITHIN;
        crate::poll::blocking_until(FLUSH_WITHIN, FLUSH_RETRY, || self.jobs.try_send(Job::Flush(done.clone())).is_ok());
        let _ = written.recv_timeout(until.saturating_duration_since(Instant::now()));
    }
}

/// A log file that is rotated to `PATH.1` when full, so it uses at most twice its size limit.
#[derive(Debug)]
pub struct BoundedFile {
    path: PathBuf,
    bytes_max: u64,
    file: Option<File>,
}

impl BoundedFile {
    /// Creates the writer. The file is opened on the first write.
    #[must_use]
    pub fn new(path: &Path, bytes_max: u64) -> Self {
        Self { path: path.to_owned(), bytes_max, file: None }
    }

    /// Returns the path of the rotated file, `PATH.1`.
    #[must_use]
    pub fn former(path: &Path) -> PathBuf {
        let mut name = path.as_os_str().to_owned();
        name.push(".1");
        name.into()
    }

    /// Appends a line. Returns the file if this call opened or rotated it.
    ///
    /// # Errors
    /// Fails on I/O errors such as a full disk. No partial line is left behind, and the next call
    /// tries again.
    pub fn write(&mut self, line: &str) -> io::Result<Option<&File>> {
        let size = self.file.as_ref().map(File::metadata).transpose()?.map(|data| data.len());
        if size.is_some_and(|size| size + line.len() as u64 >= self.bytes_max) {
            self.file = None;
            std::fs::rename(&self.path, Self::former(&self.path))?;
        }
        let is_new = self.file.is_none();
        let file = match self.file.take() {
            Some(file) => file,
            None => open(&self.path)?,
        };
        let size = file.metadata()?.len();
        // If the existing file does not end with a newline, add one first. A killed process may
        // have left a partial line.
        let mut last = [b'\n'];
        if is_new && size > 0 {
            file.read_exact_at(&mut last, size - 1)?;
        }
        let start = if last == [b'\n'] { "" } else { "\n" };
        if let Err(error) = (&file).write_all(format!("{start}{line}\n").as_bytes()) {
            file.set_len(size)?;
            return Err(error);
        }
        Ok(Some(&*self.file.insert(file)).filter(|_| is_new))
    }
}

/// Opens a log file for appending, creating it with owner-only permissions.
fn open(path: &Path) -> io::Result<File> {
    File::options().create(true).read(true).append(true).mode(0o600).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_takes_no_more_than_twice_its_limit_and_keeps_the_last_lines() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let mut file = BoundedFile::new(&path, 100);
        for n in 0..50 {
            file.write(&format!("line {n}")).unwrap();
        }
        let read = |path: &Path| std::fs::read_to_string(path).unwrap();
        let text = read(&BoundedFile::former(&path)) + &read(&path);
        assert!(text.ends_with("line 48\nline 49\n") && text.len() <= 200, "{text}");
    }

    #[test]
    fn write_error_loses_only_that_line() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("gone/log");
        let mut file = BoundedFile::new(&path, 100);
        assert!(file.write("lost").is_err());
        std::fs::create_dir(folder.path().join("gone")).unwrap();
        assert!(file.write("kept").unwrap().is_some(), "opened anew");
        assert!(file.write("kept").unwrap().is_none());
        // Every write to `/dev/full` fails with `ENOSPC`.
        assert!(BoundedFile::new(Path::new("/dev/full"), u64::MAX).write("lost").is_err());
    }

    #[test]
    fn stalled_writer_does_not_block_callers() {
        let (go, wait) = sync_channel::<()>(0);
        let (sender, receiver) = sync_channel(LINES_MAX + 10);
        let spool = Spool::start("test", move |line, lost| {
            let _ = wait.recv();
            let _ = sender.send((line.to_owned(), lost));
        })
        .unwrap();
        for n in 0..LINES_MAX + 100 {
            spool.line(n.to_string());
        }
        drop(go);
        spool.flush();
        let written: Vec<(String, u64)> = receiver.try_iter().collect();
        assert!(written.len() >= LINES_MAX && written.len() <= LINES_MAX + 1);
        assert_eq!(written.iter().map(|(_, lost)| lost).sum::<u64>() + written.len() as u64, LINES_MAX as u64 + 100);
    }
}
