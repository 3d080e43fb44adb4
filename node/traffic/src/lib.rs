//! Overlay networks, floating addresses, HTTP routes and their certificates.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod checks;
pub mod network;
pub mod operations;
pub mod routes;

pub use operations::Context;
