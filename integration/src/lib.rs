//! Shared helpers for the integration suites: simulated hosts, bundles, images and polling.
//!
//! Tests run the binaries in `SHOAL_BIN_DIR` (default `target/release`) and Debian's tools. These
//! helpers import none of shoal's crates. Scratch directories, hosts and processes are cleaned up
//! on drop, even if a test fails.

pub mod binaries;
pub mod bundle;
pub mod command;
pub mod deadline;
mod disk;
mod dockerd;
pub mod host;
pub mod image;
mod overlay;
mod random;
pub mod scratch;
pub mod user;

pub use command::{Cmd, Outcome};
pub use deadline::{eventually, pace, soon, unchanged};
pub use disk::Disk;
pub use dockerd::Dockerd;
pub use host::Host;
pub use random::Random;
pub use scratch::Scratch;
pub use testkit::{scaled, skip};
