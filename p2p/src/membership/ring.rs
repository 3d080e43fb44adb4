//! Arranges the cluster's nodes in sorted rings. Each node is on two rings: one for its site (such
//! as a datacenter) and a global one, called `world` in the code.
//!
//! A node's ring positions determine which nodes monitor its heartbeats, which peers it stays
//! connected to, and which peers it forwards broadcasts to.

use std::collections::BTreeMap;

use crate::id::NodeId;

/// Number of nodes that monitor each node's heartbeats. Three of them suffice to declare it down.
pub const OBSERVERS: usize = 4;
/// In clusters of up to this many nodes, every node connects to every other. This is affordable
/// because a connection needs only about 23 KB of memory.
pub const FULL_MESH_MAX: usize = 12;

/// Cluster size above which nodes keep fewer connections.
///
/// Up to this size, a node connects to the peers 1, 2, 4, 8… positions ahead of it on the ring. In
/// larger clusters it uses the distances 1, 4, 16, 64… This halves the number of connections, each
/// of which costs 12 bytes per second in keep-alive pings. A broadcast to 1,000 nodes then takes up
/// to 13 hops of about 10 ms.
pub const NARROW_MAX: usize = 64;

/// The members in ring order, excluding nodes that are down or have left.
#[derive(Debug, Clone, Default)]
pub struct Rings {
    sites: BTreeMap<String, Vec<NodeId>>,
    world: Vec<(u64, NodeId)>,
}

/// The peers whose heartbeats a node may have to monitor, given as two ranges of ring positions
/// around that node. One range is on the ring of the node's site and the other on the ring of the
/// whole cluster. A range of `None` covers the entire ring.
#[derive(Debug, Clone, Copy)]
pub struct Reach {
    site: Option<(u64, u64)>,
    world: Option<(u64, u64)>,
}

impl Reach {
    /// Returns `true` if `node` lies in one of the two ranges. The range on the site's ring is
    /// checked only if the callback `same_site` confirms that `node` belongs to that site.
    #[must_use]
    pub fn covers(&self, node: NodeId, same_site: impl FnOnce() -> bool) -> bool {
        let within = |arc: Option<(u64, u64)>, at: u64| {
            arc.is_none_or(|(first, last)| at.wrapping_sub(first) <= last.wrapping_sub(first))
        };
        within(self.world, scatter(node)) || (within(self.site, node.0) && same_site())
    }
}

/// Hashes a node id to get the node's position on the cluster-wide ring.
///
/// Each node is also on a ring for its site, which is sorted by plain node id. Sorting the
/// cluster-wide ring by hash gives the node different neighbours on the two rings.
fn scatter(node: NodeId) -> u64 {
    text::hash::mix(node.0 ^ 0x9e37_79b9_7f4a_7c15)
}

/// Returns the element `step` positions after `at` (before, if negative). `at` need not be in the
/// ring and is never returned.
fn around<T: Ord + Copy>(ring: &[T], at: T, step: isize) -> Option<T> {
    let (place, present) = match ring.binary_search(&at) {
        Ok(place) => (place, true),
        Err(place) => (place, false),
    };
    let others = ring.len() - usize::from(present);
    if others == 0 || step == 0 || step.unsigned_abs() > others {
        return None;
    }
    let length = isize::try_from(ring.len()).ok()?;
    let place = isize::try_from(place).ok()?;
    // If `at` is not in the ring, `place` is the index at which it would be inserted. That index is
    // already one step past `at`, so a forward move needs one step fewer.
    let offset = if present || step < 0 { step } else { step - 1 };
    let index = (place + offset).rem_euclid(length);
    Some(ring[usize::try_from(index).ok()?])
}

impl Rings {
    /// Builds the rings from (node, site) pairs.
    pub fn new<'a>(members: impl Iterator<Item = (NodeId, &'a str)>) -> Self {
        let mut rings = Self::default();
        for (node, site) in members {
            match rings.sites.get_mut(site) {
                Some(ring) => ring.push(node),
                None => {
                    rings.sites.insert(site.to_owned(), vec![node]);
                }
            }
            rings.world.push((scatter(node), node));
        }
        for ring in rings.sites.values_mut() {
            ring.sort_unstable();
            ring.dedup();
        }
        rings.world.sort_unstable();
        rings.world.dedup();
        rings
    }

    /// Returns the number of nodes in the rings.
    #[must_use]
    pub fn len(&self) -> usize {
        self.world.len()
    }

    /// Returns `true` if the rings contain no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.world.is_empty()
    }

    /// Returns the growth factor of the ring distances at which a node keeps connections. For
    /// example, 2 means that it connects to the peers 1, 2, 4, 8… positions ahead.
    #[must_use]
    pub fn fan(&self) -> usize {
        if self.len() <= NARROW_MAX { 2 } else { 4 }
    }

    /// Returns the nodes of `site` (a group of nearby nodes, such as a datacenter), in ring order.
    #[must_use]
    pub fn site(&self, site: &str) -> &[NodeId] {
        self.sites.get(site).map_or(&[], Vec::as_slice)
    }

    /// Returns the sites that have members.
    pub fn sites(&self) -> impl Iterator<Item = &str> {
        self.sites.keys().map(String::as_str)
    }

    /// Returns the nodes that monitor the heartbeats of `node`. These are its nearest neighbours on
    /// its site's ring and on the global ring, nearest first and at most [`OBSERVERS`] in total.
    #[must_use]
    pub fn observers(&self, node: NodeId, site: &str) -> Vec<NodeId> {
        let mut found = Vec::with_capacity(OBSERVERS);
        let site = self.site(site);
        let mut add = |candidate: Option<NodeId>| {
            if let Some(candidate) = candidate
                && found.len() < OBSERVERS
                && !found.contains(&candidate)
            {
                found.push(candidate);
            }
            found.len() == OBSERVERS
        };
        let reach = isize::try_from(OBSERVERS).expect("four") + 1;
        'all: for distance in 1..=reach {
            for step in [distance, -distance] {
                if add(around(site, node, step)) {
                    break 'all;
                }
            }
            for step in [distance, -distance] {
                if add(around(&self.world, (scatter(node), node), step).map(|(_, node)| node)) {
                    break 'all;
                }
            }
        }
        found
    }

    /// Inserts or removes one member without re-sorting the rings.
    pub fn place(&mut self, node: NodeId, site: &str, is_in: bool) {
        let ring = self.sites.entry(site.to_owned()).or_default();
        let world = (scatter(node), node);
        match (ring.binary_search(&node), self.world.binary_search(&world)) {
            (Err(at), Err(wide)) if is_in => {
                ring.insert(at, node);
                self.world.insert(wide, world);
            }
            (Ok(at), Ok(wide)) if !is_in => {
                let _ = (ring.remove(at), self.world.remove(wide));
            }
            _ => {}
        }
        if ring.is_empty() {
            self.sites.remove(site);
        }
    }

    /// Returns the ranges of ring positions around node `me` that contain every peer whose
    /// heartbeats `me` may have to monitor.
    #[must_use]
    pub fn reach(&self, me: NodeId, site: &str) -> Reach {
        let steps = isize::try_from(OBSERVERS).expect("four") + 2;
        // Limit the range only if the ring is long enough. In a short ring, the two ends of the
        // range would wrap around and overlap, so the whole ring is used.
        let is_wide = |length: usize| length > 2 * (OBSERVERS + 2) + 1;
        let ring = Some(self.site(site)).filter(|ring| is_wide(ring.len()));
        let site = ring.and_then(|ring| Some((around(ring, me, -steps)?.0, around(ring, me, steps)?.0)));
        let own = (scatter(me), me);
        let ring = Some(&self.world).filter(|ring| is_wide(ring.len()));
        let world = ring.and_then(|ring| Some((around(ring, own, -steps)?.0, around(ring, own, steps)?.0)));
        Reach { site, world }
    }

    /// Returns the nodes strictly between `me` and `until` on the ring of `site`, or all other
    /// nodes if `until` is `me`.
    #[must_use]
    pub fn arc(&self, site: &str, me: NodeId, until: NodeId) -> Vec<NodeId> {
        let ring = self.site(site);
        let start = match ring.binary_search(&me) {
            Ok(place) => place + 1,
            Err(place) => place,
        };
        let span = until.0.wrapping_sub(me.0);
        ring.iter()
            .cycle()
            .skip(start)
            .take(ring.len())
            .copied()
            .take_while(|node| *node != me && (span == 0 || node.0.wrapping_sub(me.0) < span))
            .collect()
    }

    /// Returns the nodes of another `site` to which node `me` can send a broadcast, so that they
    /// forward it within that site. The first node is the preferred one: it is the closest after
    /// `me` in ring order.
    pub fn gates<'a>(&'a self, site: &str, me: NodeId) -> impl Iterator<Item = NodeId> + 'a {
        let ring = self.site(site);
        let start = ring.binary_search(&me).unwrap_or_else(|place| place);
        ring.iter().cycle().skip(start).take(ring.len()).copied()
    }

    /// Returns the peers that node `me` should stay connected to.
    ///
    /// In a small cluster these are all other nodes. In a larger one they are:
    /// - the nodes that monitor its heartbeats,
    /// - nodes at exponentially growing distances on its site's ring (see [`NARROW_MAX`]),
    /// - one node of each other site.
    ///
    /// A peer that `is_linked` keeps its place at up to twice its distance. A join shifts all
    /// distances, and would otherwise make most nodes of its site dial.
    #[must_use]
    pub fn links(&self, me: NodeId, my_site: &str, is_linked: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
        let mut links: Vec<NodeId> = if self.len() <= FULL_MESH_MAX {
            self.world.iter().map(|(_, node)| *node).collect()
        } else {
            let mut links = self.observers(me, my_site);
            let arc = self.arc(my_site, me, me);
            let mut distance = 1;
            while distance <= arc.len() {
                let kept = arc[distance - 1..].iter().take(distance).find(|node| is_linked(**node));
                links.push(*kept.unwrap_or(&arc[distance - 1]));
                distance *= self.fan();
            }
            links.extend(self.sites().filter(|site| *site != my_site).filter_map(|site| self.gates(site, me).next()));
            links
        };
        links.retain(|node| *node != me);
        links.sort_unstable();
        links.dedup();
        links
    }
}

/// Divides the work of forwarding a broadcast to the nodes in `arc` among several peers. Returns
/// each chosen peer together with the node at which that peer's part of `arc` ends.
///
/// Only peers for which `usable` returns `true` are chosen. Each chosen peer is about `fan` times
/// as far along the ring as the previous one. A node that misses the broadcast receives the data in
/// a later table sync.
#[must_use]
pub fn split(arc: &[NodeId], until: NodeId, fan: usize, usable: impl Fn(NodeId) -> bool) -> Vec<(NodeId, NodeId)> {
    let mut children: Vec<NodeId> = Vec::new();
    let mut slot = 1;
    while slot <= arc.len() {
        let end = (slot * fan - 1).min(arc.len());
        children.extend(arc[slot - 1..end].iter().copied().find(|node| usable(*node)));
        slot *= fan;
    }
    (0..children.len()).map(|at| (children[at], children.get(at + 1).copied().unwrap_or(until))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn rings(sites: &[(&'static str, u64)]) -> (Rings, Vec<(NodeId, &'static str)>) {
        let mut members = Vec::new();
        for (site, count) in sites {
            for n in 0..*count {
                members.push((NodeId(scatter(NodeId(n + site.len() as u64 * 10_000))), *site));
            }
        }
        (Rings::new(members.iter().map(|(node, site)| (*node, *site))), members)
    }

    #[test]
    fn every_node_has_up_to_four_observers() {
        for sites in
            [&[("a", 1)][..], &[("a", 2)], &[("a", 5)], &[("a", 1), ("bb", 9)], &[("a", 40), ("bb", 30), ("ccc", 1)]]
        {
            let (rings, members) = rings(sites);
            for (node, site) in &members {
                let observers = rings.observers(*node, site);
                assert_eq!(observers.len(), OBSERVERS.min(members.len() - 1), "{sites:?}");
                assert!(!observers.contains(node));
                // Remove the node from the rings, as happens when it goes down. The set of peers
                // that monitor its heartbeats must not change.
                let without = Rings::new(members.iter().filter(|(other, _)| other != node).map(|(n, s)| (*n, *s)));
                assert_eq!(without.observers(*node, site), observers);
            }
        }
    }

    #[test]
    fn reach_covers_every_observed_node_even_if_it_is_down() {
        for sites in [&[("a", 2)][..], &[("a", 6)], &[("a", 1), ("bb", 9)], &[("a", 60), ("bb", 30), ("ccc", 1)]] {
            let (rings, members) = rings(sites);
            for (node, site) in &members {
                let mut without = rings.clone();
                without.place(*node, site, false);
                assert_eq!(without.len(), rings.len() - 1);
                for rings in [&rings, &without] {
                    for observer in rings.observers(*node, site) {
                        let its_site = members.iter().find(|(other, _)| *other == observer).unwrap().1;
                        assert!(rings.reach(observer, its_site).covers(*node, || its_site == *site), "{sites:?}");
                    }
                }
                without.place(*node, site, true);
                assert_eq!((without.site(site), &without.world), (rings.site(site), &rings.world));
            }
        }
    }

    #[test]
    fn a_growing_site_needs_few_new_links_and_few_hops() {
        let (_, members) = rings(&[("a", 333)]);
        let mut rings = Rings::default();
        let mut links = BTreeSet::new();
        for (count, (joined, _)) in members.iter().enumerate() {
            rings.place(*joined, "a", true);
            for (node, _) in &members[..=count] {
                let wanted = rings.links(*node, "a", |peer| links.contains(&(*node, peer)));
                links.extend(wanted.into_iter().flat_map(|peer| [(*node, peer), (peer, *node)]));
            }
        }
        assert!(links.len() < 40 * members.len(), "{} links for each node", links.len() / members.len());
        let mut queue = vec![(members[0].0, members[0].0, 0)];
        let mut reached = 0;
        while let Some((node, until, hops)) = queue.pop() {
            assert!(hops <= 13, "{hops} hops");
            reached += 1;
            let children =
                split(&rings.arc("a", node, until), until, rings.fan(), |peer| links.contains(&(node, peer)));
            queue.extend(children.into_iter().map(|(child, until)| (child, until, hops + 1)));
        }
        assert_eq!(reached, members.len());
    }

    #[test]
    fn a_broadcast_reaches_everybody_of_the_site_exactly_once() {
        for count in [1u64, 2, 3, 7, 50, 333] {
            let (rings, members) = rings(&[("a", count)]);
            let start = members[0].0;
            let mut seen = BTreeSet::from([start]);
            let mut queue = vec![(start, start, 0)];
            let mut depth = 0;
            while let Some((node, until, hops)) = queue.pop() {
                depth = depth.max(hops);
                let arc = rings.arc("a", node, until);
                for (child, until) in split(&arc, until, rings.fan(), |_| true) {
                    assert!(rings.links(node, "a", |_| false).contains(&child), "every child must be a linked peer");
                    assert!(seen.insert(child), "a node was reached twice");
                    queue.push((child, until, hops + 1));
                }
            }
            assert_eq!(seen.len() as u64, count);
            assert!(depth <= 13, "{depth} hops");
        }
    }

    #[test]
    fn a_child_that_cannot_be_reached_is_bridged_by_its_neighbour() {
        let (rings, members) = rings(&[("a", 64)]);
        let me = members[0].0;
        let arc = rings.arc("a", me, me);
        let dead = arc[3];
        let parts = split(&arc, me, rings.fan(), |node| node != dead);
        let (_, covered): (Vec<_>, Vec<_>) = parts.iter().copied().unzip();
        assert!(!parts.iter().any(|(child, _)| *child == dead));
        assert_eq!(*covered.last().unwrap(), me);
        assert!(split(&arc, me, rings.fan(), |_| false).is_empty());
    }
}
