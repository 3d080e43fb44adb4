//! This node's seat: its store, and the start and the end of its voter.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::sync::OwnedMutexGuard;

use super::Node;
use crate::Record;
use crate::identity::{GroupId, Seat};
use crate::machine::Machine;
use crate::message::{Reply, Report};
use crate::store::{Meta, Part, Standing, Store};
use crate::voter::{End, LocalError, Voter};

/// The pause before a store that has failed is opened again.
const REOPEN_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default, Clone)]
pub(crate) enum Local {
    #[default]
    Unopened,
    Absent,
    Open(Store, Standing),
    Closed,
}

/// Exclusive access to the seat.
pub(crate) struct Turn {
    pub(crate) node: Arc<Node>,
    local: OwnedMutexGuard<Local>,
}

impl Turn {
    pub(crate) fn open(&self) -> Option<(Store, Standing)> {
        match &*self.local {
            Local::Open(store, standing) => Some((store.clone(), standing.clone())),
            _ => None,
        }
    }

    /// Changes the part of the seat, and keeps its log.
    pub(crate) async fn set_part(&mut self, part: Part) -> Result<Seat, LocalError> {
        let Some((store, Standing { seat, .. })) = self.open() else {
            return self.reset(Standing { seat: Seat::new(self.node.me), part }, None).await;
        };
        let standing = Standing { seat, part };
        store.set(Meta::Standing, standing.clone()).await?;
        *self.local = Local::Open(store, standing);
        Ok(seat)
    }

    /// Discards the log.
    pub(crate) async fn reset(&mut self, standing: Standing, snapshot: Option<Machine>) -> Result<Seat, LocalError> {
        self.stop_voter().await;
        let seat = standing.seat;
        let former = self.open().map(|(store, _)| store);
        let store = Store::reset(Arc::clone(&self.node.disk), former, standing.clone(), snapshot).await?;
        *self.local = Local::Open(store, standing);
        Ok(seat)
    }

    pub(crate) async fn stop_voter(&self) {
        if let Some(voter) = self.node.voter.send_replace(None) {
            voter.stop().await;
        }
    }

    /// Makes the seat and the voter match the known records.
    pub(crate) async fn reconcile(&mut self) -> Result<(), LocalError> {
        if matches!(*self.local, Local::Unopened) {
            self.load().await?;
        }
        let Some((_, Standing { seat, part })) = self.open() else { return Ok(()) };
        if self.node.is_overtaken(&part) {
            self.stop_voter().await;
            return Ok(());
        }
        // The record of a rival must not retire this seat before its own group is known.
        self.node.peers.learn(self.node.voter().into_iter().flat_map(|voter| voter.report().known));
        let known = self.node.peers.known.borrow().clone();
        if let Part::Founding(record) = part
            && known.get(record.group).is_some()
        {
            self.set_part(Part::Active { record, since: 0 }).await?;
        }
        if let Some((_, Standing { part: Part::Active { record, since }, .. })) = self.open() {
            let latest = known.get(record.group);
            let is_removed = |latest: &Record| latest.version > since && latest.seats().all(|other| other != seat);
            if known.generation() > record.group.generation || latest.is_some_and(is_removed) {
                self.stop_voter().await;
                self.set_part(Part::Retired(latest.cloned().unwrap_or(record))).await?;
                tracing::info!("this node no longer keeps the log of locks");
            }
        }
        if let Some((store, Standing { part: Part::Founding(record) | Part::Active { record, .. }, .. })) = self.open()
            && self.node.voter().is_none()
        {
            let voter = Voter::start(&self.node.peers, &self.node.latest, store, record.group, seat).await?;
            self.node.peers.learn(voter.report().known);
            self.node.voter.send_replace(Some(Arc::new(voter)));
        }
        Ok(())
    }

    /// Returns a seat in the record's group, unless this node belongs to another group.
    async fn join(&mut self, record: Record, since: u64) -> Result<Option<Seat>, LocalError> {
        if self.node.record().is_none_or(|known| known.group != record.group) {
            return Ok(None);
        }
        let seat = match self.open() {
            Some((_, Standing { part: Part::Active { record: own, since: former }, .. }))
                if own.group == record.group =>
            {
                self.set_part(Part::Active { record, since: since.max(former) }).await?
            }
            _ => {
                self.reset(Standing { seat: Seat::new(self.node.me), part: Part::Active { record, since } }, None)
                    .await?
            }
        };
        self.reconcile().await?;
        Ok(Some(seat))
    }

    /// Retires `seat`, which may also have forgotten a vote. The node then joins with a new one.
    async fn retire(&mut self, seat: Seat) -> Result<(), LocalError> {
        if let Some((_, Standing { seat: own, part: Part::Active { record, .. } })) = self.open()
            && own == seat
        {
            self.stop_voter().await;
            self.set_part(Part::Retired(record)).await?;
            tracing::warn!("the log of locks was rolled back, so this node does not vote until it has a new copy");
        }
        Ok(())
    }

    async fn load(&mut self) -> Result<(), LocalError> {
        *self.local = match Store::open(Arc::clone(&self.node.disk)).await? {
            // The store of another node was copied here, or is left from an earlier mesh.
            Some((store, standing)) if standing.seat.node != self.node.me => {
                store.close().await;
                Local::Absent
            }
            Some((store, standing)) => {
                if !matches!(standing.part, Part::Founding(_)) {
                    self.node.peers.learn([standing.record().clone()]);
                }
                Local::Open(store, standing)
            }
            None => Local::Absent,
        };
        Ok(())
    }

    /// Closes the store after an error, because only a fresh start knows what is on the disk.
    async fn fail(&mut self, error: &LocalError) {
        self.stop_voter().await;
        self.node.set_fault(Some(error.to_string()));
        self.close(Local::Unopened).await;
        self.node.local_changed.notify_one();
    }

    async fn close(&mut self, next: Local) {
        if let Local::Open(store, _) = std::mem::replace(&mut *self.local, next) {
            store.close().await;
        }
    }
}

impl Node {
    /// Runs `work` with exclusive access to the seat. It runs to its end even if the caller gives
    /// up, so that memory and disk never differ. Returns `None` if the store fails or is closed.
    pub(crate) async fn with_seat<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&mut Turn) -> BoxFuture<'_, Result<T, LocalError>> + Send + 'static,
    ) -> Option<T> {
        let mut turn = self.turn().await?;
        let task = async move {
            let result = match turn.reconcile().await {
                Ok(()) => work(&mut turn).await,
                Err(error) => Err(error),
            };
            match &result {
                Ok(_) => turn.node.set_fault(None),
                Err(error) => turn.fail(error).await,
            }
            result.ok()
        };
        tokio::spawn(task).await.ok()?
    }

    async fn turn(self: &Arc<Self>) -> Option<Turn> {
        let local = Arc::clone(&self.local).lock_owned().await;
        (!matches!(*local, Local::Closed)).then(|| Turn { node: Arc::clone(self), local })
    }

    pub(crate) async fn reconcile(self: &Arc<Self>) {
        self.with_seat(|_| Box::pin(async { Ok(()) })).await;
    }

    pub(crate) async fn close(self: &Arc<Self>) {
        if let Some(mut turn) = self.turn().await {
            turn.stop_voter().await;
            turn.close(Local::Closed).await;
        }
    }

    /// Follows the known records, and opens a failed store again.
    pub(crate) async fn keep_seat(self: &Arc<Self>) {
        let mut known = self.peers.known.subscribe();
        loop {
            self.reconcile().await;
            tokio::select! {
                _ = known.changed() => {}
                () = self.local_changed.notified() => tokio::time::sleep(REOPEN_AFTER).await,
            }
        }
    }

    /// Runs the timers of the current voter.
    pub(crate) async fn drive_voter(self: &Arc<Self>) {
        let mut voters = self.voter.subscribe();
        loop {
            let Some(voter) = voters.borrow_and_update().clone() else {
                let _ = voters.changed().await;
                continue;
            };
            let end = tokio::select! {
                biased;
                _ = voters.changed() => continue,
                end = voter.run() => end,
            };
            let Some(mut turn) = self.turn().await else { continue };
            if self.voter().is_some_and(|current| Arc::ptr_eq(&current, &voter)) {
                // This handle to the voter would keep the store open.
                drop(voter);
                match end {
                    End::Failed(error) => turn.fail(&error).await,
                    End::LostMajority => {
                        turn.stop_voter().await;
                        drop(turn);
                        self.reconcile().await;
                    }
                }
            }
        }
    }

    pub(crate) async fn on_join(self: &Arc<Self>, record: Record, since: u64) -> Option<Reply> {
        self.peers.learn([record.clone()]);
        self.with_seat(move |turn| Box::pin(turn.join(record, since))).await?.map(Reply::Seat)
    }

    pub(crate) async fn on_retire(self: &Arc<Self>, seat: Seat) -> Option<Reply> {
        self.with_seat(move |turn| Box::pin(turn.retire(seat))).await.map(|()| Reply::NoSeat)
    }

    /// Answers a message for a seat that does not run here.
    pub(crate) async fn on_stray_message(&self, group: GroupId, to: Seat) -> Option<Reply> {
        let is_gone = match &*self.local.lock().await {
            Local::Absent => true,
            Local::Open(_, standing) => standing.seat != to || matches!(standing.part, Part::Retired(_)),
            Local::Unopened | Local::Closed => false,
        };
        let is_current = self.record().is_none_or(|record| record.group == group);
        (is_gone && is_current).then_some(Reply::NoSeat)
    }

    pub(crate) async fn report(&self) -> Option<Report> {
        let local = self.local.lock().await.clone();
        let mut report = self.voter().map(|voter| voter.report()).unwrap_or_default();
        if let Local::Open(store, standing) = local
            && !self.is_overtaken(&standing.part)
        {
            report.log = store.end().await.ok()?.map(|end| (standing.record().group, end));
        }
        self.peers.learn(std::mem::take(&mut report.known));
        report.known = self.peers.known.borrow().all();
        Some(report)
    }
}
