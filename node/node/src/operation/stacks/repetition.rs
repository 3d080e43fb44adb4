//! The rules for a release that is applied again after a partition.
//!
//! A repetition undoes the deploys and rollbacks of the losing side. It undoes no command for a
//! single service, because such a command has reported its success. If a service therefore lacks
//! the release's version, the release takes all other steps and then fails.

use super::store::Definition;
use super::{plan, services};
use crate::operation::context::Context;
use client::Problem;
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

/// Returns true if a repetition must not prune `service`, because an operator has changed it.
pub(super) fn spares(row: &StackRow, service: &ServiceRow) -> bool {
    let changed_ms = service.direct_changes.settings_ms.max(service.direct_changes.count_ms);
    row.steps.values().filter_map(|step| step.repetition).any(|terms| changed_ms >= Some(terms.keeps_since_ms))
}

/// Returns `spec` with the direct changes that the `deployed` service keeps.
pub(super) fn wanted(row: &StackRow, spec: &ServiceSpec, deployed: &ServiceRow) -> ServiceSpec {
    let is_kept = |time| terms(row, &spec.name).is_some_and(|terms| time >= Some(terms.keeps_since_ms));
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
    if !row.is_running() || row.steps.values().all(|step| step.repetition.is_none()) {
        return Ok(Vec::new());
    }
    let deployed = services(context, &row.name).await?;
    let is_overridden = |spec: &ServiceSpec| {
        let Some(terms) = terms(row, &spec.name) else { return false };
        let Some(service) = deployed.iter().find(|it| it.spec.name == spec.name) else { return !terms.was_pruned };
        let mode = if service.direct_changes.count_ms.is_some() { service.spec.mode } else { spec.mode };
        service.direct_changes.settings_ms >= Some(terms.keeps_since_ms)
            && !plan::keeps(&ServiceSpec { mode, ..spec.clone() }, Some(service), None)
    };
    // The release fails at its first step if it has no definition.
    let definition = Definition::read(context, &row.name, &row.current.definition).await?;
    let specs = definition.map(|definition| definition.services).unwrap_or_default();
    Ok(specs.into_iter().filter(is_overridden).map(|spec| spec.name).collect())
}
