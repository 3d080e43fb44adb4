//! The parts of a build that touch the system.

mod builder;
pub mod cache;
pub mod export;
pub mod files;
mod filter;
mod inputs;
mod locks;
pub mod mesh;
pub mod run;
mod solve;
pub mod solved;
pub mod source;

pub use builder::Builder;
pub use export::Built;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks `mutex`, even if a thread panicked while it held the lock.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the current time in seconds since 1970.
fn now() -> i64 {
    (kernel::time::now() / 1_000_000_000).cast_signed()
}
