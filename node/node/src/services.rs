//! Services: the scheduler's task, and the operations on services and stacks.

pub(crate) mod events;
