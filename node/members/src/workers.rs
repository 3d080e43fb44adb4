//! Gives workers the rows, secrets and volume homes that their work needs, and nothing else.
//!
//! A worker syncs only the tables of the membership. It keeps filtered copies of the others, which
//! it gets from one member at a time. The table `assignment` says what belongs to its work.

pub mod copies;
mod follow;
mod serve;

use cluster::Startup;
use p2p::membership::Role;
use secrets::Secrets;
use traffic::routes::edge::Edge;

/// Starts following a member if this node is a worker, or answering workers if it is a member.
pub async fn start(node: &mut Startup, secrets: Secrets, edge: Edge) -> Result<(), p2p::mesh::Error> {
    match node.mesh.role(node.mesh.id()).await? {
        Role::Worker => follow::start(node).await,
        Role::Member | Role::Operator => serve::start(node.mesh.clone(), node.handle.clone(), secrets, edge).await?,
    }
    Ok(())
}
