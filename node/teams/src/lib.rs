//! Users, projects, OIDC, and the repositories of the registry.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod operations;

pub use operations::Context;
