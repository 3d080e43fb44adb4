//! Networks as docker presents them, which includes overlay networks, `host` and `none`.

use crate::mesh_node::OPTIONAL_TIMEOUT;
use client::request::NetworkList;
use client::view::NetworkView;
use client::{Client, ClientError};
use container::overlay::NETWORK;
use container::overlay::Overlay;
use engine::filter::{ListFilter, Subject};
use engine::{Engine, EngineError};
use network::{Attachment, DEFAULT, Driver, Member, Mode, Network, Subnet};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use text::time::{Nanos, rfc3339};

/// Names and drivers of the built-in networks that have no record on disk.
const BUILT_IN: [(&str, &str); 2] = [("host", "host"), ("none", "null")];

/// A stored network, or one of the built-in networks `host` and `none`.
#[derive(Debug, Clone)]
pub struct Entry {
    pub id: String,
    pub name: String,
    pub driver: String,
    pub labels: BTreeMap<String, String>,
    /// The network's record. `host` and `none` have none.
    pub stored: Option<Network>,
}

impl From<Network> for Entry {
    fn from(network: Network) -> Self {
        Self {
            id: network.id.clone(),
            name: network.name.clone(),
            driver: network.driver.to_string(),
            labels: network.labels.clone(),
            stored: Some(network),
        }
    }
}

impl Entry {
    /// Finds a network by name, id or id prefix.
    pub fn find(engine: &Engine, text: &str) -> Result<Self, EngineError> {
        match engine.networks().find(text) {
            Ok(network) if network.is_of_mesh() => Ok(Self::overlays(engine)
                .into_iter()
                .find(|own| own.id == network.id)
                .unwrap_or_else(|| network.into())),
            Ok(network) => Ok(network.into()),
            Err(error @ network::Error::NotFound { .. }) => {
                let is_meant = |entry: &Self| entry.name == text || !text.is_empty() && entry.id.starts_with(text);
                Ok(Self::built_in().find(is_meant).ok_or(error)?)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Lists the networks that match `filter`, sorted by name.
    pub fn list(engine: &Engine, filter: &ListFilter) -> Result<Vec<Self>, EngineError> {
        let networks = engine.networks();
        // Look up the default network, because `find` creates it on demand. Otherwise it would be
        // missing from the list until a container first uses it.
        networks.find(DEFAULT)?;
        let mut entries = Self::overlays(engine);
        // The bridge of the mesh has the id of the overlay network `mesh`.
        let mut local = networks.list()?;
        local.retain(|network| entries.iter().all(|overlay| overlay.id != network.id));
        entries.extend(local.into_iter().map(Self::from).chain(Self::built_in()));
        entries.retain(|entry| {
            let Self { id, name, driver, labels, stored: _ } = entry;
            let built_in = is_predefined(name) || (entry.is_overlay() && name == NETWORK);
            filter.fits(&Subject { id, name, driver, scope: entry.scope(), labels, built_in })
        });
        if let Some(dangling) = filter.dangling {
            let mut unused: Vec<String> = engine.unused_networks()?.into_iter().map(|network| network.id).collect();
            if entries.iter().any(Self::is_overlay) {
                unused.extend(unused_overlays(engine).into_iter().flatten().map(|overlay| overlay.id));
            }
            entries.retain(|entry| unused.contains(&entry.id) == dangling);
        }
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(entries)
    }

    /// Lists the overlay networks, with this host's bridge and its gateway in the mesh's range.
    fn overlays(engine: &Engine) -> Vec<Self> {
        let networks = engine.networks();
        let mut records: Vec<Network> = networks.overlays().records().collect();
        if let Some(Ok(bridge)) = records.first().map(|_| networks.find(NETWORK)) {
            for record in &mut records {
                record.bridge.clone_from(&bridge.bridge);
                for own in &mut record.subnets {
                    let mut gateways = bridge.subnets.iter().map(|local| local.gateway);
                    own.gateway = gateways.find(|gateway| own.subnet.contains(gateway)).unwrap_or(own.gateway);
                }
            }
        }
        records.into_iter().map(Self::from).collect()
    }

    /// Returns true for a network that spans the mesh.
    pub fn is_overlay(&self) -> bool {
        self.stored.as_ref().is_some_and(|network| network.driver == Driver::Overlay)
    }

    /// Returns docker's `Scope`.
    pub fn scope(&self) -> &'static str {
        if self.is_overlay() { "swarm" } else { "local" }
    }

    fn built_in() -> impl Iterator<Item = Self> {
        BUILT_IN.into_iter().map(|(name, driver)| Self {
            id: built_in_id(name),
            name: name.to_owned(),
            driver: driver.to_owned(),
            labels: BTreeMap::new(),
            stored: None,
        })
    }

    /// Returns the creation time, which is 0 for `host` and `none`.
    pub fn created(&self) -> Nanos {
        self.stored.as_ref().map_or(0, |network| network.created)
    }

    /// Returns docker's inspect JSON, which includes this host's running containers on the network.
    pub fn inspect(&self, engine: &Engine) -> Result<Value, EngineError> {
        let mut containers = Map::new();
        if self.is_overlay() {
            let networks = engine.networks();
            let overlays = networks.overlays();
            for Member { name, attachment, .. } in networks.members(&networks.find(NETWORK)?)? {
                for own in overlays.split(attachment).iter().filter(|own| own.network == self.name) {
                    containers.insert(own.container.clone(), endpoint(&name, Some(own)));
                }
            }
        } else if let Some(network) = &self.stored {
            for member in engine.networks().members(network)? {
                containers
                    .insert(member.attachment.container.clone(), endpoint(&member.name, Some(&member.attachment)));
            }
        } else {
            let mode = if self.name == "host" { Mode::Host } else { Mode::None };
            for container in engine.all()?.0.iter().filter(|container| container.state.status.is_active()) {
                if Mode::parse(&container.record.config.networks).is_ok_and(|own| own == mode) {
                    containers.insert(container.id().to_owned(), endpoint(container.name(), None));
                }
            }
        }
        let mut document = self.summary();
        document["Containers"] = containers.into();
        Ok(document)
    }

    /// Returns the network's element in docker's list of networks, which names no containers.
    pub fn summary(&self) -> Value {
        let stored = self.stored.as_ref();
        let subnets = stored.map_or(&[][..], |network| &network.subnets);
        json!({
            "Name": self.name,
            "Id": self.id,
            "Created": rfc3339(self.created()),
            "Scope": self.scope(),
            "Driver": self.driver,
            "EnableIPv4": stored.is_none() || self.is_overlay() || subnets.iter().any(|subnet| subnet.subnet.addr().is_ipv4()),
            "EnableIPv6": stored.is_some_and(|network| network.ipv6),
            "IPAM": {"Driver": "default", "Options": {}, "Config": subnets.iter().map(pool).collect::<Value>()},
            "Internal": stored.is_some_and(|network| network.internal),
            "Attachable": stored.is_some_and(|network| network.attachable),
            "Ingress": false,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": false,
            "Bridge": stored.map_or("", |network| &network.bridge),
            "Containers": {},
            "Options": stored.map(|network| network.options.clone()).unwrap_or_default(),
            "Labels": self.labels,
        })
    }
}

/// Returns true for the names of the networks that always exist: `bridge`, `host` and `none`.
pub fn is_predefined(name: &str) -> bool {
    name == DEFAULT || BUILT_IN.iter().any(|(known, _)| *known == name)
}

/// Returns the id of the network `host` or `none`: its name in hexadecimal, padded with zeros.
pub fn built_in_id(name: &str) -> String {
    format!("{:0<64}", name.bytes().map(|byte| format!("{byte:02x}")).collect::<String>())
}

fn pool(subnet: &Subnet) -> Value {
    let Subnet { subnet, gateway, range, reserved } = subnet;
    let mut entry = json!({"Subnet": subnet, "Gateway": gateway});
    if let Some(range) = range {
        entry["IPRange"] = json!(range);
    }
    if !reserved.is_empty() {
        entry["AuxiliaryAddresses"] = json!(reserved);
    }
    entry
}

fn endpoint(container_name: &str, attachment: Option<&Attachment>) -> Value {
    let address = |v4: bool| {
        let found = attachment.and_then(|own| own.addresses.iter().find(|net| net.addr().is_ipv4() == v4));
        found.map(ToString::to_string).unwrap_or_default()
    };
    json!({
        "Name": container_name,
        "EndpointID": attachment.map_or("", |own| &own.host_interface),
        "MacAddress": attachment.map_or("", |own| &own.mac),
        "IPv4Address": address(true),
        "IPv6Address": address(false),
    })
}

/// Lists the overlay networks that no service, no running container and no stopped container of
/// this host uses. Without a running node, or with an unreadable container, every network counts as
/// used.
pub(crate) fn unused_overlays(engine: &Engine) -> Result<Vec<Overlay>, ClientError> {
    let mut views = match Client::local(&engine.roots().run).with_timeout(OPTIONAL_TIMEOUT).call(&NetworkList) {
        Err(ClientError::Connect { .. } | ClientError::Refused { status: 404, .. }) => return Ok(Vec::new()),
        views => views?,
    };
    let Ok(containers) = engine.all_or_fail() else { return Ok(Vec::new()) };
    views.retain(|NetworkView { network, services, containers: running, warnings: _ }| {
        let mut named = containers.iter().flat_map(|container| &container.record.config.networks);
        let is_named = named.any(|own| own.name() == Some(&network.name));
        network.name != NETWORK && services.is_empty() && running.is_empty() && !is_named
    });
    Ok(views.into_iter().map(|view| view.network).collect())
}
