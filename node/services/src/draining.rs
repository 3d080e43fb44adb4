//! Delays the stop of a replica that autoscaling removes, until no proxy has a request open at it.

use base::poll::Attempts;
use cluster::Handle;
use cluster::worker_calls::IsUsed;
use p2p::Mesh;
use scheduler::core::{Cluster, Core, SCALED_DOWN};
use service::{InstanceRow, NodeId, NodeLiveness};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;
use traffic::routes::edge::{Edge, peers};

/// The longest wait. A WebSocket must not keep a surplus replica forever.
const WITHIN: Duration = Duration::from_secs(900);
/// The longest wait of a replica that keeps another one from starting. It is well below the time
/// for which the proxy holds a request.
const EXCLUSIVE_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two rounds of questions.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// Returns the longest wait for an instance, or `None` if it may stop now.
pub(crate) fn limit(core: &Core, row: &InstanceRow) -> Option<Duration> {
    let (_, service) = core.service(&row.service).filter(|(known, _)| known.id == row.service_id)?;
    let is_surplus = row.message == SCALED_DOWN && !row.phase.ended() && row.revision == service.revision;
    service.spec.autoscale.as_ref().filter(|_| is_surplus)?;
    Some(if service.spec.excludes_overlap() || core.is_capacity_wanted(row) { EXCLUSIVE_WITHIN } else { WITHIN })
}

/// Returns when the instance `id` may stop.
pub(crate) async fn wait(mesh: &Mesh, edge: &Edge, handle: &Handle, id: &str) -> Option<()> {
    let began = Instant::now();
    // A proxy that has let go of a stopping instance never returns to it.
    let mut finished: BTreeSet<NodeId> = BTreeSet::new();
    let mut attempts = Attempts::unlimited(ASK_EVERY);
    while attempts.next().await {
        let id = id.to_owned();
        let query = move |core: &Core, _| {
            let row = core.instance(&id)?;
            Some((limit(core, row)?, row.clone(), proxy_nodes(core), core.is_worker(&row.node)))
        };
        let (limit, row, mut nodes, is_worker) = handle.query(query).await??;
        nodes.retain(|node| !finished.contains(node));
        let answers =
            futures::future::join_all(nodes.iter().map(|node| is_used(mesh, edge, node, &row, is_worker))).await;
        if began.elapsed() >= limit || !answers.contains(&true) {
            break;
        }
        finished.extend(nodes.into_iter().zip(answers).filter_map(|(node, is_used)| (!is_used).then_some(node)));
    }
    Some(())
}

/// Returns the nodes to ask. A node that stalls is suspect, and its proxy keeps its requests.
fn proxy_nodes(cluster: &Cluster) -> Vec<NodeId> {
    let up = cluster.trusted().filter(|node| matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Suspect));
    up.map(|node| node.id.clone()).collect()
}

/// Like [`peers::is_used`]. A worker may ask only about its own instance.
async fn is_used(mesh: &Mesh, edge: &Edge, node: &NodeId, row: &InstanceRow, is_worker: bool) -> bool {
    if !is_worker {
        return peers::is_used(mesh, edge, node, row).await;
    }
    let Ok(member) = node.parse::<p2p::NodeId>() else { return false };
    base::peers::call(mesh, member, &IsUsed { instance: row.id.clone() }).await.unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::core::{Config, Event};

    #[test]
    fn a_replica_waits_for_the_proxy_of_a_suspect_node_until_it_is_down() {
        let mut core = Core::new(Config { me: "n1".into(), seed: 0 }, 0);
        let peer = NodeId::from("n2");
        for (liveness, is_asked) in [(NodeLiveness::Suspect, true), (NodeLiveness::Down, false)] {
            core.handle(0, Event::Member { node: peer.clone(), liveness });
            assert_eq!(proxy_nodes(&core).contains(&peer), is_asked);
        }
    }
}
