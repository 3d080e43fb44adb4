//! Carries out the steps that [`scheduler::release`] decides on.
//!
//! The controller looks at a stack only while its release runs. A deploy without stages calls
//! [`advance`] itself, so that its caller sees each step.

use super::networks::{self, Unused};
use super::plan::{self, Step};
use super::store::{self, Definition, Stored};
use super::{apply, is_in, record, release, write};
use crate::operation::context::{Call, Context, Operation};
use client::request::{ServiceRemove, ServiceRollback};
use client::view::{StackAction, StackChange, StackStep};
use client::{Problem, ProblemKind};
use p2p::mesh::Change;
use p2p::table::Table;
use scheduler::condition::one_line;
use scheduler::release::{Action, Driver, Majority};
use service::stack::{OnFailure, ReleaseState, StackRow};
use service::{Ms, NodeId, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info};

/// The interval at which a running release is examined.
const ROUND_EVERY: Duration = Duration::from_millis(250);
/// Maximum number of attempts to change a service that others change at the same time.
const ATTEMPTS_MAX: usize = 3;
const RETRY_AFTER: Duration = Duration::from_millis(100);
/// A release fails if its definition has not arrived this long after its start.
const DEFINITION_WITHIN_MS: Ms = 60_000;
/// Maximum length of a release's message, which quotes the output of containers.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// Continues the running releases of all stacks, until the mesh stops.
pub(in crate::operation) async fn run(context: Arc<Context>) {
    let is_stack = |id: &String| !id.contains('/');
    let mut rounds = tokio::time::interval(ROUND_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut active = BTreeSet::new();
    loop {
        let Ok(mut changes) = context.mesh.watch(Table::STACK).await else { return };
        let Ok(rows) = context.mesh.rows(Table::STACK).await else { return };
        active.extend(rows.into_iter().map(|row| row.key.id).filter(is_stack));
        loop {
            tokio::select! {
                change = changes.recv() => match change {
                    Some(Change::Row(row)) => active.extend(Some(row.key.id).filter(is_stack)),
                    Some(Change::Gone(_)) => {}
                    Some(Change::Lagged) | None => break,
                },
                _ = rounds.tick(), if !active.is_empty() => {
                    for stack in std::mem::take(&mut active) {
                        if round(&context, &stack).await {
                            active.insert(stack);
                        }
                    }
                }
            }
        }
    }
}

/// Takes the steps that are due. Returns false if the stack needs no further round.
pub(in crate::operation) async fn round(context: &Arc<Context>, stack: &str) -> bool {
    let driver = context.state.releases.of(stack);
    let Ok(mut driver) = driver.try_lock() else { return true };
    let Some(mut stored) = Stored::read(context, stack).await.ok().flatten().filter(|it| it.row.is_running()) else {
        *driver = Driver::default();
        return false;
    };
    let call = Call::of_controller("releases");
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
            Action::Apply(names) => apply_all(context, call, stored, &names, change).await?,
            Action::Prune => prune(context, call, stored, change).await?,
            Action::Succeed(remark) => end(context, &mut stored.row, ReleaseState::Succeeded, &remark),
            Action::Fail { service, cause } => {
                fail(context, call, &mut stored.row, service, &cause).await?;
                *driver = Driver::begin(&stored.row);
            }
        }
        stored.save(context).await?;
    }
}

/// Changes the services `names`. If one is refused, stores the failure and returns the refusal.
async fn apply_all(
    context: &Arc<Context>,
    call: &Call,
    stored: &mut Stored,
    names: &[String],
    change: &mut StackChange,
) -> Result<(), Problem> {
    let definition = definition(context, stored).await?;
    let mut left: BTreeSet<&String> = names.iter().collect();
    for spec in definition.services.into_iter().filter(|spec| names.contains(&spec.name)) {
        let name = spec.name.clone();
        left.remove(&name);
        check_current(context, stored).await?;
        let Outcome { action, generation, warnings } = match Box::pin(settle(context, call, &stored.row, spec)).await {
            Ok(outcome) => outcome,
            Err(problem) if problem.kind == ProblemKind::Unavailable => return Err(problem),
            Err(problem) => {
                fail(context, call, &mut stored.row, name.clone(), &problem.detail).await?;
                stored.save(context).await?;
                return Err(Problem { detail: format!("{name}: {problem}"), ..problem });
            }
        };
        // A removal of the stack through another node may have missed the new service, or lost
        // against the update.
        if action != StackAction::Unchanged && !store::exists(context, &stored.row.name).await? {
            ServiceRemove { name }.run(context, call).await?;
            return check_current(context, stored).await;
        }
        stored.row.steps.entry(name.clone()).or_default().generation = Some(generation);
        record(call, change, Some(StackStep::new(action, name)), warnings).await?;
    }
    match left.first() {
        Some(name) => fail(context, call, &mut stored.row, (*name).clone(), "the definition lacks it").await,
        None => Ok(()),
    }
}

/// The result of the step of one service.
struct Outcome {
    action: StackAction,
    generation: u64,
    warnings: Vec<String>,
}

/// Gives a service the spec that it has in the release. Does nothing if it has that spec.
async fn settle(context: &Arc<Context>, call: &Call, row: &StackRow, spec: ServiceSpec) -> Result<Outcome, Problem> {
    let terms = row.steps.get(&spec.name).cloned().unwrap_or_default();
    if terms.is_skipped {
        return Ok(Outcome { action: StackAction::Unchanged, generation: 0, warnings: Vec::new() });
    }
    // The rollback of a service uses its rollback settings, and waits for no promotion.
    if row.current.restores.is_some()
        && let Some(deployed) = deployed(context, &row.name, &spec.name).await?
        && let Some(number) = plan::revision_of(&spec, &deployed)
    {
        let request = ServiceRollback { name: spec.name.clone(), revision: Some(number), dry_run: false };
        request.run(context, &call.for_checked_release()).await?;
    }
    let mut attempts = 1;
    loop {
        let deployed = deployed(context, &row.name, &spec.name).await?;
        let wanted = with_rotated_files(context, row, spec.clone()).await?;
        let step = plan::step(wanted, deployed.as_ref(), terms.force)?;
        let action = step.action();
        match write(context, call, step, false).await {
            Err(problem) if problem.kind == ProblemKind::Conflict && attempts < ATTEMPTS_MAX => attempts += 1,
            Err(problem) => return Err(problem),
            Ok(Some(view)) => {
                return Ok(Outcome { action, generation: view.service.generation, warnings: view.warnings });
            }
            Ok(None) => {
                return Ok(Outcome {
                    action,
                    generation: deployed.map_or(0, |row| row.generation),
                    warnings: Vec::new(),
                });
            }
        }
        tokio::time::sleep(RETRY_AFTER).await;
    }
}

/// Returns `spec` with the current version of each secret and config that has changed since the
/// release began. A rollback keeps the versions of its target.
async fn with_rotated_files(context: &Context, row: &StackRow, mut spec: ServiceSpec) -> Result<ServiceSpec, Problem> {
    if row.current.restores.is_some() {
        return Ok(spec);
    }
    for file in &mut spec.template.files {
        let record = context.worker.secrets().get(file.kind, &file.source).await?;
        if let Some(record) = record.filter(|record| record.updated_ms >= row.current.created_ms) {
            file.version = record.version;
        }
    }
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
    stored.row.obsolete.clear();
    stored.row.prunes = false;
    Ok(())
}

/// Ends the release as failed, and follows it with a rollback if it asks for one.
async fn fail(
    context: &Arc<Context>,
    call: &Call,
    row: &mut StackRow,
    service: String,
    cause: &str,
) -> Result<(), Problem> {
    let message = format!("{service}: {cause}");
    end(context, row, ReleaseState::Failed, &message);
    row.current.failed_service = Some(service);
    if row.current.on_failure == OnFailure::Rollback {
        let reverted = match context.query(|core, now| core.majority(now)).await? {
            Majority::Present => Box::pin(release::revert(context, call, row)).await,
            Majority::Unsure => Err(Problem::new(ProblemKind::Unavailable, "no majority", &message)),
            Majority::Absent => Err(Problem::conflict(
                "this side of the mesh has no majority, and another side may have continued the release",
            )),
        };
        match reverted {
            Ok(next) => *row = next,
            Err(problem) if problem.kind == ProblemKind::Unavailable => return Err(problem),
            Err(problem) => {
                row.current.message += &one_line(&format!("; not rolled back: {problem}"), MESSAGE_CHARS_MAX);
            }
        }
    }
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
    if context.clock.unix_ms() >= current.created_ms.saturating_add(DEFINITION_WITHIN_MS) {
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
