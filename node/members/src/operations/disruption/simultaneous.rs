//! Lets departures that happen at the same time learn of each other.
//!
//! A command first publishes its own departure in the status of its node, and then reads the status
//! of the other members. Of two commands, at least the later one therefore sees the other.

use crate::Context;
use client::view::DepartingNode;
use client::{Problem, request};
use futures::StreamExt as _;
use kernel::sync::locked;
use operation::member_api;
use p2p::membership::{Liveness, Role};
use scheduler::core::Core;
use service::NodeId;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use storage::operations::drain::Targets;
use tokio::time::{Instant, timeout_at};

/// Time for the other members to answer. A silent one must not keep a node from stopping.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// Number of members that are asked at once.
const REQUESTS_MAX: usize = 64;

/// Publishes the departure of `node`, until the result is dropped.
pub(super) fn publish(context: &Context, node: &NodeId, volumes: &Targets) -> Arc<DepartingNode> {
    let departing = Arc::new(DepartingNode { node: node.clone(), heirs: volumes.values().cloned().collect() });
    let mut all = locked(&context.state.departing);
    all.retain(|other| other.strong_count() > 0);
    all.push(Arc::downgrade(&departing));
    departing
}

/// Returns the departures that this node has published.
pub(crate) fn published(context: &Context) -> Vec<DepartingNode> {
    locked(&context.state.departing).iter().filter_map(Weak::upgrade).map(Arc::unwrap_or_clone).collect()
}

/// Returns the nodes that have announced their stop. One that has just stopped still counts as
/// alive.
pub(super) async fn absent(context: &Context) -> Result<BTreeSet<NodeId>, Problem> {
    let query = |core: &Core, _| -> BTreeSet<NodeId> {
        core.nodes().filter(|node| node.facts.absence.is_some()).map(|node| node.id.clone()).collect()
    };
    context.query(query).await
}

/// Returns the departures of the members other than `node`.
pub(super) async fn others(context: &Context, node: &NodeId) -> Result<Vec<DepartingNode>, Problem> {
    let absent = absent(context).await?;
    let deadline = Instant::now() + ANSWER_WITHIN;
    let mut requests = Vec::new();
    for member in context.mesh.members().await? {
        let id = member.id;
        // A host that shuts down hands over after its announcement.
        let runs = matches!(member.liveness, Liveness::Alive | Liveness::Suspect)
            && (member.connected || !absent.contains(&NodeId::new(id)));
        if runs && !member.is_self && member.role >= Role::Member && NodeId::new(id) != *node {
            requests.push(ask(context, id, deadline));
        }
    }
    let answers: Vec<Option<Vec<DepartingNode>>> =
        futures::stream::iter(requests).buffer_unordered(REQUESTS_MAX).collect().await;
    let all = answers.into_iter().flatten().flatten().chain(published(context));
    Ok(all.filter(|other| other.node != *node).collect())
}

async fn ask(context: &Context, member: p2p::NodeId, deadline: Instant) -> Option<Vec<DepartingNode>> {
    let status = timeout_at(deadline, member_api::call(context, member, &request::Status)).await.ok()?.ok()?;
    serde_json::from_value(status.get("departing")?.clone()).ok()
}
