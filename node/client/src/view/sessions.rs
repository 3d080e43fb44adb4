//! The sessions of the web page.

use access::{Rights, Role};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A login request.
#[derive(Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
#[expect(missing_debug_implementations, reason = "the secret must not be printed")]
pub enum Login {
    /// A one-time key from `shoal ui`.
    Key(String),
    /// A token of any kind, for a node's TLS listener.
    Token(String),
    /// A user's name and password, for a node's TLS listener.
    Password { user: String, password: String },
}

/// The process that answers the requests of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Via {
    /// The node of the host that serves the page.
    Local,
    /// `shoal ui` itself, because this host is in no mesh.
    Host,
    /// `shoal ui` itself, because this host is in a mesh but its node does not answer.
    Fallback,
}

/// The caller's permissions, and the node that answers.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-public" = true))]
pub struct SessionView {
    /// The role in the whole mesh. It is `reader` for a caller who has only roles in projects.
    pub role: Role,
    /// All rights.
    pub rights: Rights,
    /// The end of the caller's session, or else of its robot account.
    #[serde(default)]
    pub expires_ms: Option<u64>,
    /// The caller's name in the audit log.
    pub user: String,
    /// False if no node answers.
    pub mesh: bool,
    /// The name of the node that answers, or without a node the name of the host.
    pub node: String,
    pub node_id: Option<String>,
    pub via: Via,
    /// The version of shoal that answers.
    pub version: String,
    /// The value for the header `Shoal-Session`. Only the answer to a login has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
}
