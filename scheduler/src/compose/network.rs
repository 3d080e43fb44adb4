//! Parses the `networks:` keys of a compose file and of its services.
//!
//! The mesh has a single network on which all services reach each other. Declared networks are
//! accepted, with a warning if they would isolate two services. Only the host network has an
//! effect.

use super::document::{Key, Node, Place, Value};
use super::{ComposeError, Reader};
use std::collections::{BTreeMap, BTreeSet};

/// The network used by a service without a `networks` key.
const DEFAULT: &str = "default";
/// The host network. Swarm files declare it as an external network with this name.
const HOST: &str = "host";

/// The networks declared and used in a compose file.
#[derive(Debug, Default)]
pub(super) struct Networks {
    /// Maps the key of each declared network to its `name`, which defaults to the key.
    declared: BTreeMap<String, String>,
    place: Option<Place>,
    /// The networks of each service, by service name.
    members: BTreeMap<String, BTreeSet<String>>,
}

impl Reader<'_> {
    pub(super) fn read_networks(&mut self, key: &Key, node: &Node) -> Result<(), ComposeError> {
        self.networks.place = Some(key.place);
        for (key, node) in self.map(node)? {
            let mut name = key.text.clone();
            for (option, node) in self.map(node)? {
                match option.text.as_str() {
                    "name" => name = self.text(node)?,
                    "attachable" if self.boolean(node)? => {
                        self.warn(option.place, "attachable has no effect: a stack creates no networks of its own");
                    }
                    "external" | "attachable" => {
                        let _ = self.boolean(node)?;
                    }
                    "driver" if matches!(self.text(node)?.as_str(), "overlay" | "bridge" | HOST) => {}
                    "driver" => return Err(self.fail(node.place, "the mesh has its own network: leave the driver out")),
                    _ => {
                        let known = ["name", "external", "attachable", "driver"];
                        return Err(self.unknown(option, &format!("networks.{}", key.text), &known));
                    }
                }
            }
            self.networks.declared.insert(key.text.clone(), name);
        }
        Ok(())
    }

    /// Parses and records a service's `networks` key. Returns `["host"]` if the service uses the
    /// host network and an empty list otherwise, because no other network affects its containers.
    pub(super) fn service_networks(&mut self, service: &str, node: &Node) -> Result<Vec<String>, ComposeError> {
        let mut named = BTreeSet::new();
        let names: Vec<(String, Place)> = match &node.value {
            Value::Map(entries) => {
                for (key, node) in entries {
                    if let Some((option, _)) = self.map(node)?.first() {
                        return Err(self.unknown(option, &format!("services.{service}.networks.{}", key.text), &[]));
                    }
                }
                entries.iter().map(|(key, _)| (key.text.clone(), key.place)).collect()
            }
            _ => self
                .list(node)?
                .iter()
                .map(|node| Ok((self.text(node)?, node.place)))
                .collect::<Result<_, ComposeError>>()?,
        };
        let mut own = Vec::new();
        for (name, place) in names {
            match self.networks.declared.get(&name).map(String::as_str) {
                Some(HOST) => own.push(HOST.to_owned()),
                None if name != DEFAULT => {
                    let text = format!("network {name} is not declared: add `networks: {{{name}: {{}}}}`");
                    return Err(self.fail(place, text));
                }
                _ => drop(named.insert(name)),
            }
        }
        self.networks.members.insert(service.to_owned(), named);
        Ok(own)
    }

    /// Warns if two services share no network in the compose file. Docker would isolate them from
    /// each other, but in the mesh all services can reach each other.
    pub(super) fn warn_of_networks(&self, services: &[&str]) {
        let Some(place) = self.networks.place else { return };
        let default = BTreeSet::from([DEFAULT.to_owned()]);
        let of = |service: &str| self.networks.members.get(service).unwrap_or(&default);
        let mut pairs = services.iter().enumerate().flat_map(|(at, a)| services[at + 1..].iter().map(move |b| (a, b)));
        // Skip services that use only the host network: they are reachable in any case.
        let apart = pairs.find(|(a, b)| !of(a).is_empty() && !of(b).is_empty() && of(a).is_disjoint(of(b)));
        if let Some((a, b)) = apart {
            let text = format!("{a} and {b} share no network in this file; on the mesh all services reach each other");
            self.warn(place, &text);
        }
    }
}
