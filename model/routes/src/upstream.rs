//! The services behind a route, and the settings for choosing and reaching their instances.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The target that means the API and the web page of the node whose proxy gets a request. No
/// service or container can have this name, and no project owns it.
pub const API: &str = "api@shoal";

/// A port of a service or container.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Endpoint {
    pub service: String,
    pub port: u16,
}

impl std::fmt::Display for Endpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}:{}", self.service, self.port)
    }
}

/// An endpoint and its share of a route's requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Target {
    pub endpoint: Endpoint,
    /// Relative to the other targets of the route. A target with weight 0 gets no new clients.
    pub weight: u32,
}

/// The settings for choosing a backend and talking to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Upstream {
    pub protocol: Protocol,
    /// Accept any certificate from a backend. Anyone on the path can then read the traffic.
    pub insecure: bool,
    /// Send the backend's address as `Host`, in place of the client's header.
    pub rewrite_host: bool,
    /// Pass on repeated slashes inside a path, which are otherwise merged.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub keep_slashes: bool,
    /// Keep NTLM and Negotiate logins for a client's connection. The users of a proxy in front
    /// that pools connections would share a login.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ntlm: bool,
    /// Start each backend connection with a PROXY protocol header.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// The number of times that a request which reached a backend may be sent again.
    pub retries: u8,
    pub balancing: Balancing,
    /// An active check, run by the node of each instance.
    pub check: Option<Check>,
}

/// The protocol between the proxy and a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Protocol {
    /// HTTP/1.1.
    #[default]
    Http,
    /// HTTP/2 without TLS, as gRPC servers speak it.
    H2c,
    /// TLS, with HTTP/2 or HTTP/1.1 as the backend chooses.
    Https,
}

/// A version of HAProxy's PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProxyProtocol {
    V1,
    V2,
}

/// The way in which a route spreads requests over the backends of a target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct Balancing {
    pub algorithm: Algorithm,
    pub sticky: Option<Sticky>,
    /// Prefer backends on the node that received the request.
    pub local_first: bool,
    /// A new backend's share grows to its full size during this time.
    pub slow_start_ms: u64,
    /// The most requests that one proxy has open at one backend. Further requests wait in a queue.
    pub max_requests: Option<u32>,
    /// The most requests that wait. Further requests get 503.
    pub queue_length: Option<u32>,
    /// The longest wait in the queue. Then the request gets 503.
    pub queue_ms: Option<u64>,
    pub circuit_breaker: Option<CircuitBreaker>,
}

/// A method of choosing a backend. All methods respect weights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Algorithm {
    #[default]
    RoundRobin,
    LeastConn,
    /// The faster of two random backends.
    Latency,
    /// Consistent hashing with bounded load.
    Hash(HashKey),
}

/// The part of a request that selects its backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[schemars(extend("x-public" = true))]
pub enum HashKey {
    Address,
    Path,
    Header(String),
    Cookie(String),
}

/// A cookie that keeps a client on one backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub struct Sticky {
    /// The default is derived from the route's name.
    pub name: Option<String>,
    pub secure: bool,
    pub http_only: bool,
    /// `none`, `lax` or `strict`.
    pub same_site: Option<String>,
    pub max_age_s: Option<i64>,
    pub path: Option<String>,
    pub domain: Option<String>,
}

/// Answers 503 for a while after too many requests of a route failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CircuitBreaker {
    /// The share of failed requests that opens the circuit.
    pub failure_percent: u8,
    /// The time until a trial request may pass.
    pub open_ms: u64,
}

/// A check that decides whether an instance gets traffic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Check {
    pub probe: Probe,
    /// The default is the port of the route's target.
    pub port: Option<u16>,
    pub interval_ms: u64,
    pub timeout_ms: u64,
    /// The number of passes in a row after which the instance gets traffic.
    pub success: u32,
    /// The number of failures in a row after which the instance gets no traffic.
    pub failure: u32,
}

/// One attempt of a [`Check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
#[schemars(extend("x-public" = true))]
pub enum Probe {
    /// Passes if a connection opens.
    Tcp,
    /// Passes if the status is in the inclusive range.
    Http {
        method: String,
        path: String,
        #[schemars(extend("x-public" = "names"))]
        headers: Vec<(String, String)>,
        status: (u16, u16),
    },
    /// Passes if `grpc.health.v1.Health/Check` answers `SERVING`.
    Grpc { service: String },
}
