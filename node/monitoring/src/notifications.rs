//! Delivers the firing alerts to their receivers.
//!
//! One live node runs the [`alerts::notify::Dispatcher`]. All of its state is in the table, so the
//! next node continues where it stopped.

mod deliver;
mod smtp;
mod store;
mod task;

pub(crate) use deliver::check;
pub(crate) use store::{INHIBITIONS, POSTED, SILENCES, Store};
pub use task::start;
