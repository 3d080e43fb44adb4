//! The volumes of a mesh: their homes, copies and moves.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

pub mod operations;
pub mod paths;
pub mod usage;
pub mod volumes;

pub use operations::Context;

#[cfg(test)]
mod tests;
