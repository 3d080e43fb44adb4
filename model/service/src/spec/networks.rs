//! The overlay networks of a service.

use super::{LIST_MAX, ServiceSpec, check_alias, check_name};
use container::NetworkRef;
use container::overlay::{Membership, Memberships, NETWORK};
use std::net::IpAddr;

/// The most networks of one service. Each gets a copy of its names and a firewall rule.
const NETWORKS_MAX: usize = 256;

impl ServiceSpec {
    /// Returns the overlay networks of the service's replicas. There are none in the network modes
    /// `host` and `none`. A service that names no network is on `mesh`.
    pub fn memberships(&self) -> Memberships {
        if self.template.container.networks.iter().any(NetworkRef::is_exclusive) {
            return Memberships::new();
        }
        if !self.template.overlays.is_empty() {
            return self.template.overlays.clone();
        }
        Memberships::from([(NETWORK.to_owned(), Membership::default())])
    }

    /// Returns the addresses that the user has chosen for the service's only replica.
    pub fn fixed_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.template.overlays.values().flat_map(Membership::addresses)
    }

    /// Adds aliases on a network of single hosts. A mode such as `host` has no names of its own, so
    /// its aliases become those of the service.
    pub fn add_local_aliases(&mut self, network: &NetworkRef, aliases: Vec<String>) {
        if aliases.is_empty() {
            return;
        }
        let own = match network.name() {
            Some(name) => &mut self.template.container.endpoints.entry(name.to_owned()).or_default().aliases,
            None => &mut self.aliases,
        };
        own.extend(aliases);
        own.sort();
        own.dedup();
    }

    pub(super) fn check_networks(&self) -> Result<(), String> {
        let overlays = &self.template.overlays;
        let local = || self.template.container.endpoints.values().flat_map(|own| &own.aliases);
        let aliases = || overlays.values().flat_map(|own| &own.aliases).chain(local());
        if overlays.len() > NETWORKS_MAX || aliases().count().max(self.virtual_addresses.len()) > LIST_MAX {
            return Err(format!("a service can have {NETWORKS_MAX} networks and {LIST_MAX} aliases"));
        }
        let names = overlays.keys().try_for_each(|name| check_name(name));
        names.and_then(|()| aliases().try_for_each(|alias| check_alias(alias))).map_err(|error| error.to_string())?;
        let exclusive = self.template.container.networks.iter().find(|network| network.is_exclusive());
        if let Some((mode, name)) = exclusive.zip(overlays.keys().next()) {
            return Err(format!("the network {mode} excludes the network {name}"));
        }
        match self.fixed_addresses().next() {
            Some(address) if self.replicas().is_none_or(|replicas| replicas > 1) => {
                Err(format!("only one replica can have the fixed address {address}; remove it, or run one replica"))
            }
            _ => Ok(()),
        }
    }
}
