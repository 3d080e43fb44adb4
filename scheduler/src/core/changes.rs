//! Records which services have changed, so that other tasks can update what they derive from them.

use super::Cluster;
use std::collections::{BTreeSet, VecDeque};

/// The number of changes that are remembered. A reader that falls further behind starts over.
const CHANGES_MAX: usize = 4_096;

/// A reader's position among the changes. The default lies before all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cursor(Option<usize>);

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The names of the services, newest last.
    recent: VecDeque<String>,
    count: usize,
}

impl Changes {
    pub(super) fn record(&mut self, service: &str) {
        if self.recent.len() == CHANGES_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back(service.to_owned());
        self.count += 1;
    }
}

impl Cluster {
    /// Returns the names of the services whose row or instances have changed since `cursor`, and
    /// advances it. Returns `None` if any service may have changed. Changes of nodes do not count.
    pub fn changed_services(&self, cursor: &mut Cursor) -> Option<BTreeSet<&str>> {
        let Changes { recent, count } = &self.changes;
        let behind = count - cursor.0.replace(*count)?;
        Some(recent.range(recent.len().checked_sub(behind)?..).map(String::as_str).collect())
    }

    /// Returns the instances of all services that have had this name, ordered by id.
    pub fn instances_named<'a>(&'a self, service: &str) -> impl Iterator<Item = &'a service::InstanceRow> + use<'a> {
        let ids = self.by_name.range((service.to_owned(), String::new())..(format!("{service}\0"), String::new()));
        ids.filter_map(|(_, id)| self.instance(id))
    }
}
