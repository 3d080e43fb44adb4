//! The data of templates.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use templates::{Read, Snapshot};

/// The queries of one or more templates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TemplateQuery {
    pub reads: BTreeSet<Read>,
    /// The `digest` of an earlier response, from any node.
    #[serde(default)]
    pub known: Option<u64>,
    /// Wait this long for answers whose digest is not `known`, at most 30,000.
    #[serde(default)]
    pub wait_ms: u64,
}

/// The answers to a [`TemplateQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct TemplateAnswers {
    pub digest: u64,
    /// Each query with its answer. Null if the digest is the known one.
    #[schemars(extend("x-public" = "all"))]
    pub snapshot: Option<Snapshot>,
}
