//! Publishes the total and free resources of each site (a group of nearby nodes) to the other
//! sites.
//!
//! Per-host measurements ([`HostCapacity`]) are replicated only within a site. In each site, the
//! live member with the lowest id adds them up and publishes a [`Summary`] to the whole mesh. A
//! mesh with a single site publishes no summary.

use super::capacity::{self, CPU_STEP, STEP, thousandths};
use crate::journal::{self, Subject};
use client::view::{HostCapacity, SiteView, Summary};
use p2p::Mesh;
use p2p::membership::{Liveness, Member, Role};
use p2p::table::{Body, Key, Table};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Interval at which the site's summary is recomputed.
const POLL_EVERY: Duration = Duration::from_secs(10);

/// Returns true if `now` has changed enough to be published again. `last` is the last
/// published summary. The same thresholds apply as for a host.
pub fn should_publish(now: &Summary, last: &Summary) -> bool {
    let size = |of: &Summary| (of.nodes, of.cpus, of.memory_bytes, of.disk_bytes);
    let moved = |now: u64, then: u64, all: u64| thousandths(now.abs_diff(then), all) > STEP;
    size(now) != size(last)
        || moved(now.memory_free_bytes, last.memory_free_bytes, now.memory_bytes)
        || moved(now.memory_free_max_bytes, last.memory_free_max_bytes, now.memory_bytes)
        || moved(now.disk_free_bytes, last.disk_free_bytes, now.disk_bytes)
        || now.cpu_busy.abs_diff(last.cpu_busy) > CPU_STEP
}

/// Returns the member responsible for publishing a site's resource summary. Among the site's live
/// members with write access, this is the one with the lowest id.
fn reporter<'a>(members: &'a [Member], site: &str) -> Option<&'a Member> {
    members
        .iter()
        .filter(|member| member.site == site && member.liveness == Liveness::Alive && member.role >= Role::Member)
        .min_by_key(|member| member.id)
}

/// Returns the summary that this node should publish now, if any. `published` is the last one it
/// published.
fn due(
    members: &[Member],
    site: &str,
    means: &BTreeMap<String, HostCapacity>,
    published: Option<&Summary>,
) -> Option<Summary> {
    let sites: BTreeSet<&str> = members.iter().map(|member| member.site.as_str()).collect();
    let speaks = sites.len() > 1 && reporter(members, site).is_some_and(|member| member.is_self);
    let hosts = means.values().filter(|_| speaks);
    let now = Summary::of(site, hosts);
    match published {
        Some(published) => should_publish(&now, published).then_some(now),
        None => (now.nodes > 0).then_some(now),
    }
}

/// Publishes the site's summary whenever this node is responsible for it, until the node stops.
pub(crate) async fn follow(mesh: Mesh, site: String) {
    let key = Key::owned(Table::SITE_SUMMARY, mesh.id(), "");
    let mut published: Option<Summary> = None;
    loop {
        tokio::time::sleep(POLL_EVERY).await;
        let (Ok(members), Ok(means)) = (mesh.members().await, capacity::of_all(&mesh).await) else { return };
        let Some(now) = due(&members, &site, &means, published.as_ref()) else { continue };
        let body = Body::json(&now).expect("the value serializes to JSON");
        match mesh.put(key.clone(), body).await {
            Ok(_) => published = Some(now),
            Err(error) => journal::fault(
                "site",
                Subject::Site(&site),
                &format!("failed to publish the site's free resources: {error}"),
            ),
        }
    }
}

/// Builds one view per site, sorted by name. `own` is the locally computed summary of this node's
/// site.
fn views(members: &[Member], own: Summary, published: &[(p2p::NodeId, Summary)]) -> Vec<SiteView> {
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
        // Several nodes may have published a summary of this site over time. Prefer the one from
        // the node that is currently responsible.
        let reporter = reporter(members, name).map(|member| member.id);
        let reported = published.iter().filter(|(_, summary)| summary.site == *name && summary.nodes > 0);
        let reported = reported.max_by_key(|(node, _)| Some(*node) == reporter).map(|(_, summary)| summary.clone());
        site.summary = if site.is_own { Some(own.clone()).filter(|own| own.nodes > 0) } else { reported };
    }
    sites.into_values().collect()
}

/// Returns all sites of the mesh.
pub(crate) async fn all(mesh: &Mesh) -> Result<Vec<SiteView>, p2p::mesh::Error> {
    let members = mesh.members().await?;
    let site = members.iter().find(|member| member.is_self).map(|me| me.site.clone()).unwrap_or_default();
    let own = Summary::of(&site, capacity::of_all(mesh).await?.values());
    let rows = mesh.rows(Table::SITE_SUMMARY).await?;
    let published: Vec<(p2p::NodeId, Summary)> =
        rows.iter().filter_map(|row| Some((row.key.owner()?, row.body.parse().ok()?))).collect();
    Ok(views(&members, own, &published))
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn lowest_live_member_publishes_the_summary_only_if_other_sites_exist() {
        let means = BTreeMap::from([("a".to_owned(), host(4, 100)), ("b".to_owned(), host(6, 300))]);
        let mut members = vec![member(1, "here", None), member(2, "here", None)];
        assert_eq!(due(&members, "here", &means, None), None, "there is no other site");
        members.push(member(3, "far", None));
        let published = due(&members, "here", &means, None).unwrap();
        assert_eq!((published.nodes, published.cpus, published.cpu_busy), (2, 4, 200));
        assert_eq!((published.memory_free_bytes, published.memory_free_max_bytes), (10 * GB, 6 * GB));
        assert_eq!(due(&members, "here", &means, Some(&published)), None, "nothing changed");
        let fuller = BTreeMap::from([("a".to_owned(), host(4, 100)), ("b".to_owned(), host(4, 300))]);
        assert!(due(&members, "here", &fuller, Some(&published)).is_some());
        members.insert(0, member(0, "here", None));
        let taken_back = due(&members, "here", &means, Some(&published)).unwrap();
        assert_eq!(taken_back.nodes, 0, "another member reports now");
        assert_eq!(due(&members, "here", &means, Some(&taken_back)), None);
    }

    #[test]
    fn site_view_uses_the_current_reporter_and_median_rtt() {
        let members = [
            member(1, "here", None),
            member(4, "far", Some(9_000)),
            member(5, "far", Some(7_000)),
            member(6, "far", Some(80_000)),
        ];
        let reported = |nodes| Summary { nodes, ..Summary::of("far", std::iter::empty()) };
        let published = [(p2p::NodeId(4), reported(3)), (p2p::NodeId(5), reported(2)), (p2p::NodeId(6), reported(0))];
        let sites = views(&members, Summary::of("here", [host(1, 1)].iter()), &published);
        let [far, here] = &sites[..] else { panic!("{sites:?}") };
        assert_eq!(
            (far.members, far.rtt_us, far.summary.as_ref().map(|published| published.nodes)),
            (3, Some(9_000), Some(3))
        );
        assert!(here.is_own && here.summary.as_ref().is_some_and(|own| own.nodes == 1));
    }
}
