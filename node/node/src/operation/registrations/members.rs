//! Limits the members and the containers of a project to the project's registrations.

use super::AgentChange;
use access::{ProjectRole, Rights};
use catalog::definition::{CheckDefinition, Definition, Probe};
use catalog::registration::Registration;
use catalog::registry::Owner;
use client::Problem;
use client::permission::require;

/// Returns true if the caller sees a row. The checks of the node concern every project.
pub(super) fn sees(rights: &Rights, row: &Registration) -> bool {
    row.service.as_ref().is_none_or(|service| rights.sees(&service.name))
}

/// Checks a change by a caller who is no operator. `rows` are the node's registrations.
pub(super) fn check(rights: &Rights, by: &Owner, change: &AgentChange, rows: &[Registration]) -> Result<(), Problem> {
    let is_own = |row: &&Registration| {
        row.service.as_ref().is_some_and(|service| rights.allows(ProjectRole::Developer, &service.name))
    };
    let has_id = |row: &Registration, id: &str| row.service.as_ref().is_some_and(|service| service.id == id);
    let has_check = |row: &Registration, id: &str| row.checks.iter().any(|check| check.id == id);
    let unknown = |kind: &str, id: &str| Problem::not_found(format!("Unknown {kind} ID {id:?}"));
    let own_service = |id: &str| {
        rows.iter().filter(is_own).find(|row| has_id(row, id)).map(drop).ok_or_else(|| unknown("service", id))
    };
    match change {
        AgentChange::Register { definition, replaces_checks: _ } => {
            let Definition { service, checks } = definition.clone().completed();
            [&service.name, &service.id]
                .into_iter()
                .try_for_each(|name| require(rights, ProjectRole::Developer, name))?;
            if rows.iter().any(|row| has_id(row, &service.id)) {
                own_service(&service.id)?;
            }
            if let Some(tag) = service.tags.iter().find(|tag| confinement::steers_proxy(tag)) {
                return Err(Problem::forbidden(format!("the tag {tag:?} needs an operator; use `shoal route add`")));
            }
            checks.iter().try_for_each(|check| check_definition(rights, by, check))
        }
        AgentChange::AddCheck { service: Some(id), check } => {
            own_service(id).and_then(|()| check_definition(rights, by, check))
        }
        AgentChange::Deregister { service: id } | AgentChange::Maintenance { service: Some(id), reason: _ } => {
            own_service(id)
        }
        AgentChange::RemoveCheck { check: id } | AgentChange::Report { check: id, status: _, output: _ } => {
            rows.iter().filter(is_own).find(|row| has_check(row, id)).map(drop).ok_or_else(|| unknown("check", id))
        }
        AgentChange::AddCheck { service: None, check: _ } | AgentChange::Maintenance { service: None, reason: _ } => {
            Err(Problem::forbidden("the checks of a node affect all projects, and need an operator"))
        }
    }
}

fn check_definition(rights: &Rights, by: &Owner, check: &CheckDefinition) -> Result<(), Problem> {
    let mut projects = rights.projects.iter().filter(|(_, role)| **role >= ProjectRole::Developer);
    if !projects.any(|(own, _)| confinement::resolve(own, confinement::Reference::ConsulCheck, &check.id).is_ok()) {
        return Err(Problem::forbidden(format!("begin the ID of check {:?} with your project's name", check.id)));
    }
    // Only the probes of a container's checks run in that container's network.
    if check.probe != Probe::Ttl && !matches!(by, Owner::Container { .. }) {
        return Err(Problem::forbidden("the node would run this check on its host's network; use a TTL check"));
    }
    Ok(())
}
