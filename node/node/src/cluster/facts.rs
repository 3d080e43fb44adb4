//! Publishes the row that describes this node to its peers.

use crate::Handle;
use crate::journal::{self, Subject};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::{Body, Key, Table};
use service::{NodeFacts, NodeId};

/// Updates the node name in this node's replicated `NodeFacts` record.
pub(super) async fn announce_again(mesh: &Mesh, name: &str) {
    // Ignore a failed write, because the node publishes its name again the next time it starts.
    let _ = change_facts(mesh, |facts| name.clone_into(&mut facts.name)).await;
}

/// Serializes read-modify-write updates of this node's replicated `NodeFacts` record, so that
/// concurrent updates do not overwrite each other.
static FACTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Applies `change` to the `NodeFacts` record that describes this node to its peers, and waits for
/// the write to be confirmed (see [`Mesh::put`]). Does nothing if the record does not exist yet.
pub(crate) async fn change_facts(mesh: &Mesh, change: impl FnOnce(&mut NodeFacts)) -> Result<(), Error> {
    let key = Key::owned(Table::NODE_FACTS, mesh.id(), "");
    let turn = FACTS.lock().await;
    let row = mesh.get(key.clone()).await?;
    let Some(mut facts) = row.and_then(|row| row.body.parse::<NodeFacts>().ok()) else { return Ok(()) };
    change(&mut facts);
    let written = mesh.begin(key, Some(Body::json(&facts).expect("the value serializes to JSON"))).await?;
    drop(turn);
    written.await.map(drop)
}

/// Publishes this node's description (`NodeFacts`) in the replicated table. The name in `facts` is
/// replaced with the node's current name in the mesh.
pub(crate) async fn announce(mesh: &Mesh, handle: &Handle, me: &NodeId, facts: &NodeFacts) -> Result<(), Error> {
    let owner = me.parse::<p2p::NodeId>().expect("the mesh's own id");
    let mesh = mesh.clone();
    let key = Key::owned(Table::NODE_FACTS, owner, "");
    // Keep the facts about standalone containers until they are listed again. Otherwise the other
    // nodes would briefly serve Traefik's labels although Traefik runs here.
    let stored = mesh.get(key.clone()).await?.and_then(|row| row.body.parse::<NodeFacts>().ok());
    let proxy = stored.map_or_else(|| facts.proxy.clone(), |stored| stored.proxy);
    let facts = NodeFacts { name: mesh.status().await?.name, proxy, ..facts.clone() };
    let body = Body::json(&facts).expect("the value serializes to JSON");
    // Poll the write once to queue it now. If it does not finish at once, wait for it in a
    // background task, so that replication does not delay the caller.
    let mut put = Box::pin(async move { mesh.put(key, body).await });
    match futures::poll!(&mut put) {
        std::task::Poll::Ready(done) => done.map(drop),
        std::task::Poll::Pending => {
            let me = me.clone();
            handle.tasks.spawn("facts", async move {
                if let Err(error) = put.await {
                    journal::fault(
                        "facts",
                        Subject::Node(&me),
                        &format!("this node's facts were not written: {error}"),
                    );
                }
            });
            Ok(())
        }
    }
}
