//! Endpoints for the mesh itself: status, members, tokens, conflicts and leaving.

use super::reply::{Body, Problem, json};
use super::{Call, Context, keys, kv, services};
use crate::End;
use crate::cluster::{capacity, policy};
use crate::journal::{self, Subject};
use client::view::{ConflictView, Done, HealthView, MemberView, StatusView, TokenAsk, TokenMade};
use hyper::Response;
use p2p::admission::{REVOKED_SUFFIX, Token};
use p2p::mesh::{Alarm, Conflict, Error, Resolve, TokenOptions};
use p2p::table::{Key, Row, Table};
use scheduler::core::{Core, Event};
use service::{Absence, Path};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a leaving node waits for its containers to stop.
const RETIRE_WITHIN: Duration = Duration::from_secs(20);
/// Interval at which a leaving node checks whether its containers have stopped.
const RETIRE_LOOK: Duration = Duration::from_millis(50);

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn status(context: &Context) -> Answer {
    let look = |core: &Core, now| core.mass_failure().filter(|failure| now < failure.until_ms);
    let failure = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let mut status = context.mesh.status().await?;
    if let Some(failure) = failure {
        let alarm = Alarm { at_ms: failure.since_ms, kind: "mass-failure".to_owned(), text: failure.to_string() };
        status.alarms.push(alarm);
        status.alarms.sort_by_key(|alarm| alarm.at_ms);
    }
    let brake_since_ms = failure.map(|failure| failure.since_ms);
    let status = StatusView { status, brake_since_ms, api: context.told.clone() };
    Ok(json(200, &status))
}

pub(super) async fn health(context: &Context) -> Answer {
    // The node is healthy if its two main tasks respond. Send an empty query to the scheduler task,
    // then ask the mesh task for its status.
    context.handle.query(|_, _| ()).await.ok_or_else(Problem::ending)?;
    if let Some(why) = context.mesh.status().await?.expelled {
        return Err(Problem::new(503, "no longer a member", why));
    }
    Ok(json(200, &HealthView { status: "ok".to_owned() }))
}

pub(super) async fn conditions(context: &Context) -> Answer {
    let roots = |core: &Core, now| core.conditions(now).roots().cloned().collect::<Vec<_>>();
    Ok(json(200, &context.handle.query(roots).await.ok_or_else(Problem::ending)?))
}

pub(super) async fn members(context: &Context) -> Answer {
    let mut means = capacity::of_all(&context.mesh).await?;
    let look = |core: &Core, _| -> BTreeMap<String, (Option<Absence>, Path)> {
        core.nodes().map(|node| (node.id.clone(), (node.absence(), node.path))).collect()
    };
    let known = context.handle.query(look).await.ok_or_else(Problem::ending)?;
    let members = context.mesh.members().await?.into_iter();
    let views: Vec<MemberView> = members
        .map(|member| {
            let id = member.id.to_string();
            let (absence, path) = known.get(&id).copied().unwrap_or_default();
            MemberView { absence, means: means.remove(&id), path, member }
        })
        .collect();
    Ok(json(200, &views))
}

pub(super) async fn evict(context: &Context, call: &Call) -> Answer {
    let wanted = call.part("node").to_owned();
    let members = context.mesh.members().await?;
    let fits = |member: &&p2p::membership::Member| {
        member.name == wanted || (wanted.len() >= 4 && member.id.to_string().starts_with(&wanted))
    };
    let found: Vec<_> = members.iter().filter(fits).collect();
    let node = match found.as_slice() {
        [one] => one.id,
        [] => return Err(Problem::not_found(format!("no node {wanted}; `shoal mesh members` lists them"))),
        _ => return Err(Problem::conflict(format!("{} nodes are called {wanted}; give the id", found.len()))),
    };
    remove_member(context, node, &call.actor).await?;
    Ok(json(200, &Done { subject: node.to_string(), durability: None, count: None }))
}

/// Evicts a node and deletes its settings.
pub(super) async fn remove_member(
    context: &Context,
    node: p2p::NodeId,
    actor: &p2p::mesh::Actor,
) -> Result<(), Problem> {
    let refused = |error| match error {
        Error::Node { .. } => Problem::new(422, "refused", error.to_string()),
        other => other.into(),
    };
    context.mesh.evict(node, actor.clone()).await.map_err(refused)?;
    // Also delete the evicted node's availability and label settings from the replicated table.
    // Ignore errors, because the node may have no such settings.
    let id = node.to_string();
    for key in [policy::availability_key(&id), policy::labels_key(&id)] {
        let _ = context.mesh.delete(key, None).await;
    }
    Ok(())
}

pub(super) async fn leave(context: &Arc<Context>, call: &Call) -> Answer {
    // Leave the mesh in a separate task, so that a client disconnect cannot cancel the operation
    // halfway. The node would otherwise have stopped accepting containers but still be a member.
    let (context, actor) = (Arc::clone(context), call.actor.clone());
    let tasks = context.handle.tasks.clone();
    let left = tasks.run("leave", async move { leave_now(&context, actor).await }).await;
    left.unwrap_or_else(|_| Err(Problem::ending()))
}

async fn leave_now(context: &Context, actor: p2p::mesh::Actor) -> Answer {
    let subject = context.mesh.id().to_string();
    context.handle.event(Event::Retire).await;
    // Wait for this node's containers to stop before leaving, because other nodes start
    // replacements once it has left. Give up at the deadline, so that a stuck container cannot keep
    // the node from leaving.
    let me = subject.clone();
    let deadline = tokio::time::Instant::now() + RETIRE_WITHIN;
    while tokio::time::Instant::now() < deadline {
        let node = me.clone();
        let busy = context
            .handle
            .query(move |core, _| core.instances().any(|row| row.node == node && !row.phase.ended()))
            .await;
        if busy != Some(true) {
            break;
        }
        tokio::time::sleep(RETIRE_LOOK).await;
    }
    if let Err(error) = context.mesh.leave(actor).await {
        // Leaving failed, so the node is still a member. Tell the scheduler to accept service
        // instances again.
        context.handle.event(Event::Stay).await;
        return Err(error.into());
    }
    context.end(End::Left);
    Ok(json(200, &Done { subject, durability: None, count: None }))
}

pub(super) async fn down(context: &Context, call: &Call) -> Answer {
    journal::note("down", Subject::Node(&context.mesh.id().to_string()), &format!("asked for by {}", call.actor.who));
    context.end(if call.flag("reboot") { End::Reboot } else { End::Down });
    Ok(json(200, &Done { subject: context.socket.display().to_string(), durability: None, count: None }))
}

pub(super) async fn token_create(context: &Context, call: &Call) -> Answer {
    let ask: TokenAsk = if call.body.is_empty() { TokenAsk::default() } else { call.json()? };
    if ask.uses == Some(0) || ask.ttl_ms == Some(0) {
        return Err(Problem::bad_request("`uses` and `ttl_ms` must be greater than zero"));
    }
    let most = keys::admits(context, &call.actor.who).await?;
    if ask.role > most {
        let text = format!("this API token was created on a node that cannot issue role {}", ask.role);
        return Err(Problem::new(403, "not allowed", text));
    }
    let request = TokenOptions { role: ask.role, ttl_ms: ask.ttl_ms, uses: ask.uses };
    let token = context.mesh.token_create(request, call.actor.clone()).await?;
    let id = Token::from_text(&token).map(|token| format!("{:016x}", token.id)).unwrap_or_default();
    Ok(json(201, &TokenMade { token, id }))
}

pub(super) async fn token_list(context: &Context) -> Answer {
    let rows = context.mesh.rows(Table::TOKEN).await?;
    let revoked: BTreeSet<&str> = rows.iter().filter_map(|row| row.key.id.strip_suffix(REVOKED_SUFFIX)).collect();
    // Read the stored tokens as untyped JSON, so that tokens in a newer version's format can still
    // be listed and revoked.
    let shown = |row: &Row| {
        let mut value: serde_json::Value = row.body.parse().ok()?;
        let fields = value.as_object_mut()?;
        let _ = fields.insert("id".to_owned(), row.key.id.clone().into());
        if revoked.contains(row.key.id.as_str()) {
            let _ = fields.insert("revoked".to_owned(), true.into());
        }
        Some(value)
    };
    let tokens: Vec<serde_json::Value> =
        rows.iter().filter(|row| !row.key.id.ends_with(REVOKED_SUFFIX)).filter_map(shown).collect();
    Ok(json(200, &tokens))
}

pub(super) async fn token_revoke(context: &Context, call: &Call) -> Answer {
    let id = call.part("id");
    if context.mesh.get(Key::global(Table::TOKEN, id)).await?.is_none() {
        return Err(Problem::not_found(format!("no token {id}; `shoal mesh token ls` lists them")));
    }
    context.mesh.token_revoke(id, call.actor.clone()).await?;
    Ok(json(200, &Done { subject: id.to_owned(), durability: None, count: None }))
}

pub(super) async fn conflicts(context: &Context) -> Answer {
    let shown = |conflict: Conflict| ConflictView {
        id: conflict.id,
        key: conflict.key.to_string(),
        lost: kv::shown(&conflict.lost),
        stands: conflict.stands.as_ref().map(kv::shown),
    };
    let conflicts: Vec<ConflictView> = context.mesh.conflicts().await?.into_iter().map(shown).collect();
    Ok(json(200, &conflicts))
}

pub(super) async fn resolve_conflict(context: &Context, call: &Call) -> Answer {
    let how = match call.query.get("take").map(String::as_str) {
        Some("lost") => Resolve::TakeLost,
        Some("current") | None => Resolve::KeepCurrent,
        Some(other) => return Err(Problem::bad_request(format!("take={other}: expected lost or current"))),
    };
    let id = call.part("id");
    // If the user wants to restore the losing version of a service, `take_lost` applies that
    // version as a normal rolling update. The restored version is then the current one, so close
    // the conflict with `KeepCurrent`.
    let how = match how {
        Resolve::TakeLost if services::take_lost(context, call, id).await?.is_some() => Resolve::KeepCurrent,
        how => how,
    };
    context.mesh.resolve_conflict(id, how, call.actor.clone()).await?;
    Ok(json(200, &Done { subject: id.to_owned(), durability: None, count: None }))
}
