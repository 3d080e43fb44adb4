//! Answers the requests of workers. Root on a worker can send any request.

use super::copies::{Changes, ReadRows};
use base::peers::{Bytes, Handlers};
use base::tables::copies::{RowCopy, fingerprint_of};
use base::tables::shared::LOSSES;
use cluster::Handle;
use cluster::worker_calls::{ClaimHome, IsUsed, Leave, ReadFile};
use kernel::sync::locked;
use p2p::Mesh;
use p2p::membership::Role;
use p2p::mesh::{Error, Refusal};
use p2p::table::schema::Rule;
use p2p::table::{Row, Table};
use scheduler::core::{Cluster, Core, Handout};
use scheduler::home::{self, Claim};
use secrets::Secrets;
use service::{Assignment, FileRef, NodeId, VolumeHome};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use storage::volumes::homes;
use traffic::routes::edge::{Edge, peers, rows};

/// The longest wait for a change. Changes outside of the scheduler take this long to arrive.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The pause before each answer with rows. It gathers changes, and limits the load from one worker.
const PACE: Duration = Duration::from_millis(50);

struct Server {
    mesh: Mesh,
    handle: Handle,
    secrets: Secrets,
    edge: Edge,
    /// The workers whose request for rows is being answered.
    busy: Mutex<BTreeSet<p2p::NodeId>>,
}

/// A worker's entry in [`Server::busy`].
struct Turn<'a>(&'a Server, p2p::NodeId);

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        locked(&self.0.busy).remove(&self.1);
    }
}

pub(super) async fn start(mesh: Mesh, handle: Handle, secrets: Secrets, edge: Edge) -> Result<(), Error> {
    let server = Arc::new(Server { mesh: mesh.clone(), handle, secrets, edge, busy: Mutex::default() });
    let handlers = Handlers::<Arc<Server>>::default()
        .on(|own, peer, ReadRows { held, waits }| async move { own.rows(peer, held, waits).await })
        .on(|own, peer, ReadFile { file }| async move { own.file(peer, file).await.map(Bytes) })
        .on(|own, peer, ClaimHome { volume, slot }| async move { own.home(peer, volume, slot).await })
        .on(|own, peer, IsUsed { instance }| async move { Ok(own.is_used(peer, instance).await) })
        .on(|own, peer, Leave {}| async move { own.record_losses(NodeId::new(peer)).await });
    handlers.serve_if(&mesh, move |peer| Arc::clone(&server).admit(peer)).await
}

impl Server {
    async fn admit(self: Arc<Self>, peer: p2p::NodeId) -> Result<Arc<Self>, Refusal> {
        // An evicted node's connection stays open for a moment.
        if self.mesh.is_revoked(peer).await? || self.mesh.role(peer).await? != Role::Worker {
            return Err(Refusal::new(format!("node {peer} is no worker of this mesh")));
        }
        Ok(self)
    }

    /// Fails unless an instance that `peer` was given, and that has not ended, `needs` something.
    async fn require(
        &self,
        peer: p2p::NodeId,
        needs: impl Fn(&Assignment) -> bool + Send + 'static,
    ) -> Result<(), Refusal> {
        let is_needed = move |core: &Core, _| core.open_assignments(&NodeId::new(peer)).any(needs);
        let refusal = || Refusal::new(format!("no instance that node {peer} was given needs it"));
        self.handle.query(is_needed).await.filter(|is_needed| *is_needed).map(drop).ok_or_else(refusal)
    }

    /// Returns false for the instances of other nodes.
    async fn is_used(&self, peer: p2p::NodeId, instance: String) -> bool {
        let own = move |core: &Core, _| core.instance(&instance).filter(|row| row.node == NodeId::new(peer)).cloned();
        let Some(row) = self.handle.query(own).await.flatten() else { return false };
        peers::is_used(&self.mesh, &self.edge, &self.mesh.id().to_string(), &row).await
    }

    async fn file(&self, peer: p2p::NodeId, file: FileRef) -> Result<Vec<u8>, Refusal> {
        let wanted = file.clone();
        self.require(peer, move |assignment| assignment.files.contains(&wanted)).await?;
        // The check refuses the names of internal secrets.
        file.kind.check_name(&file.source)?;
        Ok(self.secrets.value(file.kind, &file.source, &file.version).await?)
    }

    async fn home(&self, peer: p2p::NodeId, volume: String, slot: u32) -> Result<(), Refusal> {
        let wanted = volume.clone();
        self.require(peer, move |own| own.slot.volume_number() == Some(slot) && own.volumes.contains(&wanted)).await?;
        let before = homes::stored(&self.mesh, &VolumeHome::key(&volume, slot)).await?;
        if before.is_none() {
            homes::check_share(&self.mesh, &volume).await?;
        }
        let now = kernel::time::now_ms();
        // In the other cases, the worker finds the outcome in its copy of the row.
        if let Claim::Write(row) = home::claim(before.clone(), &volume, slot, &NodeId::new(peer), now) {
            homes::replace(before, &row).claiming(now).apply(&self.mesh).await?;
        }
        Ok(())
    }

    /// The member finds the volumes itself, so that a worker can report only its own as lost.
    async fn record_losses(&self, worker: NodeId) -> Result<(), Refusal> {
        let now = kernel::time::now_ms();
        let query = move |core: &Core, _| core.unrecorded_losses(&worker, now);
        let losses = self.handle.query(query).await.ok_or_else(|| Refusal::new("the member is stopping"))?;
        for loss in losses {
            // A worker can ask again and again without leaving.
            if !self.mesh.was_deleted(LOSSES.key(&loss.name)).await? {
                LOSSES.put(&loss.name, &loss).apply(&self.mesh).await?;
            }
        }
        Ok(())
    }

    async fn rows(&self, peer: p2p::NodeId, held: BTreeSet<u64>, waits: bool) -> Result<Changes, Refusal> {
        if !locked(&self.busy).insert(peer) {
            return Err(Refusal::new("an earlier request is still being answered"));
        }
        let _turn = Turn(self, peer);
        let held = Arc::new(held);
        tokio::time::sleep(PACE).await;
        let mut versions = self.handle.version.subscribe();
        let mut states = self.edge.states();
        states.mark_unchanged();
        let mut changes = self.changes(peer, Arc::clone(&held)).await?;
        if waits && changes.new.is_empty() && changes.stale.is_empty() {
            tokio::select! {
                _ = versions.changed() => {}
                _ = states.changed() => {}
                () = tokio::time::sleep(WAIT_MAX) => {}
            }
            changes = self.changes(peer, held).await?;
        }
        for table in Table::reported() {
            let own = self.mesh.rows_with(table, &peer.to_string(), true).await?;
            changes.reported.extend(own.iter().map(|row| (table, row.key.id.clone(), fingerprint_of(row))));
        }
        Ok(changes)
    }

    async fn changes(&self, peer: p2p::NodeId, held: Arc<BTreeSet<u64>>) -> Result<Changes, Refusal> {
        let handout = self.handle.query(move |core, _| core.handout(&NodeId::new(peer))).await.flatten();
        let (handout, state) = handout
            .zip(self.edge.state())
            .ok_or_else(|| Refusal::new("the member is still starting, or its table is old"))?;
        let announced = self.handle.query(move |core, _| needed_host(core, &NodeId::new(peer))).await.flatten();
        cluster::worker_addresses::record(&self.mesh, peer, announced).await?;
        let mut copies = Vec::new();
        for table in Table::all().filter(|table| table.has(Rule::Unfiltered)) {
            let rows = self.mesh.rows_with(table, "", true).await?.into_iter();
            let is_foreign = |row: &Row| !table.is_owned() || row.key.owner() != Some(peer);
            copies.extend(rows.filter(is_foreign).map(|row| RowCopy::of(row.key, &row.body)));
        }
        let policies = cluster::project_policies::read(&self.mesh).await?;
        if !policies.projects.is_empty() {
            copies.push(RowCopy::new(Table::NETWORK, cluster::project_policies::KEY, &policies));
        }
        let compare = move || {
            let routes = state.plan.for_worker(&handout.names).into_iter();
            copies.extend(routes.map(|route| RowCopy::of(rows::route_key(&route.name), &rows::route_body(&route))));
            copies.extend(filtered(&handout));
            Changes::between(copies, &held)
        };
        Ok(host::spawn_blocking(compare).await?)
    }
}

/// Returns the address that a worker announces, if it has a replica on the host's network.
fn needed_host(cluster: &Cluster, worker: &NodeId) -> Option<IpAddr> {
    let mut services = cluster.open_assignments(worker).filter_map(|own| cluster.service(&own.service));
    services.find(|(row, _)| row.spec.template.container.networks.contains(&container::NetworkRef::Host))?;
    Some(cluster.nodes().find(|node| node.id == *worker)?.facts.overlay?.underlay.into())
}

fn filtered(handout: &Handout) -> impl Iterator<Item = RowCopy> {
    let instances =
        handout.instances.iter().map(|row| RowCopy::new(Table::INSTANCE, format!("{}/{}", row.node, row.id), row));
    let rollouts = handout.rollouts.iter().map(|(name, row)| RowCopy::new(Table::ROLLOUT, name, row));
    let services = handout.services().map(|row| RowCopy::new(Table::SERVICE, &row.spec.name, &row));
    let worker_rows = handout.worker_rows.iter().map(|(id, row)| RowCopy::new(Table::ASSIGNMENT, id, row));
    services.chain(rollouts).chain(instances).chain(worker_rows)
}
