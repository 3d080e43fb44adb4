//! Events of services, nodes, secrets and configs.
//!
//! The mesh keeps no log of these changes. A subscriber therefore lists the objects at intervals
//! and reports the differences.

use crate::context::Context;
use crate::document::node::state;
use crate::document::service::state_word;
use crate::mesh_node::{OPTIONAL_TIMEOUT, client, members};
use ::client::view::{FileView, NodeView, ServiceView};
use client::request::ServiceList;
use client::{Client, ClientError};
use engine::event::{CLUSTER_KINDS, Event, VERSION};
use kernel::time::now;
use service::FileKind;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The time between two listings.
const INTERVAL: Duration = Duration::from_secs(1);

/// The objects of the mesh, by kind and id.
type Listing = BTreeMap<(&'static str, String), Object>;

#[derive(Debug, PartialEq, Eq)]
struct Object {
    name: String,
    /// A number that differs after each change of the object's spec.
    version: u64,
    /// The properties whose old and new values an `update` event reports.
    properties: BTreeMap<&'static str, String>,
}

/// Follows the changes of the mesh's objects.
#[derive(Debug)]
pub(super) struct Changes {
    client: Client,
    kinds: Vec<&'static str>,
    /// The latest listing. It is `None` until the node has answered once.
    known: Option<Listing>,
    listed_at: Instant,
}

impl Changes {
    /// Starts following those kinds of objects that the `type` entries in `filters` allow.
    pub(super) fn new(context: &Context, filters: &[String]) -> Self {
        let types: Vec<&str> = filters.iter().filter_map(|text| text.strip_prefix("type=")).collect();
        let kinds = CLUSTER_KINDS.into_iter().filter(|kind| types.is_empty() || types.contains(kind)).collect();
        let client = client(context).with_timeout(OPTIONAL_TIMEOUT);
        let mut changes = Self { client, kinds, known: None, listed_at: Instant::now() };
        changes.known = changes.list().ok();
        changes
    }

    /// Returns the time until [`Self::news`] should be called again. Without a node there is no
    /// such time: the caller watches the run directory, in which a new node creates its socket.
    pub(super) fn pause(&self) -> Option<Duration> {
        (!self.kinds.is_empty() && self.client.has_socket()).then(|| INTERVAL.saturating_sub(self.listed_at.elapsed()))
    }

    /// Returns the changes since the last listing, if the next listing is due.
    pub(super) fn news(&mut self) -> Vec<Event> {
        if self.pause() != Some(Duration::ZERO) {
            return Vec::new();
        }
        let listing = self.list();
        self.listed_at = Instant::now();
        let Ok(new) = listing else { return Vec::new() };
        let events = self.known.as_ref().map(|old| differences(old, &new));
        self.known = Some(new);
        events.unwrap_or_default()
    }

    fn list(&self) -> Result<Listing, ClientError> {
        let mut listing = Listing::new();
        for kind in &self.kinds {
            let objects: Vec<(String, Object)> = match *kind {
                "service" => self.client.call(&ServiceList)?.into_iter().map(service).collect(),
                "node" => members(&self.client)?.into_iter().map(node).collect(),
                "secret" => self.client.list_files(FileKind::Secret)?.into_iter().map(file).collect(),
                _ => self.client.list_files(FileKind::Config)?.into_iter().map(file).collect(),
            };
            listing.extend(objects.into_iter().map(|(id, object)| ((*kind, id), object)));
        }
        Ok(listing)
    }
}

fn service(view: ServiceView) -> (String, Object) {
    let row = view.service;
    let mut properties = BTreeMap::from([("image", row.spec.template.container.image)]);
    properties.extend(row.spec.mode.replicas().map(|count| ("replicas", count.to_string())));
    properties.extend(view.rollout.map(|rollout| ("updatestate", state_word(rollout.state).to_string())));
    (row.id, Object { name: row.spec.name, version: row.generation, properties })
}

fn node(view: NodeView) -> (String, Object) {
    let properties = [("availability", view.availability.word().to_lowercase()), ("state", state(&view).to_string())];
    let version = crate::document::node::version(&view);
    (view.id.to_string(), Object { name: view.name, version, properties: properties.into() })
}

fn file(view: FileView) -> (String, Object) {
    (view.id, Object { name: view.name, version: view.generation, properties: BTreeMap::new() })
}

fn differences(old: &Listing, new: &Listing) -> Vec<Event> {
    let event = |(kind, id): &(&str, String), action: &str, object: &Object| Event {
        version: VERSION,
        time: now(),
        kind: (*kind).to_owned(),
        action: action.to_owned(),
        id: id.clone(),
        attributes: BTreeMap::from([("name".to_owned(), object.name.clone())]),
    };
    let removed = old.iter().filter(|(key, _)| !new.contains_key(*key));
    let mut events: Vec<Event> = removed.map(|(key, object)| event(key, "remove", object)).collect();
    for (key, object) in new {
        match old.get(key) {
            None => events.push(event(key, "create", object)),
            Some(before) if before != object => {
                let mut update = event(key, "update", object);
                update.attributes.extend(changed_properties(before, object));
                events.push(update);
            }
            Some(_) => {}
        }
    }
    events
}

/// Returns the attributes `NAME.old` and `NAME.new` for each property that has changed.
fn changed_properties(old: &Object, new: &Object) -> Vec<(String, String)> {
    let mut attributes = Vec::new();
    for (name, value) in new.properties.iter().filter(|(name, value)| old.properties.get(*name) != Some(value)) {
        attributes.extend(old.properties.get(name).map(|value| (format!("{name}.old"), value.clone())));
        attributes.push((format!("{name}.new"), value.clone()));
    }
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differences_become_create_update_and_remove_events() {
        let listing = |services: &[(&str, &str)]| -> Listing {
            let entry = |(id, replicas): &(&str, &str)| {
                let properties = [("replicas", (*replicas).to_owned())].into();
                (("service", (*id).to_owned()), Object { name: String::new(), version: 1, properties })
            };
            services.iter().map(entry).collect()
        };
        let events = differences(
            &listing(&[("a", "1"), ("b", "1"), ("c", "1")]),
            &listing(&[("b", "1"), ("c", "2"), ("d", "1")]),
        );
        let summary: Vec<String> = events.iter().map(|event| format!("{} {}", event.action, event.id)).collect();
        assert_eq!(summary, ["remove a", "update c", "create d"]);
        assert_eq!([&events[1].attributes["replicas.old"], &events[1].attributes["replicas.new"]], ["1", "2"]);
    }
}
