//! Operations for the mesh itself: status, members, tokens, conflicts and leaving.

use super::disruption::{self, Plan, Step};
use crate::Context;
use base::controller::ControllerStatus;
use base::journal::{self, Subject};
use base::tables::shared::NODE_POLICIES;
use base::tables::{Format, Ids, Owner, Record, Table};
use client::view::{ApiMember, ConflictView, ControllerView, Done, HealthView, MemberView, StatusView, TokenMade};
use client::{Problem, ProblemKind, Text, request};
use cluster::naming::is_called;
use cluster::{End, capacity, policy};
use operation::{Call, Operation, kv, tokens};
use p2p::admission::{REVOKED_SUFFIX, Token};
use p2p::mesh::{Alarm, Conflict, Error, TokenOptions};
use scheduler::condition::Condition;
use scheduler::core::{Core, Event};
use scheduler::disruption::{Departure, DisruptionPlan};
use serde_json::{Map, Value};
use service::{Absence, NodeId, Path};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a leaving node waits for its containers to stop.
const RETIRE_WITHIN: Duration = Duration::from_secs(20);

/// The join tokens, by id. They are untyped, so that those of a newer version can be listed and
/// revoked.
pub(super) static TOKENS: Record<Map<String, Value>> = Record {
    table: Table::TOKEN,
    ids: Ids::Matching(|id| !id.ends_with(REVOKED_SUFFIX)),
    format: Format::JSON,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

impl Operation<Context> for request::Status {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<StatusView, Problem> {
        let query = |core: &Core, now| core.mass_failure().filter(|failure| now < failure.until_ms);
        let failure = context.query(query).await?;
        let mut status = context.mesh.status().await?;
        if let Some(failure) = failure {
            let alarm = Alarm { at_ms: failure.since_ms, kind: "mass-failure".to_owned(), text: failure.to_string() };
            status.alarms.push(alarm);
            status.alarms.sort_by_key(|alarm| alarm.at_ms);
        }
        let brake_since_ms = failure.map(|failure| failure.since_ms);
        let departing = disruption::simultaneous::published(context);
        let consul = context.consul_url.clone();
        let status = StatusView { status, brake_since_ms, api: context.tls_endpoint.clone(), consul, departing };
        Ok(status)
    }
}

impl Operation<Context> for request::Health {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<HealthView, Problem> {
        // The node is healthy if its two main tasks respond. Send an empty query to the scheduler
        // task, then ask the mesh task for its status.
        context.query(|_, _| ()).await?;
        if let Some(why) = context.mesh.status().await?.expelled {
            return Err(Problem::new(ProblemKind::Unavailable, "no longer a member", why));
        }
        Ok(HealthView { status: "ok".to_owned() })
    }
}

impl Operation<Context> for request::ApiMembers {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<ApiMember>, Problem> {
        // An evicted node would list itself, and a client would stay with it.
        request::Health.run(context, call).await?;
        let listeners = |core: &Core, _| {
            BTreeMap::from_iter(core.nodes().filter_map(|node| Some((node.id.clone(), node.facts.api.clone()?))))
        };
        let listeners = context.query(listeners).await?;
        let mut found = Vec::new();
        for member in context.mesh.members().await? {
            let is_member = member.role.is_trusted() && member.liveness != p2p::membership::Liveness::Left;
            let Some(api) = listeners.get(&NodeId::new(member.id)).filter(|_| is_member) else { continue };
            let sockets =
                member.addresses.iter().filter_map(|text| p2p::address::socket(&p2p::address::parse(text).ok()?));
            let listens = api.address.ip();
            let ips: Vec<IpAddr> = match listens.is_unspecified() {
                true => sockets.map(|socket| socket.ip()).filter(|ip| ip.is_ipv4() || listens.is_ipv6()).collect(),
                false => vec![listens],
            };
            let url = |ip| format!("https://{}", SocketAddr::new(ip, api.address.port()));
            let urls = ips.into_iter().filter(|ip| !ip.is_loopback()).map(url).collect();
            found.push(ApiMember { name: member.name, urls, pin: api.pin.clone() });
        }
        // A client replaces its keys with this list, and would then distrust this node.
        if context.tls_endpoint.as_ref().is_some_and(|own| found.iter().all(|member| member.pin != own.pin)) {
            return Err(Problem::new(ProblemKind::Unavailable, "starting", "the node has not published its key yet"));
        }
        Ok(found)
    }
}

impl Operation<Context> for request::Conditions {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<Condition>, Problem> {
        let roots = |core: &Core, now| core.conditions(now).roots().cloned().collect::<Vec<_>>();
        context.query(roots).await
    }
}

impl Operation<Context> for request::Controllers {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<ControllerView>, Problem> {
        let now = context.clock.unix_ms();
        let time = |ago: Duration| now.saturating_sub(u64::try_from(ago.as_millis()).unwrap_or(now));
        let view = |status: ControllerStatus| ControllerView {
            name: status.name.to_owned(),
            node: status.node,
            running_since_ms: status.running_for.map(time),
            last_pass_ms: status.last_pass.map(time),
            last_error_ms: status.last_error.as_ref().map(|(ago, _)| time(*ago)),
            last_error: status.last_error.map(|(_, error)| error),
        };
        Ok(context.controllers.statuses().into_iter().map(view).collect())
    }
}

impl Operation<Context> for request::Members {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<MemberView>, Problem> {
        let mut means = capacity::of_all(&context.mesh).await?;
        let query = |core: &Core, _| -> BTreeMap<NodeId, (Option<Absence>, Path)> {
            core.nodes().map(|node| (node.id.clone(), (node.absence(), node.path))).collect()
        };
        let known = context.query(query).await?;
        let members = context.mesh.members().await?.into_iter();
        let views: Vec<MemberView> = members
            .map(|member| {
                let id = member.id.to_string();
                let (absence, path) = known.get(id.as_str()).copied().unwrap_or_default();
                let tunnel = context.traffic.network.tunnel(&NodeId::new(&id));
                MemberView { absence, means: means.remove(&id), path, tunnel, member }
            })
            .collect();
        Ok(views)
    }
}

impl Operation<Context> for request::Evict {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<DisruptionPlan, Problem> {
        let wanted = self.node;
        let members = context.mesh.members().await?;

        let mut found: Vec<_> = members.iter().filter(|it| is_called(&it.id.to_string(), &it.name, &wanted)).collect();
        cluster::naming::prefer(&mut found, |it| it.id.to_string() == wanted);
        let node = match found.as_slice() {
            [one] => one.id,
            [] => return Err(Problem::not_found(format!("no node {wanted}; `shoal node ls` lists them"))),
            _ => return Err(Problem::conflict(format!("{} nodes are called {wanted}; give the id", found.len()))),
        };
        // The eviction itself checks this too, but only after the handovers.
        if node == context.id() {
            return Err(Problem::refused("a node cannot evict itself; use `shoal mesh leave`"));
        }
        let step = Step::new(node, Departure::Removal, self.dry_run);
        let mut plan = disruption::plan(context, call, step).await?;
        if !self.dry_run {
            plan.check(self.confirm)?;
            plan.hand_over(context, call, self.confirm).await?;
            plan.check_arrivals(context).await?;
            plan.record_losses(context).await?;
            remove_member(context, node, &call.actor).await?;
        }
        Ok(plan.view())
    }
}

/// Evicts a node and deletes its settings.
pub(super) async fn remove_member(
    context: &Context,
    node: p2p::NodeId,
    actor: &p2p::mesh::Actor,
) -> Result<(), Problem> {
    let refused = |error| match error {
        Error::Node { .. } => Problem::refused(error),
        other => other.into(),
    };
    let had_keys = context.mesh.role(node).await? >= p2p::membership::Role::Member;
    context.mesh.evict(node, actor.clone()).await.map_err(refused)?;
    // Also delete the evicted node's availability and label settings from the replicated table.
    // Ignore errors, because the node may have no such settings.
    let id = node.to_string();
    for key in [policy::availability_key(&id), policy::labels_key(&id)] {
        let _ = NODE_POLICIES.delete(&key.id).apply(&context.mesh).await;
    }
    if had_keys {
        // The keys on its disk could sign a session of any user.
        let failed =
            |error| Problem::failed(format!("failed to end the sessions: {error}; run `shoal mesh rotate-keys`"));
        cluster::accounts::end_sessions(context.fleet.identity()).await.map_err(failed)?;
    }
    Ok(())
}

impl Operation<Context> for request::Leave {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<DisruptionPlan, Problem> {
        let step = Step::new(context.id(), Departure::Removal, self.dry_run);
        let mut plan = disruption::plan(context, call, step).await?;
        if self.dry_run {
            return Ok(plan.view());
        }
        plan.check(self.confirm)?;
        plan.hand_over(context, call, self.confirm).await?;
        plan.check_arrivals(context).await?;
        // Leave the mesh in a separate task, so that a client disconnect cannot cancel the
        // operation halfway. The node would otherwise have stopped accepting containers but still
        // be a member.
        let context = Arc::clone(context);
        let actor = call.actor.clone();
        let tasks = context.handle.tasks.clone();
        let leave = async move { leave_now(&context, &mut plan, actor).await.map(|()| plan.view()) };
        let left = tasks.run("leave", leave).await;
        left.unwrap_or_else(|_| Err(Problem::ending()))
    }
}

async fn leave_now(context: &Context, plan: &mut Plan, actor: p2p::mesh::Actor) -> Result<(), Problem> {
    context.handle.event(Event::Retire).await;
    // Wait for this node's containers to stop before leaving, because other nodes start
    // replacements once it has left. Give up at the deadline, so that a stuck container cannot keep
    // the node from leaving.
    let emptied = cluster::absence::empty(&context.handle, NodeId::new(context.id()));
    let _ = tokio::time::timeout(RETIRE_WITHIN, emptied).await;
    disruption::await_released_leases(context).await;
    let prepare = async {
        plan.check_arrivals(context).await?;
        plan.record_losses(context).await
    };
    if let Err(problem) = prepare.await {
        // The node is still a member. Tell the scheduler to accept service instances again.
        context.handle.event(Event::Stay).await;
        return Err(problem);
    }
    let left = match context.mesh.leave(actor).await {
        Ok(()) => Ok(()),
        Err(error @ Error::Disk { .. }) => Err(Problem::failed(format!(
            "the node has left the mesh and stops, but failed to {error}; repair the disk, and run on that \
             host: shoal mesh leave"
        ))),
        Err(error) => return Err(error.into()),
    };
    context.end(End::Left);
    left
}

impl Operation<Context> for request::Down {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<DisruptionPlan, Problem> {
        let departure = if self.reboot { Departure::Reboot } else { Departure::Stop };
        let mut plan = disruption::plan(context, call, Step::new(context.id(), departure, self.dry_run)).await?;
        if self.dry_run {
            return Ok(plan.view());
        }
        plan.check(self.confirm)?;
        plan.hand_over(context, call, self.confirm).await?;
        context.audit(call, if self.reboot { "stop the node for a reboot" } else { "stop the node" }).await?;
        journal::note(
            "down",
            Subject::Node(&context.mesh.id().to_string()),
            &format!("asked for by {}", call.actor.who),
        );
        plan.keep_published();
        context.end(if self.reboot { End::Reboot } else { End::Down });
        Ok(plan.view())
    }
}

impl Operation<Context> for request::TokenCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<TokenMade, Problem> {
        let options = self.body;
        if options.uses == Some(0) || options.ttl_ms == Some(0) {
            return Err(Problem::bad_request("`uses` and `ttl_ms` must be greater than zero"));
        }
        call.check_may_issue()?;
        let highest = tokens::admits(context, call).await?;
        if options.role > highest {
            let text = format!("this API token was created on a node that cannot issue role {}", options.role);
            return Err(Problem::forbidden(text));
        }
        let request = TokenOptions { role: options.role, ttl_ms: options.ttl_ms, uses: options.uses };
        let token = context.mesh.token_create(request, call.actor.clone()).await?;
        let id = Token::from_text(&token).map(|token| format!("{:016x}", token.id)).unwrap_or_default();
        Ok(TokenMade { token, id })
    }
}

impl Operation<Context> for request::TokenList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<Value>, Problem> {
        let mut tokens = Vec::new();
        for (id, mut fields) in TOKENS.list(&context.mesh).await? {
            let is_revoked = TOKENS.exists(&context.mesh, &format!("{id}{REVOKED_SUFFIX}")).await?;
            fields.insert("id".to_owned(), id.into());
            fields.extend(is_revoked.then(|| ("revoked".to_owned(), Value::Bool(true))));
            tokens.push(Value::Object(fields));
        }
        Ok(tokens)
    }
}

impl Operation<Context> for request::TokenRevoke {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let id = self.id.as_str();
        if !TOKENS.exists(&context.mesh, id).await? {
            return Err(Problem::not_found(format!("no token {id}; `shoal mesh token ls` lists them")));
        }
        context.mesh.token_revoke(id, call.actor.clone()).await?;
        Ok(Done { subject: id.to_owned(), durability: None, count: None })
    }
}

impl Operation<Context> for request::ConflictList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<ConflictView>, Problem> {
        let shown = |conflict: Conflict| ConflictView {
            id: conflict.id,
            key: conflict.key.to_string(),
            lost: kv::shown(&conflict.lost),
            stands: conflict.stands.as_ref().map(kv::shown),
        };
        let conflicts: Vec<ConflictView> = context.mesh.conflicts().await?.into_iter().map(shown).collect();
        Ok(conflicts)
    }
}

impl Operation<Context> for request::Metrics {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Text, Problem> {
        Ok(Text(fleet::exposition::of_mesh(context.process()).await?.to_string()))
    }
}
