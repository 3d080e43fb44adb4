//! Roles, principals, tokens and password hashes.

pub mod authorization;
pub mod password;
mod role;
pub mod token;

pub use role::Role;
