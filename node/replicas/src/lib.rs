//! The replicas on this node: their containers, files, leases and exec streams.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod adapter;
pub mod instances;
pub mod operations;
pub mod templates;

pub use operations::Context;
pub use operations::connections::host_terminal;

#[cfg(test)]
mod tests;
