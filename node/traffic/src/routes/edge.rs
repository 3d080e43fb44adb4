//! HTTP routes on a node: their rows in the replicated table, the snapshot for `shoal-edge`, and
//! the supervision of that process.
//!
//! One task ([`task`]) gathers the facts, derives a [`Plan`] with pure functions ([`plan`],
//! [`entry_points`]) and applies it ([`served`], [`proxy`]). Other tasks meet it through an
//! [`Edge`].

mod absent;
pub mod access_log;
mod cluster;
mod entry_points;
mod handle;
mod names;
pub mod peers;
mod plan;
pub mod proxy;
pub mod rows;
mod served;
pub(crate) mod task;
#[cfg(test)]
mod tests;

pub use handle::{Edge, State};
pub use names::REGISTRY;
pub(crate) use names::host_and_port;
pub use proxy::stop as stop_proxy;
