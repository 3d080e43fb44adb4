//! An OCI runtime library: runs a bundle as a process with namespaces, cgroups, mounts, seccomp and
//! capabilities.
//!
//! A validated [`container::Container`] and [`facts::HostFacts`] are turned into a [`plan::Plan`]
//! without any I/O. The [`host`] module then applies the plan in a new process. The code is
//! synchronous and assumes a single thread, so only `shoal-runtime` applies plans.

pub mod container;
pub mod error;
pub mod facts;
pub mod features;
pub mod host;
pub mod namespaces;
pub mod plan;
pub mod report;
pub mod template;
pub mod trace;

pub use error::{Error, Result};
