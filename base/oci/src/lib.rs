//! Types and parsers for the OCI specifications, and for quantities such as sizes and durations.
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
pub mod quantity;
#[cfg(feature = "image")]
pub mod reference;
pub mod spec;
#[cfg(feature = "image")]
pub mod wildcard;

pub use container_id::ContainerId;
#[cfg(feature = "image")]
pub use descriptor::Descriptor;
#[cfg(feature = "image")]
pub use digest::Digest;
#[cfg(feature = "image")]
pub use platform::Platform;
#[cfg(feature = "image")]
pub use reference::Reference;
