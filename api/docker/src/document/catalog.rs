//! The networks, secrets and configs that services refer to, with their ids.
//!
//! The mesh refers to these objects by name, while docker's documents refer to them by id.

use super::model::time;
use container::NetworkRef;
use container::overlay::{Membership, Memberships, NETWORK, Overlay, range_of};
use network::Overlays;
use serde_json::{Value, json};
use service::{FileKind, ServiceSpec};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The shortest prefix of an id that selects an overlay network.
const ID_PREFIX_MIN: usize = 4;

/// Maps names to ids. An object that it does not list has its name as its id.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    pub overlays: Overlays,
    /// The ids of this host's own networks, by name.
    pub local_networks: BTreeMap<String, String>,
    /// The ids of secrets and configs, by kind and name.
    pub files: BTreeMap<(FileKind, String), String>,
    /// The addresses that instances have in the networks' own subnets, by instance id.
    pub own_addresses: BTreeMap<String, Vec<IpAddr>>,
}

impl Catalog {
    /// Returns the overlay networks that a service's spec names, which leaves out an implied
    /// `mesh`. A service that has aliases but names no such network gets `mesh`, because docker's
    /// spec has aliases only on networks.
    pub(super) fn named_overlays(spec: &ServiceSpec) -> Memberships {
        let mut named = spec.template.overlays.clone();
        let is_exclusive = spec.template.container.networks.iter().any(NetworkRef::is_exclusive);
        if named.is_empty() && !spec.aliases.is_empty() && !is_exclusive {
            named.insert(NETWORK.to_owned(), Membership::default());
        }
        named
    }

    /// Returns the overlay networks on which a service's addresses are shown: those that it names,
    /// or else `mesh`.
    pub(super) fn overlays_of(&self, spec: &ServiceSpec) -> Vec<Overlay> {
        if spec.template.container.networks.iter().any(NetworkRef::is_exclusive) {
            return Vec::new();
        }
        let mut names: Vec<String> = Self::named_overlays(spec).into_keys().collect();
        if names.is_empty() {
            names.push(NETWORK.to_owned());
        }
        let unlisted = |name: String| Overlay { id: name.clone(), name, ..Overlay::default() };
        names.into_iter().map(|name| self.overlays.get(&name).cloned().unwrap_or_else(|| unlisted(name))).collect()
    }

    /// Returns the id of the network with the given name.
    pub fn network_id<'a>(&'a self, name: &'a str) -> &'a str {
        let id = self.overlays.get(name).map(|overlay| &overlay.id).or_else(|| self.local_networks.get(name));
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
        let is_meant = |overlay: &&Overlay| overlay.id == wanted || is_prefix && overlay.id.starts_with(wanted);
        let mut by_id = self.overlays.networks.iter().filter(is_meant);
        self.overlays.get(wanted).or_else(|| by_id.next().filter(|_| by_id.next().is_none()))
    }

    /// Selects from all addresses of a service or task those on `network`, as `ADDRESS/PREFIX`. An
    /// address in the network's own subnet replaces the one in the mesh's range.
    pub(super) fn addresses(&self, network: &Overlay, all: &[IpAddr]) -> Vec<String> {
        let is_of_range = |address: &IpAddr| self.overlays.networks.iter().all(|any| any.subnet_of(*address).is_none());
        let of_family = |is_ipv4: bool| {
            let family = || all.iter().copied().filter(move |address| address.is_ipv4() == is_ipv4);
            let own = family().find_map(|address| Some((address, network.subnet_of(address)?.subnet)));
            let in_range = family().find(is_of_range).filter(|_| is_ipv4 || network.ipv6);
            let (address, subnet) = own.or_else(|| in_range.map(|address| (address, range_of(address))))?;
            Some(format!("{address}/{}", subnet.prefix_len()))
        };
        [true, false].into_iter().filter_map(of_family).collect()
    }

    /// Returns an entry of a task's `NetworksAttachments`.
    pub(super) fn attachment(&self, network: &Overlay, addresses: &[IpAddr]) -> Value {
        let Overlay { id, name, created_ms, labels, attachable, internal, ipv6, v: _, subnets: _, options: _ } =
            network;
        let spec = json!({
            "Name": name,
            "Labels": labels,
            "DriverConfiguration": {"Name": "overlay"},
            "Attachable": attachable,
            "Internal": internal,
            "IPv6Enabled": ipv6,
            "Scope": "swarm",
        });
        let pools: Value = self.overlays.subnets(network).iter().map(|own| json!({"Subnet": own.subnet})).collect();
        let document = json!({
            "ID": id,
            "Version": {"Index": 1},
            "CreatedAt": time(*created_ms),
            "UpdatedAt": time(*created_ms),
            "Spec": spec,
            "DriverState": {"Name": "overlay"},
            "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": pools},
        });
        json!({"Network": document, "Addresses": self.addresses(network, addresses)})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use container::overlay::Subnet;

    #[test]
    fn an_address_in_a_subnet_shows_only_on_its_network() {
        let subnets = vec![Subnet::new("10.60.0.0/24".parse().unwrap())];
        let own = Overlay { subnets, ipv6: true, ..Overlay::default() };
        let plain = Overlay::default();
        let mut catalog = Catalog::default();
        catalog.overlays.networks = vec![own.clone(), plain.clone()];
        let all = ["10.60.0.2", "10.208.1.2", "fd00::2"].map(|text| text.parse().unwrap());
        assert_eq!(catalog.addresses(&own, &all), ["10.60.0.2/24", "fd00::2/48"]);
        assert_eq!(catalog.addresses(&plain, &all), ["10.208.1.2/12"]);
    }
}
