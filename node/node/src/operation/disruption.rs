//! Plans the departure of a node, and hands its duties over.
//!
//! [`plan`] asks each feature for its [`Effect`]s and changes nothing. [`Plan::hand_over`] then
//! copies the blobs and the backups, moves the volumes and passes the vote on. Each step can be
//! repeated, so a command that fails or is killed is simply run again.

mod features;
mod volumes;

use super::context::{Call, Context, Operation as _};
use super::drain::Targets;
use crate::journal::{self, Subject};
use client::{Problem, ProblemKind, request};
use features::Vote;
use p2p::membership::{Liveness, Member, Role};
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::disruption::{Departure, DisruptionPlan, Effect, EffectKind};
use service::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that a command waits for volumes to move.
const COMMAND_WAITS: Duration = Duration::from_secs(1_800);
/// Maximum time that a host's shutdown waits for volumes to move. Passing the vote on takes up to
/// 15 s more, and systemd kills the node after 90 s.
const SHUTDOWN_WAITS: Duration = Duration::from_secs(50);

/// The departure of one node, as a command asks for it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Step {
    pub(super) node: p2p::NodeId,
    pub(super) departure: Departure,
    /// False if the node is compromised. It is then asked nothing, and hands nothing over.
    pub(super) is_trusted: bool,
}

/// The facts that all features need about a departure.
struct Case<'a> {
    context: &'a Arc<Context>,
    node: p2p::NodeId,
    name: String,
    departure: Departure,
    is_worker: bool,
    /// True if the node can take part in a handover.
    can_hand_over: bool,
    /// The other members that are not workers, also those that are down.
    others: Vec<Member>,
    /// Those of `others` whose node process runs.
    running: Vec<p2p::NodeId>,
}

impl Case<'_> {
    /// Returns true if another member can take something over from the node.
    fn has_heir(&self) -> bool {
        self.can_hand_over && !self.running.is_empty()
    }

    fn effect(&self, kind: EffectKind, text: &str) -> Effect {
        Effect::new(kind, SubjectType::Node.named(&self.name), text)
    }
}

/// The effects of a departure, with the handovers that precede it.
pub(super) struct Plan {
    step: Step,
    name: String,
    can_hand_over: bool,
    effects: Vec<Effect>,
    volumes: Targets,
    vote: Vote,
    /// The nodes that lose their votes, in this order.
    dismissed: Vec<consensus::NodeId>,
    copies_blobs: bool,
    copies_backups: bool,
}

/// Plans a stop, a reboot or a removal. Only a removal calls other nodes.
pub(super) async fn plan(context: &Arc<Context>, call: &Call, step: Step) -> Result<Plan, Problem> {
    let Step { node, departure, is_trusted } = step;
    let (own, mut others): (Vec<Member>, Vec<Member>) =
        context.mesh.members().await?.into_iter().partition(|member| member.id == node);
    others.retain(|member| member.role >= Role::Member && member.liveness != Liveness::Left);
    let is_expelled = context.mesh.status().await?.expelled.is_some();
    // A node that has just stopped still counts as alive.
    let announced = |core: &Core, _| -> BTreeSet<NodeId> {
        core.nodes().filter(|node| node.facts.absence.is_some()).map(|node| node.id.clone()).collect()
    };
    let absent = context.query(announced).await?;
    let runs = |member: &Member| {
        matches!(member.liveness, Liveness::Alive | Liveness::Suspect) && !absent.contains(&NodeId::new(member.id))
    };
    let own = own.first();
    let case = Case {
        context,
        node,
        name: own.map_or_else(|| node.to_string(), |own| own.name.clone()),
        departure,
        is_worker: own.is_some_and(|own| own.role < Role::Member),
        can_hand_over: is_trusted && !is_expelled && own.is_some_and(|own| own.is_self || runs(own)),
        running: others.iter().filter(|other| runs(other)).map(|other| other.id).collect(),
        others,
    };
    let mut plan = Plan {
        step,
        name: case.name.clone(),
        can_hand_over: case.can_hand_over,
        effects: Vec::new(),
        volumes: Targets::new(),
        vote: Vote::Stays,
        dismissed: Vec::new(),
        copies_blobs: false,
        copies_backups: false,
    };
    let id = NodeId::new(node);
    if case.can_hand_over {
        let id = id.clone();
        plan.volumes = context.query(move |core, _| core.volume_handovers(&id, departure)).await?;
    }
    plan.effects = effects(context, &id, departure, &plan.volumes).await?;
    let (vote, effect) = features::vote(&case).await?;
    plan.vote = vote;
    plan.dismissed = features::dismissed(&case, vote);
    plan.effects.extend(effect);
    if departure == Departure::Removal {
        // A compromised node could delay its own eviction by answering slowly.
        let (listed, blobs, backups) = match is_trusted {
            true => futures::join!(needed_volumes(&case, call), features::blobs(&case), features::backups(&case)),
            false => (Ok(BTreeSet::new()), None, None),
        };
        let is_handover = |effect: &Effect| effect.kind == EffectKind::Handover;
        plan.copies_blobs = blobs.as_ref().is_some_and(is_handover);
        plan.copies_backups = backups.as_ref().is_some_and(is_handover);
        let listed = listed.unwrap_or_else(|cause| {
            let text = format!("{} may have further volumes; failed to list them: {cause}", case.name);
            plan.effects.push(case.effect(EffectKind::Warning, &text));
            BTreeSet::new()
        });
        let targets = plan.volumes.clone();
        plan.effects.extend(context.query(move |core, _| core.volume_losses(&id, listed, &targets)).await?);
        plan.effects.extend(blobs.into_iter().chain(backups));
        plan.effects.extend(features::last_member(&case).await?);
        if is_trusted && node != context.id() {
            plan.effects.extend(features::secrets(&case, call).await?);
        }
    }
    Ok(plan)
}

/// Returns the effects that every kind of departure has. `targets` are the volumes that move.
pub(super) async fn effects(
    context: &Context,
    node: &NodeId,
    departure: Departure,
    targets: &Targets,
) -> Result<Vec<Effect>, Problem> {
    let addresses = crate::network::rows::addresses(&context.mesh).await?;
    let node = node.clone();
    let targets = targets.clone();
    let query = move |core: &Core, _| {
        let mut effects = core.departure_effects(&node, departure, &targets);
        effects.extend(addresses.iter().filter_map(|address| features::address(core, address, &node, departure)));
        effects
    };
    context.query(query).await
}

/// Returns the volumes of services that a running node lists. Those of global services have no
/// record.
async fn needed_volumes(case: &Case<'_>, call: &Call) -> Result<BTreeSet<String>, String> {
    if !case.can_hand_over {
        return Ok(BTreeSet::new());
    }
    let request = request::VolumeList { node: Some(case.node.to_string()) };
    let view = request.run(case.context, call).await.map_err(|problem| problem.detail)?;
    if let Some(cause) = view.silent.into_values().next() {
        return Err(cause);
    }
    let needed = view.volumes.into_iter().filter(|it| !it.volume.service.is_empty() && it.unneeded.is_none());
    Ok(needed.map(|it| it.volume.name).collect())
}

/// Fails with the texts of `harms`, if there are any. `advice` says how to confirm them.
pub(super) fn refuse_harm<'a>(harms: impl Iterator<Item = &'a Effect>, advice: &str) -> Result<(), Problem> {
    let texts: Vec<&str> = harms.map(|effect| effect.text.as_str()).collect();
    if texts.is_empty() {
        return Ok(());
    }
    let detail = format!("{}. Nothing was changed; {advice}", texts.join(". "));
    Err(Problem::new(ProblemKind::Refused, "not confirmed", detail))
}

impl Plan {
    /// Returns the plan as the API sends it.
    pub(super) fn view(&self) -> DisruptionPlan {
        DisruptionPlan::new(self.step.node.to_string(), self.effects.clone())
    }

    /// Fails if the departure does harm that the caller has not confirmed.
    pub(super) fn check(&self, is_confirmed: bool) -> Result<(), Problem> {
        let harms = self.effects.iter().filter(|effect| effect.is_harm() && !is_confirmed);
        refuse_harm(harms, "to accept this, pass --yes (docker: --force; API: confirm=1)")
    }

    /// Carries the handovers out. A failure ends the command, unless the node will return with its
    /// data and the caller has confirmed the departure. The failure then becomes an effect.
    pub(super) async fn hand_over(
        &mut self,
        context: &Arc<Context>,
        call: &Call,
        is_confirmed: bool,
    ) -> Result<(), Problem> {
        let name = self.name.clone();
        let (may_fail, escape) = match self.step.departure {
            Departure::Removal => (false, format!("stop {name} first: shoal mesh down --yes")),
            Departure::Stop | Departure::Reboot | Departure::Drain => (is_confirmed, "pass --yes".to_owned()),
        };
        self.carry_out(context, call, COMMAND_WAITS, may_fail).await.map_err(|failure| {
            let advice = format!("correct that and repeat the command, or to do without the handover, {escape}");
            Problem::refused(format!("{failure}. {name} is still a member; {advice}"))
        })
    }

    /// Fails if a removal would take a volume along that the plan does not know. Another node can
    /// hand one over to this node at any time, so call this directly before the removal.
    pub(super) async fn check_arrivals(&self, context: &Context) -> Result<(), Problem> {
        if !self.can_hand_over {
            return Ok(());
        }
        let node = NodeId::new(self.step.node);
        let effects = self.effects.clone();
        let Some(volume) = context.query(move |core, _| core.unannounced_volume(&node, &effects)).await? else {
            return Ok(());
        };
        let name = &self.name;
        Err(Problem::refused(format!(
            "volume {volume} has just come to {name}, or is on its way. {name} is still a member; repeat the command \
             once `shoal volume ls` shows the volume there"
        )))
    }

    async fn carry_out(
        &mut self,
        context: &Arc<Context>,
        call: &Call,
        limit: Duration,
        may_fail: bool,
    ) -> Result<(), String> {
        let node = self.step.node;
        if self.copies_blobs {
            let copied = context.registry.hand_over(node).await;
            copied.map_err(|error| format!("failed to copy the blobs of the registry: {error}"))?;
        }
        if self.copies_backups {
            context.backups.copy_store(true).await.map_err(|error| error.to_string())?;
        }
        if let Err(failure) = volumes::hand_over(context, call, &NodeId::new(node), &self.volumes, limit).await {
            self.accept(failure, may_fail)?;
        }
        // Another voter may have stopped while the volumes moved.
        if self.step.departure != Departure::Removal
            && !self.volumes.is_empty()
            && let Ok(later) = Box::pin(plan(context, call, self.step)).await
        {
            self.vote = later.vote;
            self.dismissed = later.dismissed;
        }
        for voter in self.dismissed.clone() {
            if !context.locks.dismiss(voter).await {
                let failure = format!("failed to take the vote for locks from {}; see `shoal lock status`", self.name);
                return self.accept(failure, may_fail || self.vote == Vote::Spare);
            }
        }
        Ok(())
    }

    fn accept(&mut self, failure: String, may_fail: bool) -> Result<(), String> {
        if !may_fail {
            return Err(failure);
        }
        self.effects.push(Effect::new(EffectKind::Warning, SubjectType::Node.named(&self.name), &failure));
        Ok(())
    }
}

/// Hands this node's duties over while its host shuts down. Nobody can be asked, so the harm goes
/// into the journal.
pub(crate) async fn before_shutdown(context: &Arc<Context>) {
    let call = Call::of_controller("shutdown");
    let step = Step { node: context.id(), departure: Departure::Reboot, is_trusted: true };
    let Ok(mut plan) = plan(context, &call, step).await else { return };
    let _ = plan.carry_out(context, &call, SHUTDOWN_WAITS, true).await;
    let me = context.id().to_string();
    for effect in plan.effects.iter().filter(|effect| effect.is_harm() || effect.kind == EffectKind::Warning) {
        journal::fault("down", Subject::Node(&me), &effect.text);
    }
}
