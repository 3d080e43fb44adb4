//! Applies the scheduler's writes to the replicated tables.

use crate::Startup;
use base::controller::{Controller, Next};
use base::tables::shared::{ASSIGNMENTS, INSTANCES, REBALANCE, ROLLOUTS, SERVICES, VOTERS};
use base::tables::{self, Condition, Record, owned_id};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::supervisor::Spawner;
use p2p::table::{Body, Key, Row, Version};
use scheduler::conflict::Settlement;
use service::{InstanceRow, NodeId, RolloutRow, ServiceRow};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue of writes.
const WRITES_MAX: usize = 1_024;
/// Delay before retrying a write that failed with a disk error.
const WRITE_AGAIN: Duration = Duration::from_secs(2);

/// Stores the scheduler's resolution of two concurrent updates to a service. `stands` is the
/// version of the service on which the resolution is based. Nothing is written if the service has
/// changed since.
pub async fn settle(mesh: &Mesh, stands: &ServiceRow, settlement: Settlement) {
    let key = SERVICES.key(&stands.spec.name);
    let known = stands.clone();
    let unchanged = SERVICES.when(&stands.spec.name, move |row| row == Some(known));
    // Ignore errors. Either another node has already resolved the conflict, or the scheduler will
    // try again.
    let _ = mesh.settle(key, SERVICES.body(&settlement.row), settlement.lost, move |get| unchanged.holds_in(get)).await;
}

/// A queue that applies the scheduler's writes to the replicated tables in order, without waiting
/// for each write to reach other nodes.
#[derive(Debug, Clone)]
pub struct Writer {
    writes: mpsc::Sender<Write>,
}

/// An entry in the write queue.
#[derive(Debug)]
enum Write {
    Put(Key, Body),
    /// A marker that writes nothing. Its sender is signalled once all earlier writes in the queue
    /// have reached this node's copy of the table.
    Mark(oneshot::Sender<()>),
    Delete(Key),
    /// A change to a service made by the scheduler. It is written only if the stored service still
    /// has the preceding generation, so it never overwrites an operator's concurrent update.
    Service(tables::Write),
    /// The name for [`drop_rollout`].
    DropRollout(String),
}

/// Returns the condition that the service `name` has this `id`, and is at `generation - 1`.
fn precedes(name: &str, id: String, generation: u64) -> Condition {
    SERVICES.when(name, move |known| known.is_some_and(|known| known.id == id && known.generation + 1 == generation))
}

/// Deletes the rollout of the removed service `name`, if this node wrote it last. The collector
/// deletes it a day later if this fails.
async fn drop_rollout(mesh: &Mesh, name: &str) -> Result<(), Error> {
    // The service may come back from a peer's table or from a conflict. A job would then run again.
    let service = SERVICES.key(name);
    if !mesh.was_deleted(service.clone()).await? || mesh.conflicts().await?.iter().any(|it| it.key == service) {
        return Ok(());
    }
    let me = mesh.id();
    let is_own = move |row: Row| matches!(row.version, Version::Shared { writer, .. } if writer == me);
    let is_own = ROLLOUTS.when_row(name, move |row| row.is_some_and(is_own));
    ROLLOUTS.delete(name).only_if(is_own).only_if(SERVICES.absent(name)).apply(mesh).await.map(drop)
}

/// Tracks writes that failed with a disk error. The scheduler assumes that they succeeded, so they
/// must be retried.
#[derive(Debug, Default)]
struct Refused {
    /// For each key, the sequence number of the most recent write that has not finished yet.
    latest: BTreeMap<Key, u64>,
    waiting: BTreeMap<Key, Write>,
    serial: u64,
}

impl Refused {
    /// Registers a new write, which supersedes any pending retry of its key. Returns its serial
    /// number.
    fn begins(&mut self, key: &Key) -> u64 {
        self.serial += 1;
        self.waiting.remove(key);
        self.latest.insert(key.clone(), self.serial);
        self.serial
    }

    /// Records that a write has finished. If it failed, `again` holds the write to retry. The retry
    /// is dropped if a newer write to the same key has started.
    fn ended(&mut self, key: Key, serial: u64, again: Option<Write>) {
        if self.latest.get(&key) != Some(&serial) {
            return;
        }
        self.latest.remove(&key);
        if let Some(write) = again {
            self.waiting.insert(key, write);
        }
    }
}

/// Submits one table write before returning, so that writes stay in order. A background task then
/// waits for the result.
async fn do_write(
    mesh: &Mesh,
    spawner: &Spawner,
    refused: &mut Refused,
    ends: &mpsc::Sender<(Key, u64, Option<Write>)>,
    write: Write,
) {
    let mesh = mesh.clone();
    let ends = ends.clone();
    let keep = match &write {
        Write::Put(key, body) => Some((key.clone(), Write::Put(key.clone(), body.clone()))),
        Write::Delete(key) => Some((key.clone(), Write::Delete(key.clone()))),
        Write::Mark(_) | Write::Service(..) | Write::DropRollout(_) => None,
    };
    let keep = keep.map(|(key, again)| (refused.begins(&key), key, again));
    let (key, body) = match write {
        Write::Put(key, body) => (key, Some(body)),
        Write::Delete(key) => (key, None),
        Write::Mark(done) => {
            let _ = done.send(());
            return;
        }
        Write::Service(write) => {
            // Ignore the result. If an operator changed the service first, this write is skipped
            // and the scheduler receives the operator's version from the table.
            spawner.spawn("service write", async move { drop(write.apply(&mesh).await) });
            return;
        }
        Write::DropRollout(name) => {
            spawner.spawn("rollout deletion", async move { drop(drop_rollout(&mesh, &name).await) });
            return;
        }
    };
    let Ok(outcome) = mesh.begin(key, body).await else { return };
    spawner.spawn("row write", async move {
        let done = outcome.await;
        if let Some((serial, key, again)) = keep {
            let again = matches!(done, Err(Error::Disk { .. })).then_some(again);
            let _ = ends.send((key, serial, again)).await;
        }
    });
}

/// Each pass handles one write or one result. A pass without either repeats the refused writes.
async fn run(mut controller: Controller, mesh: Mesh, spawner: Spawner, mut queue: mpsc::Receiver<Write>) {
    let (ends, mut ended) = mpsc::channel::<(Key, u64, Option<Write>)>(WRITES_MAX);
    let mut refused = Refused::default();
    loop {
        let mut queued = None;
        let mut result = None;
        let event = async {
            tokio::select! {
                Some(write) = queue.recv() => queued = Some(write),
                end = ended.recv() => result = end,
            }
        };
        controller.next_or(event).await;
        if let Some(write) = queued {
            do_write(&mesh, &spawner, &mut refused, &ends, write).await;
        } else if let Some((key, serial, again)) = result {
            refused.ended(key, serial, again);
        } else {
            for (_, write) in std::mem::take(&mut refused.waiting) {
                do_write(&mesh, &spawner, &mut refused, &ends, write).await;
            }
        }
        controller.done(Ok(if refused.waiting.is_empty() { Next::OnWake } else { Next::Within(WRITE_AGAIN) }));
    }
}

impl Writer {
    pub(crate) fn start(node: &mut Startup) -> Self {
        let (writes, queue) = mpsc::channel::<Write>(WRITES_MAX);
        let mesh = node.mesh.clone();
        let spawner = node.tasks.spawner();
        node.controllers.spawn(&mut node.tasks, "row writer", |controller| run(controller, mesh, spawner, queue));
        Self { writes }
    }

    async fn put<T: Send + 'static>(&self, record: &Record<T>, id: &str, row: &T) {
        let _ = self.writes.send(Write::Put(record.key(id), record.body(row))).await;
    }

    /// Waits until all queued writes are in the local table.
    pub async fn settled(&self) {
        let (done, mark) = oneshot::channel();
        let _ = self.writes.send(Write::Mark(done)).await;
        let _ = mark.await;
    }

    /// Queues the row of an instance.
    pub async fn put_instance(&self, row: &InstanceRow) {
        self.put(&INSTANCES, &owned_id(&row.node, &row.id), row).await;
    }

    /// Queues the deletion of the row of one of this node's instances.
    pub async fn drop_instance(&self, me: &NodeId, id: &str) {
        let _ = self.writes.send(Write::Delete(INSTANCES.key(&owned_id(me, id)))).await;
    }

    /// Queues the state of a service's rollout.
    pub async fn put_rollout(&self, name: &str, row: &RolloutRow) {
        self.put(&ROLLOUTS, name, row).await;
    }

    /// Queues the deletion of the rollout of a removed service, if this node wrote it last.
    pub async fn drop_rollout(&self, name: String) {
        let _ = self.writes.send(Write::DropRollout(name)).await;
    }

    /// Queues the state of rebalancing.
    pub async fn put_rebalance(&self, row: &service::RebalanceRow) {
        self.put(&REBALANCE, service::RebalanceRow::KEY, row).await;
    }

    /// Queues the list of voters.
    pub async fn put_voters(&self, row: &service::VotersRow) {
        self.put(&VOTERS, service::VotersRow::KEY, row).await;
    }

    /// Queues the assignment of a worker, or its deletion.
    pub async fn put_worker_row(&self, id: &str, row: Option<&service::WorkerRow>) {
        match row {
            Some(row) => self.put(&ASSIGNMENTS, id, row).await,
            None => drop(self.writes.send(Write::Delete(ASSIGNMENTS.key(id))).await),
        }
    }

    /// Queues the next generation of a service. A concurrent update by an operator wins.
    pub async fn put_service(&self, row: &ServiceRow) {
        let name = &row.spec.name;
        let write = SERVICES.put(name, row).only_if(precedes(name, row.id.clone(), row.generation)).yielding();
        let _ = self.writes.send(Write::Service(write)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p::table::{Row, Table};

    #[test]
    fn automatic_rollback_overwrites_only_the_preceding_generation() {
        let service = |generation: u64| {
            let spec = service::ServiceSpec::new("web", "a");
            let body = serde_json::json!({
                "v": 1, "id": "sid", "generation": generation, "spec": spec, "created_ms": 0, "updated_ms": 0
            });
            let writer = p2p::NodeId(1);
            let version = p2p::table::Version::Shared {
                generation: 1,
                time_ms: 1,
                writer,
                id: 1,
                ancestors: vec![],
                writers: vec![],
            };
            Some(Row {
                key: Key::global(Table::SERVICE, "web"),
                version,
                deleted: false,
                body: Body::json(&body).unwrap(),
            })
        };
        let precedes = |row: Option<Row>, id: &str, generation| {
            precedes("web", id.to_owned(), generation).holds_in(&|_| row.clone())
        };
        assert!(precedes(service(4), "sid", 5));
        assert!(!precedes(service(5), "sid", 5), "an operator was faster");
        assert!(!precedes(service(4), "other", 5), "removed and made again");
        assert!(!precedes(None, "sid", 5), "removed");
    }

    #[test]
    fn failed_write_is_retried_unless_superseded() {
        let key = Key::global(Table::ROLLOUT, "web");
        let body = || Body(vec![1]);
        let mut refused = Refused::default();
        let first = refused.begins(&key);
        let second = refused.begins(&key);
        refused.ended(key.clone(), first, Some(Write::Put(key.clone(), body())));
        assert!(refused.waiting.is_empty(), "a newer one is under way");
        refused.ended(key.clone(), second, Some(Write::Put(key.clone(), body())));
        assert_eq!(refused.waiting.len(), 1);
        let third = refused.begins(&key);
        assert!(refused.waiting.is_empty(), "it is older than what is being written");
        refused.ended(key, third, None);
        assert!(refused.waiting.is_empty() && refused.latest.is_empty());
    }
}
