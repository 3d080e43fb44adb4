//! The request and response types for forwarding. No response contains a credential.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The protocol of a target, which also decides whether it gets metrics or logs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum ForwardProtocol {
    /// Metrics, by Prometheus's remote write 1.0.
    RemoteWrite,
    /// Logs, by Loki's push API.
    Loki,
}

/// A request to forward the metrics or logs of all nodes.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[expect(missing_debug_implementations, reason = "the URL and the password must not be printed")]
pub struct ForwardAsk {
    pub name: String,
    /// An `http://` or `https://` URL. It may name the user for basic authentication.
    pub url: String,
    /// By default `loki` if the URL's path ends with `/loki/api/v1/push`, and else `remote-write`.
    #[serde(default)]
    pub protocol: Option<ForwardProtocol>,
    /// A selector for the series, or a search for the log lines. By default, everything is sent.
    #[serde(default)]
    pub filter: Option<String>,
    /// The password for the user in the URL. Without a user, it is sent as a bearer token.
    #[serde(default)]
    pub password: Option<String>,
    /// The value of the header `X-Scope-OrgID`.
    #[serde(default)]
    pub tenant: Option<String>,
    /// Certificates in PEM, which replace the roots of the system.
    #[serde(default)]
    pub ca: Option<String>,
    /// Accept a password for a URL without TLS.
    #[serde(default)]
    pub allow_plaintext: bool,
    /// Replace the target with this name. The nodes continue where they were.
    #[serde(default)]
    pub replace: bool,
}

/// The targets, and the nodes that did not report their progress.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Forwards {
    pub targets: Vec<ForwardView>,
    pub warnings: Vec<String>,
}

/// A target of forwarding.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct ForwardView {
    pub name: String,
    pub protocol: ForwardProtocol,
    /// The scheme, host and port of the URL.
    pub origin: String,
    pub filter: Option<String>,
    pub nodes: Vec<ForwardProgress>,
}

/// The progress of one node with one target.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ForwardProgress {
    pub node: String,
    /// The age of the oldest data that the node has yet to send.
    pub lag_ms: u64,
    /// True once the target has accepted a request since the node's start.
    pub has_delivered: bool,
    /// The reason why the last attempt failed. The node tries again.
    pub error: Option<String>,
    /// The number of batches that were lost since the node's start.
    pub dropped: u64,
    /// The reason for the last loss.
    pub last_drop: Option<String>,
}
