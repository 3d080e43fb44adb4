//! Shares the exports and imports of volumes between projects.

use access::Rights;
use client::Problem;
use serve::limiter::{Limiter, Permit};

/// The exports and imports of members that one node relays: half of the transfers that it serves.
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
        self.0.try_acquire(&crate::fleet::party(rights)).ok_or_else(busy)
    }
}
