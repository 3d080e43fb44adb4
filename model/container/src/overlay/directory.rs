//! The DNS names of the mesh. The node writes them to files, and resolvers serve them.

use crate::Protocol;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The names of some services and containers, in lower case, as one node sees them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Directory {
    /// The names on each network.
    pub zones: BTreeMap<String, Zone>,
    /// This host's containers by id, except those that are on the network `mesh` alone.
    pub clients: BTreeMap<String, Client>,
    /// The DNS domains that belong to no stack. A service `my_app` without a stack has `my.mesh`.
    pub stackless: BTreeSet<String>,
    /// The names that stacks declare, each with its stack's domain, as in `db.shop.mesh`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub declared: BTreeSet<String>,
    /// The public addresses and subnets of the hosts. No project may have a DNS server there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<IpNet>,
}

/// A container that sends queries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Client {
    pub networks: BTreeSet<String>,
    /// True if all its networks are internal, so that its queries must not leave the host.
    pub is_internal: bool,
}

/// The names on one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Zone {
    pub targets: Vec<Target>,
    pub names: BTreeMap<String, Name>,
    /// True if the names resolve to the IPv6 addresses of their targets too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_ipv6: bool,
}

/// The meaning of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name {
    /// Indexes into [`Zone::targets`].
    pub targets: Vec<usize>,
    /// If set, only the containers of the stack with this DNS domain see the name. An empty text
    /// stands for the containers outside all stacks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stack: Option<String>,
}

/// A service or a single container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Target {
    /// Its fully qualified name.
    pub name: String,
    /// The addresses that its names resolve to.
    pub addresses: Vec<IpAddr>,
    /// The running replicas of a service. A container has none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replicas: Vec<Replica>,
    /// The ports that SRV records can name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<NamedPort>,
    /// The project whose members choose its names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// A running replica of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// The first label of its name: its number, or the name of its node in a global service.
    pub label: String,
    pub addresses: Vec<IpAddr>,
    /// True if it gets traffic.
    pub is_ready: bool,
    /// True if it runs in this node's site.
    pub is_near: bool,
}

/// A port of a service's containers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedPort {
    /// The name in SRV queries, without its underscore. It is empty for a published port.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
}
