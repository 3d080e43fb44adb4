//! The keys with their indexes, and the tombstones that keep an index from falling.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use crate::SessionId;
use crate::limits::MAX_TOMBSTONES;

/// The prefix of the keys that only nodes write.
pub const NODE_KEYS: &str = "shoal/";

/// The value of a key, with Consul's metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    pub value: Vec<u8>,
    pub flags: u64,
    pub create_index: u64,
    pub modify_index: u64,
    /// Counts acquisitions. A plain write resets it, as in Consul.
    pub lock_index: u64,
    pub session: Option<SessionId>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Keys {
    entries: BTreeMap<String, Entry>,
    /// The keys that each session holds.
    held: BTreeMap<SessionId, BTreeSet<String>>,
    /// The index at which each key was deleted.
    tombstones: BTreeMap<String, u64>,
    /// The highest index of a dropped tombstone. Any key may have been deleted then.
    floor: u64,
    bytes: usize,
}

fn below<'a, T>(map: &'a BTreeMap<String, T>, prefix: &str) -> impl Iterator<Item = (&'a String, &'a T)> {
    map.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).take_while(move |(key, _)| key.starts_with(prefix))
}

impl Keys {
    pub(crate) fn get(&self, key: &str) -> Option<&Entry> {
        self.entries.get(key)
    }

    pub(crate) fn list<'a>(&'a self, prefix: &str) -> impl Iterator<Item = (&'a String, &'a Entry)> {
        below(&self.entries, prefix)
    }

    pub(crate) fn count(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn held_by(&self, session: SessionId) -> BTreeSet<String> {
        self.held.get(&session).cloned().unwrap_or_default()
    }

    pub(crate) fn key_index(&self, key: &str) -> u64 {
        let written = self.get(key).map(|entry| entry.modify_index);
        written.or_else(|| self.tombstones.get(key).copied()).unwrap_or(self.floor).max(1)
    }

    pub(crate) fn prefix_index(&self, prefix: &str) -> u64 {
        let written = self.list(prefix).map(|(_, entry)| entry.modify_index);
        let deleted = below(&self.tombstones, prefix).map(|(_, index)| *index);
        written.chain(deleted).fold(self.floor.max(1), u64::max)
    }

    /// Sets or removes an entry, and returns the former one. It leaves the tombstones alone, so a
    /// second call undoes it.
    pub(crate) fn replace(&mut self, key: &str, entry: Option<Entry>) -> Option<Entry> {
        let former = self.entries.remove(key);
        if let Some(former) = &former {
            self.bytes = self.bytes.saturating_sub(key.len() + former.value.len());
            if let Some(session) = former.session
                && let Some(keys) = self.held.get_mut(&session)
            {
                keys.remove(key);
                if keys.is_empty() {
                    self.held.remove(&session);
                }
            }
        }
        if let Some(entry) = entry {
            self.bytes += key.len() + entry.value.len();
            if let Some(session) = entry.session {
                self.held.entry(session).or_default().insert(key.to_owned());
            }
            self.entries.insert(key.to_owned(), entry);
        }
        former
    }

    /// Updates the tombstone of a key whose change at `index` is final.
    pub(crate) fn commit(&mut self, key: String, index: u64) {
        if self.entries.contains_key(&key) {
            self.tombstones.remove(&key);
            return;
        }
        self.tombstones.insert(key, index);
        if self.tombstones.len() > MAX_TOMBSTONES {
            let mut indexes: Vec<u64> = self.tombstones.values().copied().collect();
            let floor = *indexes.select_nth_unstable(MAX_TOMBSTONES / 2).1;
            self.tombstones.retain(|_, deleted| *deleted > floor);
            self.floor = self.floor.max(floor);
        }
    }
}
