//! The networks, secrets and configs that services refer to, with their ids.
//!
//! The mesh refers to these objects by name, while docker's documents refer to them by id.
//!
//! The mesh has a single network. Each overlay network of docker's API is another name for it, so a
//! service has the same addresses on all of them.

use super::model::time;
use container::NetworkRef;
use container::overlay::{NETWORK, PREFIX6, RANGE};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use service::{FileKind, ServiceSpec};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The label of a service that lists the names of its overlay networks, separated by commas.
/// Docker's documents do not show it. As a label, it can change without replacing any instance.
pub const NETWORKS_LABEL: &str = scheduler::discovery::names::OVERLAY_NETWORKS_LABEL;

/// The shortest prefix of an id that selects an overlay network.
const ID_PREFIX_MIN: usize = 4;

/// Maps names to ids. An object that it does not list has its name as its id.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    pub overlays: Vec<Overlay>,
    /// The ids of this host's own networks, by name.
    pub local_networks: BTreeMap<String, String>,
    /// The ids of secrets and configs, by kind and name.
    pub files: BTreeMap<(FileKind, String), String>,
}

/// A name for the mesh's network. The key-value store of the mesh holds it as JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlay {
    /// Format version, 1.
    pub v: u32,
    pub id: String,
    pub name: String,
    /// Creation time, in ms since 1970.
    pub created_ms: u64,
    pub labels: BTreeMap<String, String>,
    /// True if containers outside services may join the network under this name.
    pub attachable: bool,
    /// True if the documents of services and tasks list their IPv6 addresses on this network.
    pub ipv6: bool,
    /// The driver options, which only `inspect` uses.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}

impl Catalog {
    /// Returns the labels of a service, except for [`NETWORKS_LABEL`].
    pub fn user_labels(spec: &ServiceSpec) -> BTreeMap<String, String> {
        let mut labels = spec.labels.clone();
        labels.remove(NETWORKS_LABEL);
        labels
    }

    /// Returns the overlay networks that a service's spec names. A service that has aliases but
    /// names no such network gets `mesh`, because docker's spec has aliases only on networks.
    pub fn named_overlays(spec: &ServiceSpec) -> Vec<&str> {
        let listed = spec.labels.get(NETWORKS_LABEL).into_iter().flat_map(|list| list.split(','));
        let mut names: Vec<&str> = listed.filter(|name| !name.is_empty()).collect();
        let names_mesh = spec.template.container.networks.contains(&NETWORK.into());
        if !names.contains(&NETWORK) && (names_mesh || (names.is_empty() && !spec.aliases.is_empty())) {
            names.push(NETWORK);
        }
        names
    }

    /// Returns the overlay networks on which a service's addresses are shown: those that it names,
    /// or else `mesh`.
    pub fn overlays_of(&self, spec: &ServiceSpec) -> Vec<Overlay> {
        if spec.template.container.networks.iter().any(|network| matches!(network, NetworkRef::Host | NetworkRef::None))
        {
            return Vec::new();
        }
        let mut overlays: Vec<Overlay> =
            Self::named_overlays(spec).into_iter().filter_map(|name| self.overlay(name)).cloned().collect();
        if overlays.is_empty() {
            overlays.push(self.overlay(NETWORK).cloned().unwrap_or_else(|| Overlay::mesh(NETWORK, 0)));
        }
        overlays
    }

    /// Returns the id of the network with the given name.
    pub fn network_id<'a>(&'a self, name: &'a str) -> &'a str {
        let id = self.overlay(name).map(|overlay| &overlay.id).or_else(|| self.local_networks.get(name));
        id.map_or(name, String::as_str)
    }

    /// Returns the id of the secret or config with the given name.
    pub fn file_id<'a>(&'a self, kind: FileKind, name: &'a str) -> &'a str {
        self.files.get(&(kind, name.to_owned())).map_or(name, String::as_str)
    }

    /// Finds an overlay network by its name, its id or an unambiguous prefix of its id. The name of
    /// a local network is not taken for such a prefix.
    pub fn find_overlay(&self, wanted: &str) -> Option<&Overlay> {
        let is_prefix = wanted.len() >= ID_PREFIX_MIN && !self.local_networks.contains_key(wanted);
        let mut by_id =
            self.overlays.iter().filter(|overlay| overlay.id == wanted || is_prefix && overlay.id.starts_with(wanted));
        self.overlay(wanted).or_else(|| by_id.next().filter(|_| by_id.next().is_none()))
    }

    fn overlay(&self, name: &str) -> Option<&Overlay> {
        self.overlays.iter().find(|overlay| overlay.name == name)
    }
}

impl Overlay {
    /// Returns the network `mesh`, which always exists. Its IPv6 addresses are not listed, because
    /// clients such as Prometheus take each address for a separate target.
    pub fn mesh(id: &str, created_ms: u64) -> Self {
        let id = id.to_owned();
        let name = NETWORK.to_owned();
        Self {
            v: 1,
            id,
            name,
            created_ms,
            labels: BTreeMap::new(),
            attachable: true,
            ipv6: false,
            options: BTreeMap::new(),
        }
    }

    /// Formats those of `addresses` that this network lists as `ADDRESS/PREFIX`.
    pub fn addresses(&self, addresses: &[IpAddr]) -> Vec<String> {
        let listed = addresses.iter().filter(|address| address.is_ipv4() || self.ipv6);
        let prefix = |address: &IpAddr| if address.is_ipv4() { RANGE.prefix_len() } else { PREFIX6 };
        listed.map(|address| format!("{address}/{}", prefix(address))).collect()
    }

    /// Returns the network as `docker network inspect` shows it.
    pub fn document(&self) -> Value {
        let Self { v: _, id, name, created_ms, labels, attachable, ipv6, options } = self;
        json!({
            "Name": name,
            "Id": id,
            "Created": time(*created_ms),
            "Scope": "swarm",
            "Driver": "overlay",
            "EnableIPv4": true,
            "EnableIPv6": ipv6,
            "IPAM": {"Driver": "default", "Options": null, "Config": [{"Subnet": RANGE.to_string()}]},
            "Internal": false,
            "Attachable": attachable,
            "Ingress": false,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": false,
            "Containers": {},
            "Options": options,
            "Labels": labels,
        })
    }

    /// Returns an entry of a task's `NetworksAttachments`.
    pub(super) fn attachment(&self, addresses: &[IpAddr]) -> Value {
        let spec = json!({
            "Name": self.name,
            "Labels": self.labels,
            "DriverConfiguration": {"Name": "overlay"},
            "Attachable": self.attachable,
            "IPv6Enabled": self.ipv6,
            "Scope": "swarm",
        });
        let network = json!({
            "ID": self.id,
            "Version": {"Index": 1},
            "CreatedAt": time(self.created_ms),
            "UpdatedAt": time(self.created_ms),
            "Spec": spec,
            "DriverState": {"Name": "overlay"},
            "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": [{"Subnet": RANGE.to_string()}]},
        });
        json!({"Network": network, "Addresses": self.addresses(addresses)})
    }
}
