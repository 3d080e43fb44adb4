//! The effects of a node's departure on the features that the scheduler does not know.

use super::Case;
use client::Problem;
use client::view::DepartingNode;
use cluster::locks::Consistency;
use operation::Call;
use p2p::table::Table;
use scheduler::condition::SubjectType;
use scheduler::core::Cluster;
use scheduler::disruption::{Departure, Effect, EffectKind, PRIOR_ADVICE};
use service::{BackupTarget, FileKind, FloatingAddress, Node, NodeId, NodeLiveness, ServiceSpec};
use std::collections::BTreeSet;
use traffic::network::addresses::candidates;
use traffic::routes::edge::rows::ROUTE_PREFIX;

/// Maximum number of names in one effect, whose text has a limit.
const NAMES_MAX: usize = 10;

/// The objects in the table that can exist without a service, each with the prefix of its rows.
const STATE: [(&str, Table, &str); 11] = [
    ("keys", Table::KV, ""),
    ("routes", Table::ROUTE, ROUTE_PREFIX),
    ("floating addresses", Table::ADDRESS, ""),
    ("users", Table::ACCOUNT, "user/"),
    ("projects", Table::ACCOUNT, "project/"),
    ("registry entries", Table::REGISTRY, ""),
    ("mirrors", Table::MIRROR_POLICY, ""),
    ("rule files", Table::ALERT_RULES, ""),
    ("panels", Table::PANEL, ""),
    ("quotas", Table::QUOTA, ""),
    ("external nodes", Table::EXTERNAL_NODE, ""),
];

/// The fate of the node's vote in the group for locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Vote {
    Stays,
    /// It is taken from the node first, but the group has a majority without it.
    Spare,
    /// It is taken from the node first, because the group would lose its majority.
    Needed,
}

/// Decides on the vote. A node that will return keeps it, unless others need it meanwhile.
pub(super) async fn vote(case: &Case<'_>) -> Result<(Vote, Option<Effect>), Problem> {
    let voters: Vec<u64> = case.context.locks.voters().into_iter().map(|voter| voter.0).collect();
    if voters.is_empty() || case.others.is_empty() || case.is_worker {
        return Ok((Vote::Stays, None));
    }
    let name = &case.name;
    let remaining = case.running.iter().filter(|other| voters.contains(&other.0)).count();
    let has_vote = voters.contains(&case.node.0);
    let keeps_majority = 2 * remaining > voters.len();
    let is_needed = has_vote && !keeps_majority && 2 * (remaining + 1) > voters.len();
    let handover = case.effect(EffectKind::Handover, &format!("{name} gives up its vote for locks"));
    if case.departure != Departure::Removal {
        let is_passed_on = is_needed && case.has_heir() && has_other_users(case).await?;
        return Ok(if is_passed_on { (Vote::Needed, Some(handover)) } else { (Vote::Stays, None) });
    }
    let text = format!(
        "the group for locks has no majority without {name}, so locks and `single` services stop until other voters \
         return, or until `shoal lock recover`"
    );
    // The node may be about to get a vote, so it is dismissed even if it has none.
    Ok(match (case.has_heir(), is_needed) {
        (true, true) => (Vote::Needed, Some(handover)),
        (true, false) => (Vote::Spare, has_vote.then_some(handover)),
        (false, true) => (Vote::Stays, Some(case.effect(EffectKind::Outage, &text))),
        (false, false) => (Vote::Stays, (!keeps_majority).then(|| case.effect(EffectKind::Warning, &text))),
    })
}

/// Returns the nodes to dismiss from the group. They include the voters that have stopped or are
/// stopping, because a leader that has just heard from one could make it the only voter.
pub(super) fn dismissed(case: &Case<'_>, vote: Vote) -> Vec<consensus::NodeId> {
    let mut nodes = match vote {
        Vote::Stays => return Vec::new(),
        Vote::Spare => Vec::new(),
        Vote::Needed => case.context.locks.voters(),
    };
    nodes.retain(|voter| voter.0 != case.node.0 && !case.running.contains(&p2p::NodeId(voter.0)));
    nodes.push(consensus::NodeId(case.node.0));
    nodes
}

/// Returns true if a `single` service exists, or another node has a session or a lock.
async fn has_other_users(case: &Case<'_>) -> Result<bool, Problem> {
    if case.context.query(|core, _| core.services().any(|(row, _)| row.spec.is_single())).await? {
        return Ok(true);
    }
    let is_used = |state: &locks::State| {
        state.sessions().any(|session| session.config.node != case.name)
            || state.locks().any(|(_, lock)| lock.claim.node != case.name)
    };
    // A voter that cannot read its own copy gives the group no majority either.
    Ok(case.context.locks.read(Consistency::Stale, is_used).await.unwrap_or(false))
}

/// Returns the effect of a departure that happens at the same time.
pub(super) fn other_departure(case: &Case<'_>, other: &DepartingNode) -> Effect {
    let name = case.name_of(&other.node);
    if !other.heirs.contains(&NodeId::new(case.node)) {
        return case
            .effect(EffectKind::Warning, &format!("{name} is stopping or leaving too, so it takes nothing over"));
    }
    let text = format!(
        "{name} is handing volumes over to {}, and their replicas would stop; repeat this command when that has ended",
        case.name
    );
    case.effect(EffectKind::Outage, &text)
}

/// Returns the effect on the blobs of the mesh's registry. A handover means that they are copied.
pub(super) async fn blobs(case: &Case<'_>) -> Option<Effect> {
    let registry = &case.context.images.registry;
    let name = &case.name;
    if case.is_worker || case.others.is_empty() || matches!(registry.load_settings().await, Ok(None)) {
        return None;
    }
    if case.has_heir() {
        let text = format!("the blobs of the registry on {name} are copied to other members");
        return Some(case.effect(EffectKind::Handover, &text));
    }
    let census = match registry.survey_all().await {
        Ok(census) => census,
        Err(error) => {
            let text = format!("blobs of the registry may be lost with {name}: failed to count their copies: {error}");
            return Some(case.effect(EffectKind::Loss, &text));
        }
    };
    let count = census.values().filter(|held| held.holders.iter().all(|holder| *holder == case.node)).count();
    let text = format!("{count} blobs of the registry are on no other running member, and may be lost with {name}");
    (count > 0).then(|| case.effect(EffectKind::Loss, &text))
}

/// Returns the effect on the node's store of backups. A handover means that it is copied.
pub(super) async fn backups(case: &Case<'_>) -> Option<Effect> {
    let backups = &case.context.backups;
    let name = &case.name;
    if case.is_worker {
        return None;
    }
    match backups.has_store(&NodeId::new(case.node)).await {
        Ok(false) => return None,
        Err(error) if !case.can_hand_over => {
            let text = format!(
                "backups to `mesh` may be lost with {name}; `shoal backup ls` lists those of the other stores; \
                 failed to ask {name} for its store of backups: {error}"
            );
            return Some(case.effect(EffectKind::Loss, &text));
        }
        // A running node is assumed to have a store, so that it is copied or the leave fails.
        Ok(true) | Err(_) => {}
    }
    let is_self = case.node == case.context.id();
    let kept = "the host keeps the store as `backup-store.old-N`, which only this mesh's recovery key opens, and the \
                leave deletes that key from the host";
    if is_self && case.can_hand_over && backups.has_other_store().await {
        let text = format!("the backups in the store of {name} are copied to other stores; {kept}");
        return Some(case.effect(EffectKind::Handover, &text));
    }
    let advice = match (is_self, case.can_hand_over) {
        (true, _) => {
            format!("; no other store can take them; {kept}{PRIOR_ADVICE}save the key: shoal backup key")
        }
        (false, true) => format!("{PRIOR_ADVICE}run `shoal mesh leave` on that node, which copies them"),
        (false, false) => String::new(),
    };
    let text = format!("{name} takes its store of backups along, with the snapshots that no other store has{advice}");
    Some(case.effect(EffectKind::Loss, &text))
}

/// Returns the effect on the data of a compromised member, which is asked for no list.
pub(super) async fn unlisted_data(case: &Case<'_>) -> Effect {
    let has_registry = !matches!(case.context.images.registry.load_settings().await, Ok(None));
    let may_lose = has_registry || case.context.backups.may_exist().await;
    let text = format!("{} is not asked, so it may take further volumes, blobs and backups along", case.name);
    case.effect(if may_lose { EffectKind::Loss } else { EffectKind::Warning }, &text)
}

/// Returns the effect on the recovery key if no running member would keep it. The members that are
/// down may never return. Fails if nobody has saved the key.
pub(super) async fn recovery_key(case: &Case<'_>) -> Result<Option<Effect>, Problem> {
    let backups = &case.context.backups;
    let is_last = case.can_hand_over && !case.is_worker && case.running.is_empty() && case.node == case.context.id();
    if !is_last || !backups.may_exist().await {
        return Ok(None);
    }
    if !backups.has_unseen_key().await {
        return Ok(Some(case.effect(EffectKind::Warning, "only your copy of the recovery key will open the backups")));
    }
    Err(Problem::refused(format!(
        "{} cannot leave yet, because no running member would keep the key that opens the backups; save the key with \
         `shoal backup key` and repeat the command, or to lose the key, stop the node first",
        case.name
    )))
}

/// Returns the loss of the mesh's state, if the node is the last member and there is any.
pub(super) async fn state(case: &Case<'_>) -> Result<Option<Effect>, Problem> {
    if !case.can_hand_over || case.is_worker || !case.others.is_empty() {
        return Ok(None);
    }
    let context = case.context;
    let mut counts = vec![("services".to_owned(), context.query(|core, _| core.services().count()).await?)];
    for kind in FileKind::ALL {
        counts.push((format!("{kind}s"), context.secrets().list(kind).await?.len()));
    }
    for (what, table, prefix) in STATE {
        counts.push((what.to_owned(), context.mesh.rows_with(table, prefix, false).await?.len()));
    }
    counts.retain(|(_, count)| *count > 0);
    let mut lost = Vec::from_iter(counts.iter().map(|(what, count)| format!("{what}: {count}")));
    match context
        .locks
        .read(Consistency::Stale, |state| {
            state.saved_keys().filter(|(key, _)| !key.starts_with(locks::NODE_KEYS)).count()
        })
        .await
    {
        Ok(0) => {}
        Ok(count) => lost.push(format!("consistent keys: {count}")),
        Err(_) => lost.push("consistent keys: unknown, see `shoal lock status`".to_owned()),
    }
    let text = format!(
        "{} is the last member, so the mesh ends and loses all its state ({}){PRIOR_ADVICE}save it: shoal backup mesh create \
         --to FOLDER",
        case.name,
        lost.join(", ")
    );
    Ok((!lost.is_empty()).then(|| case.effect(EffectKind::Loss, &text)))
}

/// Warns if only one member remains, while services need a second one for copies of their data.
pub(super) async fn last_member(case: &Case<'_>) -> Result<Option<Effect>, Problem> {
    let ([last], false) = (case.others.as_slice(), case.is_worker) else { return Ok(None) };
    let needs_other = |spec: &ServiceSpec| {
        let mut targets = spec.backup.iter().flat_map(service::BackupPolicy::targets);
        spec.standby.is_some() || targets.any(|target| matches!(target, BackupTarget::Mesh))
    };
    let is_needed = case.context.query(move |core, _| core.services().any(|(row, _)| needs_other(&row.spec))).await?;
    let text = format!(
        "only the member {} remains, so its volumes get no standby and no backups to `mesh`; add a member, or back \
         up to a folder or a bucket",
        last.name
    );
    Ok(is_needed.then(|| case.effect(EffectKind::Warning, &text)))
}

/// Names the secrets and configs that an evicted node could read, and the end of the sessions.
pub(super) async fn secrets(case: &Case<'_>, call: &Call) -> Result<Vec<Effect>, Problem> {
    let name = &case.name;
    if case.is_worker {
        let text = format!("{name} is a worker. It could read the secrets of the services that it was given.");
        return Ok(vec![case.effect(EffectKind::Warning, &text)]);
    }
    let mut effects = Vec::new();
    if call.credential.as_ref().is_some_and(|credential| credential.logged_in_user().is_some()) {
        let text = format!("all sessions end, because {name} has their keys; log in again: shoal context login");
        effects.push(case.effect(EffectKind::Warning, &text));
    }
    for kind in FileKind::ALL {
        let names: Vec<String> =
            case.context.secrets().list(kind).await?.into_iter().map(|record| record.name).collect();
        for names in names.chunks(NAMES_MAX) {
            let advice = format!("If you do not trust it, replace them afterwards: shoal {kind} update NAME FILE");
            let text = format!("{name} could read these {kind}s: {}. {advice}", names.join(", "));
            effects.push(case.effect(EffectKind::Warning, &text));
        }
    }
    Ok(effects)
}

/// Returns the effect on a floating address, if `node` holds it.
pub(super) fn address(
    cluster: &Cluster,
    address: &FloatingAddress,
    node: &NodeId,
    departure: Departure,
    excluded: &BTreeSet<NodeId>,
) -> Option<Effect> {
    let ip = address.ip;
    let runs = |each: &Node| {
        each.liveness == NodeLiveness::Alive && each.facts.absence.is_none() && !excluded.contains(&each.id)
    };
    let holder = cluster.trusted().find(|each| each.id == *node && each.facts.floating.contains(&ip))?;
    if holder.liveness == NodeLiveness::Down {
        return None;
    }
    let has_heir = candidates(cluster, address).into_iter().any(|other| other.id != *node && runs(other));
    let (kind, result) = match departure {
        _ if has_heir => (EffectKind::Detail, "moves to another node"),
        Departure::Drain => (EffectKind::Detail, "stays, because no other node can take it"),
        Departure::Stop => (EffectKind::Warning, "stays for only ten minutes, and no other node can take it"),
        Departure::Reboot | Departure::Removal => (EffectKind::Outage, "stops answering: no other node can take it"),
    };
    Some(Effect::new(kind, SubjectType::Address.named(&ip.to_string()), &format!("the floating address {ip} {result}")))
}
