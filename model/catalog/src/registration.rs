//! The rows that list services which shoal does not schedule, with the state of their checks.
//!
//! A row holds no URL and no header of a check that a node runs, because those may contain
//! credentials. They stay on the disk of that node; see [`crate::definition`].

use crate::{Check, Instance, TaggedAddress, Weights};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The format version of [`Registration`] and [`ExternalNode`].
pub const VERSION: u32 = 1;
/// The id of the check that puts a node into maintenance.
pub const NODE_MAINTENANCE: &str = "_node_maintenance";
/// The id of the check that puts a service into maintenance is this text and the service's id.
pub const SERVICE_MAINTENANCE: &str = "_service_maintenance:";

/// The keys of metadata that begin with this text tie an entry to a replica. Only nodes set them.
pub const RESERVED_META: &str = "shoal-";

/// The most bytes in a definition. With the outputs of its checks, its row may be twice as large.
pub const REGISTRATION_BYTES_MAX: usize = 32 << 10;
/// The most bytes in a row of the table `external-node`. It is half of the limit for any row.
pub const EXTERNAL_BYTES_MAX: usize = 128 << 10;

/// One instance of a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    /// Unique on its node. It may contain slashes.
    pub id: String,
    pub name: String,
    pub tags: Vec<String>,
    /// An IP address or a host name. If it is empty, the address of the node applies.
    pub address: String,
    pub port: u16,
    /// Further addresses, by tags such as `wan`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tagged_addresses: BTreeMap<String, TaggedAddress>,
    pub meta: BTreeMap<String, String>,
    pub weights: Weights,
    pub enable_tag_override: bool,
}

impl Service {
    /// Returns the catalog's entry for this service on the node `node`.
    pub fn instance(&self, node: &str, checks: Vec<Check>) -> Instance {
        let Self { id, name, tags, address, port, tagged_addresses, meta, weights, enable_tag_override } = self.clone();
        Instance {
            node: node.to_owned(),
            id,
            name,
            address,
            port,
            tagged_addresses,
            tags,
            meta,
            weights,
            enable_tag_override,
            checks,
        }
    }
}

/// A row of the table `registration`: a service with its checks, or one check of the whole node.
///
/// The key is `NODE/service/ID` or `NODE/check/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Registration {
    /// Format version, 1.
    pub v: u32,
    /// Without a service, the checks apply to the node and so to every instance on it.
    pub service: Option<Service>,
    /// In a row, each output is from the time when the status last changed.
    pub checks: Vec<Check>,
    /// True if Registrator has made the row, and not a client.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_derived: bool,
}

/// A row of the table `external-node`: a host that runs no shoal. The key is its name in lower
/// case. Nobody runs its checks, so they keep the status with which they were registered.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalNode {
    /// Format version, 1.
    pub v: u32,
    pub name: String,
    /// The UUID that the client gave, or nothing.
    pub id: String,
    /// The site in whose data centre the node is listed.
    pub site: String,
    /// An IP address or a host name.
    pub address: String,
    pub tagged_addresses: BTreeMap<String, String>,
    pub meta: BTreeMap<String, String>,
    /// Its services, and its own checks in an entry without a service.
    pub registrations: Vec<Registration>,
}
