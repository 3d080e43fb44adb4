//! The rollback of a stack on request. [`super::undo`] has the automatic one.

use super::plan::Step;
use super::release::{follow, names, no_releases, read, restore};
use super::store::Definition;
use super::{check_owner, networks, record, rotation, services, start};
use crate::Context;
use crate::operations::confine;
use access::ProjectRole;
use client::Problem;
use client::request::StackRollback;
use client::view::{StackAction, StackChange, StackStep};
use operation::{Call, Operation};
use scheduler::release::Driver;
use secrets::FileState;
use service::stack::{FileVersion, ReleaseOrigin, ReleaseState, StackRow};
use service::{STACK_LABEL, ServiceRow};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation<Context> for StackRollback {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<StackChange, Problem> {
        let Self { name, to, prune, dry_run, progress: _ } = self;
        let (mut driver, before) = start::turn(context, &name).await?;
        let before = before.ok_or_else(|| no_releases(&name))?;
        let target = match to {
            Some(number) => before.row.releases().find(|release| release.number == number),
            None => before.row.rollback_target(),
        };
        let target = target.ok_or_else(|| no_target(&before.row, to))?;
        let mut definition = Definition { files: Vec::new(), quota: None, ..read(context, &name, target).await? };
        let deployed = services(context, &name).await?;
        confine::take_projects(&mut definition.services, &deployed);
        let mut history = before.row.clone();
        let mut warnings = keep_rotations(&mut history, target.number, &mut definition);
        let replaced = take_values_back(context, call, &before.row, &mut definition, &mut warnings).await?;
        let obsolete = |deployed: &[ServiceRow]| prune.then(|| names(deployed));
        let mut draft = restore(context, &name, target.number, &definition, obsolete).await?;
        draft.row.found.clone_from(&replaced);
        check_owner(call, &name, draft.steps.iter().map(Step::name))?;
        // The node creates the networks with its own rights.
        let networks = networks::plan(context, &definition.networks).await?;
        for (network, step) in definition.networks.iter().zip(&networks) {
            if step.action == StackAction::Create {
                traffic::operations::confine::check_network(&context.traffic, call, network).await?;
                if call.rights.is_operator() && context.fleet.owner_id(&network.name).is_some() {
                    warnings
                        .push(format!("network {} returns, and the members of its project can use it", network.name));
                }
            }
        }
        confine::check_rollback(context, call, (&name, &definition.services), &deployed).await?;
        for spec in &definition.services {
            let present = deployed.iter().map(|row| &row.spec).find(|own| own.name == spec.name);
            warnings.extend(operation::confine::sharing_warnings(context, spec, present));
        }
        draft.check_specs(context).await?;
        draft.check_quota(context, None).await?;
        follow(context, &mut draft.row, Some(&history)).await?;

        let mut change = StackChange::default();
        if target.state != ReleaseState::Succeeded {
            warnings.push(format!("release {} is not known to work (state: {})", target.number, target.state));
        }
        let jobs = draft.row.steps.iter().filter(|(_, step)| step.is_skipped);
        warnings.extend(jobs.map(|(job, _)| format!("job {job} is neither undone nor run again")));
        record(call, &mut change, None, warnings).await?;
        if !dry_run {
            draft.row.current.definition = definition.write(context, &name).await?;
            let stored = start::begin(context, call, draft.row.clone(), Some(&before)).await?;
            *driver = Driver::begin(&stored.row);
            change.release = Some(stored.row.current);
        }
        let step =
            |file: FileVersion| StackStep { kind: Some(file.kind), ..StackStep::new(StackAction::Update, file.name) };
        for step in networks.into_iter().chain(replaced.into_iter().map(step)) {
            record(call, &mut change, Some(step), Vec::new()).await?;
        }
        draft.report(context, call, &definition, &mut change).await?;
        Ok(change)
    }
}

/// Lets a rollback give the stack's own secrets and configs the values that the services of its
/// `definition` use. Otherwise a new service would get the value of an undone deploy. Returns the
/// versions that this replaces. A value that came from a rotation stays, and so does one that is
/// used outside the stack, where the caller may have no rights.
async fn take_values_back(
    context: &Context,
    call: &Call,
    row: &StackRow,
    definition: &mut Definition,
    warnings: &mut Vec<String>,
) -> Result<Vec<FileVersion>, Problem> {
    let mut replaced = Vec::new();
    let mut versions = BTreeMap::new();
    for spec in &definition.services {
        for used in &spec.template.files {
            if spec.runs_once() {
                // A rotation leaves such a job alone. The id of a version begins with its time.
                let rotation = row.rotations.iter().find(|it| used.refers_to(it.file.kind, &it.file.name));
                let latest = rotation.map_or(&used.version, |it| (&it.file.version).max(&used.version));
                versions.entry((used.kind, &used.source)).or_insert(latest);
            } else {
                versions.insert((used.kind, &used.source), &used.version);
            }
        }
    }
    for ((kind, name), version) in versions {
        let Some(record) = context.secrets().get(kind, name).await? else { continue };
        let current = record.state(kind);
        let source = row.releases().find(|release| release.definition.versions.contains(&record.version));
        let is_deployed = current.labels.get(STACK_LABEL) == Some(&row.name)
            && source.is_some_and(|release| release.origin == ReleaseOrigin::Deploy)
            && row.rotations.iter().all(|rotation| rotation.file != current.file);
        if *version == record.version || !call.rights.allows(ProjectRole::Developer, name) {
            continue;
        }
        let file = FileVersion { version: version.clone(), ..current.file.clone() };
        let outside = rotation::users(context, &Call::of_controller("rollback"), &file, Some(&row.name)).await?;
        let exists = context.secrets().other_versions(&current.file).await?.contains(version);
        if is_deployed && exists && outside.services.is_empty() && outside.stacks.is_empty() {
            replaced.push(current.file);
            definition.files.push(FileState { file, ..current });
        } else {
            warnings.push(format!(
                "{kind} {name} keeps its present value for new services and those outside the stack; to change that: \
                 shoal {kind} update {name} FILE"
            ));
        }
    }
    Ok(replaced)
}

/// Gives the definition of the release `target` the values that were rotated since, and returns a
/// warning for each. If only rotations follow that release, the rollback is meant to undo them.
fn keep_rotations(row: &mut StackRow, target: u64, definition: &mut Definition) -> Vec<String> {
    if row.releases().all(|release| release.number <= target || release.origin == ReleaseOrigin::Rotation) {
        // The row has only the latest rotation. The restored value takes its place, because it may
        // itself have replaced a revoked one.
        for rotation in row.rotations.iter_mut().filter(|rotation| rotation.release > target) {
            let mut used = definition.services.iter().filter(|it| !it.runs_once()).flat_map(|it| &it.template.files);
            if let Some(restored) = used.find(|file| file.refers_to(rotation.file.kind, &rotation.file.name)) {
                rotation.release = target;
                rotation.file.version.clone_from(&restored.version);
            }
        }
    }
    let mut warnings = Vec::new();
    for file in row.rotated_since(target.saturating_add(1)) {
        if definition.services.iter().any(|spec| !spec.runs_once() && file.is_lacking_in(spec)) {
            warnings.push(format!("{} {} was rotated since then, and keeps its newer value", file.kind, file.name));
        }
        definition.rotate(file);
    }
    warnings
}

fn no_target(row: &StackRow, wanted: Option<u64>) -> Problem {
    let name = &row.name;
    let reason = match (wanted, row.current.restores) {
        (Some(number), _) => format!("it has no release {number}"),
        (None, Some(number)) => format!("it is already rolled back to release {number}"),
        (None, None) => "none of its earlier releases succeeded".to_owned(),
    };
    Problem::conflict(format!(
        "failed to roll back stack {name}: {reason}; choose from `shoal stack history {name}` with `shoal stack rollback \
         --to N {name}`"
    ))
}
