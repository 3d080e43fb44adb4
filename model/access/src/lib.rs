//! Roles, principals, tokens and password hashes.

mod role;

pub use role::Role;
