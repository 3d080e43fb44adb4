//! Finds the leader and sends it requests.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use kernel::sync::locked;
use tokio::time::sleep;

use super::{AGAIN_AFTER, Node};
use crate::message::{Ask, Reply, Request};
use crate::{Error, NodeId};

/// The time after which a request is sent again, because the leader may have died.
const ATTEMPT_WITHIN: Duration = Duration::from_secs(2);

/// Updates the node's idea of the leader when a request ends. That includes a request that is
/// dropped, because a caller with less patience than [`ATTEMPT_WITHIN`] never sees one fail.
struct Attempt<'a> {
    node: &'a Node,
    answered_by: Option<NodeId>,
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        *locked(&self.node.leader) = self.answered_by;
    }
}

impl Node {
    /// Returns the leader's answer. It repeats the request as often as needed.
    pub(crate) fn ask(self: &Arc<Self>, ask: Ask) -> BoxFuture<'_, Result<Reply, Error>> {
        Box::pin(async move {
            let mut is_sent = false;
            let attempts = async {
                // With two groups there is no record, and no attempt.
                while self.record().is_some() {
                    if let Some(reply) = self.attempt_ask(ask.clone(), &mut is_sent).await {
                        return Some(reply);
                    }
                    sleep(AGAIN_AFTER).await;
                }
                None
            };
            let reply = self.wait_for_leader(attempts).await;
            let may_have_happened = is_sent && matches!(ask, Ask::Apply(..));
            reply.map_err(|reason| Error::Unavailable { reason, may_have_happened })
        })
    }

    /// Waits until this node's copy has all writes that were acknowledged before the call.
    /// Concurrent calls share one request. Returns `None` if there are two groups.
    pub(crate) async fn catch_up(self: &Arc<Self>) -> Option<()> {
        let position = loop {
            self.record()?;
            let attempt = async {
                match self.attempt_ask(Ask::ReadPosition, &mut false).await? {
                    Reply::Position(position) => Some(position),
                    _ => None,
                }
            };
            match self.positions.run(attempt).await {
                Some(position) => break position,
                None => sleep(AGAIN_AFTER).await,
            }
        };
        self.following.want(position);
        self.latest.position.subscribe().wait_for(|own| *own >= position).await.ok().map(drop)
    }

    async fn attempt_ask(self: &Arc<Self>, ask: Ask, is_sent: &mut bool) -> Option<Reply> {
        let leader = match self.known_leader() {
            Some(leader) => leader,
            None => self.searches.run(self.search_leader()).await?,
        };
        let group = self.record()?.group;
        let slots = if matches!(ask, Ask::Apply(..)) { &self.forwarded_writes } else { &self.forwarded_others };
        let _slot = slots.acquire().await.ok()?;
        // Even a refusal proves nothing, because the mesh may have delivered the call twice.
        *is_sent = true;
        let mut attempt = Attempt { node: self, answered_by: None };
        let reply = self.call(leader, Request::Leader { group, ask }, ATTEMPT_WITHIN).await;
        let reply = reply.filter(|reply| !matches!(reply, Reply::Known(_)));
        attempt.answered_by = reply.as_ref().map(|_| leader);
        reply
    }

    pub(crate) fn known_leader(&self) -> Option<NodeId> {
        match self.voter().filter(|voter| voter.has_vote()) {
            Some(voter) => voter.leader(),
            None => *locked(&self.leader),
        }
    }

    async fn search_leader(self: &Arc<Self>) -> Option<NodeId> {
        let nodes: Vec<_> = self.record()?.seats().map(|seat| seat.node).collect();
        let mut reports = self.probe_all(&nodes);
        while let Some((node, report)) = reports.next().await {
            if report.leader == Some(node) {
                return Some(node);
            }
        }
        None
    }
}
