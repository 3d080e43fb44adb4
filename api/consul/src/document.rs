//! The entries of the catalog as Consul's JSON documents.

use catalog::{Check, Entry, Instance, Node, Weights};
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::IpAddr;

type Texts = BTreeMap<String, String>;

/// Entries have no versions of their own, so all nodes send the same bytes for the same contents.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Indexes {
    create_index: u64,
    modify_index: u64,
}

const INDEXES: Indexes = Indexes { create_index: 1, modify_index: 1 };

#[derive(Debug, Serialize)]
struct Empty {}

/// The settings of a Connect proxy, which no instance is.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Proxy {
    mesh_gateway: Empty,
    expose: Empty,
}

const NO_PROXY: Proxy = Proxy { mesh_gateway: Empty {}, expose: Empty {} };

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct WeightsDocument {
    passing: u16,
    warning: u16,
}

impl From<Weights> for WeightsDocument {
    fn from(Weights { passing, warning }: Weights) -> Self {
        Self { passing, warning }
    }
}

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Socket<'a> {
    address: &'a str,
    port: u16,
}

/// Returns the keys of `TaggedAddresses` under which an address appears. A host name has none.
fn address_tags(address: &str) -> &'static [&'static str] {
    match address.parse() {
        Ok(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Err(_) => &[],
    }
}

fn tagged_sockets(instance: &Instance) -> BTreeMap<&str, Socket<'_>> {
    let socket = Socket { address: &instance.address, port: instance.port };
    let mut sockets = BTreeMap::new();
    for (tag, given) in &instance.tagged_addresses {
        sockets.insert(tag.as_str(), Socket { address: &given.address, port: given.port });
    }
    for tag in address_tags(&instance.address) {
        sockets.entry(*tag).or_insert(socket);
    }
    sockets
}

/// The fields of a node that two documents share.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Identity<'a> {
    #[serde(rename = "ID")]
    id: String,
    node: &'a str,
    address: &'a str,
    datacenter: &'a str,
    tagged_addresses: BTreeMap<&'a str, &'a str>,
}

impl<'a> From<&'a Node> for Identity<'a> {
    fn from(node: &'a Node) -> Self {
        let address = node.address.as_str();
        let tagged_addresses = if node.tagged_addresses.is_empty() {
            ["lan", "wan"].iter().chain(address_tags(address)).map(|tag| (*tag, address)).collect()
        } else {
            node.tagged_addresses.iter().map(|(tag, address)| (tag.as_str(), address.as_str())).collect()
        };
        Self { id: node.uuid(), node: &node.name, address, datacenter: &node.datacenter, tagged_addresses }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct NodeDocument<'a> {
    #[serde(flatten)]
    identity: Identity<'a>,
    meta: &'a Texts,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> From<&'a Node> for NodeDocument<'a> {
    fn from(node: &'a Node) -> Self {
        Self { identity: node.into(), meta: &node.meta, indexes: INDEXES }
    }
}

/// An instance without its node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct ServiceDocument<'a> {
    #[serde(rename = "ID")]
    pub(crate) id: &'a str,
    service: &'a str,
    tags: &'a [String],
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, Socket<'a>>,
    meta: Option<&'a Texts>,
    port: u16,
    weights: WeightsDocument,
    enable_tag_override: bool,
    proxy: Proxy,
    connect: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> From<&'a Instance> for ServiceDocument<'a> {
    fn from(instance: &'a Instance) -> Self {
        Self {
            id: &instance.id,
            service: &instance.name,
            tags: &instance.tags,
            address: &instance.address,
            tagged_addresses: tagged_sockets(instance),
            meta: Some(&instance.meta).filter(|meta| !meta.is_empty()),
            port: instance.port,
            weights: instance.weights.into(),
            enable_tag_override: instance.enable_tag_override,
            proxy: NO_PROXY,
            connect: Empty {},
            indexes: INDEXES,
        }
    }
}

/// A registered service, as the agent's endpoints show it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AgentDocument<'a> {
    #[serde(rename = "ID")]
    pub(crate) id: &'a str,
    service: &'a str,
    tags: &'a [String],
    meta: &'a Texts,
    port: u16,
    address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    tagged_addresses: BTreeMap<&'a str, Socket<'a>>,
    weights: WeightsDocument,
    enable_tag_override: bool,
}

impl<'a> From<&'a Instance> for AgentDocument<'a> {
    fn from(instance: &'a Instance) -> Self {
        let ServiceDocument {
            id, service, tags, address, tagged_addresses, port, weights, enable_tag_override, ..
        } = instance.into();
        Self { id, service, tags, meta: &instance.meta, port, address, tagged_addresses, weights, enable_tag_override }
    }
}

/// An instance and its node in one object, for `catalog/service`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CatalogDocument<'a> {
    #[serde(flatten)]
    identity: Identity<'a>,
    node_meta: &'a Texts,
    service_kind: &'static str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    service_address: &'a str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    service_tagged_addresses: BTreeMap<&'a str, Socket<'a>>,
    service_weights: WeightsDocument,
    service_meta: &'a Texts,
    service_port: u16,
    service_enable_tag_override: bool,
    service_proxy: Proxy,
    service_connect: Empty,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> From<Entry<'a>> for CatalogDocument<'a> {
    fn from(Entry { node, instance }: Entry<'a>) -> Self {
        Self {
            identity: node.into(),
            node_meta: &node.meta,
            service_kind: "",
            service_id: &instance.id,
            service_name: &instance.name,
            service_tags: &instance.tags,
            service_address: &instance.address,
            service_tagged_addresses: tagged_sockets(instance),
            service_weights: instance.weights.into(),
            service_meta: &instance.meta,
            service_port: instance.port,
            service_enable_tag_override: instance.enable_tag_override,
            service_proxy: NO_PROXY,
            service_connect: Empty {},
            indexes: INDEXES,
        }
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct CheckDocument<'a> {
    node: &'a str,
    #[serde(rename = "CheckID")]
    pub(crate) check_id: &'a str,
    name: &'a str,
    pub(crate) status: &'static str,
    notes: &'a str,
    output: &'a str,
    #[serde(rename = "ServiceID")]
    service_id: &'a str,
    service_name: &'a str,
    service_tags: &'a [String],
    r#type: &'a str,
    definition: &'a BTreeMap<String, serde_json::Value>,
    #[serde(flatten)]
    indexes: Indexes,
}

impl<'a> CheckDocument<'a> {
    /// Describes a check of `instance`, or else of the node.
    pub(crate) fn new(node: &'a str, instance: Option<&'a Instance>, check: &'a Check) -> Self {
        Self {
            node,
            check_id: &check.id,
            name: &check.name,
            status: check.status.word(),
            notes: &check.notes,
            output: &check.output,
            service_id: instance.map_or("", |instance| &instance.id),
            service_name: instance.map_or("", |instance| &instance.name),
            service_tags: instance.map_or(&[], |instance| &instance.tags),
            r#type: &check.kind,
            definition: &check.definition,
            indexes: INDEXES,
        }
    }

    pub(crate) fn of_node(node: &'a Node) -> impl Iterator<Item = Self> {
        by_id(&node.checks).map(|check| Self::new(&node.name, None, check))
    }

    pub(crate) fn of_instance(instance: &'a Instance) -> impl Iterator<Item = Self> {
        by_id(&instance.checks).map(move |check| Self::new(&instance.node, Some(instance), check))
    }
}

fn by_id(checks: &[Check]) -> impl Iterator<Item = &Check> {
    let mut sorted = Vec::from_iter(checks);
    sorted.sort_by_key(|check| &check.id);
    sorted.into_iter()
}

/// An instance with its node and the checks of both, for `health/service`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct HealthDocument<'a> {
    node: NodeDocument<'a>,
    service: ServiceDocument<'a>,
    checks: Vec<CheckDocument<'a>>,
}

impl<'a> From<Entry<'a>> for HealthDocument<'a> {
    fn from(Entry { node, instance }: Entry<'a>) -> Self {
        let checks = CheckDocument::of_node(node).chain(CheckDocument::of_instance(instance)).collect();
        Self { node: node.into(), service: instance.into(), checks }
    }
}
