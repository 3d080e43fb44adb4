//! Overlay networks, floating addresses, HTTP routes and their certificates.

mod checks;
pub mod network;
pub mod operations;
pub mod routes;

pub use operations::Context;
