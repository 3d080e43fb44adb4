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
        let service = rows.iter().filter(is_own).find(|row| has_id(row, id)).and_then(|row| row.service.as_ref());
        service.map(|service| service.name.clone()).ok_or_else(|| unknown("service", id))
    };
    match change {
        AgentChange::Register { definition, replaces_checks: _ } => {
            let Definition { service, checks } = definition.clone().completed();
            [&service.name, &service.id]
                .into_iter()
                .try_for_each(|name| require(rights, ProjectRole::Developer, name))?;
            // The project of the id could not remove the registration.
            if rights.project_of(&service.id) != rights.project_of(&service.name) {
                let name = &service.name;
                return Err(Problem::forbidden(format!("begin the ID of service {name:?} with its project's name")));
            }
            if rows.iter().any(|row| has_id(row, &service.id)) {
                own_service(&service.id)?;
            }
            if let Some(tag) = service.tags.iter().find(|tag| confinement::steers_proxy(tag)) {
                return Err(Problem::forbidden(format!("the tag {tag:?} needs an operator; use `shoal route create`")));
            }
            checks.iter().try_for_each(|check| check_definition(rights.project_of(&service.name), by, check))
        }
        AgentChange::AddCheck { service: Some(id), check } => {
            own_service(id).and_then(|name| check_definition(rights.project_of(&name), by, check))
        }
        AgentChange::Deregister { service: id } | AgentChange::Maintenance { service: Some(id), reason: _ } => {
            own_service(id).map(drop)
        }
        AgentChange::RemoveCheck { check: id } | AgentChange::Report { check: id, status: _, output: _ } => {
            rows.iter().filter(is_own).find(|row| has_check(row, id)).map(drop).ok_or_else(|| unknown("check", id))
        }
        AgentChange::AddCheck { service: None, check: _ } | AgentChange::Maintenance { service: None, reason: _ } => {
            Err(Problem::forbidden("the checks of a node affect all projects, and need an operator"))
        }
    }
}

/// Checks the definition of a check for a service of `project`.
fn check_definition(project: Option<&str>, by: &Owner, check: &CheckDefinition) -> Result<(), Problem> {
    if project.is_none_or(|own| confinement::resolve(own, confinement::Reference::ConsulCheck, &check.id).is_err()) {
        return Err(Problem::forbidden(format!("begin the ID of check {:?} with its service's project", check.id)));
    }
    // Only the probes of a container's checks run in that container's network.
    if check.probe != Probe::Ttl && !matches!(by, Owner::Container { .. }) {
        return Err(Problem::forbidden("the node would run this check on its host's network; use a TTL check"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_of_two_projects_cannot_mix_them_in_a_registration() {
        let rights =
            Rights { mesh: None, projects: ["a", "b"].map(|name| (name.to_owned(), ProjectRole::Developer)).into() };
        for (id, check_id, passes) in [("a-1", "", true), ("b-1", "a-up", false), ("a-1", "service:b-1", false)] {
            let checks = vec![CheckDefinition { id: check_id.to_owned(), ..CheckDefinition::new(Probe::Ttl) }];
            let mut definition = Definition { checks, ..Definition::default() };
            definition.service.name = "a-web".to_owned();
            definition.service.id = id.to_owned();
            let change = AgentChange::Register { definition, replaces_checks: false };
            assert_eq!(check(&rights, &Owner::Operator, &change, &[]).is_ok(), passes, "{id} {check_id}");
        }
    }
}
