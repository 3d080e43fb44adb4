//! Builds images from Dockerfiles, without a daemon.
//!
//! [`dockerfile`] parses the file, and [`plan`] turns it into a [`graph::Graph`] of steps. Both are
//! pure. [`host`] runs the steps that are not cached and exports the result.

pub mod address;
pub mod bake;
pub mod budget;
mod chmod;
pub mod dockerfile;
pub mod document;
pub mod error;
pub mod excerpt;
pub mod graph;
pub mod host;
pub mod ignore;
pub mod key;
pub mod plan;
pub mod progress;
pub mod queue;
pub mod record;
pub mod request;

pub use error::BuildError;
pub use host::Builder;
pub use request::Request;
