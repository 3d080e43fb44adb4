//! Users, projects, OIDC, and the repositories of the registry.

pub mod operations;
