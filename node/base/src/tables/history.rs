//! Assigns sequence numbers to the changes of a replicated table, so that a watching API client can
//! resume with `Last-Event-ID` after losing its connection.
//!
//! Only the keys of recent changes are kept. When a client resumes, the current value of each
//! changed key is read from the table.

use p2p::Mesh;
use p2p::mesh::{Change, Error};
use p2p::supervisor::Spawner;
use p2p::table::{Key, Table};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use tokio::sync::{broadcast, mpsc};

/// Number of recent changes whose keys are kept per watched table (at most 2 MB).
const KEPT_MAX: usize = 4_096;
/// Maximum number of table changes that are buffered for a slow watching client. If it falls
/// further behind, it is sent the whole table again.
const BEHIND_MAX: usize = 1_024;

/// The histories of a node, each created when its table is first watched.
#[derive(Debug, Default)]
pub struct Histories(Mutex<BTreeMap<Table, Arc<History>>>);

impl Histories {
    /// Returns the numbered stream of changes to `table`, creating it if needed. `boot` identifies
    /// this run of the node process. It becomes part of each event id, so that ids from before a
    /// restart are rejected.
    pub async fn of(&self, mesh: &Mesh, tasks: &Spawner, boot: u64, table: Table) -> Result<Arc<History>, Error> {
        let known = |histories: &BTreeMap<Table, Arc<History>>| histories.get(&table).map(Arc::clone);
        if let Some(history) = known(&self.0.lock().expect("the lock is not poisoned")) {
            return Ok(history);
        }
        let changes = mesh.watch(table).await?;
        let mut histories = self.0.lock().expect("the lock is not poisoned");
        // Check again under the lock, because a concurrent request may have created this table's
        // history in the meantime.
        Ok(known(&histories).unwrap_or_else(|| {
            let history = Arc::new(History::new(boot));
            histories.insert(table, Arc::clone(&history));
            tasks.spawn("table feed", follow(Arc::clone(&history), changes));
            history
        }))
    }
}

/// Forwards every change to `history`. The queue closes only when the mesh stops.
async fn follow(history: Arc<History>, mut changes: mpsc::Receiver<Change>) {
    while let Some(change) = changes.recv().await {
        history.push(change);
    }
    history.state.lock().expect("the lock is not poisoned").sender = None;
}

/// The numbered stream of changes to one table.
#[derive(Debug)]
pub struct History {
    boot: u64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The number of the next change; the first is 1.
    next: u64,
    /// The keys of the last changes, the newest last.
    keys: VecDeque<Key>,
    /// Broadcasts each numbered change to the watching clients. `None` once this node's mesh task
    /// has stopped.
    sender: Option<broadcast::Sender<(u64, Change)>>,
}

/// A new subscription to a history.
#[derive(Debug)]
pub struct Joined {
    /// Receives all future changes.
    pub changes: broadcast::Receiver<(u64, Change)>,
    /// The event id of the latest change before the subscription.
    pub id: String,
    /// The keys changed since the watcher's last event id, or `None` if it must read the whole
    /// table.
    pub since: Option<BTreeSet<Key>>,
}

impl History {
    fn new(boot: u64) -> Self {
        let state = State { next: 1, keys: VecDeque::new(), sender: Some(broadcast::Sender::new(BEHIND_MAX)) };
        Self { boot, state: Mutex::new(state) }
    }

    /// Formats the event id of a change.
    pub fn id(&self, serial: u64) -> String {
        format!("{}-{serial}", self.boot)
    }

    fn push(&self, change: Change) {
        let mut state = self.state.lock().expect("the lock is not poisoned");
        match &change {
            Change::Row(row) => state.keys.push_back(row.key.clone()),
            Change::Gone(key) => state.keys.push_back(key.clone()),
            // Some table changes were lost before they arrived here. Clear the list of recent
            // changes, so that a reconnecting client reads the whole table instead of resuming with
            // a gap.
            Change::Lagged => state.keys.clear(),
        }
        if state.keys.len() > KEPT_MAX {
            state.keys.pop_front();
        }
        let serial = state.next;
        state.next += 1;
        if let Some(sender) = &state.sender {
            // Broadcast the change to the watching clients. Ignore the error, which only means that
            // there are none.
            let _ = sender.send((serial, change));
        }
    }

    /// Subscribes to the changes, resuming after `last_id` if that change is still in the history.
    /// Returns `None` if the mesh has stopped.
    pub fn join(&self, last_id: Option<&str>) -> Option<Joined> {
        let state = self.state.lock().expect("the lock is not poisoned");
        let changes = state.sender.as_ref()?.subscribe();
        let oldest = state.next - state.keys.len() as u64;
        let seen = last_id.and_then(|id| id.split_once('-')).filter(|(boot, _)| boot.parse() == Ok(self.boot));
        let seen = seen.and_then(|(_, serial)| serial.parse::<u64>().ok());
        let seen = seen.filter(|serial| *serial < state.next && *serial + 1 >= oldest);
        let since = seen.map(|serial| {
            let missed = usize::try_from(state.next - 1 - serial).unwrap_or(usize::MAX);
            state.keys.iter().rev().take(missed).cloned().collect()
        });
        Some(Joined { changes, id: self.id(state.next - 1), since })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resuming_returns_changed_keys_or_requires_a_full_read() {
        let history = History::new(7);
        let key = |name: &str| Key::global(Table::KV, name);
        let since = |last: &str| history.join(Some(last)).unwrap().since;
        let begin = history.join(None).unwrap();
        assert_eq!((begin.id.as_str(), begin.since), ("7-0", None));
        for name in ["a", "b", "a", "c"] {
            history.push(Change::Gone(key(name)));
        }
        assert_eq!(since("7-0"), Some([key("a"), key("b"), key("c")].into()));
        assert_eq!(since("7-2"), Some([key("a"), key("c")].into()));
        assert_eq!(since("7-4"), Some(BTreeSet::new()));
        for unknown in ["7-5", "6-2", "nonsense", "7-18446744073709551615"] {
            assert_eq!(since(unknown), None, "{unknown}");
        }
        history.push(Change::Lagged);
        assert_eq!(since("7-4"), None, "something was missed");
        assert_eq!(since("7-5"), Some(BTreeSet::new()));
        for n in 0..=KEPT_MAX {
            history.push(Change::Gone(key(&n.to_string())));
        }
        assert_eq!(since("7-5"), None, "too long ago");
        assert_eq!(since("7-6").map(|keys| keys.len()), Some(KEPT_MAX));
    }
}
