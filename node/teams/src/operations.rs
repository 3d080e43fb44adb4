//! The operations of this crate.

mod oidc;
mod projects;
pub mod registry;
mod users;
