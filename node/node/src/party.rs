//! Maps callers to the parties of [`serve::limiter`].

use access::{Rights, Role};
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
