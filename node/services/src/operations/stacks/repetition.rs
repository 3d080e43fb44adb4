//! The rules for a release that is applied again after a partition.
//!
//! A repetition undoes the deploys and rollbacks of the losing side. It undoes no command for a
//! single service that the winning deploy did not know, because such a command has reported its
//! success. If a service therefore lacks the release's version, the release takes all other steps
//! and then fails.

use super::store::Definition;
use super::{plan, services};
use crate::Context;
use client::Problem;
use scheduler::condition::{TEXT_CHARS_MAX, one_line};
use service::stack::{Repetition, StackRow};
use service::{ServiceRow, ServiceSpec};

/// Passes over the step of `name`, which an operator has removed. The release then fails at its
/// end, or at once if a service that it has not reached yet needs this one.
pub(super) fn leave_removed(row: &mut StackRow, name: &str) {
    let is_needed =
        row.steps.values().any(|step| !step.was_taken && !step.is_skipped && step.depends_on.contains_key(name));
    let step = row.steps.entry(name.to_owned()).or_default();
    step.is_skipped = !is_needed;
    step.generation = Some(0);
}

/// Returns the terms of the step of the service `name`, if it is repeated.
pub(super) fn terms(row: &StackRow, name: &str) -> Option<Repetition> {
    row.steps.get(name)?.repetition
}

/// Keeps a repetition from pruning the `deployed` services that an operator has changed, and names
/// them in the release's message.
pub(super) fn spare(row: &mut StackRow, deployed: &[ServiceRow]) {
    let mut spared = Vec::new();
    for ServiceRow { spec, direct_changes, .. } in deployed {
        let is_changed = row.has_missed(direct_changes.settings_ms) || row.has_missed(direct_changes.count_ms);
        if is_changed && is_repeated(row) && row.obsolete.remove(&spec.name) {
            spared.push(spec.name.as_str());
        }
    }
    if !spared.is_empty() {
        let names = one_line(&spared.join(", "), TEXT_CHARS_MAX);
        row.current.add_remark(&format!(
            "--prune has kept {names}, which an operator changed during a partition; for the removal, deploy \
             with --prune again"
        ));
    }
}

/// Returns true if the current release takes steps again.
pub(super) fn is_repeated(row: &StackRow) -> bool {
    row.steps.values().any(|step| step.repetition.is_some())
}

/// Returns `spec` with the direct changes that the `deployed` service keeps.
pub(super) fn wanted(row: &StackRow, spec: &ServiceSpec, deployed: &ServiceRow) -> ServiceSpec {
    let is_kept = |change| terms(row, &spec.name).is_some() && row.has_missed(change);
    let mode = if is_kept(deployed.direct_changes.count_ms) { deployed.spec.mode } else { spec.mode };
    if !is_kept(deployed.direct_changes.settings_ms) {
        return ServiceSpec { mode, ..spec.clone() };
    }
    // A value from a deploy belongs to the code of that deploy, but a rotation reaches all.
    let mut kept = deployed.spec.clone();
    for file in row.rotations.iter().map(|rotation| &rotation.file) {
        if spec.template.files.iter().any(|own| own.version == file.version) {
            file.apply_to(&mut kept);
        }
    }
    kept
}

/// Returns the services that lack the version of the running release because of a direct change.
pub(super) async fn overridden(context: &Context, row: &StackRow) -> Result<Vec<String>, Problem> {
    if !row.is_running() || !is_repeated(row) {
        return Ok(Vec::new());
    }
    let deployed = services(context, &row.name).await?;
    let is_overridden = |spec: &ServiceSpec| {
        let Some(terms) = terms(row, &spec.name) else { return false };
        let Some(service) = deployed.iter().find(|it| it.spec.name == spec.name) else { return !terms.was_pruned };
        let mode = if service.direct_changes.count_ms.is_some() { service.spec.mode } else { spec.mode };
        row.has_missed(service.direct_changes.settings_ms)
            && !plan::keeps(&ServiceSpec { mode, ..spec.clone() }, Some(service), None)
    };
    // The release fails at its first step if it has no definition.
    let definition = Definition::read(context, &row.name, &row.current.definition).await?;
    let specs = definition.map(|definition| definition.services).unwrap_or_default();
    Ok(specs.into_iter().filter(is_overridden).map(|spec| spec.name).collect())
}
