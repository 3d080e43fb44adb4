//! Lists the sites (groups of nearby nodes) of the mesh.
//!
//! Hosts publish their measurements only within their site, so a node can add up the resources of
//! its own site alone.

use super::context::{Call, Context, Operation};
use crate::cluster::capacity;
use client::view::{SiteView, Summary};
use client::{Problem, request};
use p2p::membership::{Liveness, Member};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation for request::Sites {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<SiteView>, Problem> {
        let members = context.mesh.members().await?;
        let site = members.iter().find(|member| member.is_self).map_or("", |me| me.site.as_str());
        let hosts = capacity::of_all(&context.mesh).await?;
        Ok(views(&members, &Summary::of(site, hosts.values())))
    }
}

/// Builds one view per site, sorted by name. `own` has the resources of this node's site.
fn views(members: &[Member], own: &Summary) -> Vec<SiteView> {
    let mut sites: BTreeMap<&str, SiteView> = BTreeMap::new();
    for member in members {
        let name = member.site.clone();
        let site = sites.entry(&member.site).or_insert_with(|| SiteView {
            is_own: name == own.site,
            name,
            members: 0,
            alive: 0,
            rtt_us: None,
            summary: None,
        });
        site.members += 1;
        site.alive += usize::from(member.liveness == Liveness::Alive);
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
    fn every_site_has_its_median_rtt_and_the_own_site_its_resources() {
        let members = [
            member(1, "here", None),
            member(4, "far", Some(9_000)),
            member(5, "far", Some(7_000)),
            member(6, "far", Some(80_000)),
        ];
        let sites = views(&members, &Summary::of("here", [host(4, 100), host(6, 300)].iter()));
        let [far, here] = &sites[..] else { panic!("{sites:?}") };
        assert_eq!((far.members, far.alive, far.rtt_us, &far.summary), (3, 3, Some(9_000), &None));
        let own = here.summary.as_ref().unwrap();
        assert!(here.is_own);
        assert_eq!((own.nodes, own.cpus, own.cpu_busy), (2, 4, 200));
        assert_eq!((own.memory_free_bytes, own.memory_free_max_bytes), (10 * GB, 6 * GB));
    }
}
