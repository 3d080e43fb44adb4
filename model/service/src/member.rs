//! A row of the table `network-member`: a container on the mesh's networks.

use crate::time::Ms;
use container::overlay::Memberships;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// The facts about a container that no instance row holds. The key is `NODE/CONTAINER_ID`.
///
/// A replica has such a row only if it has an address in a network's own subnet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberRow {
    /// Format version, 1.
    pub v: u32,
    pub name: String,
    pub hostname: String,
    /// Its addresses in its node's subnets.
    pub addresses: Vec<IpAddr>,
    pub networks: Memberships,
    /// The id of the instance, if the container is a replica.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub instance: Option<String>,
    /// The time at which it joined, in ms since 1970. If two claim an address, the older keeps it.
    pub since_ms: Ms,
}
