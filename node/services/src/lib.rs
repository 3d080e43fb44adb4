//! Services: the scheduler's task, and the operations on services and stacks.

mod draining;
mod driver;
mod events;

pub(crate) use driver::start;
