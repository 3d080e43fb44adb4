//! An HTTP client for OCI distribution-spec 1.1 and docker v2 registries.
//!
//! Registries are not trusted. Response sizes are limited, digests are verified, and redirects and
//! token realms are checked before credentials are sent.

pub mod auth;
pub mod challenge;
pub mod client;
pub mod config;
pub mod error;
mod limits;
pub mod search;
mod settings;
mod suffix;
pub(crate) mod tls;
pub mod transport;

pub use error::{Error, Result};
pub use limits::Limits;
pub use settings::Settings;
pub use tls::web_client;

/// Returns the value of an environment variable, or `None` if it is unset or empty.
pub fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Runs a future on a new runtime with 2 to 8 threads, so that hashing and writing overlap with
/// network I/O. Fails if the runtime cannot be started.
pub fn block_on<T>(future: impl Future<Output = T>) -> std::io::Result<T> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(std::thread::available_parallelism().map_or(2, usize::from).clamp(2, 8))
        .enable_all()
        .build()?;
    Ok(runtime.block_on(future))
}
