//! Plans the departure of a node, and hands its duties over.
//!
//! [`plan`] asks each feature for its [`Effect`]s and changes nothing. [`Plan::hand_over`] then
//! copies the blobs and the backups, moves the volumes and passes the vote on. Each step can be
//! repeated, so a command that fails or is killed is simply run again.

mod features;
pub(super) mod simultaneous;
mod volumes;

use crate::Context;
use base::journal::{self, Subject};
use client::view::{DepartingNode, VolumeView};
use client::{Problem, ProblemKind, request};
use cluster::locks::Consistency;
use cluster::worker_calls;
use features::Vote;
use operation::{Call, Operation as _, losses};
use p2p::membership::{Liveness, Member, Role};
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::disruption::{Departure, DisruptionPlan, Effect, EffectKind};
use service::{LossRow, NodeId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use storage::operations::drain::Targets;

/// Maximum time that a command waits for volumes to move.
const COMMAND_WAITS: Duration = Duration::from_secs(1_800);
/// Maximum time that a host's shutdown waits for volumes to move. Passing the vote on takes up to
/// 15 s more, and systemd kills the node after 90 s.
const SHUTDOWN_WAITS: Duration = Duration::from_secs(50);
/// Maximum time that a departure waits for the release of its leases, and the pause between reads.
const RELEASED_WITHIN: Duration = Duration::from_secs(3);
const RELEASE_POLL: Duration = Duration::from_millis(50);
/// Maximum number of unused volumes that a warning names. A host can have thousands.
const NAMED_MAX: usize = 10;

/// The reason for which a plan is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    Preview,
    /// The departure follows, so other departures must learn of it.
    Departure,
    /// The volumes were handed over, and no further ones will be.
    Review,
}

/// The departure of one node, as a command asks for it.
#[derive(Debug, Clone)]
pub(super) struct Step {
    node: p2p::NodeId,
    departure: Departure,
    purpose: Purpose,
    /// A compromised node, and the nodes that are evicted with it. They are asked nothing, and hand
    /// nothing over.
    compromised: BTreeSet<NodeId>,
}

impl Step {
    pub(super) fn new(node: p2p::NodeId, departure: Departure, is_dry_run: bool) -> Self {
        let purpose = if is_dry_run { Purpose::Preview } else { Purpose::Departure };
        Self { node, departure, purpose, compromised: BTreeSet::new() }
    }

    /// Returns the eviction of `node`, which is one of `all` compromised nodes.
    pub(super) fn compromised(node: p2p::NodeId, all: &[p2p::NodeId]) -> Self {
        Self { compromised: all.iter().map(NodeId::new).collect(), ..Self::new(node, Departure::Removal, true) }
    }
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
    /// Those of `others` whose node process runs, and will go on running.
    running: Vec<p2p::NodeId>,
}

impl Case<'_> {
    /// Returns true if another member can take something over from the node.
    fn has_heir(&self) -> bool {
        self.can_hand_over && !self.running.is_empty()
    }

    fn name_of(&self, node: &NodeId) -> String {
        let member = self.others.iter().find(|other| NodeId::new(other.id) == *node);
        member.map_or_else(|| node.to_string(), |member| member.name.clone())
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
    /// False if no member will remain that could show a loss.
    records_losses: bool,
    /// Shows the departure to other departures, as long as it is held.
    published: Option<Arc<DepartingNode>>,
    effects: Vec<Effect>,
    volumes: Targets,
    vote: Vote,
    /// The nodes that lose their votes.
    dismissed: Vec<consensus::NodeId>,
    copies_blobs: bool,
    copies_backups: bool,
}

/// Plans a stop, a reboot or a removal. Fails if a removal must wait whatever the caller confirms,
/// so that its dry run fails too.
pub(super) async fn plan(context: &Arc<Context>, call: &Call, step: Step) -> Result<Plan, Problem> {
    let Step { node, departure, purpose, .. } = step;
    let is_trusted = step.compromised.is_empty();
    let id = NodeId::new(node);
    let source = id.clone();
    let query = move |core: &Core, _| {
        let has_standbys = core.standby_rows().next().is_some();
        (core.volume_handovers(&source, departure), has_standbys, core.is_worker(&source))
    };
    let (mut volumes, has_standbys, is_worker) = context.query(query).await?;
    // Without these duties, no departure counts on another node.
    let has_duties = departure == Departure::Removal || has_standbys || !context.locks.voters().is_empty();
    let is_member = is_trusted && !is_worker;
    let first = (is_member && purpose == Purpose::Departure).then(|| simultaneous::publish(context, &id, &volumes));
    let departing = if is_member && has_duties { simultaneous::others(context, &id).await? } else { Vec::new() };
    let mut excluded = step.compromised.clone();
    excluded.extend(departing.iter().map(|other| other.node.clone()));
    let mut absent = simultaneous::absent(context).await?;
    absent.extend(excluded.iter().cloned());

    let (own, mut others): (Vec<Member>, Vec<Member>) =
        context.mesh.members().await?.into_iter().partition(|member| member.id == node);
    others.retain(|member| member.role >= Role::Member && member.liveness != Liveness::Left);
    others.retain(|member| !step.compromised.contains(&NodeId::new(member.id)));
    let is_expelled = context.mesh.status().await?.expelled.is_some();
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
    volumes.retain(|_, to| case.can_hand_over && purpose != Purpose::Review && !absent.contains(to));
    let mut effects = effects(context, &id, departure, &volumes, excluded).await?;
    let (vote, effect) = features::vote(&case).await?;
    effects.extend(effect);
    effects.extend(departing.iter().map(|other| features::other_departure(&case, other)));
    let mut plan = Plan {
        step,
        name: case.name.clone(),
        can_hand_over: case.can_hand_over,
        records_losses: !is_expelled && !case.others.is_empty(),
        published: first.as_ref().map(|_| simultaneous::publish(context, &id, &volumes)),
        effects,
        volumes,
        vote,
        dismissed: features::dismissed(&case, vote),
        copies_blobs: false,
        copies_backups: false,
    };
    if departure == Departure::Removal {
        plan.add_removal(&case, call).await?;
        // Blobs and snapshots choose their own targets, so two nodes could give them to each other.
        if let Some(other) = departing.first().filter(|_| case.can_hand_over)
            && (plan.copies_blobs || context.backups.may_exist().await)
        {
            return Err(Problem::conflict(format!(
                "{} is stopping or leaving right now, so backups or blobs could be copied to a node that goes too. \
                 Nothing was changed; repeat the command when that has ended",
                case.name_of(&other.node)
            )));
        }
        plan.effects.extend(features::recovery_key(&case).await?);
    }
    Ok(plan)
}

/// Returns the effects that every kind of departure has. `targets` are the volumes that move, and
/// `excluded` the nodes that nothing may count on.
pub(super) async fn effects(
    context: &Context,
    node: &NodeId,
    departure: Departure,
    targets: &Targets,
    excluded: BTreeSet<NodeId>,
) -> Result<Vec<Effect>, Problem> {
    let addresses = traffic::network::rows::addresses(&context.mesh).await?;
    let is_incomplete = context.mesh.store_status().await?.is_incomplete;
    let node = node.clone();
    let targets = targets.clone();
    let query = move |core: &Core, _| {
        let mut effects = core.departure_effects(&node, departure, &targets, &excluded);
        if is_incomplete {
            let text = "this node's table is damaged, so further services and volumes may be affected";
            effects.push(Effect::new(EffectKind::Warning, SubjectType::Node.named(&core.name_of(&node)), text));
        }
        effects.extend(addresses.iter().filter_map(|it| features::address(core, it, &node, departure, &excluded)));
        effects
    };
    context.query(query).await
}

/// Waits a moment until the ended replicas of this node have released their leases. Their
/// successors would otherwise wait until those run out.
pub async fn await_released_leases(context: &Context) {
    let id = NodeId::new(context.id());
    let Ok(name) = context.query(move |core, _| core.name_of(&id)).await else { return };
    let has_lease = |state: &locks::State| {
        state.locks().any(|(lock, held)| lock.kind == locks::LockKind::Service && held.claim.node == name)
    };
    let is_done = || async { !context.locks.read(Consistency::Linearizable, has_lease).await.unwrap_or(false) };
    if !context.locks.voters().is_empty() {
        let _ = tokio::time::timeout(RELEASED_WITHIN, base::poll::until(RELEASE_POLL, is_done)).await;
    }
}

/// Returns the volumes that a running node lists. Those of global services have no record.
async fn listed_volumes(case: &Case<'_>, call: &Call) -> Result<Vec<VolumeView>, String> {
    if !case.can_hand_over {
        return Ok(Vec::new());
    }
    let request = request::VolumeList { node: Some(case.node.to_string()) };
    let view = request.run(&case.context.storage, call).await.map_err(|problem| problem.detail)?;
    if let Some(cause) = view.silent.into_values().next() {
        return Err(cause);
    }
    Ok(view.volumes)
}

/// Warns about `volumes`, except for those in `losses` and for the copies that moves have left.
fn unused_volumes(case: &Case<'_>, volumes: &[VolumeView], losses: &[Effect]) -> Option<Effect> {
    let names = volumes.iter().filter(|it| it.volume.moved_to.is_none()).map(|it| it.volume.name.as_str());
    let mut names: Vec<&str> = names.filter(|name| losses.iter().all(|loss| loss.subject.name != *name)).collect();
    let count = names.len();
    names.truncate(NAMED_MAX);
    let more = if count > NAMED_MAX { format!(" and {} more", count - NAMED_MAX) } else { String::new() };
    let text = format!(
        "volumes that no service uses leave the mesh with {}: {}{more}; its host keeps the files, so to save them, \
         run there: shoal volume export -o FILE VOLUME",
        case.name,
        host::error::brief(&names.join(", "))
    );
    (count > 0).then(|| case.effect(EffectKind::Warning, &text))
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
    /// Adds the effects and handovers that only a removal has.
    async fn add_removal(&mut self, case: &Case<'_>, call: &Call) -> Result<(), Problem> {
        let compromised = self.step.compromised.clone();
        let is_trusted = compromised.is_empty();
        // A compromised node could delay its own eviction by answering slowly.
        let (listed, blobs, backups) = match is_trusted {
            true => futures::join!(listed_volumes(case, call), features::blobs(case), features::backups(case)),
            false => (Ok(Vec::new()), None, None),
        };
        if !is_trusted && !case.is_worker {
            self.effects.push(features::unlisted_data(case).await);
        }
        let is_handover = |effect: &Effect| effect.kind == EffectKind::Handover;
        self.copies_blobs = blobs.as_ref().is_some_and(is_handover);
        self.copies_backups = backups.as_ref().is_some_and(is_handover);
        let listed = listed.unwrap_or_else(|cause| {
            let text = format!("{} may have further volumes; failed to list them: {cause}", case.name);
            self.effects.push(case.effect(EffectKind::Warning, &text));
            Vec::new()
        });
        let (needed, others): (Vec<VolumeView>, Vec<VolumeView>) =
            listed.into_iter().partition(|it| !it.volume.service.is_empty() && it.unneeded.is_none());
        let listed: BTreeSet<String> = needed.into_iter().map(|it| it.volume.name).collect();
        let node = NodeId::new(case.node);
        let targets = self.volumes.clone();
        let losses =
            case.context.query(move |core, _| core.volume_losses(&node, listed, &targets, &compromised)).await?;
        self.effects.extend(unused_volumes(case, &others, &losses));
        self.effects.extend(losses.into_iter().chain(blobs).chain(backups));
        self.effects.extend(features::last_member(case).await?);
        self.effects.extend(features::state(case).await?);
        if is_trusted && case.node != case.context.id() {
            self.effects.extend(features::secrets(case, call).await?);
        }
        Ok(())
    }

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

    /// Returns the rows that record the losses of this removal.
    pub(super) async fn losses(&self, context: &Context) -> Result<Vec<LossRow>, Problem> {
        let node = NodeId::new(self.step.node);
        let effects = self.effects.clone();
        context.query(move |core, now| core.removal_losses(&node, &effects, now)).await
    }

    /// Records the losses of this removal, so call it directly before that. A failure only becomes
    /// an effect, because the caller has confirmed the losses, and a broken node must be removable.
    pub(super) async fn record_losses(&mut self, context: &Context) -> Result<(), Problem> {
        let rows = self.losses(context).await?;
        if rows.is_empty() || !self.records_losses {
            return Ok(());
        }
        let failure = match worker_calls::is_worker(&context.mesh).await? {
            true => {
                worker_calls::ask(&context.mesh, &worker_calls::Leave {}).await.err().map(|error| error.to_string())
            }
            false => losses::record_all(context, &rows).await.err().map(|problem| problem.detail),
        };
        if let Some(cause) = failure {
            self.warn(&format!("failed to record the losses, so no condition may name them: {cause}"));
        }
        Ok(())
    }

    /// Shows this node's stop to other departures until its process ends.
    pub(super) fn keep_published(&mut self) {
        std::mem::forget(self.published.take());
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
            let copied = context.images.registry.hand_over(node).await;
            copied.map_err(|error| format!("failed to copy the blobs of the registry: {error}"))?;
        }
        if self.copies_backups && !context.backups.hand_over().await.map_err(|error| error.to_string())? {
            // The store is from an earlier mesh, so this one loses nothing with it.
            self.warn("the store of backups was not copied, because no key of this mesh opens it; its host keeps it");
        }
        if let Err(failure) = volumes::hand_over(context, call, &NodeId::new(node), &self.volumes, limit).await {
            self.accept(failure, may_fail)?;
        }
        if self.published.is_some() {
            self.published = Some(simultaneous::publish(context, &NodeId::new(node), &Targets::new()));
        }
        // While the volumes moved, another voter may have stopped, or a replica may have come here.
        let review = Step { purpose: Purpose::Review, ..self.step.clone() };
        if review.departure != Departure::Removal
            && !self.volumes.is_empty()
            && let Ok(later) = Box::pin(plan(context, call, review)).await
        {
            self.vote = later.vote;
            self.dismissed = later.dismissed;
            for effect in later.effects {
                let is_known = self.effects.iter().any(|known| known.is_harm() && known.subject == effect.subject);
                if effect.is_harm() && effect.subject.of_type == SubjectType::Service && !is_known {
                    self.accept(effect.text, may_fail)?;
                }
            }
        }
        if !self.dismissed.is_empty() && !context.locks.dismiss(&self.dismissed).await {
            let failure = format!("failed to take the vote for locks from {}; see `shoal lock status`", self.name);
            return self.accept(failure, may_fail || self.vote == Vote::Spare);
        }
        Ok(())
    }

    fn accept(&mut self, failure: String, may_fail: bool) -> Result<(), String> {
        if !may_fail {
            return Err(failure);
        }
        self.warn(&failure);
        Ok(())
    }

    fn warn(&mut self, text: &str) {
        self.effects.push(Effect::new(EffectKind::Warning, SubjectType::Node.named(&self.name), text));
    }
}

/// Hands this node's duties over while its host shuts down. Nobody can be asked, so the harm goes
/// into the journal.
pub async fn before_shutdown(context: &Arc<Context>) {
    let call = Call::of_controller("shutdown");
    let step = Step::new(context.id(), Departure::Reboot, false);
    let Ok(mut plan) = plan(context, &call, step).await else { return };
    let _ = plan.carry_out(context, &call, SHUTDOWN_WAITS, true).await;
    let me = context.id().to_string();
    for effect in plan.effects.iter().filter(|effect| effect.is_harm() || effect.kind == EffectKind::Warning) {
        journal::fault("down", Subject::Node(&me), &effect.text);
    }
}
