//! Connects the consensus group to the mesh: its calls, its row, and its file.

use crate::startup::Startup;
use base::controller::{Controller, Next};
use base::tables::{self, Follower, Format, Ids, Owner, Table, require};
use client::{Problem, ProblemKind};
use consensus::{Host, Lane, Member, NodeId, Record, Trouble};
use futures::future::BoxFuture;
use host::error::brief;
use p2p::Mesh;
use p2p::membership::{Liveness, Role};
use p2p::mesh::{Handler, Refusal};
use scheduler::condition::report::Symptom;
use std::path::Path;
use std::sync::Arc;

pub use consensus::{Consistency, Error, Group as Locks};

/// The log's file in the mesh's state directory.
const FILE: &str = "consensus.redb";

/// The identities and the voters of groups, by [`Record::key`].
static GROUPS: tables::Record<Record> = tables::Record {
    table: Table::CONSENSUS,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, record| require(record.is_valid() && record.key() == id, "it does not describe a group for locks"),
    owner: Owner::Mesh,
};

/// Starts this node's part in the group. Without a group, it creates no file and sets no timer.
pub async fn start(node: &mut Startup) -> Result<Locks, p2p::mesh::Error> {
    let mesh = node.mesh.clone();
    let is_worker = mesh.role(mesh.id()).await? < Role::Member;
    let host = Arc::new(MeshHost { mesh: mesh.clone(), is_worker });
    let locks = Locks::new(NodeId(mesh.id().0), host, Arc::new(node.options.mesh.dir.join(FILE)));
    let source = (locks.clone(), node.options.mesh.dir.clone());
    node.symptoms.add_async(&source, |(locks, folder)| async move { symptoms(&locks, &folder).await });
    if is_worker {
        return Ok(locks);
    }
    let mut rows = Rows { groups: GROUPS.follow(&mesh).await?, locks: locks.clone() };
    rows.learn().await?;
    locks.load().await;
    for lane in [Lane::Raft, Lane::Client, Lane::Lease, Lane::Follow, Lane::Ping] {
        mesh.serve(protocol(lane), handler(mesh.clone(), locks.clone())).await?;
    }
    node.tasks.spawn("consensus", locks.clone().run());
    node.controllers.spawn(&mut node.tasks, "consensus rows", |controller| rows.run(controller));
    Ok(locks)
}

/// Deletes the log after this node has left the mesh.
pub fn forget(folder: &Path) -> std::io::Result<()> {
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

/// Tells this node's part in the group about the rows of [`GROUPS`].
struct Rows {
    groups: Follower<Record>,
    locks: Locks,
}

impl Rows {
    async fn learn(&mut self) -> Result<(), p2p::mesh::Error> {
        let changed = self.groups.take().await?;
        changed.into_iter().filter_map(|(_, record)| record).for_each(|record| self.locks.learn(record));
        Ok(())
    }

    /// Runs the passes, and never returns.
    async fn run(mut self, mut controller: Controller) {
        controller.on(self.groups.signal());
        loop {
            controller.next().await;
            let pass = async {
                self.learn().await?;
                Ok(Next::OnWake)
            };
            controller.done(pass.await);
        }
    }
}

#[derive(Debug)]
struct MeshHost {
    mesh: Mesh,
    is_worker: bool,
}

impl Host for MeshHost {
    fn call(&self, node: NodeId, lane: Lane, request: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        let party = base::request_slots::current_party();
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
            let id = record.key();
            let write = GROUPS.put(&id, &record);
            let is_news = GROUPS.when_readable(&id, move |stored| stored.is_none_or(|stored| !stored.covers(&record)));
            // The leader repeats this in each round, so a failure needs no handling.
            let _ = write.only_if(is_news).apply(&self.mesh).await;
        })
    }
}
