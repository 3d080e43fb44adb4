//! Stores this node's copy of the replicated table in a redb database (format `table.redb/2`).
//!
//! One thread groups queued batches of rows into fsynced commits and reports the last durable
//! batch. After a power failure, the database holds the last complete commit.
//!
//! The checksums of the rows are in a table of their own.

mod recovery;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;

use redb::{Database, Durability, ReadableDatabase as _, ReadableTable as _, StorageBackend, TableDefinition};

use crate::supervisor::message;
use crate::table::{Damage, Position, codec};

const ROWS: TableDefinition<'_, u128, &[u8]> = TableDefinition::new("rows");
const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");
const CHECKSUMS: TableDefinition<'_, u128, u64> = TableDefinition::new("checksums");
/// The key of a copy of the epoch. In a damaged file, the epoch counts only if the two are equal.
const EPOCH_COPY: &str = "epoch-copy";
const FORMAT: u64 = 2;
/// Maximum number of write batches queued for the store thread. When the queue is full,
/// [`Store::put`] hands the batch back to the caller.
pub const BATCHES_MAX: usize = 1_024;
/// Size of redb's page cache. It is small because the node already holds the table in memory.
const CACHE_BYTES: usize = 1024 * 1024;

/// A list of database changes as (database key, encoded row). `None` deletes the row.
pub type Batch = Vec<(Position, Option<Vec<u8>>)>;

/// An error from the on-disk store.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error("failed to store the table on disk: {0}")]
    Redb(#[from] redb::Error),
    /// The database has an unsupported format version.
    #[error("failed to open the table on disk: its format is {0}, this build supports {FORMAT}")]
    Format(u64),
    /// Some of the file does not match its checksums. The value holds the intact rows.
    #[error("failed to read the table on disk: it does not match its checksums")]
    Damaged(Box<Found>),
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
    Damage(Option<Damage>),
}

/// A handle to the store thread.
#[derive(Debug)]
pub struct Store {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

/// The contents of the database when it was opened.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Set from the loss of rows until they have been fetched again, also across restarts.
    pub damage: Option<Damage>,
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

impl Found {
    fn batch(&self) -> Batch {
        self.positions.iter().copied().zip(self.rows.iter().cloned().map(Some)).collect()
    }
}

/// The unverified contents of a database.
#[derive(Default, PartialEq, Eq)]
struct Contents {
    meta: BTreeMap<String, u64>,
    rows: BTreeMap<Position, Vec<u8>>,
    checksums: BTreeMap<Position, u64>,
}

impl Contents {
    fn read(db: &Database) -> Result<Self, StoreError> {
        let read = db.begin_read().map_err(any)?;
        let meta = read_table(&read, META, |key, value| (key.to_owned(), value))?;
        if meta.get("format") != Some(&FORMAT) {
            return Ok(Self { meta, ..Self::default() });
        }
        let rows = read_table(&read, ROWS, |at, packed| (at, packed.to_vec()))?;
        Ok(Self { meta, rows, checksums: read_table(&read, CHECKSUMS, |at, checksum| (at, checksum))? })
    }
}

fn read_table<K: redb::Key + 'static, V: redb::Value + 'static, A: Ord, B>(
    read: &redb::ReadTransaction,
    table: TableDefinition<'_, K, V>,
    convert: impl Fn(K::SelfType<'_>, V::SelfType<'_>) -> (A, B),
) -> Result<BTreeMap<A, B>, StoreError> {
    let mut entries = BTreeMap::new();
    let table = match read.open_table(table) {
        Err(redb::TableError::TableDoesNotExist(_)) => return Ok(entries),
        table => table.map_err(any)?,
    };
    for entry in table.iter().map_err(any)? {
        let (key, value) = entry.map_err(any)?;
        let (key, value) = convert(key.value(), value.value());
        // Only a damaged tree repeats a key, and it may do so without end.
        if entries.insert(key, value).is_some() {
            break;
        }
    }
    Ok(entries)
}

/// Reads and verifies the database.
fn load(db: &mut Database) -> Result<Found, StoreError> {
    let contents = Contents::read(db)?;
    // redb verifies its pages only on request. They also cover lost rows and the epoch. Its repair
    // may return to an earlier commit, which counts as damage.
    let is_intact = match db.check_integrity().map_err(any) {
        Ok(was_clean) => was_clean || Contents::read(db)? == contents,
        Err(error) if error.is_damage() => false,
        Err(error) => return Err(error),
    };
    let Contents { meta, mut rows, checksums } = contents;
    if let Some(&format) = meta.get("format").filter(|format| is_intact && **format != FORMAT) {
        return Err(StoreError::Format(format));
    }
    let count = rows.len();
    rows.retain(|at, packed| checksums.get(at) == Some(&codec::checksum(packed)));
    let epoch = meta.get("epoch").filter(|epoch| meta.get(EPOCH_COPY) == Some(*epoch));
    let is_stored = |damage: &Damage| meta.get("damage") == Some(&(*damage as u64));
    let found = Found {
        damage: [Damage::Rows, Damage::File, Damage::Missing].into_iter().find(is_stored),
        epoch: epoch.copied().unwrap_or(0),
        positions: rows.keys().copied().collect(),
        rows: rows.into_values().collect(),
    };
    if !is_intact || found.rows.len() < count {
        return Err(StoreError::Damaged(Box::new(found)));
    }
    if meta.is_empty() {
        // A new database gets its format, without which `Contents::read` returns no rows.
        commit(db, &[Job::Epoch(0)])?;
    }
    Ok(found)
}

/// Carries out the jobs in one fsynced transaction.
fn commit(db: &Database, jobs: &[Job]) -> Result<(), StoreError> {
    let mut write = db.begin_write().map_err(any)?;
    write.set_durability(Durability::Immediate).map_err(any)?;
    write.set_quick_repair(true);
    {
        let mut rows = write.open_table(ROWS).map_err(any)?;
        let mut checksums = write.open_table(CHECKSUMS).map_err(any)?;
        let mut meta = write.open_table(META).map_err(any)?;
        for job in jobs {
            match job {
                Job::Batch(_, batch) => {
                    for (at, packed) in batch {
                        if let Some(packed) = packed {
                            rows.insert(at, packed.as_slice()).map_err(any)?;
                            checksums.insert(at, codec::checksum(packed)).map_err(any)?;
                        } else {
                            rows.remove(at).map_err(any)?;
                            checksums.remove(at).map_err(any)?;
                        }
                    }
                }
                Job::Epoch(epoch) => {
                    for (key, value) in [("format", FORMAT), ("epoch", *epoch), (EPOCH_COPY, *epoch)] {
                        meta.insert(key, value).map_err(any)?;
                    }
                }
                Job::Damage(damage) => {
                    meta.insert("damage", damage.map_or(0, |damage| damage as u64)).map_err(any)?;
                }
            }
        }
    }
    write.commit().map_err(any)
}

fn run(db: &Database, inbox: &Receiver<Job>, on_event: &dyn Fn(StoreEvent)) {
    while let Ok(first) = inbox.recv() {
        let jobs: Vec<Job> = std::iter::once(first).chain(inbox.try_iter()).take(BATCHES_MAX).collect();
        let is_empty = jobs.iter().all(|job| matches!(job, Job::Batch(_, rows) if rows.is_empty()));
        if !is_empty && let Err(error) = commit(db, &jobs) {
            on_event(StoreEvent::Failed(error));
            return;
        }
        let mut last = None;
        for job in jobs {
            match job {
                Job::Batch(number, _) => last = Some(number),
                Job::Epoch(epoch) => on_event(StoreEvent::Epoch(epoch)),
                Job::Damage(_) => {}
            }
        }
        last.into_iter().for_each(|number| on_event(StoreEvent::Batch(number)));
    }
}

impl Store {
    /// Opens the database at `path` and loads its contents. A damaged or missing file is replaced
    /// with one that holds the intact rows, and [`Found::damage`] says so.
    ///
    /// `on_event` receives progress notifications on the store thread. It must not wait
    /// for the task that submits batches, because that could deadlock.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open(path: &Path, on_event: impl Fn(StoreEvent) + Send + 'static) -> Result<(Self, Found), StoreError> {
        let (db, found) = recovery::open(path)?;
        Self::with(db, found, on_event)
    }

    /// Creates the empty database of a new member, unless the file exists.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn create(path: &Path) -> Result<(), StoreError> {
        if path.exists() { Ok(()) } else { recovery::replace(path, &Found::default()).map(drop) }
    }

    /// Like [`Store::open`], but with a custom backend. Tests use it to simulate torn writes.
    ///
    /// # Errors
    /// See [`StoreError`].
    pub fn open_backend(
        backend: impl StorageBackend,
        on_event: impl Fn(StoreEvent) + Send + 'static,
    ) -> Result<(Self, Found), StoreError> {
        let mut db = Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(backend).map_err(any)?;
        let found = load(&mut db)?;
        Self::with(db, found, on_event)
    }

    fn with(
        db: Database,
        found: Found,
        on_event: impl Fn(StoreEvent) + Send + 'static,
    ) -> Result<(Self, Found), StoreError> {
        let (jobs, inbox) = sync_channel(BATCHES_MAX);
        let thread = std::thread::Builder::new()
            .name("mesh-store".into())
            .spawn(move || {
                // Catch a panic and report it as a store failure. Otherwise callers would wait
                // forever for their pending writes.
                if let Err(panic) = catch_unwind(AssertUnwindSafe(|| run(&db, &inbox, &on_event))) {
                    on_event(StoreEvent::Failed(StoreError::Panicked(message(&*panic).to_owned())));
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
            Err(TrySendError::Full(_) | TrySendError::Disconnected(_)) => Err(StoreError::Stopped),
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

    /// Queues a change of [`Found::damage`]. Returns `false` if the store cannot take it now.
    #[must_use]
    pub fn try_set_damage(&self, damage: Option<Damage>) -> bool {
        self.jobs.as_ref().is_some_and(|jobs| jobs.try_send(Job::Damage(damage)).is_ok())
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
