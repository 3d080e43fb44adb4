//! The responses of the endpoints for HTTP routes.

use routes::Route;
use routes::snapshot::Pool;
use routes::stats::Stats;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The routes of one node. Routes of standalone containers exist only on their own node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct RouteList {
    /// Sorted by name.
    pub routes: Vec<RouteDetails>,
    pub proxy: ProxyState,
    /// The running Traefik because of which no routes from labels are served.
    pub traefik: Option<String>,
    /// Sentences for the user about everything that keeps routes from being served.
    pub warnings: Vec<String>,
}

/// A route with its backends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true, "x-owner" = "/route/name"))]
pub struct RouteDetails {
    pub route: Route,
    /// The ready backends of the route's targets and middlewares.
    pub pools: Vec<Pool>,
    /// Sentences for the user about targets and entry points that do not exist.
    pub warnings: Vec<String>,
}

/// The state of a node's proxy process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ProxyState {
    /// Absent if the proxy does not run.
    pub pid: Option<u32>,
    /// The ports that routes need.
    pub ports: Vec<PortState>,
}

/// The state of one port of the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ProxyPort")]
#[schemars(extend("x-public" = true))]
pub struct PortState {
    pub port: u16,
    /// The reason why the port is not open, such as `port 80 is held by nginx (812)`.
    pub error: Option<String>,
}

/// The result of storing a route.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct RouteChange {
    pub route: Route,
    /// False if the route replaced another one with its name.
    pub created: bool,
    /// `replicated` or `local`. Absent after a dry run.
    pub durability: Option<String>,
    /// Sentences for the user about everything that keeps the route from being served.
    pub warnings: Vec<String>,
}

/// The statistics of one node's proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeStats {
    /// The node's name.
    pub node: String,
    /// Absent if the node has no routes, or after an error.
    pub stats: Option<Stats>,
    pub error: Option<String>,
}

/// A part of one node's access log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct NodeLog {
    /// The node's id.
    pub id: String,
    /// The node's name.
    pub node: String,
    pub lines: Vec<String>,
    /// The position after these lines. `after=ID=POSITION` continues there.
    pub next: Option<String>,
    pub error: Option<String>,
}
