//! Decides which node fetches a second copy of a service's image, so that the service can fail over
//! without a registry.

use super::{Cluster, Core};
use crate::place::eligible;
use crate::steward::{Rank, sort_key};
use service::{Node, NodeLiveness, image_key};
use std::collections::{BTreeMap, BTreeSet};

impl Cluster {
    /// Returns the nodes that have `image` and are not down.
    #[must_use]
    pub fn image_holders(&self, image: &str) -> Vec<&Node> {
        let key = image_key(image);
        let live = self.trusted().filter(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect));
        live.filter(|node| node.facts.images.contains(&key)).collect()
    }
}

impl Core {
    /// Returns the images of services that only one other node has, each with this node's rank
    /// among the nodes that could copy it. Nodes that can run the service come first.
    #[must_use]
    pub fn images_to_copy(&self) -> BTreeMap<String, Rank> {
        let mut ranks = BTreeMap::new();
        let mut seen = BTreeSet::new();
        for known in self.services.values().filter(|_| !self.retired) {
            let image = &known.service.spec.template.container.image;
            if !seen.insert(image) {
                continue;
            }
            let [holder] = self.image_holders(image)[..] else { continue };
            let mut others: Vec<&Node> =
                self.trusted().filter(|node| node.id != holder.id && node.liveness == NodeLiveness::Alive).collect();
            others.sort_by_cached_key(|&node| {
                (
                    node.facts.arch != holder.facts.arch,
                    eligible(&known.service, node).is_err(),
                    sort_key(image, &node.id),
                )
            });
            if let Some(rank) = others.iter().position(|node| node.id == self.me) {
                ranks.insert(image.clone(), Rank(rank));
            }
        }
        ranks
    }
}
