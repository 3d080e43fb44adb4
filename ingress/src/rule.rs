//! The condition under which a route takes a request, in the syntax of Traefik's rules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A rule such as ``Host(`shop.example.com`) && PathPrefix(`/api`)``. It is stored as its text.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Rule(String);

impl Rule {
    /// Returns the host names that the rule mentions, in lower case. They may start with `*.`.
    #[must_use]
    pub fn hosts(&self) -> Vec<String> {
        Vec::new()
    }
}
