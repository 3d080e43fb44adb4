//! Finds the node that answers for `shoal ui`, and forwards requests to it.
//!
//! The node of this host comes first. While it lives, it provides grants of other members, which
//! take over when it stops answering.

use crate::server::{PAGE_HEADER, ROLE_HEADER};
use crate::{browser, reply, standby};
use access::Role;
use axum::body::Body;
use client::payload::Payload;
use client::remote::Trust;
use client::request;
use client::view::{SessionView, Standby};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HOST, HeaderValue};
use hyper::{Request, Response};
use node::error::Cause;
use p2p::membership::{Liveness, Member, Role as MeshRole};
use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tracing::warn;

/// Number of other members that stand by. With two, the page survives the loss of two nodes.
const STANDBYS: usize = 2;
/// Interval at which the node of this host is probed, and the standbys while it is away.
const PROBE_EVERY: Duration = Duration::from_secs(1);
/// Interval at which idle standbys are probed, which keeps their grants alive, and replaced.
const RENEW_EVERY: Duration = Duration::from_secs(5);
/// A node that takes longer to answer a probe counts as frozen.
const PROBE_WITHIN: Duration = Duration::from_secs(8);
/// The pause after a member failed to stand by doubles up to this, because each attempt may leave
/// an entry in the audit log.
const RETRY_MAX: Duration = Duration::from_secs(60 * 60);
/// Time for giving up a grant. It expires by itself otherwise.
const RELEASE_WITHIN: Duration = Duration::from_secs(1);
/// Maximum size of an answer that is not a stream. It matches the largest value of a key.
const ANSWER_BYTES_MAX: usize = 64 << 20;

/// A node that can take requests.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Target {
    Local,
    Peer(Arc<Peer>),
}

/// Another member and its grant.
#[derive(PartialEq, Eq)]
pub(super) struct Peer {
    id: p2p::NodeId,
    name: String,
    standby: Standby,
    granted: Instant,
}

/// The known nodes in the order of preference, each with the result of its last probe.
struct Nodes(Vec<(Target, bool)>);

impl Nodes {
    fn current(&self) -> Option<Target> {
        self.0.iter().find(|(_, answers)| *answers).map(|(target, _)| target.clone())
    }
}

/// The failure of a forwarded request.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    /// The node has not seen the request.
    #[error("{0}")]
    Unreachable(Cause),
    /// The node may have acted on the request.
    #[error("{0}")]
    Broken(Cause),
}

/// The connections of `shoal ui` to the mesh.
pub(super) struct Upstream {
    socket: PathBuf,
    role: Role,
    nodes: watch::Sender<Nodes>,
    /// The id and the name that the node of this host gave last.
    local_node: Mutex<Option<(String, String)>>,
}

impl Upstream {
    /// Probes the node behind `socket` once, so that the first request already finds it.
    pub(super) async fn new(socket: PathBuf, role: Role) -> Self {
        let nodes = watch::Sender::new(Nodes(vec![(Target::Local, false)]));
        let upstream = Self { socket, role, nodes, local_node: Mutex::default() };
        upstream.probe(&Target::Local).await;
        upstream
    }

    /// Returns the node to use, or `None` if no node answers.
    pub(super) fn current(&self) -> Option<Target> {
        self.nodes.borrow().current()
    }

    /// Returns the id and the name of the node of this host, if it has ever answered.
    pub(super) fn local_node(&self) -> Option<(String, String)> {
        self.local_node.lock().expect("the lock is not poisoned").clone()
    }

    /// Returns true if a node listens on the socket of this host, even a frozen one.
    pub(super) async fn is_listening(&self) -> bool {
        let path = self.socket.clone();
        // Connecting blocks if the node's queue of connections is full.
        let connected = tokio::task::spawn_blocking(move || client::socket::connect(&path).is_ok());
        !matches!(tokio::time::timeout(PROBE_WITHIN, connected).await, Ok(Ok(false)))
    }

    /// Asks the best node that answers to describe itself.
    pub(super) async fn describe(&self) -> Option<(Target, SessionView)> {
        let targets: Vec<Target> = self.nodes.borrow().0.iter().map(|(target, _)| target.clone()).collect();
        for target in targets {
            if self.current().as_ref() == Some(&target)
                && let Some(view) = self.probe(&target).await
            {
                return Some((target, view));
            }
        }
        None
    }

    /// Returns the names of the members that stand by.
    pub(super) fn standbys(&self) -> Vec<String> {
        self.peers().into_iter().filter(|(_, answers)| *answers).map(|(peer, _)| peer.name.clone()).collect()
    }

    /// Returns a future that resolves when `target` is no longer the one to use.
    pub(super) fn replaced(&self, target: Option<Target>) -> impl Future<Output = ()> + Send + use<> {
        let mut nodes = self.nodes.subscribe();
        async move { drop(nodes.wait_for(|nodes| nodes.current() != target).await) }
    }

    /// Records whether a node answers.
    pub(super) fn mark(&self, target: &Target, answers: bool) {
        self.nodes.send_if_modified(|nodes| {
            let known = nodes.0.iter_mut().find(|(known, _)| known == target);
            known.is_some_and(|(_, before)| std::mem::replace(before, answers) != answers)
        });
    }

    /// Keeps the list of nodes up to date, and never returns.
    pub(super) async fn follow(&self) {
        let local = async {
            loop {
                tokio::time::sleep(PROBE_EVERY).await;
                self.probe(&Target::Local).await;
            }
        };
        tokio::select! { () = local => {}, () = self.keep_standbys() => {} }
    }

    /// Gives up all grants, so that the members close their listeners at once.
    pub(super) async fn release_all(&self) {
        futures::future::join_all(self.peers().into_iter().map(|(peer, _)| self.release(peer))).await;
    }

    /// Sends a request on a new connection. `browser` is the address of the page's user. Only an
    /// event stream is passed on before it is complete, so that a broken answer can be repeated.
    pub(super) async fn send(
        &self,
        target: &Target,
        mut request: Request<Vec<u8>>,
        browser: &str,
    ) -> Result<Response<Body>, Failure> {
        let connected = tokio::time::timeout(PROBE_WITHIN, self.connect(target)).await.map_err(Cause::from).flatten();
        let stream = connected.map_err(Failure::Unreachable)?;
        let headers = request.headers_mut();
        let value = |text: String| HeaderValue::try_from(text).map_err(|error| Failure::Unreachable(error.into()));
        headers.entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        headers.insert(PAGE_HEADER, value(browser.to_owned())?);
        if self.role == Role::Reader {
            headers.insert(ROLE_HEADER, HeaderValue::from_static("reader"));
        }
        if let Target::Peer(peer) = target {
            headers.insert(AUTHORIZATION, value(format!("Bearer {}", peer.standby.secret))?);
        }
        let response = serve::client::send(stream, request.map(Full::from))
            .await
            .map_err(|error| Failure::Broken(error.into()))?;
        receive(response).await.map_err(Failure::Broken)
    }

    async fn connect(&self, target: &Target) -> Result<Box<dyn serve::Stream>, Cause> {
        match target {
            Target::Local => {
                let path = self.socket.clone();
                let stream = tokio::task::spawn_blocking(move || client::socket::connect(&path)).await??;
                stream.set_nonblocking(true)?;
                Ok(Box::new(tokio::net::UnixStream::from_std(stream)?))
            }
            Target::Peer(peer) => {
                let Standby { address, pin, secret: _ } = &peer.standby;
                let host = address.ip().to_string();
                let trust = Trust::Pin(pin.clone());
                Ok(Box::new(client::remote::connect_tls(&host, address.port(), &trust).await?))
            }
        }
    }

    /// Sends a request and parses the answer.
    async fn call<R: client::Request>(&self, target: &Target, request: &R) -> Result<R::Response, Cause> {
        let request = request.to_http()?;
        let exchange = async {
            let (parts, body) = self.send(target, request, "unix").await?.into_parts();
            Ok::<_, Cause>((parts.status, Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes()))
        };
        let (status, bytes) = tokio::time::timeout(PROBE_WITHIN, exchange).await.map_err(|_| "no answer in time")??;
        if !status.is_success() {
            let problem: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
            return Err(problem["detail"].as_str().unwrap_or("no reason given").into());
        }
        Ok(Payload::from_response(bytes.into())?)
    }

    /// A node that is too old for the page fails the probe, so it never gets a reader's request,
    /// which it would answer as an operator's.
    async fn probe(&self, target: &Target) -> Option<SessionView> {
        let answer: Option<SessionView> = self.call(target, &request::Session).await.ok();
        if let (Target::Local, Some(SessionView { node_id: Some(id), node, .. })) = (target, &answer) {
            *self.local_node.lock().expect("the lock is not poisoned") = Some((id.clone(), node.clone()));
        }
        self.mark(target, answer.is_some());
        answer
    }

    fn peers(&self) -> Vec<(Arc<Peer>, bool)> {
        let peer = |(target, answers): &(Target, bool)| match target {
            Target::Peer(peer) => Some((Arc::clone(peer), *answers)),
            Target::Local => None,
        };
        self.nodes.borrow().0.iter().filter_map(peer).collect()
    }

    async fn keep_standbys(&self) {
        let mut failed = HashMap::new();
        loop {
            let peers: Vec<Target> = self.peers().into_iter().map(|(peer, _)| Target::Peer(peer)).collect();
            futures::future::join_all(peers.iter().map(|peer| self.probe(peer))).await;
            if self.current() != Some(Target::Local) {
                tokio::time::sleep(PROBE_EVERY).await;
                continue;
            }
            for (peer, answers) in self.peers() {
                if !answers || peer.granted.elapsed() > standby::LIFETIME / 2 {
                    self.release(peer).await;
                    failed.clear();
                }
            }
            self.add_standbys(&mut failed).await;
            let _ = tokio::time::timeout(RENEW_EVERY, self.replaced(Some(Target::Local))).await;
        }
    }

    /// Asks the nearest members to stand by, as far as standbys are missing. `failed` holds the
    /// time of each member's last failure and the pause before it is asked again.
    async fn add_standbys(&self, failed: &mut HashMap<p2p::NodeId, (Instant, Duration)>) {
        let held = self.peers();
        if held.len() >= STANDBYS {
            return;
        }
        let views = self.call(&Target::Local, &request::Members).await.unwrap_or_default();
        let mut members: Vec<Member> = views.into_iter().map(|view| view.member).collect();
        failed.retain(|id, _| members.iter().any(|member| member.id == *id));
        members.retain(|member| {
            let is_new = !member.is_self && held.iter().all(|(peer, _)| peer.id != member.id);
            let is_due = failed.get(&member.id).is_none_or(|(at, pause)| at.elapsed() >= *pause);
            is_new && is_due && member.liveness == Liveness::Alive && member.role >= MeshRole::Member
        });
        members.sort_by_key(|member| (failed.get(&member.id).copied(), member.rtt_us.unwrap_or(u64::MAX)));
        for member in members.iter().take(STANDBYS - held.len()) {
            if let Err(error) = self.add_standby(member).await {
                warn!("{} cannot take over if the node of this host fails: {error}", member.name);
                let pause = failed.get(&member.id).map_or(RENEW_EVERY, |(_, pause)| RETRY_MAX.min(*pause * 2));
                failed.insert(member.id, (Instant::now(), pause));
            }
        }
    }

    async fn add_standby(&self, member: &Member) -> Result<(), Cause> {
        let standby: Standby =
            self.call(&Target::Local, &request::StandbyCreate { node: member.id.to_string() }).await?;
        let address = standby.address;
        let peer = Peer { id: member.id, name: member.name.clone(), standby, granted: Instant::now() };
        let target = Target::Peer(Arc::new(peer));
        let reached = self.call(&target, &request::Session).await;
        reached.map_err(|error| format!("failed to reach {address}: {error}; allow this port in the firewall"))?;
        self.nodes.send_modify(|nodes| nodes.0.push((target, true)));
        Ok(())
    }

    async fn release(&self, peer: Arc<Peer>) {
        let target = Target::Peer(peer);
        self.nodes.send_modify(|nodes| nodes.0.retain(|(known, _)| *known != target));
        let released = self.call(&target, &request::Logout);
        let _ = tokio::time::timeout(RELEASE_WITHIN, released).await;
    }
}

async fn receive(response: Response<Incoming>) -> Result<Response<Body>, Cause> {
    let (parts, body) = response.into_parts();
    let body = if browser::is_stream(&parts.headers) {
        reply::forwarded(body)
    } else {
        Body::from(Limited::new(body, ANSWER_BYTES_MAX).collect().await?.to_bytes())
    };
    Ok(Response::from_parts(parts, body))
}
