//! Delivers table and liveness changes to watchers over bounded channels. A table watcher that
//! falls behind receives one `Lagged` notification.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::{mpsc, watch};

use crate::id::NodeId;
use crate::membership::Liveness;
use crate::mesh::{Alarm, Change, MemberChange, WATCH_LAG_MAX};
use crate::node::ALARMS_MAX;
use crate::table::{Key, Row, Table};

#[derive(Debug)]
struct Watcher {
    sender: mpsc::Sender<Change>,
    lagged: bool,
}

impl Watcher {
    /// Sends [`Change::Lagged`] if changes were dropped and the queue is no longer full.
    fn send_lag_notice(&mut self) {
        self.lagged = self.lagged && self.sender.try_send(Change::Lagged).is_err();
    }
}

/// Selects the rows whose changes set a signal.
pub(crate) type KeyFilter = Box<dyn Fn(&Key) -> bool + Send + Sync>;

struct Signal {
    sender: watch::Sender<()>,
    is_wanted: KeyFilter,
}

/// The subscribers to table and membership changes. Also holds the alarms about database failures.
#[derive(Default)]
pub(crate) struct Watchers {
    signals: BTreeMap<Table, Vec<Signal>>,
    tables: BTreeMap<Table, Vec<Watcher>>,
    /// `true` if some watcher has missed changes but has not been sent [`Change::Lagged`] yet. A
    /// timer then retries the notification, because there may be no further change to trigger it.
    lag: bool,
    members: Vec<mpsc::Sender<MemberChange>>,
    pub(crate) alarms: VecDeque<Alarm>,
}

impl Watchers {
    pub(crate) fn watch(&mut self, table: Table) -> mpsc::Receiver<Change> {
        let (sender, receiver) = mpsc::channel(WATCH_LAG_MAX);
        let watchers = self.tables.entry(table).or_default();
        // Remove the watchers whose receiver was dropped. They are otherwise removed only when the
        // table changes, so they would accumulate on a table that never does.
        watchers.retain(|watcher| !watcher.sender.is_closed());
        watchers.push(Watcher { sender, lagged: false });
        receiver
    }

    pub(crate) fn signal(&mut self, table: Table, is_wanted: KeyFilter) -> watch::Receiver<()> {
        let (sender, receiver) = watch::channel(());
        let signals = self.signals.entry(table).or_default();
        signals.retain(|signal| !signal.sender.is_closed());
        signals.push(Signal { sender, is_wanted });
        receiver
    }

    pub(crate) fn watch_members(&mut self) -> mpsc::Receiver<MemberChange> {
        let (sender, receiver) = mpsc::channel(WATCH_LAG_MAX);
        self.members.retain(|sender| !sender.is_closed());
        self.members.push(sender);
        receiver
    }

    pub(crate) fn changed(&mut self, row: Row) {
        let table = row.key.table;
        self.notify(table, &Change::Row(row));
    }

    pub(crate) fn gone(&mut self, key: Key) {
        let table = key.table;
        self.notify(table, &Change::Gone(key));
    }

    /// Tells the watchers of revocations that this node will miss all further ones.
    pub(crate) fn expelled(&mut self) {
        self.notify(Table::REVOKED, &Change::Lagged);
    }

    fn notify(&mut self, table: Table, change: &Change) {
        // A reader that a signal wakes must find the change in its queue.
        self.enqueue(table, change);
        for signal in self.signals.get(&table).into_iter().flatten() {
            match change {
                Change::Row(Row { key, .. }) | Change::Gone(key) if !(signal.is_wanted)(key) => {}
                _ => signal.sender.send_replace(()),
            }
        }
    }

    fn enqueue(&mut self, table: Table, change: &Change) {
        let Some(watchers) = self.tables.get_mut(&table) else { return };
        watchers.retain_mut(|watcher| {
            watcher.send_lag_notice();
            if !watcher.lagged {
                watcher.lagged = watcher.sender.try_send(change.clone()).is_err();
            }
            self.lag |= watcher.lagged;
            !watcher.sender.is_closed()
        });
    }

    /// Sends `Lagged` to each watcher that missed changes and has free capacity again.
    pub(crate) fn notify_lagged(&mut self) {
        if !self.lag {
            return;
        }
        self.lag = false;
        for watchers in self.tables.values_mut() {
            watchers.retain_mut(|watcher| {
                watcher.send_lag_notice();
                self.lag |= watcher.lagged;
                !watcher.sender.is_closed()
            });
        }
    }

    pub(crate) fn turned(&mut self, id: NodeId, liveness: Liveness, epoch: u64, at_ms: u64) {
        // Unsubscribe any watcher whose channel is closed or full. A full channel holds thousands
        // of changes, so that watcher has evidently stopped reading.
        self.members.retain(|sender| sender.try_send(MemberChange { id, liveness, epoch, at_ms }).is_ok());
    }

    /// Clears the store alarms after the disk has recovered.
    pub(crate) fn clear_store_alarms(&mut self) {
        self.alarms.retain(|alarm| alarm.kind != "store");
    }

    /// Raises an alarm about a database failure, unless an identical alarm exists.
    pub(crate) fn alarm(&mut self, text: &str) {
        if self.alarms.iter().any(|alarm| alarm.text == text) {
            return;
        }
        tracing::warn!(kind = "store", "{text}");
        if self.alarms.len() >= ALARMS_MAX {
            self.alarms.pop_front();
        }
        let at_ms = super::Clock::new().now().unix_ms;
        self.alarms.push_back(Alarm { at_ms, kind: "store".into(), text: text.to_owned() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_watchers_are_pruned_without_changes() {
        let mut watchers = Watchers::default();
        for _ in 0..100 {
            drop((watchers.watch(Table::KV), watchers.watch_members()));
        }
        assert!(watchers.tables[&Table::KV].len() <= 1 && watchers.members.len() <= 1);
    }

    #[test]
    fn a_lagging_watcher_is_notified_without_further_changes() {
        let mut watchers = Watchers::default();
        let mut watcher = watchers.watch(Table::KV);
        for n in 0..WATCH_LAG_MAX + 5 {
            watchers.gone(Key::global(Table::KV, n.to_string()));
        }
        watchers.notify_lagged();
        for _ in 0..10 {
            assert!(matches!(watcher.try_recv(), Ok(Change::Gone(_))));
        }
        watchers.notify_lagged();
        watchers.notify_lagged();
        let mut rest = Vec::new();
        while let Ok(change) = watcher.try_recv() {
            rest.push(change);
        }
        assert_eq!(rest.iter().filter(|change| matches!(change, Change::Lagged)).count(), 1);
        assert!(matches!(rest.last(), Some(Change::Lagged)));
    }
}
