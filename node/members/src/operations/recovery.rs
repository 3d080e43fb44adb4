//! Operations for the recovery from a stolen or compromised node. Each can be repeated safely.

use super::disruption::{self, Step};
use super::mesh;
use crate::Context;
use base::poll;
use base::tables::Table;
use base::tables::shared::REVOCATIONS;
use client::view::{CertifiedNode, KeyRotation, Recovery};
use client::{Problem, request};
use cluster::naming::is_called;
use futures::StreamExt as _;
use operation::accounts::store_problem;
use operation::{Call, Operation, losses, member_api};
use p2p::NodeId;
use p2p::admission::{Certificate, REVOKED_SUFFIX, TokenRow};
use p2p::membership::{Liveness, Role};
use p2p::mesh::Actor;
use serde_json::{Map, Value};
use service::{FileKind, LossRow};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use traffic::routes::edge::rows::ROUTE_PREFIX;

/// Time for the other members to confirm the evictions.
const CONFIRM_WITHIN: Duration = Duration::from_secs(10);
/// The pause between two requests for a member's confirmation.
const CONFIRM_AGAIN: Duration = Duration::from_millis(200);
/// Number of members that are asked at once.
const REQUESTS_MAX: usize = 64;

impl Operation<Context> for request::EvictCompromised {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Recovery, Problem> {
        let request = self.body;
        context.secrets().check_access().await?;
        let roster = Roster::read(context).await?;
        let stolen = roster.find(&self.node)?.clone();
        let mut trusted = BTreeSet::from([context.mesh.id()]);
        for name in &request.keep {
            trusted.insert(roster.find(name)?.id);
        }
        if trusted.contains(&stolen.id) {
            let detail = format!("{} is this node or a kept one; evict it from a node that you trust", stolen.name);
            return Err(Problem::refused(detail));
        }
        let mut plan = roster.plan(stolen, &trusted);
        let mut nodes: Vec<NodeId> = plan.suspects.iter().chain([&plan.node]).map(|node| node.id).collect();
        nodes.retain(|node| !roster.revoked.contains(node));
        let mut lost = Vec::new();
        for &node in &nodes {
            let removal = disruption::plan(context, call, Step::compromised(node, &nodes)).await?;
            lost.extend(removal.losses(context).await?);
            for effect in removal.view().effects {
                if self.dry_run && plan.effects.iter().all(|known| known.text != effect.text) {
                    plan.effects.push(effect);
                }
            }
        }
        if self.dry_run {
            return Ok(plan);
        }
        if !plan.suspects.is_empty() && !request.evict_others {
            let names: Vec<&str> = plan.suspects.iter().map(|node| node.name.as_str()).collect();
            let detail = format!("{} could have admitted {}; keep or evict them", plan.node.name, names.join(", "));
            return Err(Problem::conflict(detail));
        }
        // The work continues if the client disconnects, as it may once its token is revoked.
        let work = recover(Arc::clone(context), plan, trusted, lost, call.actor.clone());
        context.handle.tasks.run("recovery", work).await.map_err(|_| Problem::ending())?
    }
}

impl Operation<Context> for request::RotateKeys {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<KeyRotation, Problem> {
        context.secrets().check_access().await?;
        let failures = unconfirmed(context).await?;
        rotate(context, failures, &call.actor).await
    }
}

async fn recover(
    context: Arc<Context>,
    mut plan: Recovery,
    trusted: BTreeSet<NodeId>,
    lost: Vec<LossRow>,
    actor: Actor,
) -> Result<Recovery, Problem> {
    let mut failures = Vec::new();
    // The second round covers the nodes and tokens that were added while the first one spread.
    for _ in 0..2 {
        let roster = Roster::read(&context).await?;
        let current = roster.plan(plan.node.clone(), &trusted);
        if !roster.revoked.contains(&plan.node.id) {
            mesh::remove_member(&context, plan.node.id, &actor).await?;
        }
        for node in current.suspects {
            mesh::remove_member(&context, node.id, &actor).await?;
            plan.suspects.retain(|listed| listed.id != node.id);
            plan.suspects.push(node);
        }
        plan.remaining = current.remaining;
        revoke_tokens(&context, &mut plan, &actor).await?;
        failures = unconfirmed(&context).await?;
    }
    // The evictions come first, because a write waits for peers, which the thief may control.
    let unrecorded = losses::record_all(&context, &lost).await.err();
    failures.extend(unrecorded.map(|problem| format!("failed to record the losses of data: {problem}")));
    // The role in the table proves nothing here: a member can sign itself a worker's certificate.
    plan.rotation = Some(rotate(&context, failures, &actor).await?);
    Ok(plan)
}

/// Revokes all tokens. A member can write a token under the name of any node, and it sees the
/// tokens and passwords that clients send to it.
async fn revoke_tokens(context: &Context, recovery: &mut Recovery, actor: &Actor) -> Result<(), Problem> {
    // The raw rows include those whose key, scope or body no record accepts.
    for row in context.mesh.rows(Table::API_TOKEN).await? {
        context.mesh.delete(row.key, Some(actor.clone())).await?;
        recovery.api_tokens += 1;
    }
    let accounts = context.fleet.identity().edit().await.map_err(store_problem)?;
    let writes = accounts.directory.revoke_all();
    if !writes.is_empty() {
        context.mesh.audit(actor.clone(), "revoke all passwords, personal tokens and robots".to_owned()).await?;
    }
    recovery.credentials += writes.len();
    accounts.commit(writes).await.map_err(store_problem)?;
    let rows = context.mesh.rows(Table::TOKEN).await?;
    let revoked: BTreeSet<&str> = rows.iter().filter_map(|row| row.key.id.strip_suffix(REVOKED_SUFFIX)).collect();
    for row in &rows {
        if row.key.id.ends_with(REVOKED_SUFFIX) || revoked.contains(row.key.id.as_str()) {
            continue;
        }
        // A malformed row must not stop the recovery.
        if context.mesh.token_revoke(&row.key.id, actor.clone()).await.is_err() {
            context.mesh.delete(row.key.clone(), Some(actor.clone())).await?;
        }
        recovery.join_tokens += 1;
    }
    Ok(())
}

/// Waits until the other members know of all evictions, because they would otherwise give the new
/// keys to an evicted node. Returns a message for each member that has not confirmed them.
async fn unconfirmed(context: &Context) -> Result<Vec<String>, Problem> {
    let revoked = REVOCATIONS.ids_below(&context.mesh, "").await?;
    let deadline = Instant::now() + CONFIRM_WITHIN;
    let mut members = context.mesh.members().await?;
    members.retain(|member| !member.is_self && member.role >= Role::Member && !revoked.is_empty());
    let mut requests = Vec::new();
    for member in members {
        let confirmation = tokio::time::timeout_at(deadline, confirm(context, member.id, &revoked));
        requests.push(async move {
            let remedy = "once it is reachable and up to date, or evicted, repeat this command";
            let is_missing = member.liveness == Liveness::Down || confirmation.await.is_err();
            is_missing.then(|| {
                format!("{} has not confirmed the eviction and may still trust the node; {remedy}", member.name)
            })
        });
    }
    let failures: Vec<Option<String>> = futures::stream::iter(requests).buffer_unordered(REQUESTS_MAX).collect().await;
    Ok(failures.into_iter().flatten().collect())
}

async fn confirm(context: &Context, member: NodeId, revoked: &[String]) {
    let knows_all = || async {
        let request = request::Rows { table: Table::REVOKED.to_string(), ..Default::default() };
        let rows = member_api::call(context, member, &request).await.unwrap_or_default();
        let known: BTreeSet<&str> =
            rows.as_array().into_iter().flatten().filter_map(|row| row["id"].as_str()).collect();
        revoked.iter().all(|id| known.contains(id.as_str()))
    };
    poll::until(CONFIRM_AGAIN, knows_all).await;
}

async fn rotate(context: &Context, failures: Vec<String>, actor: &Actor) -> Result<KeyRotation, Problem> {
    let secrets = context.secrets();
    context.mesh.audit(actor.clone(), "rotate the keys of the mesh".to_owned()).await?;
    secrets.rotate_key().await?;
    traffic::network::rows::request_rotation(&context.mesh).await?;
    let mut rotation = context.traffic.certificates.rotate(actor).await?;
    rotation.failures.splice(..0, failures);
    rotation.failures.extend(unattended(context).await?);
    for (kind, names) in [(FileKind::Secret, &mut rotation.secrets), (FileKind::Config, &mut rotation.configs)] {
        names.extend(secrets.list(kind).await?.into_iter().map(|record| record.name));
    }
    for (table, prefix) in [(Table::SERVICE, ""), (Table::ROUTE, ROUTE_PREFIX)] {
        let rows = context.mesh.rows_with(table, prefix, true).await?;
        rotation.definitions.extend(rows.iter().map(|row| format!("{table} {}", &row.key.id[prefix.len()..])));
    }
    let directory = cluster::accounts::end_sessions(context.fleet.identity()).await.map_err(store_problem)?;
    let accounts = directory.rows().keys().filter(|key| !key.starts_with("ended/"));
    rotation.definitions.extend(accounts.map(|key| format!("{} {key}", Table::ACCOUNT)));
    Ok(rotation)
}

/// Returns a message for each node for which the others keep the keys of their tunnels.
async fn unattended(context: &Context) -> Result<Vec<String>, Problem> {
    // The scheduler may not know of an eviction yet.
    let revoked = REVOCATIONS.ids_below(&context.mesh, "").await?;
    let describe = |node: &service::Node| {
        format!(
            "the tunnels keep their keys until the node on {0} runs again, because its containers would be cut off; \
             start it, or run: shoal node rm {0}",
            node.name()
        )
    };
    let query = move |core: &scheduler::core::Core, _| {
        let nodes = core.nodes().filter(|node| revoked.iter().all(|id| id != node.id.as_str()));
        nodes.filter(|node| traffic::network::is_unattended(node)).map(describe).collect()
    };
    context.query(query).await
}

/// All nodes that were ever admitted. It includes nodes that have a certificate and have never
/// connected, which `node ls --connections` does not list.
struct Roster {
    nodes: Vec<CertifiedNode>,
    certificates: Vec<Certificate>,
    token_issuers: BTreeMap<u64, NodeId>,
    revoked: BTreeSet<NodeId>,
}

impl Roster {
    async fn read(context: &Context) -> Result<Self, Problem> {
        let members = context.mesh.members().await?;
        let tokens = mesh::TOKENS.list(&context.mesh).await?;
        let revocations = REVOCATIONS.ids_below(&context.mesh, "").await?;
        let rows = context.mesh.rows(Table::CERTIFICATE).await?;
        let certificates: Vec<_> = rows.iter().filter_map(|row| Certificate::from_bytes(&row.body.0).ok()).collect();
        let node = |certificate: &Certificate| {
            let id = certificate.node();
            let member = members.iter().find(|member| member.id == id);
            let name = member.map_or_else(|| id.to_string(), |member| member.name.clone());
            let addresses = member.map(|member| member.addresses.clone()).unwrap_or_default();
            CertifiedNode { id, name, role: certificate.role, addresses }
        };
        let issuer = |(id, fields): (String, Map<String, Value>)| {
            let token: TokenRow = serde_json::from_value(Value::Object(fields)).ok()?;
            Some((u64::from_str_radix(&id, 16).ok()?, token.issuer))
        };
        Ok(Self {
            nodes: certificates.iter().map(node).collect(),
            certificates,
            token_issuers: tokens.into_iter().filter_map(issuer).collect(),
            revoked: revocations.iter().filter_map(|id| id.parse().ok()).collect(),
        })
    }

    /// Finds a node by name, id or id prefix. A full id wins, because a node chooses its own name.
    fn find(&self, wanted: &str) -> Result<&CertifiedNode, Problem> {
        if let Some(node) = self.nodes.iter().find(|node| node.id.to_string() == wanted) {
            return Ok(node);
        }
        let fits = |node: &&CertifiedNode| is_called(&node.id.to_string(), &node.name, wanted);
        match self.nodes.iter().filter(fits).collect::<Vec<_>>()[..] {
            [node] => Ok(node),
            [] => Err(Problem::not_found(format!(
                "no node {wanted}; for an evicted node, give the id from `shoal mesh audit`"
            ))),
            _ => Err(Problem::conflict(format!("several nodes are called {wanted}; give the id"))),
        }
    }

    fn plan(&self, node: CertifiedNode, trusted: &BTreeSet<NodeId>) -> Recovery {
        let ids = p2p::suspects::of(node.id, &self.certificates, &self.token_issuers, trusted);
        let others = self.nodes.iter().filter(|other| other.id != node.id && !self.revoked.contains(&other.id));
        let (suspects, remaining) = others.cloned().partition(|other| ids.contains(&other.id));
        Recovery {
            node,
            suspects,
            remaining,
            effects: Vec::new(),
            join_tokens: 0,
            api_tokens: 0,
            credentials: 0,
            rotation: None,
        }
    }
}
