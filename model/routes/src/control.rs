//! The messages on the proxy's control socket. A client sends one [`Message`] as a line of JSON.
//! The proxy answers with one line, a `Result<T, String>`, and closes the connection.

use serde::{Deserialize, Serialize};

/// The user and group id of the proxy. Distributions do not assign it.
pub const USER: u32 = 65_530;
/// The socket's name in the proxy's directory.
pub const SOCKET: &str = "control.sock";
/// The access log's name in the proxy's directory.
pub const ACCESS_LOG: &str = "access.log";
/// The name that a full access log gets. It holds the lines before those of [`ACCESS_LOG`].
pub const OLD_ACCESS_LOG: &str = "access.log.1";
/// The version of the messages. The proxy outlives upgrades of the node, so both check it.
pub const VERSION: u32 = 1;

/// A request with the version of its sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub version: u32,
    pub request: Request,
}

/// A question or command for the proxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Reads the snapshot again if it has changed, and answers with [`Status`].
    Status,
    /// Answers with [`Status`] and keeps the connection open until the process exits or another
    /// one takes over.
    Watch,
    /// Closes the listeners and answers with [`Status`]. The process exits once its open requests
    /// have ended.
    Stop,
    /// Sent by a new proxy process. The answer carries the listening sockets.
    TakeOver,
    /// Answers with [`crate::stats::Stats`].
    Stats,
    /// Answers with [`crate::stats::Stats`] that have only these routes.
    StatsOf(std::collections::BTreeSet<String>),
    /// Answers with a list of [`Answers`], which omits the routes that have given no answer.
    Answers,
    /// Answers with the [`crate::demand::Demand`] for these services.
    Demand(std::collections::BTreeSet<String>),
    /// Answers with the statistics as a text in Prometheus's format.
    Metrics,
    /// Answers with [`crate::explain::Explanation`].
    Explain(crate::explain::Question),
}

/// The state of the proxy process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    pub pid: u32,
    /// The generation of the snapshot in use.
    pub generation: u64,
    /// The reason why the snapshot on disk is not in use.
    pub error: Option<String>,
    pub listeners: Vec<Listener>,
}

/// The number of a route's answers in each class of statuses, from 1xx to 5xx.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answers {
    pub route: String,
    pub statuses: [u64; 5],
}

/// The state of one entry point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listener {
    pub port: u16,
    /// The reason why the port is not open. The proxy tries again every second.
    pub error: Option<String>,
}
