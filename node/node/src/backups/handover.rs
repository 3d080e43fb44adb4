//! Copies the snapshots of a store that is drained, excluded or about to leave to the other stores.

use super::choice::{self, COPIES, Candidate};
use super::{Backups, Destination, failed, quiet};
use crate::error::brief;
use backup::{Action, Error, Filter};
use kernel::sync::locked;
use service::{BackupTarget, NodeId};
use std::collections::BTreeSet;
use std::time::Duration;

/// The least pause between two looks at the choice of stores.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// The pause after a failure, and the longest pause without a change of the scheduler's state.
const AGAIN_AFTER: Duration = Duration::from_secs(60);

/// Copies this node's store whenever the node takes no backups, and the other stores have changed.
pub(super) async fn follow(backups: Backups) {
    let mut versions = backups.handle.version.subscribe();
    let mut copied_to = Vec::new();
    while let Ok(nodes) = backups.candidates().await {
        let is_member = nodes.iter().any(|node| node.id == backups.me);
        let stores: Vec<NodeId> = choice::choose(nodes, &NodeId::default()).0.into_iter().map(|it| it.id).collect();
        let mut failure = None;
        if !is_member || stores.contains(&backups.me) {
            copied_to.clear();
        } else if stores != copied_to {
            match backups.copy_store(false).await {
                Ok(()) => copied_to = stores,
                Err(error) => failure = Some(brief(&error.to_string())),
            }
        }
        let pause = if failure.is_some() { AGAIN_AFTER } else { CHECK_EVERY };
        *locked(&backups.shared.handover_error) = failure;
        tokio::time::sleep(pause).await;
        let _ = tokio::time::timeout(AGAIN_AFTER.saturating_sub(pause), versions.changed()).await;
    }
}

impl Backups {
    /// Returns true if the node `id` has a store with a repository. If it does not answer, the last
    /// scheduled backups decide.
    pub(crate) async fn may_have_store(&self, id: &NodeId, name: &str) -> bool {
        if self.known_keys().await.is_ok_and(|keys| keys.is_empty()) {
            return false;
        }
        if let Ok(status) = self.status(id).await {
            return status.has_repository;
        }
        let prefix = format!("{name}:");
        let target = BackupTarget::Mesh.to_string();
        let statuses = self.statuses().await;
        statuses.iter().filter(|it| it.target == target).flat_map(|it| &it.copies).any(|copy| copy.starts_with(&prefix))
    }

    /// Returns true if another node can take the snapshots of this node's store now.
    pub(crate) async fn has_other_store(&self) -> bool {
        let nodes = self.candidates().await.unwrap_or_default();
        choice::choose(nodes, &self.me).0.iter().any(|store| store.obstacle().is_none())
    }

    /// Copies the snapshots of this node's store to the stores that get the new backups of their
    /// hosts. If this node `is_leaving`, the store of the host itself is better than none.
    pub(crate) async fn copy_store(&self, is_leaving: bool) -> Result<(), Error> {
        let mesh = self.destination(&BackupTarget::Mesh, None).await?;
        let nodes = self.candidates().await?;
        let Some(me) = nodes.iter().find(|node| node.id == self.me) else { return Ok(()) };
        let (own, true) = self.store_of(me, &mesh).await? else { return Ok(()) };
        let snapshots = self.list(own, Filter::default(), &quiet()).await.1?;
        let hosts: BTreeSet<String> = snapshots.into_iter().map(|snapshot| snapshot.host).collect();
        for host in hosts {
            let home = nodes.iter().find(|node| node.name == host).map_or(&self.me, |node| &node.id);
            let mut stores = choice::choose(nodes.clone(), home).0;
            stores.retain(|store| store.id != self.me);
            let last_resort = choice::choose(nodes.clone(), &self.me).0.into_iter().find(|store| store.id == *home);
            let mut copies = 0;
            let mut cause = None;
            for store in stores.into_iter().chain(last_resort.filter(|_| is_leaving)) {
                if copies == COPIES || (copies > 0 && store.id == *home) {
                    break;
                }
                match self.copy_snapshots(&host, &store, &mesh).await {
                    Ok(()) => copies += 1,
                    Err(error) => cause = Some(error),
                }
            }
            if let Some(cause) = cause.filter(|_| copies == 0) {
                return Err(failed(format!("copy the backups of {host} from the store of {}", self.name), cause));
            }
        }
        Ok(())
    }

    async fn copy_snapshots(&self, host: &str, to: &Candidate, mesh: &Destination) -> Result<(), Error> {
        if let Some(obstacle) = to.obstacle() {
            return Err(failed(format!("use the store of {}", to.name), obstacle));
        }
        let (repository, _) = self.store_of(to, mesh).await?;
        let keys = self.known_keys().await?.into_iter().chain(self.host_key()).collect();
        let filter = Filter { host: Some(host.to_owned()), ..Filter::default() };
        let action = Action::Copy { from: self.folder()?, keys, filter };
        self.run(&repository, action, &quiet()).await.map(drop)
    }
}
