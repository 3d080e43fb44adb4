//! Tracks the party whose share of the threads and downloads a request uses.

use access::Rights;
use serve::limiter::Party;
use tokio::task::futures::TaskLocalFuture;

/// Only operators and the registry's own upkeep can use one of this many slots.
pub(crate) const RESERVED_ONE_IN: usize = 8;

tokio::task_local! {
    /// Set while a request is answered.
    pub(crate) static PARTY: Party;
}

pub(crate) fn of(rights: &Rights) -> Party {
    match rights.mesh {
        _ if rights.is_operator() => Party::Operators,
        Some(_) => Party::Readers,
        None => Party::of_projects(rights.projects.keys()),
    }
}

/// Counts the calls of a [`Registry`](crate::Registry) in `work` towards the share of a caller.
pub fn on_behalf_of<F: Future>(rights: &Rights, work: F) -> TaskLocalFuture<Party, F> {
    PARTY.scope(of(rights), work)
}

/// Returns the party of the current request. All other work counts as that of the operators.
pub(crate) fn current() -> Party {
    PARTY.try_with(Party::clone).unwrap_or(Party::Operators)
}
