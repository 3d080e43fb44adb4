//! Deletes the rows whose owner is gone.
//!
//! An operation may delete such rows at once, but its node can fail halfway, and the other side of
//! a partition can write them again.

use crate::controller::{Controller, Next, RunsOn, Stage};
use crate::tables::{Condition, Owner, Record, Write};
use futures::future::BoxFuture;
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::{Key, Row, Version};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::time::Duration;
use tokio::time::Instant;

/// The pause between two sweeps. A row without an owner only takes space.
const SWEEP_EVERY: Duration = Duration::from_secs(60);

/// A row whose owner is gone.
#[derive(Debug)]
pub struct Orphan {
    row: Row,
    grace: Duration,
    /// Tests the owner once more, in one step with the deletion.
    is_gone: Option<Condition>,
}

/// A [`Record`] of any type.
pub trait AnyRecord: Debug + Sync {
    /// Returns the rows whose owner is gone, unless a damaged row leaves that in doubt.
    fn orphans<'a>(&'a self, mesh: &'a Mesh) -> BoxFuture<'a, Result<Vec<Orphan>, Error>>;
}

impl<T: Debug + Send + 'static> AnyRecord for Record<T> {
    fn orphans<'a>(&'a self, mesh: &'a Mesh) -> BoxFuture<'a, Result<Vec<Orphan>, Error>> {
        Box::pin(async move {
            let mut orphans = Vec::new();
            match self.owner {
                Owner::User | Owner::Node | Owner::Mesh => {}
                Owner::Row { is_gone, grace } => {
                    for row in mesh.rows(self.table).await? {
                        let (Some(id), Some(value)) = (self.id(&row.key), self.parse(&row).ok()) else { continue };
                        let [now, at_deletion] = [is_gone(id, &value), is_gone(id, &value)];
                        if now.holds(mesh).await? {
                            orphans.push(Orphan { row, grace, is_gone: Some(at_deletion) });
                        }
                    }
                }
                Owner::ByPrefix { table, prefix, grace } => {
                    let rows = mesh.rows(self.table).await?;
                    let owners = mesh.rows(table).await?;
                    let Ok(starts) = owners.iter().map(prefix).collect::<Result<Vec<_>, _>>() else {
                        return Ok(orphans);
                    };
                    for row in rows {
                        if self.id(&row.key).is_some_and(|id| !starts.iter().any(|start| id.starts_with(start))) {
                            orphans.push(Orphan { row, grace, is_gone: None });
                        }
                    }
                }
            }
            Ok(orphans)
        })
    }
}

/// Finds and deletes the rows whose [`Owner::Row`] or [`Owner::ByPrefix`] is gone.
#[derive(Debug)]
pub struct Collector {
    mesh: Mesh,
    records: Vec<&'static dyn AnyRecord>,
    /// The rows without an owner, each with the time of the sweep that first found this version.
    orphans: BTreeMap<Key, (Version, Instant)>,
}

impl Collector {
    /// Creates a collector for the rows of `records`.
    #[must_use]
    pub fn new(mesh: Mesh, records: Vec<&'static dyn AnyRecord>) -> Self {
        Self { mesh, records, orphans: BTreeMap::new() }
    }

    /// Deletes the rows that have been unchanged and without an owner since an earlier sweep, and
    /// for their grace period. Does nothing while this node may lack an owner's row.
    pub async fn sweep(&mut self, now: Instant) -> Result<(), Error> {
        let mut before = std::mem::take(&mut self.orphans);
        if !is_informed(&self.mesh).await? {
            return Ok(());
        }
        for record in &self.records {
            for Orphan { row, grace, is_gone } in record.orphans(&self.mesh).await? {
                let since = before.remove(&row.key).filter(|(version, _)| *version == row.version).map(|(_, at)| at);
                if since.is_some_and(|since| now >= since + grace) {
                    delete(&self.mesh, row, is_gone).await?;
                } else {
                    self.orphans.insert(row.key, (row.version, since.unwrap_or(now)));
                }
            }
        }
        Ok(())
    }

    /// Runs the passes, and never returns.
    pub async fn run(mut self, mut controller: Controller) {
        controller.runs_on(RunsOn::FirstMember).needs(Stage::Current);
        loop {
            while controller.next_in_term().await.is_some() {
                let pass = async {
                    self.sweep(Instant::now()).await?;
                    Ok(Next::After(SWEEP_EVERY))
                };
                controller.done(pass.await);
            }
            self.orphans.clear();
        }
    }
}

/// Returns true if this node's table is current, and no unreachable member can have newer rows.
async fn is_informed(mesh: &Mesh) -> Result<bool, Error> {
    use p2p::membership::Liveness::{Alive, Left};
    let table = mesh.store_status().await?;
    let members = mesh.members().await?;
    let reaches_all = members.iter().all(|member| !member.role.is_trusted() || matches!(member.liveness, Alive | Left));
    Ok(reaches_all && !table.is_incomplete && !table.is_behind)
}

async fn delete(mesh: &Mesh, row: Row, is_gone: Option<Condition>) -> Result<(), Error> {
    let unchanged = Condition::version_is(row.key.clone(), Some(row.version));
    let mut deletion = Write::new(row.key, None).only_if(unchanged);
    if let Some(is_gone) = is_gone {
        deletion = deletion.only_if(is_gone);
    }
    match deletion.apply(mesh).await {
        Ok(_) | Err(Error::Changed { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
