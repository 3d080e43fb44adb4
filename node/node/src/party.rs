//! Maps callers to the parties of [`serve::limiter`].

use access::{Rights, Role};
use p2p::Mesh;
use p2p::table::Table;
use serve::limiter::Party;

/// Returns the party whose share a caller uses. Each set of projects is a party of its own, so a
/// project cannot tie a stranger to its used-up share by adding the stranger as a member.
pub fn party(rights: &Rights) -> Party {
    match rights.mesh {
        Some(Role::Operator) => Party::Operators,
        Some(Role::Reader) => Party::Readers,
        None => Party::of_projects(rights.projects.keys()),
    }
}

/// Returns the party of an object of which at most the name is known.
pub(crate) async fn of_name(mesh: &Mesh, name: Option<&str>) -> Party {
    let Ok(rows) = mesh.rows_with(Table::ACCOUNT, "project/", true).await else { return Party::Unknown };
    let Some(name) = name else { return if rows.is_empty() { Party::Operators } else { Party::Unknown } };
    let mut projects = rows.iter().filter_map(|row| row.key.id.strip_prefix("project/"));
    let owner = projects.find(|project| access::rights::owns(project, name));
    owner.map_or(Party::Operators, |project| Party::Project(project.to_owned()))
}
