//! Stores, queries and exports the metrics and logs of one host.
//!
//! Each container's monitor samples its container into a ring file (see `engine`). This crate reads
//! the rings, compacts them into blocks, searches logs and writes Prometheus's text format. It
//! needs no process of its own: commands, `shoal ui` and the node all open a [`Host`].

mod actions;
mod details;
pub mod exposition;
mod host;
pub mod logs;
pub mod metrics;
pub mod report;
pub mod scrape;
pub mod select;
pub mod store;
mod timeline;

pub use host::Host;
pub use promql::{selector, series};
