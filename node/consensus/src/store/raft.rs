//! openraft's storage traits on top of [`Store`].

use std::fmt::Debug;
use std::io::Cursor;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use locks::Outcome;
use openraft::storage::{LogFlushed, RaftLogStorage, RaftStateMachine};
use openraft::{AnyError, LogState, RaftLogReader, RaftSnapshotBuilder, Snapshot, StorageError, StorageIOError, Vote};
use tokio::sync::{OwnedRwLockReadGuard, RwLock, watch};

use super::{Meta, SnapshotMeta, Store, StoreError, decode_snapshot, encode_snapshot};
use crate::identity::{GroupId, LogEntry, LogId, Membership, Seat, Types};
use crate::machine::{Latest, Replica};
use crate::message::CHUNK_BYTES;

/// The time that a purge waits for its snapshot to reach the disk.
const SNAPSHOT_WITHIN: Duration = Duration::from_secs(60);

type Stored<T> = Result<T, StorageError<Seat>>;

impl From<StoreError> for StorageError<Seat> {
    fn from(error: StoreError) -> Self {
        StorageIOError::write(AnyError::error(error)).into()
    }
}

/// The log and the state machine of one run of a voter.
#[derive(Debug, Clone)]
pub(crate) struct Storage {
    pub(crate) store: Store,
    pub(crate) replica: Replica,
    pub(crate) progress: Arc<Progress>,
    latest: Arc<Latest>,
    /// Each [`SnapshotBuilder`] holds it for reading.
    builders: Arc<RwLock<()>>,
}

/// Takes this voter's own snapshot. openraft drops it after it has queued the result.
pub(crate) struct SnapshotBuilder {
    storage: Storage,
    _turn: OwnedRwLockReadGuard<()>,
}

#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The index that the replica has reached.
    pub(crate) applied: watch::Sender<u64>,
    /// The index of the snapshot on disk.
    snapshot: watch::Sender<u64>,
    /// True once the installation of a leader's snapshot has failed.
    has_failed: watch::Sender<bool>,
    /// The index of the last snapshot that a leader has sent.
    installed: AtomicU64,
    /// The size of the entries that were appended since the last snapshot.
    pub(crate) log_bytes: AtomicUsize,
}

impl Storage {
    pub(crate) async fn load(store: Store, group: GroupId, latest: Arc<Latest>) -> Result<Self, StoreError> {
        let machine = store.machine(group).await?;
        let progress = Arc::new(Progress::default());
        progress.snapshot.send_replace(machine.index());
        let storage = Self { store, replica: Replica::new(machine), progress, latest, builders: Arc::default() };
        storage.announce();
        Ok(storage)
    }

    /// Returns the first entries of `after + 1..=applied`, or `None` if the log lacks them.
    pub(crate) async fn applied_entries(&self, after: u64, applied: u64) -> Result<Option<Vec<LogEntry>>, StoreError> {
        if applied <= after {
            return Ok(Some(Vec::new()));
        }
        // Until its purge, the log below a leader's snapshot may hold entries that never committed.
        if after < self.progress.installed.load(Ordering::SeqCst) {
            return Ok(None);
        }
        let entries = self.store.entries(after + 1..applied + 1, CHUNK_BYTES).await?;
        Ok(entries.first().is_some_and(|entry| entry.log_id.index == after + 1).then_some(entries))
    }

    fn announce(&self) {
        self.latest.offer(&self.replica);
        let index = self.replica.read().index();
        self.progress.applied.send_replace(index);
    }

    async fn install(&self, meta: &SnapshotMeta, bytes: Vec<u8>) -> Result<(), StoreError> {
        let id = meta.snapshot_id.clone();
        let parse = move || decode_snapshot(&id, &bytes).map(|machine| (machine, bytes));
        let (machine, bytes) = tokio::task::spawn_blocking(parse).await??;
        self.save(meta, bytes).await?;
        self.progress.installed.store(machine.index(), Ordering::SeqCst);
        let former = self.replica.change(|current| std::mem::replace(current, machine));
        self.announce();
        drop(former);
        Ok(())
    }

    async fn save(&self, meta: &SnapshotMeta, bytes: Vec<u8>) -> Result<Vec<u8>, StoreError> {
        let bytes = self.store.save_snapshot(meta.clone(), bytes).await?;
        let index = meta.last_log_id.map_or(0, |id| id.index);
        self.progress.snapshot.send_modify(|stored| *stored = index.max(*stored));
        self.progress.log_bytes.store(0, Ordering::Relaxed);
        Ok(bytes)
    }
}

impl RaftLogReader<Types> for Storage {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> Stored<Vec<LogEntry>> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end.saturating_add(1),
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        Ok(self.store.entries(start..end.max(start), usize::MAX).await?)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Stored<Vec<LogEntry>> {
        Ok(self.store.entries(start..end.max(start), CHUNK_BYTES).await?)
    }
}

impl RaftLogStorage<Types> for Storage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Stored<LogState<Types>> {
        let last_purged_log_id = self.store.get(Meta::Purged).await?;
        let last_log_id = self.store.last_entry().await?.or(last_purged_log_id);
        Ok(LogState { last_purged_log_id, last_log_id })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<Seat>) -> Stored<()> {
        Ok(self.store.set(Meta::Vote, *vote).await?)
    }

    async fn read_vote(&mut self) -> Stored<Option<Vote<Seat>>> {
        Ok(self.store.get(Meta::Vote).await?)
    }

    /// openraft calls this before it applies the entries, so no read goes back after a crash.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Stored<()> {
        if let Some(committed) = committed {
            self.store.set(Meta::Committed, committed).await?;
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Stored<Option<LogId>> {
        Ok(self.store.get(Meta::Committed).await?)
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<Types>) -> Stored<()>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let size = self.store.append(entries.into_iter().collect()).await?;
        self.progress.log_bytes.fetch_add(size, Ordering::Relaxed);
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, first: LogId) -> Stored<()> {
        Ok(self.store.remove(first.index..u64::MAX, None).await?)
    }

    async fn purge(&mut self, last: LogId) -> Stored<()> {
        // openraft purges while it still installs a leader's snapshot. A crash between the two
        // would leave neither the entries nor the snapshot.
        let mut snapshot = self.progress.snapshot.subscribe();
        let is_stored = snapshot.wait_for(|index| *index >= last.index);
        let mut has_failed = self.progress.has_failed.subscribe();
        tokio::select! {
            stored = tokio::time::timeout(SNAPSHOT_WITHIN, is_stored) => stored.map(drop).map_err(|_| StoreError::Stalled)?,
            // openraft reads the installation's error next, and stops.
            _ = has_failed.wait_for(|has_failed| *has_failed) => return Ok(()),
        }
        Ok(self.store.remove(0..last.index.saturating_add(1), Some(last)).await?)
    }
}

impl RaftStateMachine<Types> for Storage {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Stored<(Option<LogId>, Membership)> {
        let machine = self.replica.read();
        Ok((machine.applied, machine.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Stored<Vec<Option<Outcome>>>
    where
        I: IntoIterator<Item = LogEntry> + Send,
        I::IntoIter: Send,
    {
        let outcomes = self.replica.change(|machine| entries.into_iter().map(|entry| machine.apply(entry)).collect());
        self.announce();
        Ok(outcomes)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { storage: self.clone(), _turn: Arc::clone(&self.builders).read_owned().await }
    }

    async fn begin_receiving_snapshot(&mut self) -> Stored<Box<Cursor<Vec<u8>>>> {
        Ok(Box::default())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Box<Cursor<Vec<u8>>>) -> Stored<()> {
        // openraft 0.9.26 needs the results in the order of its commands, or the voter may hang.
        drop(self.builders.write().await);
        let installed = self.install(meta, snapshot.into_inner()).await;
        if installed.is_err() {
            self.progress.has_failed.send_replace(true);
        }
        Ok(installed?)
    }

    async fn get_current_snapshot(&mut self) -> Stored<Option<Snapshot<Types>>> {
        let stored = self.store.snapshot(0..u64::MAX).await?;
        Ok(stored.map(|(meta, bytes)| Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    }
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Stored<Snapshot<Types>> {
        let replica = self.storage.replica.clone();
        let serialize = move || {
            // A clone takes less time than the encoding, and new entries wait for the lock.
            let machine = replica.read().clone();
            encode_snapshot(&machine)
        };
        let (meta, bytes) = tokio::task::spawn_blocking(serialize).await.map_err(StoreError::from)?;
        let bytes = self.storage.save(&meta, bytes).await?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) })
    }
}

#[cfg(test)]
mod tests {
    use openraft::testing::{StoreBuilder, Suite};
    use tempfile::TempDir;

    use super::*;
    use crate::machine::Machine;
    use crate::store::{Part, Standing};
    use crate::{NodeId, Record};

    impl From<u64> for Seat {
        fn from(node: u64) -> Self {
            Self { node: NodeId(node), log: 0 }
        }
    }

    struct Builder;

    impl StoreBuilder<Types, Storage, Storage, TempDir> for Builder {
        async fn build(&self) -> Stored<(TempDir, Storage, Storage)> {
            let folder = tempfile::tempdir().unwrap();
            let standing = Standing { seat: Seat::default(), part: Part::Founding(Record::first(&[NodeId(0)])) };
            let store = Store::reset(Arc::new(folder.path().join("log")), None, standing, None).await?;
            let storage = Storage::load(store, GroupId::new(1), Arc::default()).await?;
            // The suite purges entries that no snapshot covers.
            storage.progress.snapshot.send_replace(u64::MAX);
            Ok((folder, storage.clone(), storage))
        }
    }

    #[test]
    fn the_storage_passes_the_suite_of_openraft() {
        Suite::test_all(Builder).unwrap();
    }

    #[tokio::test]
    async fn entries_that_a_snapshot_has_overtaken_do_not_pass_as_applied() {
        let (_folder, mut storage, _) = Builder.build().await.unwrap();
        let id = |index| LogId { index, ..LogId::default() };
        storage.store.append(vec![LogEntry { log_id: id(1), payload: openraft::EntryPayload::Blank }]).await.unwrap();
        let machine = Machine { applied: Some(id(5)), ..Machine::default() };
        let (meta, bytes) = encode_snapshot(&machine);
        storage.install_snapshot(&meta, Box::new(Cursor::new(bytes))).await.unwrap();
        assert!(storage.applied_entries(0, 5).await.unwrap().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn an_installation_waits_for_a_running_builder() {
        let (_folder, mut storage, _) = Builder.build().await.unwrap();
        let machine = Machine { applied: Some(LogId { index: 5, ..LogId::default() }), ..Machine::default() };
        let (meta, bytes) = encode_snapshot(&machine);
        let builder = storage.get_snapshot_builder().await;
        let mut install = Box::pin(storage.install_snapshot(&meta, Box::new(Cursor::new(bytes))));
        assert!(tokio::time::timeout(SNAPSHOT_WITHIN, &mut install).await.is_err());
        drop(builder);
        install.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_that_changed_on_its_way_is_not_installed() {
        let (_folder, mut storage, _) = Builder.build().await.unwrap();
        let machine = Machine { applied: Some(LogId { index: 5, ..LogId::default() }), ..Machine::default() };
        let (meta, _) = encode_snapshot(&machine);
        let (_, changed) = encode_snapshot(&Machine { fence: Some(Duration::ZERO), ..machine });
        assert!(storage.install_snapshot(&meta, Box::new(Cursor::new(changed))).await.is_err());
        assert!(storage.get_current_snapshot().await.unwrap().is_none());

        // The voter must not wait for that snapshot, or drop the entries that it would cover.
        storage.progress.snapshot.send_replace(0);
        storage.purge(meta.last_log_id.unwrap()).await.unwrap();
        assert_eq!(storage.get_log_state().await.unwrap().last_purged_log_id, None);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_are_not_purged_before_their_snapshot_is_stored() {
        let (_folder, mut storage, _) = Builder.build().await.unwrap();
        storage.progress.snapshot.send_replace(0);
        assert!(storage.purge(LogId { index: 5, ..LogId::default() }).await.is_err());
        assert_eq!(storage.get_log_state().await.unwrap().last_purged_log_id, None);
    }
}
