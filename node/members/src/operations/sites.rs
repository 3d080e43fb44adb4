//! Lists the sites (groups of nearby nodes) of the mesh.
//!
//! Capacities and reservations come from rows that every member has. Hosts publish their measured
//! usage only within their site, so a node can add that up for its own site alone.

use crate::Context;
use client::view::{SiteView, Summary};
use client::{Problem, request};
use cluster::capacity;
use container::Amount;
use operation::{Call, Operation};
use p2p::membership::{Liveness, Member};
use scheduler::core::Core;
use service::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation<Context> for request::Sites {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<SiteView>, Problem> {
        let members = context.mesh.members().await?;
        let site = members.iter().find(|member| member.is_self).map_or("", |me| me.site.as_str());
        let hosts = capacity::of_all(&context.mesh).await?;
        let resources = context.query(|core, _| Resources::of(core)).await?;
        Ok(views(&members, &resources, &Summary::of(site, hosts.values())))
    }
}

/// The capacity and the reservations of each node.
#[derive(Default)]
struct Resources {
    capacity: BTreeMap<NodeId, Amount>,
    reserved: BTreeMap<NodeId, Amount>,
}

impl Resources {
    fn of(core: &Core) -> Self {
        let mut resources = Self::default();
        resources.capacity.extend(core.nodes().map(|node| (node.id.clone(), node.facts.capacity)));
        for row in core.instances().filter(|row| core.holds_resources(row)) {
            let reserved = resources.reserved.entry(row.node.clone()).or_default();
            *reserved = add(*reserved, row.reserved);
        }
        resources
    }
}

fn add(a: Amount, b: Amount) -> Amount {
    Amount {
        cpu_nanos: a.cpu_nanos.saturating_add(b.cpu_nanos),
        memory_bytes: a.memory_bytes.saturating_add(b.memory_bytes),
        pids: 0,
    }
}

/// Builds one view per site, sorted by name. `own` has the measurements of this node's site.
fn views(members: &[Member], resources: &Resources, own: &Summary) -> Vec<SiteView> {
    // A worker is handed only a part of the instances.
    let knows_instances = members.iter().any(|member| member.is_self && member.role.is_trusted());
    let mut sites: BTreeMap<&str, SiteView> = BTreeMap::new();
    for member in members {
        let name = member.site.clone();
        let site = sites.entry(&member.site).or_insert_with(|| SiteView {
            is_own: name == own.site,
            name,
            members: 0,
            alive: 0,
            rtt_us: None,
            capacity: Amount::default(),
            reserved: knows_instances.then(Amount::default),
            summary: None,
        });
        site.members += 1;
        site.alive += usize::from(member.liveness == Liveness::Alive);
        if member.liveness < Liveness::Down {
            let id = NodeId::new(member.id);
            let amount = |all: &BTreeMap<NodeId, Amount>| all.get(&id).copied().unwrap_or_default();
            site.capacity = add(site.capacity, amount(&resources.capacity));
            site.reserved = site.reserved.map(|sum| add(sum, amount(&resources.reserved)));
        }
    }
    for (name, site) in &mut sites {
        let of_site = members.iter().filter(|member| member.site == *name && !member.is_self);
        let mut trips: Vec<u64> = of_site.filter_map(|member| member.rtt_us).collect();
        trips.sort_unstable();
        site.rtt_us = trips.get(trips.len() / 2).copied();
        site.summary = (site.is_own && own.nodes > 0).then(|| own.clone());
    }
    sites.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::view::HostCapacity;

    const GB: u64 = 1 << 30;

    fn member(id: u64, site: &str, rtt_us: Option<u64>) -> Member {
        serde_json::from_value(serde_json::json!({
            "id": format!("{id:016x}"), "name": format!("n{id}"), "site": site, "role": "member", "liveness": "alive",
            "addresses": [], "labels": {}, "epoch": 1, "version": "", "level": 1, "is_self": id == 1,
            "connected": true, "rtt_us": rtt_us, "clock_offset_ms": null, "since_ms": 0,
        }))
        .unwrap()
    }

    fn host(free: u64, busy: u64) -> HostCapacity {
        HostCapacity {
            v: 1,
            cpus: 2,
            cpu_busy: busy,
            memory_bytes: 10 * GB,
            memory_free_bytes: free * GB,
            ..HostCapacity::default()
        }
    }

    #[test]
    fn every_site_has_its_median_rtt_and_the_own_site_its_measurements() {
        let members = [
            member(1, "here", None),
            member(4, "far", Some(9_000)),
            member(5, "far", Some(7_000)),
            member(6, "far", Some(80_000)),
        ];
        let sites = views(&members, &Resources::default(), &Summary::of("here", [host(4, 100), host(6, 300)].iter()));
        let [far, here] = &sites[..] else { panic!("{sites:?}") };
        assert_eq!((far.members, far.alive, far.rtt_us, &far.summary), (3, 3, Some(9_000), &None));
        let own = here.summary.as_ref().unwrap();
        assert!(here.is_own);
        assert_eq!((own.nodes, own.cpus, own.cpu_busy), (2, 4, 200));
        assert_eq!((own.memory_free_bytes, own.memory_free_max_bytes), (10 * GB, 6 * GB));
    }

    #[test]
    fn every_site_has_the_capacity_and_reservations_of_its_nodes_that_are_not_down() {
        let mut members =
            [member(1, "here", None), member(4, "far", None), member(5, "far", None), member(6, "far", None)];
        members[3].liveness = Liveness::Down;
        let amount = |count: u64| Amount { cpu_nanos: count, memory_bytes: count * GB, pids: 0 };
        let mut resources = Resources::default();
        for member in &members {
            resources.capacity.insert(NodeId::new(member.id), amount(4));
            resources.reserved.insert(NodeId::new(member.id), amount(1));
        }
        let far = views(&members, &resources, &Summary::default()).remove(0);
        assert_eq!((far.capacity, far.reserved), (amount(8), Some(amount(2))));

        members[0].role = p2p::membership::Role::Worker;
        let far = views(&members, &resources, &Summary::default()).remove(0);
        assert_eq!((far.capacity, far.reserved), (amount(8), None));
    }
}
