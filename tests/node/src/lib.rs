//! A node that runs inside a test, without root and without containers.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod bench;
pub mod churn;
pub mod idle;
pub mod releases;
pub mod samples;
mod setup;

pub use bench::{Bench, NoBackups, operator};
pub use setup::{bare_node, options};
