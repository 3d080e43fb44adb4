//! The question and the answer of `shoal route test`: what would the proxy do with a request?

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::net::IpAddr;

/// A request that the proxy only examines. No backend receives it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "RouteQuestion")]
pub struct Question {
    /// An `http` or `https` URL. Its port selects the entry point.
    pub url: String,
    pub method: String,
    #[serde(default)]
    pub headers: Vec<(String, String)>,
    /// The client's address.
    pub client: IpAddr,
}

/// The proxy's decision about a [`Question`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RouteExplanation")]
#[schemars(extend("x-public" = true))]
pub struct Explanation {
    /// The route that takes the request.
    pub route: Option<Match>,
    /// Routes that do not take the request although they match it or name its host.
    pub others: Vec<Match>,
    /// The route's middlewares, in order.
    pub middlewares: Vec<String>,
    /// The path and query that the backend would see.
    pub path: Option<String>,
    /// The backends that the route chooses from.
    pub backends: Vec<String>,
    /// The backend that the request would go to now.
    pub backend: Option<String>,
    /// The status with which the proxy itself would answer.
    pub status: Option<u16>,
    /// The reason for `backend` or `status`.
    pub reason: String,
}

/// A route that was compared with a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "RouteMatch")]
#[schemars(extend("x-public" = true))]
pub struct Match {
    pub name: String,
    pub rule: String,
    pub priority: i64,
    /// The reason why the route takes the request, or why it does not.
    pub reason: String,
}
