//! The parts of a build that touch the system.

pub mod batch;
mod builder;
pub mod cache;
pub mod environment;
mod export;
mod files;
mod filter;
mod inputs;
mod locks;
mod run;
mod session;
mod solve;
mod solved;
mod source;
mod transfer;

pub use builder::Builder;
pub use export::Built;

/// Returns the current time in seconds since 1970.
fn now() -> i64 {
    (kernel::time::now() / 1_000_000_000).cast_signed()
}
