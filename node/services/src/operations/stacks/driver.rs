//! Carries out the steps that [`scheduler::release`] decides on.
//!
//! The controller looks at a stack only while its release runs. A deploy without stages calls
//! [`advance`] itself, so that its caller sees each step.

use super::networks::{self, Unused};
use super::plan::{self, Step};
use super::store::{self, Definition, Stored};
use super::{apply, is_in, merge, record, release, repetition, rotation, services, undo, write};
use crate::Context;
use crate::operations::services::ServiceWrite as _;
use crate::operations::services::admission::{STEPS_PER_PORT_CHECK, check_ports_together};
use crate::operations::{quotas, secrets};
use base::controller::{Controller, Next};
use base::poll::Attempts;
use base::tables::shared::STACKS;
use base::tables::{Feed, Table, Update};
use client::request::{QuotaRemove, ServiceRemove, ServiceRollback};
use client::view::{StackAction, StackChange, StackStep};
use client::{Problem, ProblemKind};
use operation::{Call, Operation};
use p2p::table::Row;
use scheduler::condition::one_line;
use scheduler::core::Core;
use scheduler::release::{Action, Driver, Majority};
use serve::limiter::{Limiter, Party};
use service::stack::{MIXED, OnFailure, ReleaseOrigin, ReleaseState, StackRow};
use service::{Ms, NodeId, Quota, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{Instrument as _, debug, info};

/// The interval at which a running release is examined.
const ROUND_EVERY: Duration = Duration::from_millis(250);
/// Maximum number of rounds at once. A project gets one, and its slow steps delay no other.
const ROUNDS_MAX: usize = 32;
/// Maximum number of attempts to change a service that others change at the same time.
const ATTEMPTS_MAX: usize = 3;
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// The time for which the steps rely on a joint check of their ports.
const PORTS_FREE_FOR: Duration = Duration::from_secs(3);
/// A release fails if its definition has not arrived this long after it was written.
const DEFINITION_WITHIN_MS: Ms = 60_000;
/// Maximum length of a release's message, which quotes the output of containers.
const MESSAGE_CHARS_MAX: usize = 1_000;
const NO_MAJORITY: &str = "this side of the mesh has no majority, and another side may have continued the release";

/// Continues the running releases of all stacks.
pub(crate) async fn run(mut controller: Controller, context: Arc<Context>) {
    let mut stacks = Feed::new(&context.mesh, Table::STACK);
    let mut conflicts = Feed::new(&context.mesh, Table::CONFLICT);
    // The stacks that need another round.
    let mut due: BTreeSet<String> = BTreeSet::new();
    // The stacks whose round is in `rounds`.
    let mut running: BTreeSet<String> = BTreeSet::new();
    let mut rounds: JoinSet<(String, bool)> = JoinSet::new();
    let slots = Limiter::new(ROUNDS_MAX, 1).with_share_max(1);
    controller.on_record(&context.mesh, &STACKS).on_table(&context.mesh, Table::CONFLICT);
    loop {
        controller.next().await;
        let pass = async {
            for update in stacks.take().await? {
                let (Update::Written(Row { key, .. }) | Update::Removed(key)) = update;
                due.extend(STACKS.id(&key).map(str::to_owned));
            }
            for update in conflicts.take().await? {
                if let Update::Written(row) = update {
                    due.extend(merge::stack_of(&row));
                }
            }
            while let Some(ended) = rounds.try_join_next() {
                let (stack, is_active) = ended.expect("a round does not panic");
                running.remove(&stack);
                due.extend(is_active.then_some(stack));
            }
            for stack in due.extract_if(.., |stack| running.insert(stack.clone())) {
                rounds.spawn(round_in_turn(Arc::clone(&context), slots.clone(), stack).in_current_span());
            }
            Ok(if running.is_empty() { Next::OnWake } else { Next::After(ROUND_EVERY) })
        };
        controller.done(pass.await);
    }
}

/// Runs a [`round`] when the stack's project has its turn.
async fn round_in_turn(context: Arc<Context>, slots: Limiter, stack: String) -> (String, bool) {
    let party = context.fleet.owner_id(&stack).map_or(Party::Operators, Party::Project);
    let _slot = slots.acquire(&party).await;
    let is_active = round(&context, &stack).await;
    (stack, is_active)
}

/// Takes the steps that are due. Returns false if the stack needs no further round.
pub async fn round(context: &Arc<Context>, stack: &str) -> bool {
    let driver = context.state.releases.of(stack);
    let Ok(mut driver) = driver.try_lock() else { return true };
    let call = Call::of_controller("releases");
    let merged = Box::pin(merge::resolve(context, &call, stack, &mut driver)).await;
    if !merged.inspect_err(|problem| debug!(stack, %problem, "failed to merge the releases")).unwrap_or(false) {
        return true;
    }
    let Some(mut stored) = Stored::read(context, stack).await.ok().flatten().filter(|it| it.row.is_running()) else {
        *driver = Driver::default();
        return false;
    };
    if let Err(problem) = Box::pin(advance(context, &call, &mut driver, &mut stored, &mut StackChange::default())).await
    {
        debug!(stack, %problem, "a step of the release failed");
    }
    true
}

/// Takes steps until the release has to wait. After an error, `stored` may differ from the table.
pub(super) async fn advance(
    context: &Arc<Context>,
    call: &Call,
    driver: &mut Driver,
    stored: &mut Stored,
    change: &mut StackChange,
) -> Result<(), Problem> {
    loop {
        let row = stored.row.clone();
        let (facts, now) = context.query(move |core, now| (core.release_facts(&row, now), now)).await?;
        let Some(action) = driver.decide(now, &stored.row, &facts) else { return Ok(()) };
        match action {
            Action::Claim => {
                info!(stack = stored.row.name, release = stored.row.current.number, "taking over the release");
                stored.row.driver = NodeId::new(context.id());
            }
            Action::Prepare => {
                prepare(context, call, stored).await?;
                continue;
            }
            Action::Share => {
                Box::pin(share(context, call, stored, change)).await?;
                continue;
            }
            Action::Apply(names) => apply_all(context, call, driver, stored, &names, change).await?,
            Action::Prune => prune(context, call, stored, change).await?,
            Action::Succeed(remark) => finish(context, &mut stored.row, remark).await?,
            Action::Fail { service, cause } => {
                fail(context, &mut stored.row, Some(service), &cause).await?;
                *driver = Driver::begin(&stored.row);
            }
        }
        stored.save(context).await?;
    }
}

/// Stores the networks, secrets, configs and quota of the release. If one is refused, stores the
/// failure and returns the refusal.
pub(super) async fn prepare(context: &Arc<Context>, call: &Call, stored: &mut Stored) -> Result<(), Problem> {
    let definition = definition(context, stored).await?;
    check_current(context, stored).await?;
    let outcome = Box::pin(store_objects(context, call, &mut stored.row, &definition)).await;
    save_step(context, stored, outcome).await
}

/// Stores the row after a step, or the failure of the release if that is the `outcome`.
async fn save_step(context: &Context, stored: &mut Stored, outcome: Result<(), Problem>) -> Result<(), Problem> {
    match &outcome {
        Ok(()) => {}
        Err(problem) if problem.kind == ProblemKind::Unavailable => return outcome,
        Err(problem) => fail(context, &mut stored.row, None, &problem.detail).await?,
    }
    stored.save(context).await?;
    outcome
}

/// Does the work of [`prepare`].
async fn store_objects(
    context: &Arc<Context>,
    call: &Call,
    row: &mut StackRow,
    definition: &Definition,
) -> Result<(), Problem> {
    networks::create(context, call, &definition.networks).await?;
    let stored = quotas::stored(context, &row.name).await?.unwrap_or_default();
    match definition.quota.filter(|quota| *quota != stored) {
        Some(quota) if quota == Quota::default() => {
            QuotaRemove { stack: row.name.clone() }.run(context, call).await?;
        }
        Some(quota) => quotas::store(context, call, &row.name, quota).await?,
        None => {}
    }
    let mut new = std::mem::take(&mut row.shares);
    for state in &definition.files {
        // A replaced deploy may have selected its value late, which is no rotation.
        let record = context.secrets().get(state.file.kind, &state.file.name).await?;
        let is_deployed = record.is_some_and(|record| {
            row.past.iter().any(|release| release.definition.versions.contains(&record.version))
                && row.rotations.iter().all(|rotation| rotation.file.version != record.version)
        });
        let found = row.found.iter().find(|found| !is_deployed && found.is_same_file(&state.file));
        // An earlier attempt may have selected the value, and died before it saved the row.
        if secrets::select(context, call, state, found).await? >= row.current.created_ms {
            new.push(state.file.clone());
        }
    }
    // A `secret update` since the checks may not have seen that the stack uses the value.
    for found in std::mem::take(&mut row.found) {
        let Some(record) = context.secrets().get(found.kind, &found.name).await? else { continue };
        if record.version != found.version && !row.current.definition.versions.contains(&record.version) {
            *row = Box::pin(rotation::added(context, row, &record.state(found.kind).file)).await?;
        }
    }
    for file in new {
        let users = rotation::users(context, call, &file, Some(&row.name)).await?;
        // A command that holds this stack must not wait for another one, which may wait for this
        // one. It returns, and the controller continues.
        row.current.staged |= !users.stacks.is_empty();
        row.shares.extend((!users.stacks.is_empty() || !users.services.is_empty()).then_some(file));
    }
    row.prepares = false;
    Ok(())
}

/// Gives the new secrets and configs to the services outside the stack. If one of those is refused,
/// stores the failure and returns the refusal.
async fn share(
    context: &Arc<Context>,
    call: &Call,
    stored: &mut Stored,
    change: &mut StackChange,
) -> Result<(), Problem> {
    check_current(context, stored).await?;
    let mut outcome = Ok(());
    let mut warnings = Vec::new();
    let mut named: Vec<String> = Vec::new();
    for file in &stored.row.shares {
        if !rotation::is_current(context, file).await? {
            continue;
        }
        let updates = rotation::update_users(context, call, file, Some(&stored.row.name), false).await?;
        warnings.extend(updates.warnings);
        if !updates.failures.is_empty() {
            let left = rotation::users(context, call, file, Some(&stored.row.name)).await?;
            named.extend(left.services.into_iter().chain(left.stacks));
            outcome = Err(Problem::failed(format!(
                "{}; {1} {2} has the new value, and `shoal {1} update {2} FILE` gives it to the remaining services",
                updates.failures.join("; "),
                file.kind,
                file.name
            )));
        }
    }
    // Another stack may have added a value of its own to this release meanwhile.
    let continues = |it: &Stored| {
        it.row.is_running() && it.row.current.id == stored.row.current.id && it.row.driver == stored.row.driver
    };
    if let Some(newer) = Stored::read(context, &stored.row.name).await?.filter(continues) {
        *stored = newer;
    }
    stored.row.shares.clear();
    release::involve(&mut stored.row.current, &stored.row.name, named);
    save_step(context, stored, outcome).await?;
    record(call, change, None, warnings).await
}

/// Changes the services `names`. If one is refused, stores the failure and returns the refusal. A
/// rotation continues instead, because the old value may be revoked.
async fn apply_all(
    context: &Arc<Context>,
    call: &Call,
    driver: &mut Driver,
    stored: &mut Stored,
    names: &[String],
    change: &mut StackChange,
) -> Result<(), Problem> {
    let definition = definition(context, stored).await?;
    let due: Vec<ServiceSpec> = definition.services.into_iter().filter(|spec| names.contains(&spec.name)).collect();
    if Box::pin(undo::renew_baseline(context, &mut stored.row, &due)).await? {
        stored.save(context).await?;
    }
    let mut left: BTreeSet<&String> = names.iter().collect();
    let mut checked = call.clone();
    let mut checked_at = Instant::now();
    for (index, spec) in due.iter().enumerate() {
        if index.is_multiple_of(STEPS_PER_PORT_CHECK) {
            let next: Vec<&ServiceSpec> = due[index..].iter().take(STEPS_PER_PORT_CHECK).collect();
            checked = Box::pin(check_ports_together(context, call, &next)).await;
            checked_at = Instant::now();
        } else if checked_at.elapsed() > PORTS_FREE_FOR {
            checked.free_ports.clear();
        }
        let name = spec.name.clone();
        left.remove(&name);
        check_current(context, stored).await?;
        match (repetition::terms(&stored.row, &name), deployed(context, &stored.row.name, &name).await?) {
            (Some(terms), None) if !terms.was_pruned => {
                repetition::leave_removed(&mut stored.row, &name);
                continue;
            }
            (None, Some(service)) => stored.row.see_changes(service.direct_changes),
            _ => {}
        }
        let Outcome { action, generation, written_ms, warnings } =
            match Box::pin(settle(context, &checked, &stored.row, spec.clone())).await {
                Ok(outcome) => outcome,
                Err(problem) if problem.kind == ProblemKind::Unavailable => return Err(problem),
                Err(problem) if stored.row.current.origin == ReleaseOrigin::Rotation => {
                    driver.refuse(name, problem.detail);
                    continue;
                }
                Err(problem) => {
                    fail(context, &mut stored.row, Some(name.clone()), &problem.detail).await?;
                    stored.save(context).await?;
                    return Err(Problem { detail: format!("{name}: {problem}"), ..problem });
                }
            };
        // A removal of the stack through another node may have missed the new service, or lost
        // against the update.
        if action != StackAction::Unchanged && !STACKS.exists(&context.mesh, &stored.row.name).await? {
            ServiceRemove { name }.apply(context, call).await?;
            return check_current(context, stored).await;
        }
        let step = stored.row.steps.entry(name.clone()).or_default();
        step.generation = Some(generation);
        step.was_taken = true;
        record(call, change, Some(StackStep { written_ms, ..StackStep::new(action, name) }), warnings).await?;
    }
    match left.first() {
        Some(name) => fail(context, &mut stored.row, Some((*name).clone()), "the definition lacks it").await,
        None => Ok(()),
    }
}

/// The result of the step of one service.
struct Outcome {
    action: StackAction,
    generation: u64,
    written_ms: Option<Ms>,
    warnings: Vec<String>,
}

/// Gives a service the spec that it has in the release. Does nothing if it has that spec.
async fn settle(context: &Arc<Context>, call: &Call, row: &StackRow, spec: ServiceSpec) -> Result<Outcome, Problem> {
    let terms = row.steps.get(&spec.name).cloned().unwrap_or_default();
    if terms.is_skipped {
        return Ok(Outcome { action: StackAction::Unchanged, generation: 0, written_ms: None, warnings: Vec::new() });
    }
    // The rollback of a service uses its rollback settings, and waits for no promotion.
    if row.current.restores.is_some()
        && let Some(deployed) = deployed(context, &row.name, &spec.name).await?
        && let Some(number) = plan::revision_of(&wanted(row, &spec, Some(&deployed))?, &deployed)
    {
        let request = ServiceRollback { name: spec.name.clone(), revision: Some(number), dry_run: false };
        request.apply(context, &call.for_checked_release()).await?;
    }
    let mut attempts = Attempts::at_most(ATTEMPTS_MAX, RETRY_AFTER);
    loop {
        let deployed = deployed(context, &row.name, &spec.name).await?;
        let step = plan::step(wanted(row, &spec, deployed.as_ref())?, deployed.as_ref(), terms.force)?;
        let action = step.action();
        match write(context, call, step, false).await {
            Err(problem) if problem.kind == ProblemKind::Conflict && attempts.again().await => {}
            Err(problem) => return Err(problem),
            Ok(Some(view)) => {
                let written_ms = view.written_ms();
                return Ok(Outcome {
                    action,
                    generation: view.service.generation,
                    written_ms,
                    warnings: view.warnings,
                });
            }
            Ok(None) => {
                return Ok(Outcome {
                    action,
                    generation: deployed.map_or(0, |row| row.generation),
                    written_ms: None,
                    warnings: Vec::new(),
                });
            }
        }
    }
}

/// Returns the spec that a service gets from the release. A rotation changes only the versions of
/// secrets and configs, even if the service has changed since it began.
fn wanted(row: &StackRow, spec: &ServiceSpec, deployed: Option<&ServiceRow>) -> Result<ServiceSpec, Problem> {
    if row.current.origin != ReleaseOrigin::Rotation || repetition::terms(row, &spec.name).is_some() {
        return Ok(deployed.map_or_else(|| spec.clone(), |deployed| repetition::wanted(row, spec, deployed)));
    }
    let mut spec = deployed.ok_or_else(|| Problem::not_found("the service was removed"))?.spec.clone();
    row.rotated_since(row.current.number).for_each(|file| file.apply_to(&mut spec));
    Ok(spec)
}

/// Removes the obsolete services, and the networks that nothing uses. After an error, the next
/// round tries again.
async fn prune(
    context: &Arc<Context>,
    call: &Call,
    stored: &mut Stored,
    change: &mut StackChange,
) -> Result<(), Problem> {
    let definition = definition(context, stored).await?;
    let stack = stored.row.name.clone();
    repetition::spare(&mut stored.row, &services(context, &stack).await?);
    let obsolete = Vec::from_iter(stored.row.obsolete.clone());
    for name in &obsolete {
        check_current(context, stored).await?;
        if deployed(context, &stack, name).await?.is_some() {
            apply(context, call, Step::Remove(name.clone()), false, change).await?;
        }
    }
    check_current(context, stored).await?;
    let unused = Unused { stack: &stack, wanted: release::networks_of(&definition), replaced: &obsolete };
    networks::remove(context, call, unused, false, change).await?;
    stored.row.end_prune();
    Ok(())
}

/// Ends a release whose services are all ready. It has succeeded if they have its version.
async fn finish(context: &Context, row: &mut StackRow, remark: String) -> Result<(), Problem> {
    if row.must_fail_as_mixed() {
        end(context, row, ReleaseState::Failed, &format!("{MIXED}; deploy again"));
        return Ok(());
    }
    let overridden = repetition::overridden(context, row).await?;
    if overridden.is_empty() {
        row.current.add_remark(&remark);
        let message = row.current.message.clone();
        end(context, row, ReleaseState::Succeeded, &message);
        return Ok(());
    }
    let message = format!(
        "after a partition, the release was applied again to all services but {}, where it would undo a `service \
         update`, `rollback` or `rm`; put that change into the stack's file, and deploy it",
        overridden.join(", ")
    );
    let earlier = row.current.message.clone();
    end(context, row, ReleaseState::Failed, &message);
    row.current.add_remark(&one_line(&earlier, MESSAGE_CHARS_MAX));
    // Only a staged release raises `release-failed`.
    row.current.staged = true;
    Ok(())
}

/// Ends the release as failed, and follows it with a rollback if it asks for one.
async fn fail(context: &Context, row: &mut StackRow, service: Option<String>, cause: &str) -> Result<(), Problem> {
    let message = service.as_ref().map_or_else(|| cause.to_owned(), |service| format!("{service}: {cause}"));
    let failed = row.clone();
    let query =
        move |core: &Core, now| (core.majority(now), failed.steps.keys().any(|name| core.has_lost_step(&failed, name)));
    let (majority, has_lost) = context.query(query).await?;
    // After a lost conflict, a rollback would undo the change that has won.
    let rolls_back = row.current.on_failure == OnFailure::Rollback
        && !has_lost
        && !row.is_mixed
        && repetition::overridden(context, row).await?.is_empty();
    if rolls_back && majority == Majority::Unsure {
        return Err(Problem::new(ProblemKind::Unavailable, "no majority", message));
    }
    end(context, row, ReleaseState::Failed, &message);
    row.current.failed_service = service;
    let remark = match majority {
        Majority::Absent if rolls_back => format!("not rolled back: {NO_MAJORITY}"),
        Majority::Absent => NO_MAJORITY.to_owned(),
        _ if row.is_mixed => format!("not rolled back: {MIXED}"),
        _ if !rolls_back => return Ok(()),
        Majority::Present | Majority::Unsure => match Box::pin(undo::revert(context, row)).await {
            Ok(next) => {
                *row = next;
                return Ok(());
            }
            Err(problem) if problem.kind == ProblemKind::Unavailable => return Err(problem),
            Err(problem) => format!("not rolled back: {problem}"),
        },
    };
    row.current.add_remark(&one_line(&remark, MESSAGE_CHARS_MAX));
    Ok(())
}

fn end(context: &Context, row: &mut StackRow, state: ReleaseState, message: &str) {
    info!(stack = row.name, release = row.current.number, %state, cause = message, "the release has ended");
    row.end(state, one_line(message, MESSAGE_CHARS_MAX), context.clock.unix_ms());
}

/// Returns the definition of the current release. Ends the release if it is lost.
async fn definition(context: &Context, stored: &mut Stored) -> Result<Definition, Problem> {
    let current = &stored.row.current;
    if let Some(definition) = Definition::read(context, &stored.row.name, &current.definition).await? {
        return Ok(definition);
    }
    let problem = release::lost(current.number);
    if store::is_older(&current.definition.id, DEFINITION_WITHIN_MS, context.clock.unix_ms()) {
        end(context, &mut stored.row, ReleaseState::Failed, &problem.detail);
        stored.save(context).await?;
    }
    Err(problem)
}

async fn check_current(context: &Context, stored: &Stored) -> Result<(), Problem> {
    if stored.is_current(context).await? {
        return Ok(());
    }
    let stack = &stored.row.name;
    Err(Problem::conflict(format!(
        "another node has changed stack {stack} meanwhile; see `shoal stack history {stack}`"
    )))
}

/// Returns the service `name` if it belongs to `stack`.
async fn deployed(context: &Context, stack: &str, name: &str) -> Result<Option<ServiceRow>, Problem> {
    let stack = stack.to_owned();
    let name = name.to_owned();
    context
        .query(move |core, _| core.service(&name).map(|(row, _)| row).filter(|row| is_in(row, &stack)).cloned())
        .await
}
