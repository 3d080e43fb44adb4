//! The volumes of a mesh: their homes, copies and moves.

pub mod operations;
pub mod paths;
pub mod usage;
pub mod volumes;

pub use operations::Context;

#[cfg(test)]
mod tests;
