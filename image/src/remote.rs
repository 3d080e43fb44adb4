//! An HTTP client for OCI distribution-spec 1.1 and docker v2 registries.
//!
//! Registries are not trusted. Response sizes are limited, digests are verified, and redirects and
//! token realms are checked before credentials are sent.

pub mod auth;
pub mod challenge;
pub mod client;
pub mod config;
pub mod error;
mod suffix;
pub(crate) mod tls;
pub mod transport;

pub use error::{Error, Result};
