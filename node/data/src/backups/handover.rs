//! Copies the snapshots of a store that is drained, excluded or about to leave to the other stores.
//!
//! The store keeps its snapshots, but no retention follows there. It therefore copies each of them
//! once, or it would bring back those that the other stores have removed since.

use super::choice::{self, COPIES, Candidate};
use super::{Backups, Destination, OnEvent, failed, quiet};
use backup::{Action, Error, ErrorKind, Event, Filter, SnapshotInfo};
use base::controller::{Controller, Next, Turn};
use futures::future::BoxFuture;
use host::error::{Cause, brief};
use members::BackupStores;
use scheduler::condition::report::Symptom;
use serde::{Deserialize, Serialize};
use service::{BackupTarget, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The least pause between two looks at the choice of stores.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// The pause after a failure, and the longest pause without a change of the scheduler's state.
const AGAIN_AFTER: Duration = Duration::from_secs(60);
/// A store can have any size, so only the time without a copied byte is limited. It covers the
/// waits for the locks of several repositories, and the check of the copied trees.
const PROGRESS_WITHIN: Duration = Duration::from_secs(3 * 3_600);
/// The file with the [`Record`], in the data directory.
const RECORD: &str = "backup-handover.json";
const VERSION: u32 = 1;

/// The snapshots of this node's store that it has copied.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Record {
    version: u32,
    /// The stores that got each snapshot, by its id.
    copied: BTreeMap<String, Vec<NodeId>>,
}

impl Record {
    /// Returns the ids of the snapshots that none of the `holders` has got, by their hosts. Keeps
    /// only the entries of the other `snapshots`.
    fn pending(&mut self, snapshots: Vec<SnapshotInfo>, holders: &[NodeId]) -> BTreeMap<String, BTreeSet<String>> {
        let mut before = std::mem::take(&mut self.copied);
        let mut pending: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for SnapshotInfo { id, host, .. } in snapshots {
            if let Some(stores) = before.remove(&id).filter(|stores| stores.iter().any(|it| holders.contains(it))) {
                self.copied.insert(id, stores);
            } else {
                pending.entry(host).or_default().insert(id);
            }
        }
        pending
    }
}

/// Copies this node's store whenever the node takes no backups, and the other stores have changed.
pub(super) async fn run(mut controller: Controller, backups: Backups) {
    // The stores at the time of the last complete copy.
    let mut copied_to: Vec<NodeId> = Vec::new();
    controller.pass_within(PROGRESS_WITHIN);
    controller.on(backups.handle.version.subscribe()).paced(CHECK_EVERY, 1);
    loop {
        let turn = controller.next().await;
        let pass = async {
            let nodes = backups.candidates().await?;
            let is_member = nodes.iter().any(|node| node.id == backups.me);
            let stores = choice::stores(nodes);
            if !is_member || stores.contains(&backups.me) {
                copied_to.clear();
            } else if stores != copied_to {
                if let Err(error) = backups.copy_store(false, &progress_receiver(turn.clone())).await {
                    turn.report(vec![Symptom::StoreNotCopied { error: brief(&error.to_string()) }]);
                    return Ok(Next::After(AGAIN_AFTER));
                }
                copied_to = stores;
            }
            turn.report(Vec::new());
            Ok(Next::Within(AGAIN_AFTER))
        };
        controller.done(pass.await);
    }
}

/// Returns a receiver that logs the warnings, and tells `turn` whenever bytes have been copied.
fn progress_receiver(turn: Turn) -> OnEvent {
    // A stalled copy keeps sending its last count.
    let last = AtomicU64::new(0);
    Arc::new(move |repository, event| match event {
        Event::Progress { bytes, .. } if last.swap(bytes, Ordering::Relaxed) != bytes => turn.note_progress(),
        event => quiet()(repository, event),
    })
}

impl BackupStores for Backups {
    fn may_exist(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move { !self.known_keys().await.is_ok_and(|keys| keys.is_empty()) })
    }

    fn has_store<'a>(&'a self, id: &'a NodeId) -> BoxFuture<'a, Result<bool, Cause>> {
        Box::pin(async move { Ok(self.may_exist().await && self.status(id).await?.has_repository) })
    }

    fn has_other_store(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let nodes = self.candidates().await.unwrap_or_default();
            choice::choose(nodes, &self.me).0.iter().any(|store| store.obstacle().is_none())
        })
    }

    fn has_unseen_key(&self) -> BoxFuture<'_, bool> {
        Box::pin(Self::has_unseen_key(self))
    }

    fn hand_over(&self) -> BoxFuture<'_, Result<bool, Cause>> {
        Box::pin(async move {
            match self.copy_store(true, &quiet()).await {
                Ok(()) => Ok(true),
                Err(error) if error.kind == ErrorKind::WrongKey => Ok(false),
                Err(error) => Err(Cause::from(error)),
            }
        })
    }
}

impl Backups {
    /// Copies the snapshots of this node's store to the stores that get the new backups of their
    /// hosts. If this node `is_leaving`, the store of the host itself is better than none.
    async fn copy_store(&self, is_leaving: bool, on_event: &OnEvent) -> Result<(), Error> {
        let mesh = self.destination(&BackupTarget::Mesh, None).await?;
        let nodes = self.candidates().await?;
        let Some(me) = nodes.iter().find(|node| node.id == self.me) else { return Ok(()) };
        let (own, true) = self.store_of(me, &mesh).await? else { return Ok(()) };
        let snapshots = self.list(own, Filter::default(), &quiet()).await.1?;
        // After a leave, no later attempt can make up for a store that is down or has vanished.
        let holders: Vec<NodeId> = match is_leaving {
            true => {
                let answered = self.repositories(&mesh).await?.repositories;
                // A drained store may be leaving too, and may rely on this one in turn.
                let active = choice::stores(nodes.clone());
                answered.into_iter().filter_map(|it| it.store).filter(|node| active.contains(node)).collect()
            }
            false => nodes.iter().map(|node| node.id.clone()).collect(),
        };
        let mut record = self.load_record().await?;
        for (host, ids) in record.pending(snapshots, &holders) {
            let home = nodes.iter().find(|node| node.name == host).map_or(&self.me, |node| &node.id);
            let mut stores = choice::choose(nodes.clone(), home).0;
            stores.retain(|store| store.id != self.me);
            let last_resort = choice::choose(nodes.clone(), &self.me).0.into_iter().find(|store| store.id == *home);
            let mut copies = Vec::new();
            let mut cause = None;
            for store in stores.into_iter().chain(last_resort.filter(|_| is_leaving)) {
                if copies.len() == COPIES || (!copies.is_empty() && store.id == *home) {
                    break;
                }
                match self.copy_snapshots(&ids, &store, &mesh, on_event).await {
                    Ok(()) => copies.push(store.id),
                    Err(error) => cause = Some(error),
                }
            }
            if let Some(cause) = cause.filter(|_| copies.is_empty()) {
                return Err(failed(format!("copy the backups of {host} from the store of {}", self.name), cause));
            }
            record.copied.extend(ids.into_iter().map(|id| (id, copies.clone())));
            if let Err(error) = self.save_record(&record).await {
                tracing::warn!("{error}; the snapshots may be copied again");
            }
        }
        Ok(())
    }

    /// An unreadable record counts as empty, which loses no snapshot.
    async fn load_record(&self) -> Result<Record, Error> {
        let path = self.roots()?.data.join(RECORD);
        let found = host::spawn_blocking(move || std::fs::read(path)).await.ok().and_then(Result::ok);
        let record = found.and_then(|bytes| serde_json::from_slice::<Record>(&bytes).ok());
        Ok(record
            .filter(|it| it.version == VERSION)
            .unwrap_or_else(|| Record { version: VERSION, ..Record::default() }))
    }

    async fn save_record(&self, record: &Record) -> Result<(), Error> {
        let path = self.roots()?.data.join(RECORD);
        let bytes = serde_json::to_vec(record).expect("the value serializes to JSON");
        let written = host::spawn_blocking(move || kernel::file::replace(&path, &bytes)).await;
        written.map_err(std::io::Error::other).flatten().map_err(|error| failed(format!("write {RECORD}"), error))
    }

    async fn copy_snapshots(
        &self,
        ids: &BTreeSet<String>,
        to: &Candidate,
        mesh: &Destination,
        on_event: &OnEvent,
    ) -> Result<(), Error> {
        if let Some(obstacle) = to.obstacle() {
            return Err(failed(format!("use the store of {}", to.name), obstacle));
        }
        let (repository, _) = self.store_of(to, mesh).await?;
        let keys = self.known_keys().await?.into_iter().chain(self.host_key()).collect();
        let action = Action::Copy { from: self.folder()?, keys, ids: ids.clone() };
        self.run(&repository, action, on_event).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_copied_again_only_if_all_stores_that_got_it_are_gone() {
        let snapshot = |id: &str| SnapshotInfo { id: id.to_owned(), host: "n1".to_owned(), ..SnapshotInfo::default() };
        let pending = |holders: &[NodeId]| {
            let copied = [("old".to_owned(), vec!["n3".into(), "n4".into()])].into();
            let mut record = Record { version: VERSION, copied };
            Vec::from_iter(record.pending(vec![snapshot("old"), snapshot("new")], holders).remove("n1").unwrap())
        };
        assert_eq!(pending(&["n4".into(), "n5".into()]), ["new"]);
        assert_eq!(pending(&["n5".into()]), ["new", "old"]);
    }
}
