//! Keeps one deadline for each service, ordered by time.

use service::Ms;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(super) struct Timers {
    by_name: BTreeMap<String, Ms>,
    by_time: BTreeSet<(Ms, String)>,
}

impl Timers {
    /// Replaces or clears the deadline of a service.
    pub(super) fn set(&mut self, service: &str, at: Option<Ms>) {
        if let Some((name, before)) = self.by_name.remove_entry(service) {
            self.by_time.remove(&(before, name));
        }
        if let Some(at) = at {
            self.by_name.insert(service.to_owned(), at);
            self.by_time.insert((at, service.to_owned()));
        }
    }

    pub(super) fn contains(&self, service: &str) -> bool {
        self.by_name.contains_key(service)
    }

    pub(super) fn next(&self) -> Option<Ms> {
        self.by_time.first().map(|(at, _)| *at)
    }

    /// Clears the deadlines that have passed, and yields their services.
    pub(super) fn expire(&mut self, now: Ms) -> impl Iterator<Item = String> {
        std::iter::from_fn(move || {
            self.next().filter(|at| *at <= now)?;
            let (_, name) = self.by_time.pop_first()?;
            self.by_name.remove(&name);
            Some(name)
        })
    }
}
