//! Services: the scheduler's task, and the operations on services and stacks.

// The futures of operations nest deeply.
#![recursion_limit = "256"]

mod draining;
mod driver;
mod events;
pub mod operations;

pub use driver::start;

pub use operations::Context;
