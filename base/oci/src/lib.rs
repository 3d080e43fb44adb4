//! Types and parsers for the OCI specifications.
//!
//! Input from images, registries, bundles and users is parsed into validated types. This crate
//! never accesses files, clocks or the network.

pub mod config;
pub mod container_id;
pub mod descriptor;
pub mod digest;
pub mod manifest;
mod null;
pub mod platform;
pub mod reference;
mod scope;
pub mod spec;

pub use container_id::ContainerId;
pub use descriptor::Descriptor;
pub use digest::Digest;
pub use null::null_is_default;
pub use platform::Platform;
pub use reference::Reference;
pub use scope::Scope;
