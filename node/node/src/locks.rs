//! Connects the consensus group to the mesh: its calls, its row, and its file.

use crate::error::brief;
use crate::startup::Startup;
use client::{Problem, ProblemKind};
use consensus::{Host, Lane, Member, NodeId, Record, Trouble};
use futures::future::BoxFuture;
use p2p::Mesh;
use p2p::membership::{Liveness, Role};
use p2p::mesh::{Change, Handler, Refusal};
use p2p::table::{Body, Key, Row, Table};
use scheduler::condition::report::Symptom;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

pub use consensus::{Consistency, Error, Group as Locks};

/// The log's file in the mesh's state directory.
const FILE: &str = "consensus.redb";

/// Starts this node's part in the group. Without a group, it creates no file and sets no timer.
pub(crate) async fn start(node: &mut Startup) -> Result<Locks, p2p::mesh::Error> {
    let mesh = node.mesh.clone();
    let is_worker = mesh.role(mesh.id()).await? < Role::Member;
    let host = Arc::new(MeshHost { mesh: mesh.clone(), is_worker });
    let locks = Locks::new(NodeId(mesh.id().0), host, Arc::new(node.options.mesh.dir.join(FILE)));
    let source = (locks.clone(), node.options.mesh.dir.clone());
    node.symptoms.add_async(&source, |(locks, folder)| async move { symptoms(&locks, &folder).await });
    if is_worker {
        return Ok(locks);
    }
    let changes = mesh.watch(Table::CONSENSUS).await?;
    learn_all(&mesh, &locks).await?;
    locks.load().await;
    for lane in [Lane::Raft, Lane::Client, Lane::Lease, Lane::Follow, Lane::Ping] {
        mesh.serve(protocol(lane), handler(mesh.clone(), locks.clone())).await?;
    }
    node.tasks.spawn("consensus", locks.clone().run());
    node.tasks.spawn("consensus rows", follow_rows(mesh, locks.clone(), changes));
    Ok(locks)
}

/// Deletes the log after this node has left the mesh.
pub(crate) fn forget(folder: &Path) -> std::io::Result<()> {
    kernel::file::remove(&folder.join(FILE))
}

/// Returns the API's form of an error.
pub fn problem(error: Error) -> Problem {
    match error {
        Error::Unavailable { may_have_happened: true, .. } => {
            Problem::new(ProblemKind::Unavailable, "the outcome is unknown", error)
        }
        Error::Unavailable { .. } => Problem::new(ProblemKind::Unavailable, "no majority", error),
        Error::Fenced { .. } => Problem::new(ProblemKind::TooEarly, "a recovery is in progress", error),
        Error::Worker => Problem::forbidden(error),
        Error::Refused(_) => Problem::conflict(error),
    }
}

/// Returns the problems of the group that this node has to report.
async fn symptoms(locks: &Locks, folder: &Path) -> Vec<Symptom> {
    let symptom = |trouble| match trouble {
        Trouble::Split(text) => Symptom::LocksSplit { text: brief(&text) },
        Trouble::NoMajority(text) => Symptom::LocksNoMajority { text: brief(&text) },
        Trouble::Disk(error) => {
            Symptom::LocksDisk { error: brief(&error), file: folder.join(FILE).display().to_string() }
        }
        Trouble::VoterMissing(text) => Symptom::LocksVoterMissing { text: brief(&text) },
        Trouble::StoreFull(text) => Symptom::LocksStoreFull { text },
    };
    locks.troubles().await.into_iter().map(symptom).collect()
}

fn protocol(lane: Lane) -> &'static str {
    match lane {
        Lane::Raft => "/shoal/consensus/2",
        Lane::Client => "/shoal/consensus-client/2",
        Lane::Lease => "/shoal/consensus-lease/2",
        Lane::Follow => "/shoal/consensus-follow/3",
        Lane::Ping => "/shoal/consensus-ping/1",
    }
}

fn handler(mesh: Mesh, locks: Locks) -> Handler {
    Arc::new(move |peer, request| {
        let mesh = mesh.clone();
        let locks = locks.clone();
        Box::pin(async move {
            if mesh.role(peer).await? < Role::Member {
                return Err(Refusal::new("a worker has no access to the group for locks"));
            }
            Ok(locks.answer(NodeId(peer.0), &request).await)
        })
    })
}

async fn follow_rows(mesh: Mesh, locks: Locks, mut changes: mpsc::Receiver<Change>) {
    while let Some(change) = changes.recv().await {
        match change {
            Change::Row(row) => learn(&mesh, &locks, row).await,
            Change::Lagged => drop(learn_all(&mesh, &locks).await),
            Change::Gone(_) => {}
        }
    }
}

async fn learn_all(mesh: &Mesh, locks: &Locks) -> Result<(), p2p::mesh::Error> {
    for row in mesh.rows_with(Table::CONSENSUS, "", true).await? {
        learn(mesh, locks, row).await;
    }
    Ok(())
}

async fn learn(mesh: &Mesh, locks: &Locks, row: Row) {
    match row.body.parse::<Record>() {
        _ if row.deleted => {}
        Ok(record) if record.is_valid() && record.key() == row.key.id => locks.learn(record),
        _ => drop(mesh.quarantine(row.key, "it does not describe a group for locks").await),
    }
}

#[derive(Debug)]
struct MeshHost {
    mesh: Mesh,
    is_worker: bool,
}

impl Host for MeshHost {
    fn call(&self, node: NodeId, lane: Lane, request: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        let party = crate::request_slots::current_party();
        Box::pin(async move {
            self.mesh.call_for(party, p2p::NodeId(node.0), Role::Member, protocol(lane), request).await.ok()
        })
    }

    fn members(&self) -> BoxFuture<'_, Option<Vec<Member>>> {
        Box::pin(async {
            if self.mesh.store_status().await.ok()?.is_incomplete {
                return None;
            }
            let mut members = self.mesh.members().await.ok()?;
            members.retain(|member| member.role >= Role::Member && member.liveness != Liveness::Left);
            members.sort_by_key(|member| (member.joined_ms, member.id));
            let members = members.into_iter().map(|member| Member {
                id: NodeId(member.id.0),
                is_alive: member.is_self || member.liveness != Liveness::Down,
                epoch: member.epoch,
                name: member.name,
                site: member.site,
            });
            Some(members.collect())
        })
    }

    fn is_worker(&self) -> bool {
        self.is_worker
    }

    fn publish(&self, record: Record) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let key = Key::global(Table::CONSENSUS, record.key());
            let body = Body::json(&record).expect("the value serializes to JSON");
            let own_key = key.clone();
            let is_news = move |rows: &dyn Fn(&Key) -> Option<Row>| {
                let stored = rows(&own_key).and_then(|row| row.body.parse::<Record>().ok());
                stored.is_none_or(|stored| !stored.covers(&record))
            };
            // The leader repeats this in each round, so a failure needs no handling.
            let _ = self.mesh.put_if(None, key, body, is_news).await;
        })
    }
}
