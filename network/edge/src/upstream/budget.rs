//! Limits the share of requests that are sent again, so that retries cannot multiply the load on
//! a service that is already failing.

use routes::Route;
use std::cell::RefCell;
use std::collections::HashMap;

/// The number of requests that earn one retry. Retries thus add at most 20 % to the load.
const REQUESTS_PER_RETRY: u32 = 5;
/// The largest debt: 50 retries, enough for the open requests of an instance that crashes.
const DEBT_MAX: u32 = 50 * REQUESTS_PER_RETRY;

/// For each route of one worker, the requests that must pass to pay for its past retries.
#[derive(Debug, Default)]
pub(super) struct Budgets(RefCell<HashMap<String, u32>>);

impl Budgets {
    /// Counts a request of a route that allows retries.
    pub(super) fn deposit(&self, route: &str) {
        if let Some(debt) = self.0.borrow_mut().get_mut(route) {
            *debt = debt.saturating_sub(1);
        }
    }

    /// Pays for one retry. Returns false if the budget is used up.
    pub(super) fn withdraw(&self, route: &str) -> bool {
        let mut debts = self.0.borrow_mut();
        let debt = debts.entry(route.to_owned()).or_default();
        let allowed = *debt + REQUESTS_PER_RETRY <= DEBT_MAX;
        if allowed {
            *debt += REQUESTS_PER_RETRY;
        }
        allowed
    }

    pub(super) fn retain(&self, routes: &[Route]) {
        self.0.borrow_mut().retain(|name, debt| *debt > 0 && routes.iter().any(|route| route.name == *name));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_the_reserve_one_request_in_five_may_be_retried() {
        let budgets = Budgets::default();
        assert_eq!((0..100).filter(|_| budgets.withdraw("a")).count(), 50);
        assert_eq!((0..100).inspect(|_| budgets.deposit("a")).filter(|_| budgets.withdraw("a")).count(), 20);
        assert!(budgets.withdraw("b"));
    }
}
