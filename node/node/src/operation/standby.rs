//! Grants that let `shoal ui` use another member after the node of its host has died.
//!
//! While that node lives, it asks a peer for a grant over their authenticated connection. The peer
//! opens a TLS listener with a new key, which accepts one new secret and nothing else. The grant
//! exists only in the peer's memory, and the listener closes with it.

use super::context::{Call, Context, Operation};
use super::{nodes, tokens};
use crate::calls;
use access::Role;
use client::view::Standby;
use client::{Problem, request};
use futures::future::BoxFuture;
use p2p::membership::{Liveness, Member, Role as MeshRole};
use p2p::mesh::{Actor, Refusal, sockets};
use serde::{Deserialize, Serialize};
use service::NodeId;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// A request is a [`GrantRequest`] as JSON, and the response is a [`Standby`].
const PROTOCOL: &str = "/shoal/standby/1";
/// The ports of the listeners, one for each grant. The range is fixed, so that a firewall can allow
/// it, and it bounds the number of grants.
const PORTS: RangeInclusive<u16> = 4710..=4717;
/// Maximum length of the user's name.
const NAME_BYTES_MAX: usize = 64;

/// A request for a grant.
#[derive(Debug, Serialize, Deserialize)]
struct GrantRequest {
    /// The name of the page's user on the asking host.
    who: String,
    role: Role,
    /// The addresses at which the asking node reaches this one, best first.
    addresses: Vec<IpAddr>,
}

/// The user for whom a listener is opened.
#[derive(Debug, Clone)]
pub struct Holder {
    /// The node that asked for the grant.
    issuer: p2p::NodeId,
    /// The name in the audit log.
    pub who: String,
    pub role: Role,
}

impl Holder {
    /// Returns true while the node that asked for the grant may change the mesh.
    pub async fn is_valid(&self, context: &Context) -> bool {
        writing_member(context, self.issuer).await.is_some()
    }
}

/// Binds the listener of a grant, and returns its credentials and the task that serves it.
pub type Open = fn(Arc<Context>, Holder, SocketAddr) -> Option<(Standby, BoxFuture<'static, ()>)>;

/// Asks another node for a grant with the caller's name and role.
impl Operation for request::StandbyCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Standby, Problem> {
        // A grant would outlive a revoked token, so only the owner of the socket may have one.
        if !tokens::is_local(&call.actor.who) {
            return Err(Problem::forbidden("this endpoint is served only on the unix socket"));
        }
        let node = nodes::find(context, &self.node).await?;
        let members = context.mesh.members().await?;
        let peer = members.iter().find(|member| !member.is_self && NodeId::new(member.id) == node.id);
        let peer = peer.ok_or_else(|| Problem::not_found(format!("{} is not another member", node.name)))?;
        let connected = context.mesh.remotes().await?.remove(&peer.id);
        let addresses =
            connected.into_iter().chain(sockets(&peer.addresses).await.iter().map(SocketAddr::ip)).collect();
        let role = call.rights.mesh.ok_or_else(|| Problem::forbidden("a grant needs a role in the whole mesh"))?;
        let request = GrantRequest { who: call.actor.who.clone(), role, addresses };
        let answer = calls::call(&context.mesh, peer.id, PROTOCOL, &request).await;
        answer.map_err(|error| Problem::unreachable(format!("{}: {error}", node.name)))
    }
}

/// Registers the handler for the requests of other nodes.
pub async fn serve(context: &Arc<Context>, open: Open) -> Result<(), p2p::mesh::Error> {
    // The mesh owns the handler, and the context owns the mesh.
    let weak = Arc::downgrade(context);
    let handler: p2p::mesh::Handler = Arc::new(move |peer, bytes| {
        let context = weak.upgrade();
        Box::pin(async move {
            let context = context.ok_or_else(|| Refusal::new("the node is shutting down"))?;
            let standby = grant(context, peer, calls::read(&bytes)?, open).await.map_err(Refusal::new)?;
            Ok(serde_json::to_vec(&standby)?)
        })
    });
    context.mesh.serve(PROTOCOL, handler).await
}

async fn grant(
    context: Arc<Context>,
    issuer: p2p::NodeId,
    request: GrantRequest,
    open: Open,
) -> Result<Standby, String> {
    let member = writing_member(&context, issuer).await.ok_or("a node with the role reader gets no standby")?;
    if !tokens::is_local(&request.who) || request.who.len() > NAME_BYTES_MAX || request.who.contains(char::is_control) {
        return Err("the name of the user is invalid".to_owned());
    }
    let status = context.mesh.status().await.map_err(|error| error.to_string())?;
    let own: Vec<IpAddr> = sockets(&status.listening).await.iter().map(SocketAddr::ip).collect();
    let (bound, dialled) = choose_addresses(&own, &request.addresses).ok_or("the node has no direct address")?;
    let holder = Holder { issuer, who: format!("{} of {}", request.who, member.name), role: request.role };
    let opened =
        PORTS.into_iter().find_map(|port| open(Arc::clone(&context), holder.clone(), SocketAddr::new(bound, port)));
    let (mut standby, server) = opened.ok_or_else(|| format!("the ports {PORTS:?} of {bound} are in use"))?;

    let role = if request.role == Role::Operator { "operator" } else { "reader" };
    let actor = Actor { who: holder.who, from: format!("node {}", member.name) };
    let action = format!("get a standby grant as {role} on port {}", standby.address.port());
    context.mesh.audit(actor, action).await.map_err(|error| error.to_string())?;
    standby.address.set_ip(dialled);
    context.tasks().spawn("standby", server);
    Ok(standby)
}

/// Returns the address to listen on and the address to dial. They differ behind NAT. The listener
/// never uses an address on which the mesh does not listen.
fn choose_addresses(own: &[IpAddr], reachable: &[IpAddr]) -> Option<(IpAddr, IpAddr)> {
    if let Some(address) = reachable.iter().find(|address| own.contains(address)) {
        return Some((*address, *address));
    }
    let dialled = *reachable.first()?;
    let bound = own.iter().find(|address| !address.is_loopback() && address.is_ipv4() == dialled.is_ipv4())?;
    Some((*bound, dialled))
}

/// Returns a node if it is a member that may change the mesh. Such a node can already run any
/// container on this one, so a grant gives it no new permission.
async fn writing_member(context: &Context, node: p2p::NodeId) -> Option<Member> {
    let member = context.mesh.members().await.ok()?.into_iter().find(|member| member.id == node)?;
    let may_write = context.mesh.role(node).await.ok()? >= MeshRole::Member;
    (may_write && member.liveness != Liveness::Left).then_some(member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_listener_uses_only_addresses_of_the_mesh() {
        let [loopback, private, public] = [[127, 0, 0, 1], [10, 0, 0, 2], [192, 0, 2, 1]].map(IpAddr::from);
        assert_eq!(choose_addresses(&[loopback, private], &[public, private]), Some((private, private)));
        assert_eq!(choose_addresses(&[loopback, private], &[public]), Some((private, public)));
        assert_eq!(choose_addresses(&[loopback], &[public]), None);
        assert_eq!(choose_addresses(&[private], &[]), None);
    }
}
