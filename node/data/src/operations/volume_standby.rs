//! The controllers of standby copies, and the operation that promotes one.
//!
//! [`scheduler::core::volume_standby`] makes the decisions. This node acts in three parts:
//!
//! - As a home it renews the copies of its volumes (`renewal`).
//! - As a holder it records, removes and promotes the copies that it stores (`holder`).
//! - As a home that may have been replaced, it asks before it starts a replica (`returning`).

mod holder;
mod ledger;
mod renewal;
mod returning;

use crate::Context;
use base::controller::Next;
use base::peers::{CallError, Channel, Handlers, PeerCall};
use base::poll::Attempts;
use base::tables::owned_id;
use base::tables::shared::{VOLUME_HOMES, VOLUME_STANDBYS};
use client::view::{LostWrites, VolumePromotion};
use client::{Problem, ProblemKind, request};
use cluster::Startup;
use host::traits::ShadowId;
use operation::{Call, Operation};
use p2p::membership::Liveness;
use p2p::mesh::Actor;
use scheduler::core::volume_standby::{Promotion, PromotionError};
use scheduler::core::{Cluster, Core};
use serde::{Deserialize, Serialize};
use service::{NodeId, StandbyCopy, StandbyOrigins, StandbyRow, VolumeHome};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const CHANNEL: Channel = Channel::among_members("volume-standby");
/// Pause between two passes of a controller that has work, and least pause of one that has none.
const ROUND: Duration = Duration::from_millis(250);
/// Maximum time that a request to promote waits for the lease and for the verdict on a suspect
/// node or a stalled disk. Clients give up after 60 s.
const PROMOTE_WITHIN: Duration = Duration::from_secs(30);
/// Maximum time that a request to promote waits for this node's probes to miss the home's host.
/// Another node may have advised the promotion already.
const PROBES_WITHIN: Duration = Duration::from_secs(10);
/// Maximum time that a request to promote waits for the new home record from the holder.
const RECORD_WITHIN: Duration = Duration::from_secs(10);

base::peer_calls! {
    /// The home is about to send a copy. The reply describes that copy.
    struct Begin { row: StandbyRow, origins: StandbyOrigins } -> Result<StandbyCopy, Declined>, on CHANNEL;
    /// The copy is complete.
    struct Commit { row: StandbyRow, copy: StandbyCopy } -> Result<(), Declined>, on CHANNEL;
    /// Promotes the node's copy, on behalf of the user `who`.
    #[derive(Clone)]
    struct Promote { volume: String, slot: u32, who: String } -> Result<(), Declined>, on CHANNEL;
    /// Returns the node's versions of the home records with these keys, and their newest copies.
    struct ReadHomes { keys: Vec<String> } -> Result<Vec<returning::Version>, Declined>, on CHANNEL;
}

/// The reason why a step was not done.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[serde(rename_all = "lowercase")]
enum Declined {
    /// The node cannot store the copy, but another one may.
    #[error("{0}")]
    Unsuitable(String),
    /// The step succeeds later, without a change by an operator.
    #[error("{0}")]
    Early(String),
    /// The holder refuses what the asking node allows. Each probes the home by itself, so their
    /// verdicts can be seconds apart.
    #[error("{0}")]
    Disputed(String),
    #[error("{0}")]
    Failed(String),
}

impl Declined {
    fn of(error: impl std::fmt::Display) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Starts the controllers.
pub(super) fn start(node: &Startup, context: &Arc<Context>) {
    node.control("standby renewals", |controller| renewal::Renewals::new(context).run(controller));
    node.control_with("standby confirmations", context, returning::run);
    node.control_with("standby comparison", context, holder::compare);
    node.control_with("standby copies", context, holder::run);
}

/// Starts answering the calls of other members.
pub(super) async fn serve(context: &Arc<Context>) -> Result<(), p2p::mesh::Error> {
    handlers().serve_weakly(&context.mesh, context).await
}

fn handlers() -> Handlers<Arc<Context>> {
    Handlers::<Arc<Context>>::default()
        .on(|context, peer, Begin { row, origins }| async move {
            Ok(holder::begin(&context, &NodeId::new(peer), row, origins).await)
        })
        .on(|context, peer, Commit { row, copy }| async move {
            Ok(holder::commit(&context, &NodeId::new(peer), row, copy).await)
        })
        .on(|context, peer, Promote { volume, slot, who }| async move {
            let actor = Actor { who, from: format!("node {peer}") };
            Ok(holder::promote_by_hand(&context, volume, slot, actor).await)
        })
        .on(|context, _, ReadHomes { keys }| async move { Ok(returning::homes(&context, keys).await) })
}

async fn ask<T, C: PeerCall<Reply = Result<T, Declined>>>(
    context: &Arc<Context>,
    node: &NodeId,
    call: C,
) -> Result<T, Declined> {
    let node = node.parse().map_err(Declined::of)?;
    handlers().call(&context.mesh, context, node, &call).await.map_err(|refusal| Declined::Failed(refusal.reason))?
}

fn me(context: &Context) -> NodeId {
    NodeId::new(context.id())
}

async fn query<T: Send + 'static>(
    context: &Context,
    query: impl FnOnce(&Core, service::Ms) -> T + Send + 'static,
) -> Result<T, Declined> {
    context.handle.query(query).await.ok_or_else(|| Declined::of("the node is shutting down"))
}

fn next_pass(has_work: bool) -> Next {
    if has_work { Next::After(ROUND) } else { Next::OnWake }
}

fn shadow_id(row: &StandbyRow) -> ShadowId {
    ShadowId::new(row.home.clone(), row.volumes.keys().cloned().collect())
}

fn row_id(context: &Context, row: &StandbyRow) -> String {
    owned_id(context.id(), &row.key())
}

async fn stored_row(context: &Context, row: &StandbyRow) -> Result<Option<StandbyRow>, Declined> {
    VOLUME_STANDBYS.get(&context.mesh, &row_id(context, row)).await.map_err(Declined::of)
}

/// Writes one of this node's rows, unless it is unchanged.
async fn publish(context: &Context, row: &StandbyRow) -> Result<(), Declined> {
    if stored_row(context, row).await?.as_ref() != Some(row) {
        VOLUME_STANDBYS.put(&row_id(context, row), row).apply(&context.mesh).await.map_err(Declined::of)?;
        let row = row.clone();
        context.wait_until(move |core| core.own_standby_rows().any(|own| *own == row)).await;
    }
    Ok(())
}

/// Replaces the home record `before` with `after`, unless it has changed meanwhile.
async fn replace_home(
    context: &Context,
    actor: &Actor,
    before: &VolumeHome,
    after: &VolumeHome,
) -> Result<(), Declined> {
    let id = VolumeHome::key(&before.volume, before.slot);
    let expected = Some(before.clone());
    let unchanged = VOLUME_HOMES.when(&id, move |home| home == expected);
    let written = VOLUME_HOMES.put(&id, after).only_if(unchanged).by(actor.clone()).apply(&context.mesh).await;
    written.map_err(|error| Declined::of(format!("failed to write the home of volume {}: {error}", before.volume)))?;
    let volume = after.volume.clone();
    let slot = after.slot;
    let since_ms = after.since_ms;
    context.wait_until(move |core| core.home(&volume, slot).is_some_and(|home| home.since_ms == since_ms)).await;
    Ok(())
}

/// Has the holder of a volume's standby copy promote it, or only describes that with `dry_run`.
impl Operation<Context> for request::VolumePromote {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<VolumePromotion, Problem> {
        let Self { volume, replica, dry_run } = self;
        operation::confine::check_data(context, call, &volume).await?;
        let slot = replica.map(|replica| replica.checked_sub(1).and_then(|slot| u32::try_from(slot).ok()));
        let slot = slot.map(|slot| slot.ok_or_else(|| Problem::bad_request("replicas count from 1"))).transpose()?;
        let wanted = volume.clone();
        let plan = move |core: &Core, now: service::Ms| {
            core.promotion(&wanted, slot, now).map(|plan| (describe(core, &plan), plan))
        };
        let mut attempts = Attempts::within(PROMOTE_WITHIN, ROUND);
        let mut probes = Attempts::within(PROBES_WITHIN, ROUND);
        let (view, plan) = loop {
            match context.query(plan.clone()).await? {
                Ok(planned) => break planned,
                Err(error) if error.is_undecided() && attempts.again().await => {}
                Err(PromotionError::HostAnswers { .. }) if probes.again().await => {}
                Err(PromotionError::AlreadyPromoted { home }) => {
                    return Ok(VolumePromotion { volumes: vec![volume], node: home, gives_up: None });
                }
                Err(PromotionError::HomeIntact { home, .. }) if !call.rights.is_operator() => {
                    let advice = "nothing needs to be given up; an operator can move it without a loss";
                    return Err(Problem::conflict(format!("volume {volume} is intact on {home}, so {advice}")));
                }
                Err(error @ PromotionError::NoCopy { .. }) => return Err(Problem::not_found(error)),
                Err(error) => return Err(Problem::conflict(error)),
            }
        };
        if plan.lease.is_some() {
            check_voters(context).await?;
        }
        if dry_run {
            return Ok(view);
        }
        context
            .audit(&call.about([&volume]), &format!("promote the standby of volume {volume} on {}", view.node))
            .await?;
        let slot = plan.holder.volumes.get(&volume).copied().unwrap_or_default();
        let request = Promote { volume: volume.clone(), slot, who: call.actor.who.clone() };
        loop {
            match ask(context, &plan.holder.node, request.clone()).await {
                Ok(()) => break,
                Err(Declined::Early(_) | Declined::Disputed(_)) if attempts.again().await => {}
                Err(Declined::Early(reason)) => return Err(Problem::new(ProblemKind::TooEarly, "try again", reason)),
                Err(error) => {
                    let text = format!("failed to promote the standby of volume {volume} on {}: {error}", view.node);
                    return Err(Problem::refused(text));
                }
            }
        }
        let holder = plan.holder.node;
        let has_arrived = move |core: &Core| core.home(&volume, slot).is_some_and(|home| home.node == holder);
        context.wait_within(RECORD_WITHIN, has_arrived).await;
        Ok(view)
    }
}

/// Fails if too many voters are down for the group for locks to record a promotion.
async fn check_voters(context: &Context) -> Result<(), Problem> {
    let members = context.mesh.members().await?;
    let liveness = |id: u64| members.iter().find(|member| member.id.0 == id).map_or(Liveness::Left, |it| it.liveness);
    let voters: Vec<Liveness> = context.locks.voters().iter().map(|voter| liveness(voter.0)).collect();
    if voters.is_empty() || has_majority(&voters) {
        return Ok(());
    }
    Err(Problem::refused(
        "the promotion of a `single` replica needs the group for locks, which has no majority; bring its voters back \
         (`shoal lock status`), or if they are switched off for good, run `shoal lock recover` and repeat this command",
    ))
}

fn has_majority(voters: &[Liveness]) -> bool {
    2 * voters.iter().filter(|voter| matches!(voter, Liveness::Alive | Liveness::Suspect)).count() > voters.len()
}

fn describe(cluster: &Cluster, plan: &Promotion) -> VolumePromotion {
    VolumePromotion {
        volumes: plan.holder.volumes.keys().cloned().collect(),
        node: cluster.name_of(&plan.holder.node),
        gives_up: Some(LostWrites {
            home: plan.homes.first().map(|home| cluster.name_of(&home.node)).unwrap_or_default(),
            from_ms: plan.copy.as_of_ms,
            until_ms: plan.last_run_ms,
            overrun_ms: plan.lease.as_ref().map(|(_, lease_ms)| *lease_ms),
        }),
    }
}

/// Runs a step that waits for other nodes, and gives up after `limit`.
async fn within<T>(limit: Duration, step: impl Future<Output = Result<T, Declined>>) -> Result<T, Declined> {
    timeout(limit, step).await.unwrap_or_else(|_| Err(Declined::of(CallError::Late)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_evicted_voter_is_missing_like_one_that_is_down() {
        assert!(!has_majority(&[Liveness::Left]));
        assert!(!has_majority(&[Liveness::Alive, Liveness::Down, Liveness::Left]));
        assert!(has_majority(&[Liveness::Alive, Liveness::Suspect, Liveness::Left]));
    }
}
