//! Grants that let `shoal ui` use another member after the node of its host has died.
//!
//! While that node lives, it asks a peer for a grant over their authenticated connection. The peer
//! opens a TLS listener with a new key, which accepts one new secret and nothing else. The grant
//! exists only in the peer's memory, and the listener closes with it.

use super::browser::{self, SESSION_PATH, Validity};
use super::reply::{Body, Problem, json};
use super::{Call, Context, Role, answer, keys, nodes, tls};
use crate::calls;
use access::token::{self, Verifier};
use client::view::{Done, Standby};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use p2p::membership::{Liveness, Member, Role as MeshRole};
use p2p::mesh::{Actor, Refusal, sockets};
use p2p::supervisor::Supervisor;
use serde::{Deserialize, Serialize};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};

/// A request is an [`Ask`] as JSON, and the response is a [`Standby`].
const PROTOCOL: &str = "/shoal/standby/1";
/// The ports of the listeners, one for each grant. The range is fixed, so that a firewall can allow
/// it, and it bounds the number of grants.
const PORTS: RangeInclusive<u16> = 4710..=4717;
/// The time after which a grant ends even if it is in use.
pub(super) const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// The time after which an unused grant ends, for example because `shoal ui` was killed.
const IDLE_MAX: Duration = Duration::from_secs(120);
/// Interval at which a grant checks that the node that asked for it is still a member.
const CHECK_EVERY: Duration = Duration::from_secs(5);
/// Maximum length of the user's name.
const NAME_BYTES_MAX: usize = 64;

/// A request for a grant.
#[derive(Debug, Serialize, Deserialize)]
struct Ask {
    /// The name of the page's user on the asking host.
    who: String,
    role: Role,
    /// The addresses at which the asking node reaches this one, best first.
    addresses: Vec<IpAddr>,
}

/// Asks another node for a grant with the caller's name and role.
pub(super) async fn create(context: &Context, call: &Call, role: Role) -> Result<Response<Body>, Problem> {
    // A grant would outlive a revoked token, so only the owner of the socket may have one.
    if !keys::is_local(&call.actor.who) {
        return Err(Problem::new(403, "not allowed", "this endpoint is served only on the unix socket"));
    }
    let node = nodes::find(context, call.part("node")).await?;
    let members = context.mesh.members().await?;
    let peer = members.iter().find(|member| !member.is_self && member.id.to_string() == node.id);
    let peer = peer.ok_or_else(|| Problem::not_found(format!("{} is not another member", node.name)))?;
    let connected = context.mesh.remotes().await?.remove(&peer.id);
    let addresses = connected.into_iter().chain(sockets(&peer.addresses).await.iter().map(SocketAddr::ip)).collect();
    let ask = Ask { who: call.actor.who.clone(), role, addresses };
    let standby: Standby = calls::call(&context.mesh, peer.id, PROTOCOL, &ask)
        .await
        .map_err(|error| Problem::new(502, "a peer did not answer", format!("{}: {error}", node.name)))?;
    Ok(json(200, &standby))
}

/// Registers the handler for the requests of other nodes.
pub(crate) async fn serve(context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    // The mesh owns the handler, and the context owns the mesh.
    let weak = Arc::downgrade(context);
    let handler: p2p::mesh::Handler = Arc::new(move |peer, bytes| {
        let context = weak.upgrade();
        Box::pin(async move {
            let context = context.ok_or_else(|| Refusal::new("the node is shutting down"))?;
            let standby = grant(context, peer, calls::read(&bytes)?).await.map_err(Refusal::new)?;
            Ok(serde_json::to_vec(&standby)?)
        })
    });
    context.mesh.serve(PROTOCOL, handler).await
}

async fn grant(context: Arc<Context>, issuer: p2p::NodeId, ask: Ask) -> Result<Standby, String> {
    let member = writing_member(&context, issuer).await.ok_or("a node with the role reader gets no standby")?;
    if !keys::is_local(&ask.who) || ask.who.len() > NAME_BYTES_MAX || ask.who.contains(char::is_control) {
        return Err("the name of the user is invalid".to_owned());
    }
    let status = context.mesh.status().await.map_err(|error| error.to_string())?;
    let own: Vec<IpAddr> = sockets(&status.listening).await.iter().map(SocketAddr::ip).collect();
    let (bound, dialled) = choose_addresses(&own, &ask.addresses).ok_or("the node has no direct address")?;
    let opened = PORTS.map(|port| tls::open_temporary(SocketAddr::new(bound, port)).map(|listener| (port, listener)));
    let (port, listener) =
        opened.flatten().next().ok_or_else(|| format!("the ports {PORTS:?} of {bound} are in use"))?;
    let who = format!("{} of {}", ask.who, member.name);
    let role = if ask.role == Role::Operator { "operator" } else { "reader" };
    let actor = Actor { who: who.clone(), from: format!("node {}", member.name) };
    let action = format!("get a standby grant as {role} on port {port}");
    context.mesh.audit(actor, action).await.map_err(|error| error.to_string())?;
    let standby =
        Standby { address: SocketAddr::new(dialled, port), pin: listener.told.pin.clone(), secret: token::secret() };
    let (revoke, validity) = Validity::new(LIFETIME);
    let tasks = context.handle.tasks.clone();
    let (secret, used, released) = (Verifier::of(&standby.secret), Notify::new(), Semaphore::new(0));
    let grant = Arc::new(Grant { context, issuer, who, role: ask.role, secret, validity, used, released });
    tasks.spawn("standby", async move {
        grant.run(listener).await;
        drop(revoke);
    });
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

struct Grant {
    context: Arc<Context>,
    /// The node that asked for the grant.
    issuer: p2p::NodeId,
    who: String,
    role: Role,
    secret: Verifier,
    validity: Validity,
    /// Notified by each authenticated request.
    used: Notify,
    /// Closed when the holder gives the grant up.
    released: Semaphore,
}

impl Grant {
    /// Serves the listener until the grant ends, and then closes all its connections.
    async fn run(self: Arc<Self>, listener: tls::Listener) {
        let (connections, grant) = (Supervisor::default(), Arc::clone(&self));
        let serving = tls::accept(listener, connections.spawner(), move |request, from| {
            let grant = Arc::clone(&grant);
            async move {
                grant.call(request, from).await.unwrap_or_else(|problem| tls::refused(&grant.context, problem, None))
            }
        });
        tokio::select! {
            () = serving => {}
            () = self.validity.clone().ended() => {}
            _ = self.released.acquire() => {}
            () = async { while tokio::time::timeout(IDLE_MAX, self.used.notified()).await.is_ok() {} } => {}
            () = async {
                while writing_member(&self.context, self.issuer).await.is_some() {
                    tokio::time::sleep(CHECK_EVERY).await;
                }
            } => {}
        }
    }

    async fn call(&self, mut request: Request<Incoming>, from: SocketAddr) -> Result<Response<Body>, Problem> {
        let knows_secret = keys::bearer(request.headers()).is_some_and(|given| Verifier::of(given) == self.secret);
        if !knows_secret || writing_member(&self.context, self.issuer).await.is_none() {
            return Err(Problem::new(401, "not authorised", "this port serves only the `shoal ui` of another member"));
        }
        self.used.notify_one();
        if request.method() == Method::DELETE && request.uri().path() == SESSION_PATH {
            self.released.close();
            return Ok(json(200, &Done { subject: self.who.clone(), durability: None, count: None }));
        }
        browser::check_operation(&request)?;
        request.extensions_mut().insert(self.validity.clone());
        Ok(answer(&self.context, request, Actor { who: self.who.clone(), from: from.to_string() }, self.role).await)
    }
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
