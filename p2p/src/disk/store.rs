//! Stores this node's copy of the replicated table in a redb database (format `table.redb/1`).
//!
//! One thread groups queued batches of rows into fsynced commits and reports the last durable
//! batch. After a power failure, the database holds the last complete commit.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;

use redb::{Database, Durability, ReadableDatabase as _, ReadableTable as _, StorageBackend, TableDefinition};

use crate::supervisor::message;
use crate::table::Position;

const ROWS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("rows");
const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const FORMAT: u64 = 1;
/// Maximum number of write batches queued for the store thread. When the queue is full,
/// [`Store::put`] hands the batch back to the caller.
pub const BATCHES_MAX: usize = 1_024;
/// Size of redb's page cache. It is small because the node already holds the table in memory.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// A list of database changes as (database key, encoded row). `None` deletes the row.
pub type Batch = Vec<(Position, Option<Vec<u8>>)>;

/// An error from the on-disk store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("failed to store the table on disk: {0}")]
    Redb(#[from] redb::Error),
    /// The database has an unsupported format version.
    #[error("failed to open the table on disk: its format is {0}, this build supports {FORMAT}; upgrade this node")]
    Format(u64),
    /// The store thread panicked.
    #[error("failed to store the table on disk: the store panicked: {0}")]
    Panicked(String),
    /// The store thread has exited.
    #[error("failed to store the table on disk: the store has stopped after an error")]
    Stopped,
}

/// A notification from the store thread. Notifications arrive in order.
#[derive(Debug)]
pub enum StoreEvent {
    /// All write batches up to and including this number have been synced to disk.
    Batch(u64),
    /// This value of the node's epoch (its restart counter) has been synced to disk.
    Epoch(u64),
    /// The store thread has exited with an error and will write nothing more.
    Failed(StoreError),
}

enum Job {
    Batch(u64, Batch),
    Epoch(u64),
}

/// A handle to the store thread.
#[derive(Debug)]
pub struct Store {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Batch(number, rows) => write!(f, "Batch({number}, {} rows)", rows.len()),
            Self::Epoch(epoch) => write!(f, "Epoch({epoch})"),
        }
    }
}

/// The contents of the database when it was opened.
#[derive(Debug, Default)]
pub struct Found {
    /// The stored value of the node's epoch (its restart counter).
    pub epoch: u64,
    /// Encoded rows.
    pub rows: Vec<Vec<u8>>,
    /// The database key of each entry of `rows`, in the same order.
    pub positions: Vec<Position>,
}

fn any<E: Into<redb::Error>>(error: E) -> StoreError {
    StoreError::Redb(error.into())
}

fn load(db: &Database) -> Result<Found, StoreError> {
    let write = db.begin_write().map_err(any)?;
    {
        write.open_table(ROWS).map_err(any)?;
        let mut meta = write.open_table(META).map_err(any)?;
        let format = meta.get("format").map_err(any)?.map(|value| value.value());
        match format {
            None => drop(meta.insert("format", FORMAT).map_err(any)?),
            Some(FORMAT) => {}
            Some(other) => return Err(StoreError::Format(other)),
        }
    }
    write.commit().map_err(any)?;
    let read = db.begin_read().map_err(any)?;
    let epoch = read.open_table(META).map_err(any)?.get("epoch").map_err(any)?.map_or(0, |value| value.value());
    let (mut rows, mut positions) = (Vec::new(), Vec::new());
    for entry in read.open_table(ROWS).map_err(any)?.iter().map_err(any)? {
        let (at, packed) = entry.map_err(any)?;
        positions.push(at.value());
        rows.push(packed.value().to_vec());
    }
    Ok(Found { epoch, rows, positions })
}

/// Writes the batches in one fsynced transaction, together with the node's epoch (restart counter)
/// if one is given.
fn commit(db: &Database, batches: &[Batch], epoch: Option<u64>) -> Result<(), StoreError> {
    let mut write = db.begin_write().map_err(any)?;
    write.set_durability(Durability::Immediate).map_err(|error| StoreError::Redb(redb::Error::from(error)))?;
    write.set_quick_repair(true);
    {
        let mut rows = write.open_table(ROWS).map_err(any)?;
        for (at, packed) in batches.iter().flatten() {
            match packed {
                Some(packed) => drop(rows.insert(at, packed.as_slice()).map_err(any)?),
                None => drop(rows.remove(at).map_err(any)?),
            }
        }
        if let Some(epoch) = epoch {
            write.open_table(META).map_err(any)?.insert("epoch", epoch).map_err(any)?;
        }
    }
    write.commit().map_err(any)
}

fn run(db: &Database, jobs: &Receiver<Job>, tell: &dyn Fn(StoreEvent)) {
    while let Ok(first) = jobs.recv() {
        let (mut batches, mut upto, mut epoch) = (Vec::new(), None, None);
        let mut next = Some(first);
        while let Some(job) = next {
            match job {
                Job::Batch(number, rows) => {
                    batches.push(rows);
                    upto = Some(number);
                }
                Job::Epoch(number) => epoch = Some(number),
            }
            next = if batches.len() < BATCHES_MAX { jobs.try_recv().ok() } else { None };
        }
        let empty = batches.iter().all(Vec::is_empty) && epoch.is_none();
        match if empty { Ok(()) } else { commit(db, &batches, epoch) } {
            Ok(()) => {
                epoch.into_iter().for_each(|epoch| tell(StoreEvent::Epoch(epoch)));
                upto.into_iter().for_each(|upto| tell(StoreEvent::Batch(upto)));
            }
            Err(error) => {
                tell(StoreEvent::Failed(error));
                return;
            }
        }
    }
}

impl Store {
    /// Opens the database at `path` and loads its contents.
    ///
    /// The callback `tell` receives progress notifications on the store thread. It must not wait
    /// for the task that submits batches, because that could deadlock.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open(path: &Path, tell: impl Fn(StoreEvent) + Send + 'static) -> Result<(Self, Found), StoreError> {
        let db = Database::builder().set_cache_size(CACHE_BYTES).create(path).map_err(any)?;
        Self::with(db, tell)
    }

    /// Like [`Store::open`], but with a custom backend. Tests use it to simulate torn writes.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open_backend(
        backend: impl StorageBackend,
        tell: impl Fn(StoreEvent) + Send + 'static,
    ) -> Result<(Self, Found), StoreError> {
        let db = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend).map_err(any)?;
        Self::with(db, tell)
    }

    fn with(db: Database, tell: impl Fn(StoreEvent) + Send + 'static) -> Result<(Self, Found), StoreError> {
        let found = load(&db)?;
        let (jobs, inbox) = sync_channel(BATCHES_MAX);
        let thread = std::thread::Builder::new()
            .name("mesh-store".into())
            .spawn(move || {
                // Catch a panic and report it as a store failure. Otherwise callers would wait
                // forever for their pending writes.
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&db, &inbox, &tell))) {
                    tell(StoreEvent::Failed(StoreError::Panicked(message(&*panic).to_owned())));
                }
            })
            .map_err(|error| StoreError::Redb(redb::Error::Io(error)))?;
        Ok((Self { jobs: Some(jobs), thread: Some(thread) }, found))
    }

    /// Queues a batch without blocking. Returns the batch if the queue is full.
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub fn put(&self, number: u64, rows: Batch) -> Result<Option<Batch>, StoreError> {
        let jobs = self.jobs.as_ref().ok_or(StoreError::Stopped)?;
        match jobs.try_send(Job::Batch(number, rows)) {
            Ok(()) => Ok(None),
            Err(TrySendError::Full(Job::Batch(_, rows))) => Ok(Some(rows)),
            Err(TrySendError::Full(Job::Epoch(_)) | TrySendError::Disconnected(_)) => Err(StoreError::Stopped),
        }
    }

    /// Queues a write of the node's epoch (its restart counter). The store sends
    /// [`StoreEvent::Epoch`] once the epoch and all earlier batches are on disk.
    ///
    /// This blocks while the queue is full, so call it only at startup or on a thread that may
    /// block.
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub fn keep_epoch(&self, epoch: u64) -> Result<(), StoreError> {
        let jobs = self.jobs.as_ref().ok_or(StoreError::Stopped)?;
        jobs.send(Job::Epoch(epoch)).map_err(|_| StoreError::Stopped)
    }

    /// Non-blocking version of [`Store::keep_epoch`]. Returns `false` if the queue is full.
    ///
    /// # Errors
    /// [`StoreError::Stopped`].
    pub fn try_keep_epoch(&self, epoch: u64) -> Result<bool, StoreError> {
        let jobs = self.jobs.as_ref().ok_or(StoreError::Stopped)?;
        match jobs.try_send(Job::Epoch(epoch)) {
            Ok(()) => Ok(true),
            Err(TrySendError::Full(_)) => Ok(false),
            Err(TrySendError::Disconnected(_)) => Err(StoreError::Stopped),
        }
    }
}

impl Drop for Store {
    /// Waits until all queued batches are committed.
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests;
