//! The parts of a build that touch the system.

pub mod batch;
mod builder;
pub mod cache;
pub mod environment;
pub mod export;
pub mod files;
mod filter;
mod inputs;
mod locks;
pub mod mesh;
pub mod run;
mod session;
mod solve;
pub mod solved;
pub mod source;
mod transfer;

pub use builder::Builder;
pub use export::Built;

/// Returns the current time in seconds since 1970.
fn now() -> i64 {
    (kernel::time::now() / 1_000_000_000).cast_signed()
}
