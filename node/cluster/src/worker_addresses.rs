//! The addresses of workers that a member has confirmed.
//!
//! A worker can claim any address. The member that it asks for its rows therefore records its own
//! observations in the table `network`, which no worker can write.

use base::tables::shared::MEMBERS;
use base::tables::{Format, Ids, Owner, Record, Table, require};
use container::overlay::Membership;
use p2p::Mesh;
use p2p::mesh::Error;
use serde::{Deserialize, Serialize};
use service::{MemberRow, Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

const VERSION: u32 = 1;
/// The start of each key, before the worker's id. No network can have such a name.
const PREFIX: &str = "/confirmed/";
/// Bounds the size of a row. It allows two addresses for each container of a full subnet.
const ADDRESSES_MAX: usize = 512;

static CONFIRMED: Record<Confirmed> = Record {
    table: Table::NETWORK,
    ids: Ids::Below(PREFIX),
    format: Format::JSON,
    check: |_, row| require(row.v == VERSION, "it has another version"),
    owner: Owner::Mesh,
};

/// The confirmed addresses of one worker.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confirmed {
    v: u32,
    /// The address of its connection to a member, if it has had replicas on the host's network.
    pub host: Option<IpAddr>,
    /// Its addresses in the subnets of networks, each with a time at which only it claimed them.
    addresses: BTreeMap<IpAddr, Ms>,
}

impl Confirmed {
    /// Returns the time of the oldest confirmation for a container, unless an address has none.
    pub fn time_of(&self, row: &MemberRow) -> Option<Ms> {
        row.networks.values().flat_map(Membership::addresses).map(|ip| self.addresses.get(&ip).copied()).min()?
    }

    fn update(&mut self, own: &BTreeSet<IpAddr>, of_others: &BTreeSet<IpAddr>, now: Ms) {
        self.addresses.retain(|address, _| own.contains(address));
        for address in own.difference(of_others) {
            if self.addresses.len() < ADDRESSES_MAX {
                self.addresses.entry(*address).or_insert(now);
            }
        }
    }
}

/// Returns the rows of all workers.
pub async fn read(mesh: &Mesh) -> Result<BTreeMap<NodeId, Confirmed>, Error> {
    Ok(CONFIRMED.list(mesh).await?.into_iter().map(|(worker, row)| (NodeId::new(worker), row)).collect())
}

/// Updates the row of a worker that has called this member. `announced` is the address that it
/// gives for its host, if one of its replicas needs that.
pub async fn record(mesh: &Mesh, worker: p2p::NodeId, announced: Option<IpAddr>) -> Result<(), Error> {
    let id = worker.to_string();
    let before = CONFIRMED.get(mesh, &id).await?.unwrap_or_default();
    let mut next = before.clone();
    if announced.is_some() && announced != before.host {
        next.host = mesh.remotes().await?.get(&worker).map(IpAddr::to_canonical).or(before.host);
    }
    let own = claimed(MEMBERS.list_below(mesh, &id).await?);
    if !own.iter().eq(before.addresses.keys()) {
        let mut others = MEMBERS.list(mesh).await?;
        others.retain(|(other, _)| !other.starts_with(&id));
        next.update(&own, &claimed(others), kernel::time::now_ms());
    }
    if next != before {
        // The worker's next call repeats a write that has failed.
        drop(CONFIRMED.put(&id, &Confirmed { v: VERSION, ..next }).begin(mesh).await?);
    }
    Ok(())
}

/// Deletes the rows of workers that were removed, or that a backup of another mesh has brought.
pub async fn sweep(mesh: &Mesh) -> Result<(), Error> {
    // Damaged rows must go too.
    for row in mesh.rows_with(Table::NETWORK, PREFIX, true).await? {
        let Ok(worker) = row.key.id.trim_start_matches(PREFIX).parse::<p2p::NodeId>() else { continue };
        if mesh.is_revoked(worker).await? || !mesh.is_worker(worker).await? {
            mesh.delete(row.key, None).await?;
        }
    }
    Ok(())
}

fn claimed(rows: Vec<(String, MemberRow)>) -> BTreeSet<IpAddr> {
    rows.into_iter().flat_map(|(_, row)| row.networks.into_values()).flat_map(|own| own.addresses()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_uncontested_address_is_confirmed_and_then_stays_so() {
        let [first, second] = [2_u8, 3].map(|last| IpAddr::from([172, 30, 0, last]));
        let both = BTreeSet::from([first, second]);
        let mut confirmed = Confirmed::default();
        confirmed.update(&both, &[second].into(), 1);
        confirmed.update(&both, &both, 2);
        assert_eq!(confirmed.addresses, BTreeMap::from([(first, 1)]));
    }

    #[tokio::test]
    async fn the_row_of_a_node_that_is_no_worker_is_deleted() {
        let folder = tempfile::tempdir().unwrap();
        let mesh = Mesh::start(testnode::options(folder.path()).mesh).await.unwrap();
        let row = Confirmed { v: VERSION, ..Confirmed::default() };
        CONFIRMED.put(&mesh.id().to_string(), &row).apply(&mesh).await.unwrap();
        assert_eq!(read(&mesh).await.unwrap().len(), 1);
        sweep(&mesh).await.unwrap();
        assert!(read(&mesh).await.unwrap().is_empty());
    }
}
