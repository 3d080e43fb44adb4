//! Publishes the row that describes this node to its peers.

use crate::handle::Handle;
use base::journal::{self, Subject};
use base::tables::shared::{NODE_FACTS, change_facts};
use p2p::Mesh;
use p2p::mesh::Error;
use service::{NodeFacts, NodeId};

/// Updates the node name in this node's replicated `NodeFacts` record.
pub(crate) async fn announce_again(mesh: &Mesh, name: &str) {
    // Ignore a failed write, because the node publishes its name again the next time it starts.
    let _ = change_facts(mesh, |facts| name.clone_into(&mut facts.name)).await;
}

/// Publishes this node's description (`NodeFacts`) in the replicated table. The name in `facts` is
/// replaced with the node's current name in the mesh.
pub async fn announce(mesh: &Mesh, handle: &Handle, me: &NodeId, facts: &NodeFacts) -> Result<(), Error> {
    // Keep the facts about standalone containers until they are listed again. Otherwise the other
    // nodes would briefly serve Traefik's labels although Traefik runs here.
    let stored = NODE_FACTS.get(mesh, me).await?;
    let proxy = stored.map_or_else(|| facts.proxy.clone(), |stored| stored.proxy);
    let facts = NodeFacts { name: mesh.status().await?.name, proxy, ..facts.clone() };
    let written = NODE_FACTS.put(me, &facts).begin(mesh).await?;
    // Wait in a background task, so that replication does not delay the caller.
    let me = me.clone();
    handle.tasks.spawn("facts", async move {
        if let Err(error) = written.await {
            report_unwritten(&me, &error);
        }
    });
    Ok(())
}

/// Records a failed write of this node's facts, unless the node is leaving or stopping.
pub fn report_unwritten(me: &NodeId, error: &Error) {
    if *error != Error::Stopped {
        journal::fault("facts", Subject::Node(me), &format!("this node's facts were not written: {error}"));
    }
}
