//! The mesh task's use of the disk. The task never waits for a write.
//!
//! While the disk fails or stalls, the table lives in memory, and peers confirm this node's writes.
//! A failed database is reopened until a write of all rows succeeds.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tracing::info;

use super::{BOOTSTRAP_MAX, Event, Progress, Task};
use crate::disk::store::{Batch, Found, Store, StoreError};
use crate::mesh::{Error, STALL_AFTER, StoreFault, StoreStatus};
use crate::node::Input;
use crate::table::Damage;

/// Interval between attempts to reopen the database after a disk error.
const STORE_AGAIN: Duration = Duration::from_secs(2);
/// Interval at which bootstrap addresses and member downtimes are saved, in case of a crash.
const REMEMBER_EVERY: Duration = Duration::from_secs(3_600);
/// Minimum interval between two saves of `cluster.json` for a new epoch or a first peer.
const REMEMBER_SOON: Duration = Duration::from_secs(1);
/// The disk is checked twice a second. In a gap longer than this, the process was frozen.
const CHECK_GAP_MAX: Duration = Duration::from_secs(2);

/// The progress and the faults of the mesh task's writes.
#[derive(Debug, Default)]
pub(crate) struct Storage {
    pub(super) fault: Option<StoreFault>,
    /// The damage that this process found when it started.
    pub(super) found_damage: Option<Damage>,
    /// The damage that the database records.
    stored_damage: Option<Damage>,
    /// The number of the newest queued batch.
    queued: u64,
    /// The batch whose arrival on disk ends the fault.
    recovery_batch: Option<u64>,
    /// The time since which batches have waited without progress.
    waiting_since: Option<Instant>,
    /// The time of the last check for a stalled disk.
    checked_at: Option<Instant>,
    reopen_at: Option<Instant>,
    /// The callers that wait for all writes up to an id. A write ends within seconds.
    flushes: VecDeque<(u64, oneshot::Sender<Result<(), Error>>)>,
    /// The latest write of `cluster.json`.
    saving: Option<JoinHandle<()>>,
}

impl Storage {
    pub(super) fn new(damage: Option<Damage>) -> Self {
        Self { found_damage: damage, stored_damage: damage, ..Self::default() }
    }

    /// Returns true if batches have waited too long. The time for which the process was frozen does
    /// not count, because the database thread was frozen too.
    fn check_stall(&mut self, now: Instant) -> bool {
        let gap = now.duration_since(self.checked_at.replace(now).unwrap_or(now));
        let Some(since) = &mut self.waiting_since else { return false };
        *since = now.min(*since + gap.saturating_sub(CHECK_GAP_MAX));
        now.duration_since(*since) >= STALL_AFTER
    }

    async fn saved(&mut self) {
        if let Some(saving) = self.saving.take() {
            let _ = saving.await;
        }
    }
}

impl Task {
    pub(super) fn store_status(&self) -> StoreStatus {
        StoreStatus {
            fault: self.storage.fault.clone(),
            damage: self.storage.found_damage,
            is_incomplete: self.node.damage().is_some(),
            is_behind: self.node.is_behind(),
            remembered: self.node.remembered(),
        }
    }

    /// Detects a stalled disk, and starts the writes that are due.
    pub(super) fn check_storage(&mut self) {
        self.reopen_store();
        if self.storage.check_stall(Instant::now()) && self.storage.fault.is_none() {
            self.storage.recovery_batch = Some(self.storage.queued);
            self.set_fault(StoreFault::Stalled);
        }
        self.store_damage();
        let has_first_peer = self.cluster.bootstrap.is_empty() && self.node.linked().next().is_some();
        let is_urgent = has_first_peer || self.cluster.epoch != self.node.replica().epoch();
        if self.remembered_at.elapsed() >= if is_urgent { REMEMBER_SOON } else { REMEMBER_EVERY } {
            self.remember();
        }
    }

    /// Records the end of a repair, after all the rows that it fetched.
    fn store_damage(&mut self) {
        let damage = self.node.damage();
        let is_due = damage != self.storage.stored_damage && self.backlog.is_none() && self.epoch_awaited.is_none();
        if is_due && self.store.as_ref().is_some_and(|store| store.try_set_damage(damage)) {
            self.storage.stored_damage = damage;
        }
    }

    /// Answers once all writes so far are on a disk.
    pub(super) fn flush(&mut self, done: oneshot::Sender<Result<(), Error>>) {
        let last = self.node.unconfirmed_writes().next_back().unwrap_or(0);
        self.storage.flushes.push_back((last, done));
    }

    pub(super) fn answer_flushes(&mut self) {
        while let Some((last, _)) = self.storage.flushes.front()
            && (self.expelled.is_some() || self.node.unconfirmed_writes().next().is_none_or(|first| first > *last))
            && let Some((_, done)) = self.storage.flushes.pop_front()
        {
            let _ = done.send(Ok(()));
        }
    }

    /// Fails the callers that wait for a write which no disk has confirmed.
    pub(super) fn fail_write(&mut self, write: u64) {
        let fault = self.storage.fault.as_ref().unwrap_or(&StoreFault::Stalled);
        let error = Error::Disk {
            step: "write",
            path: self.folder.table().display().to_string(),
            reason: format!(
                "{fault}, and no peer confirmed the write; it may still take effect, so check before retrying"
            ),
        };
        for (_, done) in self.storage.flushes.drain(..) {
            let _ = done.send(Err(error.clone()));
        }
        if let Some((_, done)) = self.writes.remove(&write) {
            let _ = done.send(Err(error));
        }
    }

    /// Flushes pending rows and closes the store. Closing waits for the disk, so it runs on a
    /// blocking thread.
    pub(crate) async fn close_store(&mut self) {
        if let (Some(store), Some((number, rows))) = (&self.store, self.backlog.take()) {
            let mut rest: Option<Batch> = Some(rows.into_iter().collect());
            while let Some(rows) = rest.take() {
                rest = store.put(number, rows).ok().flatten();
                if rest.is_some() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
        }
        self.store_damage();
        let store = self.store.take();
        let _ = tokio::task::spawn_blocking(move || drop(store)).await;
        self.storage.saved().await;
    }

    /// Flushes the store and saves the bootstrap addresses.
    pub(super) async fn close(&mut self) {
        self.node.save_copies();
        self.act();
        self.close_store().await;
        self.remember();
        self.storage.saved().await;
    }

    /// Starts to save the epoch, member addresses and downtimes to `cluster.json`.
    pub(super) fn remember(&mut self) {
        if self.storage.saving.as_ref().is_some_and(|saving| !saving.is_finished()) {
            return;
        }
        self.remembered_at = Instant::now();
        let mut known: Vec<String> = self.cluster.bootstrap.clone();
        for member in self.node.members().into_iter().filter(|member| !member.is_self) {
            known.extend(member.addresses.into_iter().take(2));
        }
        known.sort_unstable();
        known.dedup();
        known.truncate(BOOTSTRAP_MAX);
        let away = self.absent.away(self.remembered_at);
        let epoch = self.node.replica().epoch();
        if known != self.cluster.bootstrap || away != self.cluster.away || epoch != self.cluster.epoch {
            self.cluster.epoch = epoch;
            (self.cluster.bootstrap, self.cluster.away) = (known, away);
            let folder = self.folder.clone();
            let cluster = self.cluster.clone();
            // Ignore a write error, because the next start can also find member addresses in the
            // stored `node` table.
            self.storage.saving = Some(tokio::task::spawn_blocking(move || drop(folder.keep_cluster(&cluster))));
        }
    }

    /// Queues rows for the database thread to write. If its queue is full, keeps them in `backlog`
    /// for later.
    pub(super) fn keep(&mut self, number: u64, rows: Batch) {
        let Some(store) = &self.store else { return };
        self.storage.queued = number;
        self.storage.waiting_since.get_or_insert_with(Instant::now);
        if let Some((upto, backlog)) = &mut self.backlog {
            *upto = number;
            backlog.extend(rows);
            return;
        }
        match store.put(number, rows) {
            Ok(None) => {}
            Ok(Some(rows)) => self.backlog = Some((number, rows.into_iter().collect())),
            // Raise no alarm here, because the store thread reported its error before it stopped.
            Err(StoreError::Stopped) => {}
            Err(error) => self.watchers.alarm(&error.to_string()),
        }
    }

    /// Handles a progress or failure report from the store.
    pub(crate) fn stored(&mut self, progress: &Progress) {
        let now = self.clock.now();
        if let Some(why) = &progress.failed
            && self.store.is_some()
        {
            self.store_failed(why.clone());
        }
        if self.epoch_awaited.is_some_and(|(_, epoch)| progress.epoch >= epoch) {
            self.epoch_awaited = None;
        }
        if let Some((number, rows)) = self.backlog.take() {
            self.keep(number, rows.into_iter().collect());
        }
        if let Some((false, epoch)) = self.epoch_awaited {
            self.keep_epoch(epoch);
        }
        let is_waiting = progress.durable < self.storage.queued || self.epoch_awaited.is_some();
        self.storage.waiting_since = is_waiting.then(Instant::now);
        self.node.handle(now, Input::Durable(progress.durable));
        if self.storage.recovery_batch.take_if(|batch| *batch <= progress.durable).is_some() {
            info!("the table on disk is up to date again");
            self.storage.fault = None;
            self.watchers.clear_store_alarms();
            self.node.handle(now, Input::Writable(true));
        }
    }

    pub(super) fn keep_epoch(&mut self, epoch: u64) {
        let handed = self.store.as_ref().and_then(|store| store.try_keep_epoch(epoch).ok());
        // Hold back outgoing messages until the new epoch is on disk, unless that may never happen.
        self.epoch_awaited = handed.filter(|_| self.storage.fault.is_none()).map(|handed| (handed, epoch));
        self.storage.waiting_since.get_or_insert_with(Instant::now);
    }

    fn set_fault(&mut self, fault: StoreFault) {
        self.watchers.alarm(&format!("{fault}; until the disk takes writes, only peers store this node's writes"));
        self.storage.fault = Some(fault);
        self.epoch_awaited = None;
        self.node.handle(self.clock.now(), Input::Writable(false));
    }

    fn store_failed(&mut self, cause: String) {
        self.set_fault(StoreFault::Failed(cause));
        self.storage.recovery_batch = None;
        self.storage.reopen_at = Some(Instant::now() + STORE_AGAIN);
        self.backlog = None;
        let store = self.store.take();
        tokio::task::spawn_blocking(move || drop(store));
    }

    fn reopen_store(&mut self) {
        if self.storage.reopen_at.take_if(|at| *at <= Instant::now()).is_none() {
            return;
        }
        self.progress.send_modify(|progress| progress.failed = None);
        let path = self.folder.table();
        let events = self.events.clone();
        let progress = self.progress.clone();
        tokio::task::spawn_blocking(move || {
            let opened =
                Store::open(&path, move |it| Progress::record(&progress, it)).map_err(|error| error.to_string());
            // Sending fails only if the mesh task has already exited.
            let _ = events.blocking_send(Event::StoreOpened(opened));
        });
    }

    pub(super) fn store_opened(&mut self, opened: Result<(Store, Found), String>) {
        match opened {
            Ok((store, found)) => {
                self.store = Some(store);
                self.storage.stored_damage = found.damage;
                self.storage.recovery_batch = Some(self.node.store_again(&found.positions));
                self.keep_epoch(self.node.replica().epoch().max(found.epoch));
            }
            Err(cause) => self.store_failed(cause),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a waiting write at each of `seconds`, and returns the first that finds a stall.
    fn stalls_at(mut seconds: impl Iterator<Item = u64>) -> Option<u64> {
        let start = Instant::now();
        let mut storage = Storage { waiting_since: Some(start), checked_at: Some(start), ..Storage::default() };
        seconds.find(|second| storage.check_stall(start + Duration::from_secs(*second)))
    }

    #[test]
    fn a_frozen_process_is_no_stalled_disk() {
        assert_eq!(stalls_at(1..60), Some(6));
        assert_eq!(stalls_at(16..60), Some(20));
        assert_eq!(stalls_at((10..60).step_by(10)), Some(30), "slow checks still find a stall");
    }
}
