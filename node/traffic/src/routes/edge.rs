//! HTTP routes on a node: their rows in the replicated table, the snapshot for `shoal-edge`, and
//! the supervision of that process.
//!
//! One task ([`task`]) gathers the facts, derives a [`Plan`] with pure functions ([`plan`],
//! [`entry_points`]) and applies it ([`served`], [`proxy`]). Other tasks meet it through an
//! [`Edge`].

mod absent;
pub(crate) mod access_log;
#[cfg(test)]
pub(crate) mod churn;
mod cluster;
mod entry_points;
mod handle;
mod names;
pub(crate) mod peers;
mod plan;
pub(crate) mod proxy;
pub(crate) mod rows;
mod served;
pub(crate) mod task;
#[cfg(test)]
mod tests;

pub(crate) use handle::{Edge, State};
pub(crate) use names::{REGISTRY, host_and_port};
pub use proxy::stop as stop_proxy;
