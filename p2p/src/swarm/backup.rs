//! Backup and restore. A restore is written in short time slices to keep the mesh task responsive.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use super::Task;
use crate::backup::refused;
use crate::mesh::{Actor, Error};
use crate::table::schema::InBackup;
use crate::table::{Row, Table, codec};

/// Maximum time that the mesh task spends restoring backup rows before it handles other events. It
/// is short enough not to delay heartbeats.
const PIECE: Duration = Duration::from_millis(5);
/// Pause between two time slices of a restore.
const PAUSE: Duration = Duration::from_millis(1);
/// Maximum number of unfinished restores. Further requests are rejected.
const RESTORES_MAX: usize = 4;

/// A restore in progress.
pub(crate) struct Restoring {
    rows: std::vec::IntoIter<Row>,
    written: usize,
    actor: Actor,
    answer: oneshot::Sender<Result<usize, Error>>,
}

/// The queue of unfinished restores and the start of the next time slice.
#[derive(Default)]
pub(crate) struct Restores {
    waiting: VecDeque<Restoring>,
    due: Option<Instant>,
}

impl Restores {
    /// Waits until the next time slice is due. Never completes if no restore is in progress.
    pub(crate) async fn due(&self) {
        match self.due {
            Some(at) => tokio::time::sleep_until(at.into()).await,
            None => std::future::pending().await,
        }
    }
}

impl Task {
    /// Returns the encoded rows that belong in a backup, and a line for each table that has rows
    /// and is left out.
    pub(crate) fn backup(&self) -> (Vec<Vec<u8>>, Vec<String>) {
        let mut saved = Vec::new();
        let mut left_out = BTreeSet::new();
        for packed in self.node.packed_rows() {
            let Some(head) = codec::head(packed).ok().filter(|head| !head.deleted) else { continue };
            // The holder of a backup must not be able to sign sessions.
            let is_key = head.table == Table::ACCOUNT && head.id.starts_with("key/");
            let in_backup = head.table.in_backup();
            if let InBackup::LeftOut(text) = in_backup {
                left_out.insert(text);
            } else if in_backup.is_saved() && !is_key && head.version.owner().is_none() {
                saved.push(packed.to_vec());
            }
        }
        (saved, left_out.into_iter().map(str::to_owned).collect())
    }

    /// Queues the rows of a backup for restoring.
    pub(crate) fn restore(&mut self, mut rows: Vec<Row>, actor: Actor, answer: oneshot::Sender<Result<usize, Error>>) {
        if self.restores.waiting.len() >= RESTORES_MAX {
            drop(answer.send(Err(refused(format!("{RESTORES_MAX} restores are already in progress")))));
            return;
        }
        rows.sort_by_key(|row| row.key.table.in_backup());
        self.restores.waiting.push_back(Restoring { rows: rows.into_iter(), written: 0, actor, answer });
        self.restores.due.get_or_insert_with(Instant::now);
    }

    /// Continues the oldest unfinished backup restore by writing its rows for one time slice.
    pub(crate) fn restore_piece(&mut self) {
        let Some(mut restoring) = self.restores.waiting.pop_front() else {
            self.restores.due = None;
            return;
        };
        let until = Instant::now() + PIECE;
        let done = loop {
            let Some(row) = restoring.rows.next() else { break Some(Ok(())) };
            // Keep a volume's current home, because the data may have moved since the backup.
            if row.key.table == Table::VOLUME_HOME && self.node.get(&row.key).is_some_and(|held| !held.deleted) {
                continue;
            }
            if self.node.get(&row.key).is_some_and(|held| held.body == row.body) {
                continue;
            }
            if let Err(error) = self.write(&row.key, Some(row.body)) {
                break Some(Err(error));
            }
            restoring.written += 1;
            self.act();
            if Instant::now() >= until {
                break None;
            }
        };
        match done {
            None => self.restores.waiting.push_front(restoring),
            Some(done) => {
                let Restoring { written, actor, answer, .. } = restoring;
                self.audit(&actor, &format!("restore {written} rows"));
                drop(answer.send(done.map(|()| written)));
            }
        }
        self.restores.due = (!self.restores.waiting.is_empty()).then(|| Instant::now() + PAUSE);
    }
}
