//! The log, the vote and the snapshot in a redb database (format `consensus.redb/2`).
//!
//! Each value is postcard's encoding after a checksum. All I/O runs on the blocking pool, and each
//! write is synced.

pub(crate) mod raft;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use redb::{Database, ReadableDatabase as _, ReadableTable, TableDefinition, WriteTransaction};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::identity::{GroupId, LogEntry, LogId, Seat};
use crate::machine::Machine;
use crate::message::{CHUNK_BYTES, encode};
use crate::{Disk, Record};

const FORMAT: u32 = 2;
const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The parts of the serialized [`Machine`], by number.
const SNAPSHOT: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("snapshot");
const META: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("meta");
const CHECKSUM_BYTES: usize = 8;

pub(crate) type SnapshotMeta = openraft::SnapshotMeta<Seat, openraft::EmptyNode>;

/// The keys of [`META`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Meta {
    Format = 0,
    Standing = 1,
    Vote = 2,
    Committed = 3,
    Purged = 4,
    Snapshot = 5,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreError {
    #[error("{0}")]
    Database(Box<redb::Error>),
    #[error("it is damaged")]
    Damaged,
    #[error("the snapshot from the leader differs from its checksum")]
    Transfer,
    #[error("its format is {0}, and this release supports {FORMAT}")]
    Format(u32),
    #[error("it belongs to another seat by now")]
    Replaced,
    #[error("a snapshot was not stored in time")]
    Stalled,
    #[error("{0}")]
    Task(#[from] tokio::task::JoinError),
}

fn any(error: impl Into<redb::Error>) -> StoreError {
    StoreError::Database(Box::new(error.into()))
}

/// The owner of the log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Standing {
    pub(crate) seat: Seat,
    pub(crate) part: Part,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Part {
    /// The seat of a first voter, while the node does not know that the group has committed.
    Founding(Record),
    /// Memberships after the index `since` have the seat, unless it was removed.
    Active { record: Record, since: u64 },
    /// The seat never votes again. The log is kept as a last resort for a recovery.
    Retired(Record),
}

impl Standing {
    pub(crate) fn record(&self) -> &Record {
        let (Part::Founding(record) | Part::Active { record, .. } | Part::Retired(record)) = &self.part;
        record
    }
}

/// The database, as one seat may use it.
#[derive(Debug, Clone)]
pub(crate) struct Store {
    database: Arc<Database>,
    /// A task of a former seat may still be running. It must not write to the log of the next.
    seat: Seat,
}

impl Store {
    /// Opens the store, if there is one.
    pub(crate) async fn open(disk: Arc<dyn Disk>) -> Result<Option<(Self, Standing)>, StoreError> {
        let open = move || {
            let Some(database) = disk.open(false).map_err(any)? else { return Ok(None) };
            let meta = match database.begin_read().map_err(any)?.open_table(META) {
                Err(redb::TableError::TableDoesNotExist(_)) => return Ok(None),
                meta => meta.map_err(any)?,
            };
            match get(&meta, Meta::Format as u64)?.ok_or(StoreError::Damaged)? {
                FORMAT => {}
                other => return Err(StoreError::Format(other)),
            }
            let standing: Standing = get(&meta, Meta::Standing as u64)?.ok_or(StoreError::Damaged)?;
            Ok(Some((Self { database: Arc::new(database), seat: standing.seat }, standing)))
        };
        tokio::task::spawn_blocking(open).await?
    }

    /// Closes the file once its other users have ended, and waits a moment for that. Closing writes
    /// to the disk, which may hang, so no task may be the last user.
    pub(crate) async fn close(self) {
        const WAIT: Duration = Duration::from_secs(1);
        let closing = tokio::spawn(async move {
            while Arc::strong_count(&self.database) > 1 {
                tokio::time::sleep(WAIT / 100).await;
            }
            tokio::task::spawn_blocking(move || drop(self)).await
        });
        let _ = tokio::time::timeout(WAIT, closing).await;
    }

    /// Replaces all content of `former`, or of a new database, in one step.
    pub(crate) async fn reset(
        disk: Arc<dyn Disk>,
        former: Option<Self>,
        standing: Standing,
        snapshot: Option<Machine>,
    ) -> Result<Self, StoreError> {
        let reset = move || {
            let database = match former {
                Some(former) => former.database,
                None => Arc::new(disk.open(true).map_err(any)?.ok_or(StoreError::Damaged)?),
            };
            let write = database.begin_write().map_err(any)?;
            // A founder may return to a seat that it has left, and must not vote twice in a term.
            let vote: Option<openraft::Vote<Seat>> = match standing.part {
                Part::Founding(_) => get(&write.open_table(META).map_err(any)?, Meta::Vote as u64)?,
                Part::Active { .. } | Part::Retired(_) => None,
            };
            for table in [LOG, SNAPSHOT, META] {
                write.delete_table(table).map_err(any)?;
                write.open_table(table).map_err(any)?;
            }
            put_meta(&write, Meta::Format, &FORMAT)?;
            put_meta(&write, Meta::Standing, &standing)?;
            vote.map(|vote| put_meta(&write, Meta::Vote, &vote)).transpose()?;
            if let Some(machine) = snapshot {
                let (meta, bytes) = encode_snapshot(&machine);
                put_snapshot(&write, &meta, &bytes)?;
            }
            write.commit().map_err(any)?;
            Ok(Self { database, seat: standing.seat })
        };
        tokio::task::spawn_blocking(reset).await?
    }

    pub(crate) async fn get<T: DeserializeOwned + Send + 'static>(&self, key: Meta) -> Result<Option<T>, StoreError> {
        self.read(move |read| get(&read.open_table(META).map_err(any)?, key as u64)).await
    }

    pub(crate) async fn set(&self, key: Meta, value: impl Serialize + Send + 'static) -> Result<(), StoreError> {
        self.write(move |write| put_meta(write, key, &value)).await
    }

    /// Returns the number of bytes that it wrote.
    pub(crate) async fn append(&self, entries: Vec<LogEntry>) -> Result<usize, StoreError> {
        self.write(move |write| {
            let mut log = write.open_table(LOG).map_err(any)?;
            let mut size = 0;
            for entry in entries {
                let bytes = seal(&encode(&entry));
                size += bytes.len();
                log.insert(entry.log_id.index, bytes.as_slice()).map_err(any)?;
            }
            Ok(size)
        })
        .await
    }

    /// Removes a range of entries. `purged` is the last one, if they are the oldest.
    pub(crate) async fn remove(&self, range: Range<u64>, purged: Option<LogId>) -> Result<(), StoreError> {
        self.write(move |write| {
            write.open_table(LOG).map_err(any)?.retain_in(range, |_, _| false).map_err(any)?;
            purged.map_or(Ok(()), |purged| put_meta(write, Meta::Purged, &purged))
        })
        .await
    }

    /// Returns the entries in `range`, up to the one with which they exceed `bytes_max`.
    pub(crate) async fn entries(&self, range: Range<u64>, bytes_max: usize) -> Result<Vec<LogEntry>, StoreError> {
        self.read(move |read| {
            let mut entries = Vec::new();
            let mut size = 0;
            for row in read.open_table(LOG).map_err(any)?.range(range).map_err(any)? {
                let bytes = row.map_err(any)?.1;
                entries.push(decode(unseal(bytes.value())?)?);
                size += bytes.value().len();
                if size > bytes_max {
                    break;
                }
            }
            Ok(entries)
        })
        .await
    }

    /// Returns the id of the last entry that is still in the log.
    pub(crate) async fn last_entry(&self) -> Result<Option<LogId>, StoreError> {
        self.read(|read| {
            let log = read.open_table(LOG).map_err(any)?;
            let last = log.last().map_err(any)?;
            last.map(|(_, bytes)| Ok(decode::<LogEntry>(unseal(bytes.value())?)?.log_id)).transpose()
        })
        .await
    }

    /// Returns the id of the last entry in the log or in the snapshot.
    pub(crate) async fn end(&self) -> Result<Option<LogId>, StoreError> {
        let entry = self.last_entry().await?;
        let snapshot = self.get::<SnapshotMeta>(Meta::Snapshot).await?;
        Ok(entry.max(snapshot.and_then(|meta| meta.last_log_id)))
    }

    /// Stores a snapshot unless a later one is stored, and hands the bytes back.
    pub(crate) async fn save_snapshot(&self, meta: SnapshotMeta, bytes: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        self.write(move |write| {
            let stored: Option<SnapshotMeta> = get(&write.open_table(META).map_err(any)?, Meta::Snapshot as u64)?;
            if stored.is_none_or(|stored| stored.last_log_id <= meta.last_log_id) {
                put_snapshot(write, &meta, &bytes)?;
            }
            Ok(bytes)
        })
        .await
    }

    /// Returns the snapshot's description, and those of its parts whose number is in `chunks`.
    pub(crate) async fn snapshot(&self, chunks: Range<u64>) -> Result<Option<(SnapshotMeta, Vec<u8>)>, StoreError> {
        self.read(move |read| {
            let Some(meta) = get(&read.open_table(META).map_err(any)?, Meta::Snapshot as u64)? else { return Ok(None) };
            let mut bytes = Vec::new();
            for row in read.open_table(SNAPSHOT).map_err(any)?.range(chunks).map_err(any)? {
                bytes.extend_from_slice(unseal(row.map_err(any)?.1.value())?);
            }
            Ok(Some((meta, bytes)))
        })
        .await
    }

    /// Returns the state of the snapshot, or an empty one.
    pub(crate) async fn machine(&self, group: GroupId) -> Result<Machine, StoreError> {
        match self.snapshot(0..u64::MAX).await? {
            Some((_, bytes)) => tokio::task::spawn_blocking(move || decode(&bytes)).await?,
            None => Ok(Machine { group, ..Machine::default() }),
        }
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&redb::ReadTransaction) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let read = move || {
            let read = store.database.begin_read().map_err(any)?;
            store.check_seat(&read.open_table(META).map_err(any)?)?;
            work(&read)
        };
        tokio::task::spawn_blocking(read).await?
    }

    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&WriteTransaction) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        let write = move || {
            let write = store.database.begin_write().map_err(any)?;
            store.check_seat(&write.open_table(META).map_err(any)?)?;
            let result = work(&write)?;
            write.commit().map_err(any)?;
            Ok(result)
        };
        tokio::task::spawn_blocking(write).await?
    }

    fn check_seat(&self, meta: &impl ReadableTable<u64, &'static [u8]>) -> Result<(), StoreError> {
        let standing: Option<Standing> = get(meta, Meta::Standing as u64)?;
        standing.filter(|standing| standing.seat == self.seat).map(drop).ok_or(StoreError::Replaced)
    }
}

/// Returns the description and the bytes of a snapshot. Its id ends with their checksum.
pub(crate) fn encode_snapshot(machine: &Machine) -> (SnapshotMeta, Vec<u8>) {
    let bytes = encode(machine);
    let snapshot_id = format!("{}-{}", machine.index(), blake3::hash(&bytes));
    (SnapshotMeta { last_log_id: machine.applied, last_membership: machine.membership.clone(), snapshot_id }, bytes)
}

/// Parses a snapshot that has arrived in parts, if it matches the checksum in its id.
pub(crate) fn decode_snapshot(id: &str, bytes: &[u8]) -> Result<Machine, StoreError> {
    match id.split_once('-') {
        Some((_, checksum)) if checksum == blake3::hash(bytes).to_hex().as_str() => decode(bytes),
        _ => Err(StoreError::Transfer),
    }
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoreError> {
    postcard::from_bytes(bytes).map_err(|_| StoreError::Damaged)
}

fn get<T: DeserializeOwned>(table: &impl ReadableTable<u64, &'static [u8]>, key: u64) -> Result<Option<T>, StoreError> {
    table.get(key).map_err(any)?.map(|bytes| decode(unseal(bytes.value())?)).transpose()
}

fn put_meta(write: &WriteTransaction, key: Meta, value: &impl Serialize) -> Result<(), StoreError> {
    write.open_table(META).map_err(any)?.insert(key as u64, seal(&encode(value)).as_slice()).map_err(any)?;
    Ok(())
}

fn put_snapshot(write: &WriteTransaction, meta: &SnapshotMeta, bytes: &[u8]) -> Result<(), StoreError> {
    write.delete_table(SNAPSHOT).map_err(any)?;
    let mut table = write.open_table(SNAPSHOT).map_err(any)?;
    // redb rounds a page up to a power of two, so a part leaves space for the page's header.
    for (number, chunk) in (0..).zip(bytes.chunks(CHUNK_BYTES - 256)) {
        table.insert(number, seal(chunk).as_slice()).map_err(any)?;
    }
    put_meta(write, Meta::Snapshot, meta)
}

/// Prepends a checksum, because redb verifies its own only when it repairs a file.
fn seal(bytes: &[u8]) -> Vec<u8> {
    [&blake3::hash(bytes).as_bytes()[..CHECKSUM_BYTES], bytes].concat()
}

fn unseal(sealed: &[u8]) -> Result<&[u8], StoreError> {
    let (checksum, bytes) = sealed.split_at_checked(CHECKSUM_BYTES).ok_or(StoreError::Damaged)?;
    blake3::hash(bytes).as_bytes().starts_with(checksum).then_some(bytes).ok_or(StoreError::Damaged)
}
