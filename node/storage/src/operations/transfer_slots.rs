//! Shares the exports and imports of volumes between projects.

use access::Rights;
use client::Problem;
use serve::limiter::{Limiter, Party, Permit};

/// The exports and imports of members that one node relays. The volume's node counts them too.
const TRANSFERS_MAX: usize = 4;

/// The slots for the exports and imports of members.
#[derive(Debug)]
pub(super) struct Transfers(Limiter);

impl Default for Transfers {
    fn default() -> Self {
        Self(Limiter::new(TRANSFERS_MAX, 0))
    }
}

impl Transfers {
    pub(super) fn enter(&self, rights: &Rights) -> Result<Permit, Problem> {
        let busy = || Problem::conflict("your share of this node's exports and imports is taken; try again later");
        self.0.try_acquire(&base::party::party(rights)).ok_or_else(busy)
    }
}

/// Returns the party whose share a caller's transfer of the volume `name` uses: its project, by id.
pub(super) fn party(fleet: &fleet::Fleet, rights: &Rights, name: &str) -> Party {
    if rights.is_operator() { Party::Operators } else { fleet.owner_id(name).map_or(Party::Unknown, Party::Project) }
}
