//! The entries of the catalog: nodes, service instances and their checks.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The id of the check that says whether a node is alive.
pub const NODE_CHECK: &str = "serfHealth";

/// The result of a check. Worse results sort last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[schemars(rename = "CatalogStatus")]
pub enum Status {
    Passing,
    /// The instance stays in DNS, but queries for passing instances omit it.
    Warning,
    #[default]
    Critical,
}

impl Status {
    /// Returns the word that Consul uses.
    pub fn word(self) -> &'static str {
        match self {
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// Parses the result of [`Self::word`].
    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Passing, Self::Warning, Self::Critical].into_iter().find(|status| status.word() == word)
    }
}

/// A check of a node or of an instance, with its latest result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CatalogCheck")]
pub struct Check {
    /// Unique on its node.
    pub id: String,
    pub name: String,
    /// `http`, `tcp`, `ttl` and so on. Empty for the check of a node's liveness.
    pub kind: String,
    pub status: Status,
    pub notes: String,
    pub output: String,
    /// The settings with which another program runs an external node's check, by Consul's names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub definition: BTreeMap<String, serde_json::Value>,
}

impl Check {
    /// Returns the check of a node's liveness. Its texts are Consul's, because clients show them.
    pub fn liveness(is_alive: bool) -> Self {
        let (status, output) = match is_alive {
            true => (Status::Passing, "Agent alive and reachable"),
            false => (Status::Critical, "Agent not live or unreachable"),
        };
        Self {
            id: NODE_CHECK.to_owned(),
            name: "Serf Health Status".to_owned(),
            kind: String::new(),
            status,
            notes: String::new(),
            output: output.to_owned(),
            definition: BTreeMap::new(),
        }
    }
}

/// A node of the mesh.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CatalogNode")]
pub struct Node {
    /// The node's id in the mesh. An external node has a UUID, or nothing.
    pub id: String,
    pub name: String,
    /// The node's site.
    pub datacenter: String,
    /// The address at which other hosts reach the node.
    pub address: String,
    /// Further addresses of an external node, by tags such as `wan`.
    pub tagged_addresses: BTreeMap<String, String>,
    /// The node's labels.
    pub meta: BTreeMap<String, String>,
    /// The check of the node's liveness, and the registered checks that belong to no service.
    pub checks: Vec<Check>,
}

impl Node {
    /// Returns the node's id in the form of a UUID, which Consul's clients expect.
    pub fn uuid(&self) -> String {
        if self.id.is_empty() || self.id.contains('-') {
            return self.id.clone();
        }
        let hex = blake3::hash(self.id.as_bytes()).to_hex();
        [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..32]].join("-")
    }

    /// Returns true if the node has each key of `wanted` with the given value.
    pub fn has_meta(&self, wanted: &[(String, String)]) -> bool {
        wanted.iter().all(|(key, value)| self.meta.get(key) == Some(value))
    }
}

/// The weights of an instance in SRV records, by its status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CatalogWeights")]
pub struct Weights {
    pub passing: u16,
    pub warning: u16,
}

impl Default for Weights {
    fn default() -> Self {
        Self { passing: 1, warning: 1 }
    }
}

/// A further address of an instance. The fields have Consul's names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "PascalCase")]
pub struct TaggedAddress {
    pub address: String,
    pub port: u16,
}

/// One instance of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "CatalogInstance")]
pub struct Instance {
    /// The name of the instance's node.
    pub node: String,
    /// Unique on its node.
    pub id: String,
    /// The service's name.
    pub name: String,
    /// An IP address or a host name. If it is empty, the instance has the address of its node.
    pub address: String,
    /// 0 if the instance has no port.
    pub port: u16,
    /// Further addresses, by tags such as `wan`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub tags: Vec<String>,
    pub meta: BTreeMap<String, String>,
    pub weights: Weights,
    pub enable_tag_override: bool,
    pub checks: Vec<Check>,
}

impl Instance {
    /// Returns true if the instance has `tag`, in any case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}

/// An instance with its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    pub node: &'a Node,
    pub instance: &'a Instance,
}

impl<'a> Entry<'a> {
    /// Returns the checks of the node, and then those of the instance.
    pub fn checks(&self) -> impl Iterator<Item = &'a Check> + use<'a> {
        self.node.checks.iter().chain(&self.instance.checks)
    }

    /// Returns the worst result among the checks of the node and of the instance.
    pub fn status(&self) -> Status {
        self.checks().map(|check| check.status).max().unwrap_or(Status::Passing)
    }

    /// Returns the instance's address, or else its node's.
    pub fn address(&self) -> &'a str {
        if self.instance.address.is_empty() { &self.node.address } else { &self.instance.address }
    }
}
