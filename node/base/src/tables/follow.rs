//! Delivers the changes of a table, and repairs those that a slow reader has lost.

use super::Record;
use p2p::Mesh;
use p2p::mesh::{Change, Error};
use p2p::table::{Key, Row, Table};
use std::collections::BTreeSet;
use tokio::sync::{mpsc, watch};

/// A change of one row. It may repeat the state that the reader knows.
#[derive(Debug)]
pub enum Update {
    Written(Row),
    Removed(Key),
}

/// The changes of a whole table, for a reader that repairs a loss itself. Unlike a [`Feed`], it
/// keeps no copy of the keys.
#[derive(Debug)]
pub struct Changes {
    table: Table,
    /// `None` if the table must be read again.
    queue: Option<mpsc::Receiver<Change>>,
}

/// The result of [`Changes::take`].
#[derive(Debug)]
pub enum Batch {
    /// The changes since the last call, in their order.
    Updates(Vec<Update>),
    /// All rows, at first and after a loss. Any other row is gone.
    All(Vec<Row>),
}

impl Changes {
    /// Follows `table` from the first [`Self::take`] on.
    #[must_use]
    pub fn new(table: Table) -> Self {
        Self { table, queue: None }
    }

    /// Returns the next batch, without waiting for a change. Cancelling it loses no change.
    pub async fn take(&mut self, mesh: &Mesh) -> Result<Batch, Error> {
        if let Some(updates) = self.queue.as_mut().and_then(drain) {
            return Ok(Batch::Updates(updates));
        }
        self.queue = None;
        // The subscription comes first, so no change falls between it and the read.
        let queue = mesh.watch(self.table).await?;
        let rows = mesh.rows_with(self.table, "", true).await?;
        self.queue = Some(queue);
        Ok(Batch::All(rows))
    }
}

/// The changes of a whole table, not parsed. Most readers want a [`Follower`].
#[derive(Debug)]
pub struct Feed {
    mesh: Mesh,
    changes: Changes,
    keys: KnownKeys,
}

impl Feed {
    /// Returns the feed, and the signal that it has something to take.
    pub async fn open(mesh: &Mesh, table: Table) -> Result<(Self, watch::Receiver<()>), Error> {
        Ok((Self::new(mesh, table), mesh.signal(table, Box::new(|_| true)).await?))
    }

    /// Returns the feed alone, for a controller that wakes on the table.
    #[must_use]
    pub fn new(mesh: &Mesh, table: Table) -> Self {
        Self { mesh: mesh.clone(), changes: Changes::new(table), keys: KnownKeys::default() }
    }

    /// Returns the changes since the last call in their order, without waiting for one. The first
    /// call returns all rows. Cancelling it loses no change.
    pub async fn take(&mut self) -> Result<Vec<Update>, Error> {
        match self.changes.take(&self.mesh).await? {
            Batch::Updates(updates) => {
                for update in &updates {
                    match update {
                        Update::Written(row) => self.keys.saw(row),
                        Update::Removed(key) => self.keys.gone(key),
                    }
                }
                Ok(updates)
            }
            Batch::All(rows) => {
                let removed = self.keys.missing(self.changes.table, &rows).into_iter().map(Update::Removed);
                Ok(removed.chain(rows.into_iter().map(Update::Written)).collect())
            }
        }
    }
}

/// Returns the queued changes, or `None` if some may have been lost.
fn drain(changes: &mut mpsc::Receiver<Change>) -> Option<Vec<Update>> {
    let mut updates = Vec::new();
    for _ in 0..changes.len() {
        updates.push(match changes.try_recv().ok()? {
            Change::Row(row) if row.deleted => Update::Removed(row.key),
            Change::Row(row) => Update::Written(row),
            Change::Gone(key) => Update::Removed(key),
            Change::Lagged => return None,
        });
    }
    // The notice of a loss comes later and sets no signal, so a queue that was full counts as one.
    let was_full = updates.len() + changes.len() >= changes.max_capacity();
    (!was_full && !changes.is_closed()).then_some(updates)
}

/// The parsed changes of a record whose rows are too many to list after each change.
#[derive(Debug)]
pub struct Follower<T: 'static> {
    record: &'static Record<T>,
    feed: Feed,
    signal: watch::Receiver<()>,
}

impl<T: Send + 'static> Record<T> {
    /// Starts to follow the rows.
    pub async fn follow(&'static self, mesh: &Mesh) -> Result<Follower<T>, Error> {
        Ok(Follower { record: self, feed: Feed::new(mesh, self.table), signal: self.signal(mesh).await? })
    }
}

impl<T: Send + 'static> Follower<T> {
    /// Returns the signal that there are changes to take.
    #[must_use]
    pub fn signal(&self) -> watch::Receiver<()> {
        self.signal.clone()
    }

    /// Waits for a change after the last [`Self::take`]. Cancelling it loses no change.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.signal.changed().await.map_err(|_| Error::Stopped)
    }

    /// Returns each changed id with its value, which is `None` for a removed or damaged row. The
    /// first call returns all rows. It does not wait for a change, and must not be cancelled.
    pub async fn take(&mut self) -> Result<Vec<(String, Option<T>)>, Error> {
        self.signal.mark_unchanged();
        let updates = self.feed.take().await?;
        self.record.parse_all(&self.feed.mesh, updates, usize::MAX).await
    }
}

/// The keys of all rows of the replicated tables that a subscriber has seen. If it misses change
/// notifications, comparing these keys with the current table reveals which rows were deleted.
#[derive(Debug, Default)]
pub struct KnownKeys(BTreeSet<Key>);

impl KnownKeys {
    /// Records that the subscriber received `row`. Adds its key, or removes the key if the row
    /// marks a deletion.
    pub fn saw(&mut self, row: &Row) {
        if row.deleted {
            self.0.remove(&row.key);
        } else {
            self.0.insert(row.key.clone());
        }
    }

    /// Records that a row was removed.
    pub fn gone(&mut self, key: &Key) {
        self.0.remove(key);
    }

    /// Replaces the known keys of `table` with those of `rows`, and returns the keys that have
    /// vanished.
    pub fn missing(&mut self, table: Table, rows: &[Row]) -> Vec<Key> {
        let present: BTreeSet<&Key> = rows.iter().filter(|row| !row.deleted).map(|row| &row.key).collect();
        let missing: Vec<Key> =
            self.0.iter().filter(|key| key.table == table && !present.contains(key)).cloned().collect();
        self.0.retain(|key| key.table != table);
        self.0.extend(present.into_iter().cloned());
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p::table::{Body, Version};

    fn row(table: Table, id: &str, deleted: bool) -> Row {
        let writer = p2p::NodeId(1);
        let version = Version::Shared { generation: 1, time_ms: 1, writer, id: 1, ancestors: vec![], writers: vec![] };
        Row { key: Key::global(table, id), version, deleted, body: Body(vec![]) }
    }

    #[test]
    fn a_watcher_that_fell_behind_learns_what_was_deleted_meanwhile() {
        let mut keys = KnownKeys::default();
        let services = [row(Table::SERVICE, "a", false), row(Table::SERVICE, "b", false)];
        assert!(keys.missing(Table::SERVICE, &services).is_empty());
        keys.saw(&row(Table::SERVICE, "c", false));
        keys.saw(&row(Table::ROLLOUT, "a", false));
        keys.saw(&row(Table::SERVICE, "b", true));
        // Simulate missed notifications: services `a` and `c` are deleted and `d` is created
        // without the subscriber seeing it.
        let now = [row(Table::SERVICE, "d", false), row(Table::SERVICE, "a", true)];
        let missing: Vec<String> = keys.missing(Table::SERVICE, &now).into_iter().map(|key| key.id).collect();
        assert_eq!(missing, ["a", "c"]);
        assert!(keys.missing(Table::SERVICE, &now).is_empty(), "deletions are reported once");
        assert_eq!(keys.missing(Table::ROLLOUT, &[]).len(), 1, "tables are tracked separately");
    }
}
