//! The files in which a node tells its proxy everything that the proxy needs.

use crate::route::Route;
use crate::upstream::Endpoint;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The snapshot's name in the proxy's directory. The node replaces the file atomically.
pub const FILE: &str = "snapshot.json";
/// The name of the file with the [`Patch`]. The node replaces it atomically too.
pub const PATCH_FILE: &str = "patch.json";
/// The version of both formats. The proxy keeps its previous routes if it meets another version.
pub const VERSION: u32 = 1;

/// The complete configuration of one proxy. It contains private keys.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Snapshot {
    pub version: u32,
    /// Changes with each snapshot. The proxy reports the generation that it serves.
    pub generation: u64,
    /// The name of the node.
    pub node: String,
    pub entry_points: Vec<EntryPoint>,
    pub routes: Vec<Route>,
    /// The projects that have services. The routes of each have one share of the password checks.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub projects: BTreeSet<String>,
    /// The networks in which containers of projects can have addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub container_ranges: Vec<IpNet>,
    /// The project of each known container, or `None` if it has none. In a crowded proxy, each
    /// project has one share, and all unknown addresses of `container_ranges` have another.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub owners: BTreeMap<IpAddr, Option<String>>,
    /// One pool for each endpoint that a route mentions. A missing pool has no backends.
    pub pools: Vec<Pool>,
    pub certificates: Vec<Certificate>,
    pub challenges: Challenges,
    pub settings: Settings,
}

impl Snapshot {
    /// Returns the backends of `endpoint`.
    #[must_use]
    pub fn backends(&self, endpoint: &Endpoint) -> &[Backend] {
        self.pools.iter().find(|pool| pool.endpoint == *endpoint).map_or(&[], |pool| &pool.backends)
    }

    /// Returns [`Pool::wakes`] of `endpoint`.
    #[must_use]
    pub fn wakes(&self, endpoint: &Endpoint) -> bool {
        self.pools.iter().any(|pool| pool.wakes && pool.endpoint == *endpoint)
    }
}

/// All pools that have changed since a snapshot. They replace the snapshot's pools of their
/// endpoints, so that a new instance does not make the proxy read and compile every route.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Patch {
    pub version: u32,
    /// The generation of the snapshot. The patch does not apply to any other.
    pub generation: u64,
    pub pools: Vec<Pool>,
}

/// A port on which the proxy accepts connections, with and without TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EntryPoint {
    /// The names by which routes refer to it, such as `web` and `http`.
    pub names: Vec<String>,
    /// The default is every IPv4 and IPv6 address.
    pub address: Option<IpAddr>,
    pub port: u16,
    /// Also serve HTTP/3 on this UDP port.
    pub http3: bool,
    /// Connections from these networks must start with a PROXY protocol header.
    pub proxy_protocol: Vec<IpNet>,
}

impl Route {
    /// Returns the ports of those `entry_points` that the route listens on.
    #[must_use]
    pub fn ports(&self, entry_points: &[EntryPoint]) -> Vec<u16> {
        let listens = |entry: &&EntryPoint| match self.entry_points.as_slice() {
            [] => is_named(entry, "web") || is_named(entry, "websecure"),
            names => names.iter().any(|name| is_named(entry, name)),
        };
        entry_points.iter().filter(listens).map(|entry| entry.port).collect()
    }
}

/// Returns true if `name` refers to `entry`. The names `web` and `http` also mean port 80 and each
/// other, and so do `websecure` and `https` for port 443.
pub(crate) fn is_named(entry: &EntryPoint, name: &str) -> bool {
    let has = |name: &str| entry.names.iter().any(|own| own.eq_ignore_ascii_case(name));
    match name.to_ascii_lowercase().as_str() {
        "web" | "http" => entry.port == 80 || has("web") || has("http"),
        "websecure" | "https" => entry.port == 443 || has("websecure") || has("https"),
        _ => has(name),
    }
}

/// The instances behind an endpoint that may receive new requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ProxyPool")]
pub struct Pool {
    pub endpoint: Endpoint,
    pub backends: Vec<Backend>,
    /// True if the service may sleep. Without a backend, a request then waits and wakes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub wakes: bool,
}

/// One instance of a service, or one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "ProxyBackend")]
#[schemars(extend("x-public" = true))]
pub struct Backend {
    /// A name such as `shop_api.2`, equal on all nodes. Hashing and sticky cookies use it.
    pub name: String,
    pub address: SocketAddr,
    /// The name of the node that runs it.
    #[serde(default)]
    pub node: String,
    /// Relative to the other backends of the pool.
    #[serde(default = "one")]
    pub weight: u32,
}

const fn one() -> u32 {
    1
}

/// A certificate with its private key.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Certificate {
    /// DNS names in lower case. They may start with `*.`. If several certificates have a name, the
    /// proxy uses the first.
    pub names: Vec<String>,
    /// In PEM, the server's certificate first.
    pub chain: String,
    /// In PEM.
    pub key: String,
}

impl std::fmt::Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Certificate").field("names", &self.names).finish_non_exhaustive()
    }
}

/// The answers to open ACME challenges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Challenges {
    /// The key authorization for each token (RFC 8555, section 8.3).
    pub http: BTreeMap<String, String>,
    /// Validation certificates for the ALPN protocol `acme-tls/1` (RFC 8737).
    pub tls_alpn: Vec<Certificate>,
}

/// The settings that apply to all routes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// The networks whose `Forwarded` and `X-Forwarded-*` headers are believed.
    pub trusted_proxies: Vec<IpNet>,
    pub access_log: AccessLog,
    /// The time for a TLS handshake or a request's header. A slower header gets 408.
    pub header_timeout_ms: u64,
    /// The time after which a client connection without a request is closed.
    pub keep_alive_ms: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            trusted_proxies: Vec::new(),
            access_log: AccessLog::Json,
            header_timeout_ms: 10_000,
            keep_alive_ms: 180_000,
        }
    }
}

/// The format of the access log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AccessLog {
    Off,
    Json,
    /// The combined log format of Apache and nginx.
    Combined,
}
