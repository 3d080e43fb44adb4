//! This host's copy of the mesh's overlay networks.

use crate::record::VERSION;
use crate::{Attachment, Driver, Network, Subnet};
use container::overlay::{DEFAULT_RANGE, NETWORK, Overlay};
use ipnet::{IpNet, Ipv4Net};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The contents of `overlays.json`, which the node keeps up to date.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlays {
    /// Format version, 1.
    pub version: u32,
    /// The mesh's IPv4 range.
    pub range: Ipv4Net,
    /// All overlay networks, including `mesh`.
    pub networks: Vec<Overlay>,
}

impl Default for Overlays {
    fn default() -> Self {
        Self { version: VERSION, range: DEFAULT_RANGE, networks: Vec::new() }
    }
}

impl Overlays {
    /// Returns the network with this name.
    pub fn get(&self, name: &str) -> Option<&Overlay> {
        self.networks.iter().find(|overlay| overlay.name == name)
    }

    /// Returns the subnets in which the containers of a network have their addresses.
    pub fn subnets(&self, overlay: &Overlay) -> Vec<Subnet> {
        if overlay.subnets.is_empty() { vec![Subnet::new(self.range.into())] } else { overlay.subnets.clone() }
    }

    /// Returns the networks in the form of this host's own.
    pub fn records(&self) -> impl Iterator<Item = Network> {
        self.networks.iter().map(|overlay| Network {
            version: VERSION,
            id: overlay.id.clone(),
            name: overlay.name.clone(),
            driver: Driver::Overlay,
            created: overlay.created_ms.saturating_mul(1_000_000),
            subnets: self.subnets(overlay),
            internal: overlay.internal,
            attachable: overlay.attachable,
            ipv6: overlay.ipv6,
            mtu: None,
            parent: None,
            bridge: String::new(),
            labels: overlay.labels.clone(),
            options: overlay.options.clone(),
            unknown: BTreeMap::new(),
        })
    }

    /// Returns the addresses of an attachment in the networks' own subnets, with prefix lengths.
    pub(crate) fn own_addresses(&self, attachment: &Attachment, network: &str) -> Vec<IpNet> {
        let addresses = attachment.overlays.get(network).into_iter().flat_map(|own| own.addresses());
        let prefix = |address| Some(self.get(network)?.subnet_of(address)?.subnet.prefix_len());
        addresses.filter_map(|address| IpNet::new(address, prefix(address)?).ok()).collect()
    }

    /// Splits an attachment into one for each of its overlay networks, as users know them. The
    /// first has the published ports.
    pub fn split(&self, mut attachment: Attachment) -> Vec<Attachment> {
        if attachment.overlays.is_empty() {
            return vec![attachment];
        }
        let mut ports = std::mem::take(&mut attachment.ports);
        let each = attachment.overlays.iter().map(|(name, membership)| {
            let own = self.own_addresses(&attachment, name);
            Attachment {
                network: name.clone(),
                network_id: self.get(name).map(|overlay| overlay.id.clone()).unwrap_or_default(),
                driver: if name == NETWORK { attachment.driver } else { Driver::Overlay },
                addresses: if own.is_empty() { attachment.addresses.clone() } else { own },
                aliases: membership.aliases.clone(),
                ports: std::mem::take(&mut ports),
                ..attachment.clone()
            }
        });
        each.collect()
    }
}
