//! Locks, leases and partition classes, on real nodes.

mod classes;
mod command;
pub(crate) mod group;
mod guard;
mod histories;
mod patroni;
