//! An OCI runtime library: runs a bundle as a process with namespaces, cgroups, mounts, seccomp and
//! capabilities.
//!
//! The library first computes a list of setup steps ([`plan::Plan`]) from a validated configuration
//! ([`container::Container`]) and properties of the host ([`facts::HostFacts`]), without any I/O.
//! The [`host`] module then performs those steps in a new process. That module is safe only in a
//! single-threaded program, such as the `shoal-runtime` binary.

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
