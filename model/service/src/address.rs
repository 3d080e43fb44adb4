//! A row of the table `address`: an address that moves between the nodes of a LAN.

use crate::spec::Constraint;
use crate::time::Ms;
use crate::{ExpressionError, Node};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A floating address. Its key is the text of `ip`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = false))]
pub struct FloatingAddress {
    /// Format version, 1.
    #[serde(default)]
    pub v: u32,
    #[schemars(extend("x-public" = true))]
    pub ip: IpAddr,
    /// A random number that marks the heartbeats for this address. The node sets it.
    #[serde(default)]
    pub token: String,
    /// The site whose nodes may hold the address. The node sets it to its own.
    #[serde(default)]
    #[schemars(extend("x-public" = true))]
    pub site: String,
    /// The address prefers the nodes that run a ready replica of this service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-public" = true))]
    pub service: Option<String>,
    /// Placement constraints that a holder must satisfy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-public" = true))]
    pub constraints: Vec<String>,
    /// The absolute path of a program that a node runs as `HOOK take IP` and `HOOK release IP`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hook: Option<String>,
    /// Creation time, in ms since 1970.
    #[serde(default)]
    pub created_ms: Ms,
}

impl FloatingAddress {
    /// Returns an address without settings.
    pub fn new(ip: IpAddr) -> Self {
        let (token, site) = Default::default();
        Self { v: 1, ip, token, site, service: None, constraints: Vec::new(), hook: None, created_ms: 0 }
    }

    /// Parses the constraints.
    pub fn parsed_constraints(&self) -> Result<Vec<Constraint>, ExpressionError> {
        self.constraints.iter().map(|text| text.parse()).collect()
    }

    /// Returns true if the node is on the address's LAN and satisfies its constraints. With a hook,
    /// every node of the site counts as on the LAN.
    pub fn allows(&self, node: &Node) -> bool {
        let is_on_lan = self.hook.is_some() || node.facts.lans.iter().any(|lan| lan.contains(&self.ip));
        let is_wanted = self.parsed_constraints().is_ok_and(|all| all.iter().all(|constraint| constraint.holds(node)));
        node.facts.tunnel.is_some() && node.facts.site == self.site && is_on_lan && is_wanted
    }
}
