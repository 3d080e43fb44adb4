//! The rows of the table `assignment`, in which members record what each worker may claim.

use crate::instance::{InstanceRow, Slot};
use crate::node::{NodeFacts, OverlayFacts, ProxyFacts, TunnelFacts};
use crate::rebalance::Handover;
use crate::spec::{FileRef, ServiceSpec};
use crate::subnets::subnet6;
use crate::time::Ms;
use container::Amount;
use ipnet::Ipv4Net;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// A row of the table `assignment`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkerRow {
    /// Keyed by `NODE`.
    Enrolment(Enrolment),
    /// Keyed by `NODE/INSTANCE`.
    Assignment(Assignment),
}

/// The claims of a worker that the members have accepted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Enrolment {
    /// Format version, 1.
    pub v: u32,
    /// The name with which the worker joined. Constraints match it, so it never changes.
    pub name: String,
    /// True while a member or an earlier worker has that name.
    pub is_name_taken: bool,
    /// The site with which the worker joined. It never changes either.
    pub site: String,
    pub joined_ms: Ms,
    /// The subnet of its containers, and the time from which it has been its own.
    pub subnet: Option<(Ipv4Net, Ms)>,
    /// The public key of its tunnel.
    pub key: Option<String>,
}

/// An instance that a steward has given to a worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Assignment {
    /// Format version, 1.
    pub v: u32,
    pub service: String,
    pub service_id: String,
    pub slot: Slot,
    pub revision: String,
    pub generation: u64,
    pub attempt: u32,
    pub reserved: Amount,
    /// The image that the worker may fetch.
    pub image: String,
    /// The secrets and configs that the worker may read.
    pub files: Vec<FileRef>,
    /// The volumes whose home the worker may become.
    pub volumes: BTreeSet<String>,
    pub created_ms: Ms,
    /// See [`InstanceRow::rebalancing`]. A member directs the moves of a worker's instances.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rebalancing: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<Box<Handover>>,
}

impl ServiceSpec {
    /// Names an option that keeps the service off workers, because it needs the mesh's keys, its
    /// catalog or its votes.
    #[must_use]
    pub fn member_only_option(&self) -> Option<&'static str> {
        let annotations = &self.template.container.annotations;
        let options = [
            (self.template.files.iter().any(|file| file.rendering.is_some()), "rendered configs"),
            (!self.partition.is_default(), "a partition class"),
            (annotations.contains_key(container::consul::ANNOTATION), "access to Consul's API"),
            (self.standby.is_some(), "standby copies"),
            (self.backup.is_some(), "backups"),
        ];
        options.into_iter().find_map(|(is_used, name)| is_used.then_some(name))
    }
}

impl Enrolment {
    /// Returns the facts of the worker `node` with the name, the site and the labels that count.
    #[must_use]
    pub fn identify(&self, node: &str, claimed: NodeFacts) -> NodeFacts {
        let suffix = node.get(..4).filter(|_| self.is_name_taken);
        let name = suffix.map_or_else(|| self.name.clone(), |suffix| format!("{}-{suffix}", self.name));
        NodeFacts { name, site: self.site.clone(), labels: BTreeMap::new(), ..claimed }
    }

    /// Returns the part of a worker's facts that other nodes believe.
    #[must_use]
    pub fn believe(&self, node: &str, claimed: &NodeFacts) -> NodeFacts {
        let claimed = self.identify(node, claimed.clone());
        let subnet = self.subnet.filter(|_| self.key.is_some());
        let overlay = |(own, (subnet, since_ms)): (OverlayFacts, _)| OverlayFacts { subnet, since_ms, ..own };
        let indirect = claimed.tunnel.map(|tunnel| tunnel.indirect).unwrap_or_default();
        NodeFacts {
            v: 1,
            overlay: claimed.overlay.zip(subnet).map(overlay),
            tunnel: self.key.clone().map(|key| TunnelFacts { key, is_lan_trusted: false, indirect }),
            // A volume without a home would draw its replica to the node that lists it.
            volumes: Some(BTreeMap::new()),
            proxy: ProxyFacts::default(),
            api: None,
            table_repair: None,
            host_addresses: BTreeSet::new(),
            lans: BTreeSet::new(),
            floating: BTreeSet::new(),
            extra: BTreeMap::new(),
            name: claimed.name,
            site: claimed.site,
            labels: claimed.labels,
            os: claimed.os,
            arch: claimed.arch,
            capacity: claimed.capacity,
            version: claimed.version,
            addresses: claimed.addresses,
            bindable_addresses: claimed.bindable_addresses,
            images: claimed.images,
            networks: claimed.networks,
            devices: claimed.devices,
            lacks_user_namespaces: claimed.lacks_user_namespaces,
            generic_resources: claimed.generic_resources,
            missing_volumes: claimed.missing_volumes,
            absence: claimed.absence,
            disk_fault: claimed.disk_fault,
        }
    }
}

impl Assignment {
    /// Returns the part of a worker's instance row that other nodes believe. `subnet` is the
    /// worker's.
    #[must_use]
    pub fn believe(&self, claimed: &InstanceRow, subnet: Option<Ipv4Net>) -> InstanceRow {
        let is_own = |address: &IpAddr| {
            subnet.is_some_and(|subnet| match address {
                IpAddr::V4(address) => subnet.contains(address),
                // The fourth group numbers the nodes of every mesh.
                IpAddr::V6(address) => {
                    address.is_unique_local() && address.segments()[3] == subnet6("", subnet).network().segments()[3]
                }
            })
        };
        InstanceRow {
            service: self.service.clone(),
            service_id: self.service_id.clone(),
            slot: self.slot.clone(),
            revision: self.revision.clone(),
            generation: self.generation,
            attempt: self.attempt,
            reserved: self.reserved,
            image: self.image.clone(),
            created_ms: self.created_ms,
            addresses: claimed.addresses.iter().copied().filter(is_own).collect(),
            // These would let the worker direct placement, or outrank other instances.
            awaits: Vec::new(),
            rebalancing: self.rebalancing,
            handover: self.handover.clone(),
            lease: None,
            extra: BTreeMap::new(),
            ..claimed.clone()
        }
    }
}
