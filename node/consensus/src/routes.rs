//! Carries calls around a broken link, through another node of the group.
//!
//! The mesh finds a relay for its connections too, but that can take longer than a lease. A
//! route only changes how a request travels and how often it arrives, so no guarantee depends on
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use kernel::sync::locked;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::batch::Batch;
use crate::message::{Relayed, Request, encode};
use crate::{Host, Lane, NodeId};

/// The silence after which a direct call looks for another route. With the search, it must stay
/// below the time that a node has for its report.
const PATIENCE: Duration = Duration::from_millis(400);
/// The time by which the ping on one route precedes that on the next.
const HEAD_START: Duration = Duration::from_millis(150);
/// The time for one search.
const SEARCH_WITHIN: Duration = Duration::from_secs(1);

/// This node's routes to the nodes that have a seat.
#[derive(Debug)]
pub(crate) struct Routes {
    me: NodeId,
    host: Arc<dyn Host>,
    routes: Mutex<BTreeMap<NodeId, Arc<Route>>>,
}

#[derive(Debug, Default)]
struct Route {
    /// `None` for the direct route.
    relay: Mutex<Option<NodeId>>,
    searches: Batch<()>,
}

impl Route {
    fn relay(&self) -> Option<NodeId> {
        *locked(&self.relay)
    }
}

/// A request on its way.
struct Call {
    to: NodeId,
    lane: Lane,
    within: Duration,
    request: Vec<u8>,
}

impl Routes {
    pub(crate) fn new(me: NodeId, host: Arc<dyn Host>) -> Self {
        Self { me, host, routes: Mutex::default() }
    }

    /// Calls a node. If it is silent, and a ping reaches it on another route, the request is sent
    /// there too. The `seats` are the possible relays.
    pub(crate) async fn call(
        &self,
        to: NodeId,
        request: Request,
        within: Duration,
        seats: BTreeSet<NodeId>,
    ) -> Option<Vec<u8>> {
        let call = Call { to, lane: request.lane(), within, request: encode(&request) };
        let relays: Vec<_> = seats.iter().copied().filter(|node| ![self.me, to].contains(node)).collect();
        if relays.is_empty() || !seats.contains(&to) {
            return self.send(&call, None).await;
        }
        let route = self.route(to, &seats);
        let first = route.relay();
        // A voter holds the request of a following node, so its silence says nothing.
        if call.lane == Lane::Follow {
            return self.send(&call, first).await;
        }
        let again = async {
            // A relayed call searches at once, so that the direct route is used when it is back.
            if first.is_none() {
                sleep(PATIENCE).await;
            }
            route.searches.run(self.search(to, &route, relays)).await;
            let second = route.relay();
            if second == first { None } else { self.send(&call, second).await }
        };
        tokio::select! {
            Some(answer) = self.send(&call, first) => Some(answer),
            Some(answer) = again => Some(answer),
            else => None,
        }
    }

    /// Passes another node's request on. The answer is empty if there is none.
    pub(crate) async fn pass_on(&self, relayed: Relayed) -> Vec<u8> {
        let Relayed { to, lane, within, .. } = relayed;
        let answer = timeout(within, self.host.call(to, lane, encode(&Request::Relay(relayed)))).await;
        answer.ok().flatten().unwrap_or_default()
    }

    fn route(&self, to: NodeId, seats: &BTreeSet<NodeId>) -> Arc<Route> {
        let mut routes = locked(&self.routes);
        routes.retain(|node, _| seats.contains(node));
        Arc::clone(routes.entry(to).or_default())
    }

    async fn send(&self, call: &Call, relay: Option<NodeId>) -> Option<Vec<u8>> {
        let Call { to, lane, within, .. } = *call;
        let mut request = call.request.clone();
        if relay.is_some() {
            request = encode(&Request::Relay(Relayed { from: self.me, to, lane, within, request }));
        }
        self.host.call(relay.unwrap_or(to), lane, request).await.filter(|answer| !answer.is_empty())
    }

    /// Takes the route whose ping returns first. The direct one starts first, and then the current
    /// relay. A slow request is thus not repeated while its route works.
    async fn search(&self, to: NodeId, route: &Route, mut relays: Vec<NodeId>) {
        let current = route.relay();
        relays.sort_by_key(|relay| Some(*relay) != current);
        let ping = Call { to, lane: Lane::Ping, within: SEARCH_WITHIN, request: encode(&Request::Ping) };
        let mut pings = FuturesUnordered::new();
        pings.push(self.ping(&ping, None, 0));
        for (rank, relay) in (1..).zip(relays) {
            pings.push(self.ping(&ping, Some(relay), rank));
        }
        let deadline = Instant::now() + SEARCH_WITHIN;
        while let Ok(Some((relay, is_answered))) = timeout_at(deadline, pings.next()).await {
            if is_answered {
                *locked(&route.relay) = relay;
                return;
            }
        }
    }

    async fn ping(&self, ping: &Call, relay: Option<NodeId>, rank: u32) -> (Option<NodeId>, bool) {
        if rank > 0 {
            sleep(HEAD_START * rank).await;
        }
        (relay, self.send(ping, relay).await.is_some())
    }
}
