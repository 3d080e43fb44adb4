//! Services: the scheduler's task, and the operations on services and stacks.

mod draining;
mod driver;
mod events;
pub mod operations;

pub use driver::start;

#[cfg(test)]
mod tests;
