//! Lets only one replica of a service restart for a template at a time.
//!
//! The service's steward keeps the lock in its memory, so it needs no majority.

use base::peers::{self, Channel, Handlers};
use cluster::Handle;
use kernel::sync::locked;
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::core::{Cluster, Core};
use scheduler::presence::Presence;
use scheduler::reconcile::{NodeEffect, wanted_count};
use scheduler::steward::sort_key;
use service::{InstanceRow, Ms};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

base::peer_calls! {
    /// Asks whether the instance with this id may restart.
    struct TakeTurn { instance: String } -> bool, on Channel::among_members("template-turn");
}

/// The time after which a replica loses a turn that it has not used.
const TURN_MS: Ms = 30_000;

/// A handle to the locks; clones share it.
#[derive(Clone)]
pub(super) struct Turns {
    mesh: Mesh,
    handle: Handle,
    holders: Arc<Mutex<Holders>>,
}

/// The instances that have a turn, each with the time of the grant.
#[derive(Default)]
struct Holders(BTreeMap<String, Ms>);

impl Turns {
    /// Starts answering the other members.
    pub(super) async fn start(mesh: Mesh, handle: Handle) -> Result<Self, Error> {
        let turns = Self { mesh, handle, holders: Arc::default() };
        let handlers = Handlers::<Self>::default()
            .on(|own, _, TakeTurn { instance }| async move { Ok(own.grant(instance).await) });
        handlers.serve(&turns.mesh, turns.clone()).await?;
        Ok(turns)
    }

    /// Returns true if the steward lets a local instance restart now.
    pub(super) async fn take(&self, instance: String) -> bool {
        let id = instance.clone();
        match self.handle.query(move |core, _| steward(core, &id)).await.flatten() {
            Some(node) if node == self.mesh.id() => self.grant(instance).await,
            Some(node) => peers::call(&self.mesh, node, &TakeTurn { instance }).await.unwrap_or(false),
            None => false,
        }
    }

    async fn grant(&self, instance: String) -> bool {
        let holders = Arc::clone(&self.holders);
        let me = self.mesh.id();
        let grant = move |core: &Core, now: Ms| {
            let working = working_replicas(core, &instance).filter(|_| steward(core, &instance) == Some(me));
            working.is_some_and(|working| locked(&holders).grant(&instance, &working, now))
        };
        self.handle.query(grant).await.unwrap_or(false)
    }
}

impl Holders {
    /// `working` has all replicas of the service, so a holder that it lacks has been replaced.
    fn grant(&mut self, instance: &str, working: &[String], now: Ms) -> bool {
        self.0.retain(|_, since| now < *since + TURN_MS);
        let is_free = working.iter().all(|other| other == instance || !self.0.contains_key(other));
        if is_free {
            self.0.insert(instance.to_owned(), now);
        }
        is_free
    }
}

fn steward(cluster: &Cluster, instance: &str) -> Option<p2p::NodeId> {
    let service = &cluster.instance(instance)?.service_id;
    let ready = cluster.trusted().filter(|node| Presence::of(node) == Presence::Ready);
    ready.min_by_key(|&node| sort_key(service, &node.id))?.id.parse().ok()
}

/// Returns the sorted ids of an instance and its siblings, if none is missing and all work.
pub(super) fn working_replicas(cluster: &Cluster, instance: &str) -> Option<Vec<String>> {
    let (row, service) = cluster.service(&cluster.instance(instance)?.service)?;
    let counts = |other: &&InstanceRow| !other.phase.ended() && cluster.standing_of(service, other) != NodeEffect::Lost;
    let working = cluster.instances_of(&row.id).filter(counts).map(|other| other.works().then(|| other.id.clone()));
    let mut ids: Vec<String> = working.collect::<Option<_>>()?;
    ids.sort();
    (service.spec.mode.is_job() || ids.len() >= wanted_count(service, cluster.nodes())).then_some(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_lasts_until_its_replica_is_replaced_or_has_not_used_it() {
        let mut holders = Holders::default();
        let mut grant =
            |instance: &str, working: [&str; 2], now| holders.grant(instance, &working.map(str::to_owned), now);
        assert!(grant("a", ["a", "b"], 0) && grant("a", ["a", "b"], 0));
        assert!(!grant("b", ["a", "b"], 0));
        assert!(grant("b", ["b", "c"], 0));
        assert!(!grant("c", ["b", "c"], TURN_MS - 1));
        assert!(grant("c", ["b", "c"], TURN_MS));
    }
}
