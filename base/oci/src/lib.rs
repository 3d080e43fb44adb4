//! Types and parsers for the OCI specifications.
//!
//! Input from images, registries, bundles and users is parsed into validated types. This crate
//! never accesses files, clocks or the network.

#[cfg(feature = "image")]
pub mod config;
pub mod container_id;
#[cfg(feature = "image")]
pub mod descriptor;
#[cfg(feature = "image")]
pub mod digest;
#[cfg(feature = "image")]
pub mod manifest;
#[cfg(feature = "image")]
pub mod platform;
#[cfg(feature = "image")]
pub mod reference;
pub mod spec;

pub use container_id::ContainerId;
#[cfg(feature = "image")]
pub use descriptor::Descriptor;
#[cfg(feature = "image")]
pub use digest::Digest;
#[cfg(feature = "image")]
pub use platform::Platform;
#[cfg(feature = "image")]
pub use reference::Reference;
