//! Reads the tables of networks, their members and floating addresses.

use base::tables::shared::{MEMBERS, OVERLAYS};
use base::tables::{Format, Ids, Owner, Record, Table, require, split_owned_id};
use cluster::worker_addresses::{self, Confirmed};
use container::overlay::{Overlay, overlap};
use ipnet::IpNet;
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::discovery::topology::Member;
use serde::{Deserialize, Serialize};
use service::{FloatingAddress, MemberRow, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::watch;

/// The length of a network's id, as in Docker Swarm.
pub const ID_CHARS: usize = 25;
/// The key of a [`Rotation`] in the table `network`. No network can have this name.
const ROTATION: &str = "/rotation";

/// The floating addresses, by address.
pub static ADDRESSES: Record<FloatingAddress> = Record {
    table: Table::ADDRESS,
    ids: Ids::All,
    format: Format::JSON,
    check: |id, row| require(row.v == 1 && row.ip.to_string() == id, "it has another version or address"),
    owner: Owner::User,
};
static ROTATIONS: Record<Rotation> = Record {
    table: Table::NETWORK,
    ids: Ids::Matching(|id| id == ROTATION),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

/// A request that all nodes replace their WireGuard keys.
#[derive(Debug, Serialize, Deserialize)]
struct Rotation {
    v: u32,
    id: String,
}

/// Asks all nodes to replace their WireGuard keys.
pub async fn request_rotation(mesh: &Mesh) -> Result<(), Error> {
    ROTATIONS.put(ROTATION, &Rotation { v: 1, id: kernel::random::new_id() }).apply(mesh).await.map(drop)
}

/// Returns the published containers of all nodes, apart from those started by hand on workers.
pub async fn members(mesh: &Mesh) -> Result<Vec<Member>, Error> {
    let member = |(id, row): (String, MemberRow)| {
        let (node, container) = split_owned_id(&id)?;
        Some(Member {
            node: NodeId::new(node),
            container: container.to_owned(),
            row,
            link: None,
            project: None,
            confirmed_ms: None,
        })
    };
    let mut workers = mesh.members().await?;
    workers.retain(|node| node.role == p2p::membership::Role::Worker && !node.is_self);
    let workers: BTreeSet<NodeId> = workers.into_iter().map(|node| NodeId::new(node.id)).collect();
    let all = MEMBERS.list(mesh).await?.into_iter().filter_map(member);
    Ok(all.filter(|member| member.row.instance.is_some() || !workers.contains(&member.node)).collect())
}

/// Returns the floating addresses.
pub async fn addresses(mesh: &Mesh) -> Result<Vec<FloatingAddress>, Error> {
    ADDRESSES.values(mesh).await
}

/// The contents of the tables.
#[derive(Debug, Default)]
pub(super) struct Rows {
    pub(super) overlays: Vec<Overlay>,
    /// The networks that have lost a subnet to an older network, described for the user.
    pub(super) clashes: Vec<String>,
    pub(super) members: Vec<Arc<Member>>,
    pub(super) confirmed: BTreeMap<NodeId, Confirmed>,
    pub(super) addresses: Vec<FloatingAddress>,
    /// The id of the last request for new keys, or an empty text.
    pub(super) rotation: String,
    /// The address ranges that operators have opened, by the id of the project.
    pub(super) allowed: BTreeMap<String, BTreeSet<IpNet>>,
}

/// Removes the subnets that overlap one of an older network, as they can after a partition.
fn settle_clashes(overlays: &mut [Overlay]) -> Vec<String> {
    let age = |overlay: &Overlay| (overlay.created_ms, overlay.name.clone());
    let all: Vec<_> =
        overlays.iter().flat_map(|other| other.subnets.iter().map(|own| (age(other), own.subnet))).collect();
    let mut clashes = Vec::new();
    for overlay in overlays {
        let own_age = age(overlay);
        overlay.subnets.retain(|own| {
            let older = all.iter().find(|(age, subnet)| *age < own_age && overlap(subnet, &own.subnet));
            let describe = |((_, name), _): &(_, _)| {
                format!("network {} does not use {}, which overlaps network {name}", own_age.1, own.subnet)
            };
            clashes.extend(older.map(describe));
            older.is_none()
        });
    }
    clashes
}

/// Returns the signals of the tables that [`Rows`] are read from.
pub(super) async fn signals(mesh: &Mesh) -> Result<Vec<watch::Receiver<()>>, Error> {
    let tables = [Table::NETWORK, Table::NETWORK_MEMBER, Table::ADDRESS, Table::ACCOUNT];
    futures::future::try_join_all(tables.map(|table| mesh.signal(table, Box::new(|_| true)))).await
}

impl Rows {
    pub(super) async fn read(mesh: &Mesh) -> Result<Self, Error> {
        let rotation = ROTATIONS.get(mesh, ROTATION).await?;
        let mut overlays = OVERLAYS.values(mesh).await?;
        Ok(Self {
            clashes: settle_clashes(&mut overlays),
            overlays,
            members: members(mesh).await?.into_iter().map(Arc::new).collect(),
            confirmed: worker_addresses::read(mesh).await?,
            addresses: addresses(mesh).await?,
            allowed: cluster::project_policies::read(mesh).await?.egress,
            rotation: rotation.map(|rotation| rotation.id).unwrap_or_default(),
        })
    }
}
