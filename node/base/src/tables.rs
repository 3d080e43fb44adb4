//! Typed access to the replicated tables.
//!
//! A [`Record`] declares one kind of row: its table, ids, format, validity and owner. Every read
//! checks the row, and quarantines a damaged one, which raises a health condition.
//!
//! A record is a `static` and not a trait, because the types of most rows belong to pure crates
//! that know no tables.

pub mod copies;
mod follow;
mod format;
pub mod history;
pub mod shared;
#[cfg(test)]
mod tests;
mod write;

pub use follow::{Batch, Changes, Feed, Follower, KnownKeys, Update};
pub use format::{Damage, Format, require};
pub use p2p::table::Table;
pub use write::{Condition, Write};

use p2p::mesh::Error;
use p2p::table::{Body, Key, Row};
use p2p::{Mesh, NodeId};
use std::time::Duration;
use tokio::sync::{oneshot, watch};

/// The rows of a table that belong to one [`Record`].
#[derive(Debug, Clone, Copy)]
pub enum Ids {
    All,
    /// The keys with this prefix. The id is the rest of the key.
    Below(&'static str),
    /// The keys that this function accepts.
    Matching(fn(&str) -> bool),
}

impl Ids {
    fn prefix(self) -> &'static str {
        match self {
            Self::Below(prefix) => prefix,
            Self::All | Self::Matching(_) => "",
        }
    }
}

/// Returns the id of a row that only `node` may write: `NODE/rest`, or `NODE` if `rest` is empty.
#[must_use]
pub fn owned_id(node: impl std::fmt::Display, rest: &str) -> String {
    if rest.is_empty() { node.to_string() } else { format!("{node}/{rest}") }
}

/// Splits an [`owned_id`] into the node and the rest.
#[must_use]
pub fn split_owned_id(id: &str) -> Option<(NodeId, &str)> {
    let (node, rest) = id.split_once('/').unwrap_or((id, ""));
    Some((node.parse().ok()?, rest))
}

/// The declaration of one kind of row, with values of the type `T`.
///
/// Reads fail only if the mesh has stopped. They omit damaged rows, so use [`Self::exists`] or
/// [`Self::entry`] before you conclude that an object is gone.
#[derive(Debug)]
pub struct Record<T> {
    pub table: Table,
    pub ids: Ids,
    pub format: Format<T>,
    /// Checks the version of a value, and that it belongs under its id. A peer may lie.
    pub check: fn(&str, &T) -> Result<(), Damage>,
    pub owner: Owner<T>,
}

/// The object that a row must not outlast.
#[derive(Debug)]
pub enum Owner<T> {
    /// Only a user removes the row. Every row that locates data has this owner.
    User,
    /// The node in the row's id. The mesh removes the row when that node leaves.
    Node,
    /// The mesh: the row stays, or the controller that writes it also deletes it.
    Mesh,
    /// Another row.
    Row {
        /// Takes the id and the value of the owned row.
        is_gone: fn(&str, &T) -> Condition,
        /// The time for which the row is kept without its owner, which may be written later.
        grace: Duration,
    },
    /// A row of `table` whose key the owned row does not know.
    ByPrefix {
        table: Table,
        /// Returns the start of the ids that a row of `table` owns.
        prefix: fn(&Row) -> Result<String, Damage>,
        /// The time for which the row is kept without its owner.
        grace: Duration,
    },
}

/// The state of one row, as the basis of a change.
#[derive(Debug)]
pub struct Entry<T> {
    /// `Ok(None)` if there is no row.
    pub value: Result<Option<T>, Damage>,
    /// Holds until the row is written again.
    pub unchanged: Condition,
}

impl<T: Send + 'static> Record<T> {
    /// Returns the key of the row `id`.
    #[must_use]
    pub fn key(&self, id: &str) -> Key {
        Key::global(self.table, format!("{}{id}", self.ids.prefix()))
    }

    /// Returns the id in `key`, or `None` if the key belongs to another record.
    #[must_use]
    pub fn id<'a>(&self, key: &'a Key) -> Option<&'a str> {
        match self.ids {
            _ if key.table != self.table => None,
            Ids::Matching(accepts) if !accepts(&key.id) => None,
            ids => key.id.strip_prefix(ids.prefix()),
        }
    }

    /// Decodes and checks a row, such as one of a backup or a conflict. Quarantines nothing.
    pub fn parse(&self, row: &Row) -> Result<T, Damage> {
        let id = self.id(&row.key).ok_or(Damage::Invalid("it is another kind of row"))?;
        let value = (self.format.decode)(&row.body.0)?;
        (self.check)(id, &value)?;
        Ok(value)
    }

    /// Encodes a value.
    #[must_use]
    pub fn body(&self, value: &T) -> Body {
        Body((self.format.encode)(value))
    }

    /// Returns true if the row exists, even if it is damaged.
    pub async fn exists(&self, mesh: &Mesh, id: &str) -> Result<bool, Error> {
        Ok(mesh.get(self.key(id)).await?.is_some())
    }

    /// Returns the value of a row.
    pub async fn get(&self, mesh: &Mesh, id: &str) -> Result<Option<T>, Error> {
        Ok(self.entry(mesh, id).await?.value.unwrap_or(None))
    }

    /// Reads a row in order to change it.
    pub async fn entry(&self, mesh: &Mesh, id: &str) -> Result<Entry<T>, Error> {
        self.entry_of(mesh, id, mesh.get(self.key(id)).await?).await
    }

    /// Like [`Self::list_below`], with the damaged rows and with the conditions for a change.
    pub async fn entries_below(&self, mesh: &Mesh, prefix: &str) -> Result<Vec<(String, Entry<T>)>, Error> {
        let mut entries = Vec::new();
        for row in mesh.rows_with(self.table, &self.key(prefix).id, true).await? {
            let Some(id) = self.id(&row.key).map(str::to_owned) else { continue };
            let entry = self.entry_of(mesh, &id, Some(row)).await?;
            entries.push((id, entry));
        }
        Ok(entries)
    }

    async fn entry_of(&self, mesh: &Mesh, id: &str, row: Option<Row>) -> Result<Entry<T>, Error> {
        let value = row.as_ref().map(|row| self.parse(row)).transpose();
        if let (Some(row), Some(reason)) = (&row, value.as_ref().err().map(Damage::to_string)) {
            mesh.quarantine_row(row, reason).await?;
        }
        Ok(Entry { value, unchanged: Condition::version_is(self.key(id), row.map(|row| row.version)) })
    }

    /// Returns all values with their ids, sorted by id. Includes the rows of nodes that are down.
    pub async fn list(&'static self, mesh: &Mesh) -> Result<Vec<(String, T)>, Error> {
        self.list_below(mesh, "").await
    }

    /// Like [`Self::list`], without the ids.
    pub async fn values(&'static self, mesh: &Mesh) -> Result<Vec<T>, Error> {
        Ok(self.list(mesh).await?.into_iter().map(|(_, value)| value).collect())
    }

    /// Like [`Self::list`], for the ids that start with `prefix`.
    pub async fn list_below(&'static self, mesh: &Mesh, prefix: &str) -> Result<Vec<(String, T)>, Error> {
        self.read(mesh, prefix, true, usize::MAX).await
    }

    /// Like [`Self::list_below`], but stops parsing after `limit` values.
    pub async fn list_first(&'static self, mesh: &Mesh, prefix: &str, limit: usize) -> Result<Vec<(String, T)>, Error> {
        self.read(mesh, prefix, true, limit).await
    }

    /// Like [`Self::list`], without the rows of nodes that are down.
    pub async fn list_live(&'static self, mesh: &Mesh) -> Result<Vec<(String, T)>, Error> {
        self.read(mesh, "", false, usize::MAX).await
    }

    /// Returns the ids that start with `prefix`, also those of damaged rows. Decodes nothing.
    pub async fn ids_below(&self, mesh: &Mesh, prefix: &str) -> Result<Vec<String>, Error> {
        let rows = mesh.rows_with(self.table, &self.key(prefix).id, true).await?;
        Ok(rows.iter().filter_map(|row| self.id(&row.key)).map(str::to_owned).collect())
    }

    /// Quarantines a row that has passed this record's check, but not its reader's.
    pub async fn reject(&self, mesh: &Mesh, id: &str, reason: &str) -> Result<(), Error> {
        let Some(row) = mesh.get(self.key(id)).await? else { return Ok(()) };
        mesh.quarantine_row(&row, reason.to_owned()).await
    }

    /// Returns a signal that is set whenever a row changes from now on. It needs no task and
    /// misses no change. It closes when the mesh stops.
    pub async fn signal(&'static self, mesh: &Mesh) -> Result<watch::Receiver<()>, Error> {
        mesh.signal(self.table, Box::new(move |key| self.id(key).is_some())).await
    }

    async fn read(
        &'static self,
        mesh: &Mesh,
        prefix: &str,
        include_down: bool,
        limit: usize,
    ) -> Result<Vec<(String, T)>, Error> {
        let rows = mesh.rows_with(self.table, &self.key(prefix).id, include_down).await?;
        let parsed = self.parse_all(mesh, rows.into_iter().map(Update::Written).collect(), limit).await?;
        Ok(parsed.into_iter().filter_map(|(id, value)| Some((id, value?))).collect())
    }

    /// Returns the values after the `updates` of this record, and quarantines the damaged rows.
    async fn parse_all(
        &'static self,
        mesh: &Mesh,
        updates: Vec<Update>,
        limit: usize,
    ) -> Result<Vec<(String, Option<T>)>, Error> {
        let mut values = Vec::with_capacity(updates.len());
        let needs_thread = self.format.is_slow && !updates.is_empty();
        let lazy = updates.into_iter().filter_map(move |update| match update {
            Update::Written(row) => Some((self.id(&row.key)?.to_owned(), Some((self.parse(&row), row)))),
            Update::Removed(key) => Some((self.id(&key)?.to_owned(), None)),
        });
        let mut valid = 0;
        let mut parsed: Items<_> = Box::new(lazy.take_while(move |(_, outcome)| {
            valid += usize::from(matches!(outcome, Some((Ok(_), _))));
            valid <= limit
        }));
        if needs_thread {
            parsed = on_blocking_thread(parsed).await?;
        }
        for (id, outcome) in parsed {
            let value = match outcome {
                Some((Ok(value), _)) => Some(value),
                Some((Err(damage), row)) => {
                    mesh.quarantine_row(&row, damage.to_string()).await?;
                    None
                }
                None => None,
            };
            values.push((id, value));
            tokio::task::consume_budget().await;
        }
        Ok(values)
    }
}

type Items<T> = Box<dyn Iterator<Item = T> + Send>;

/// Computes `items` on another thread. It stops with its caller, so abandoned requests cannot pile
/// up work.
async fn on_blocking_thread<T: Send + 'static>(items: Items<T>) -> Result<Items<T>, Error> {
    let (sender, receiver) = oneshot::channel::<Vec<T>>();
    tokio::task::spawn_blocking(move || {
        let all = items.take_while(|_| !sender.is_closed()).collect();
        let _ = sender.send(all);
    });
    let all = receiver.await.map_err(|_| Error::Stopped)?;
    Ok(Box::new(all.into_iter()))
}
