//! The traits through which a node uses its host, and the facts that it reads there.

pub mod error;
pub mod file_memory;
pub mod listening;
pub mod probe;
pub mod rendered;
mod threads;
pub mod traits;

use container::Amount;
use text::quantity::CPU_NANOS;
pub use threads::{Blocking, block_on, blocking, runtime, spawn_blocking};

/// The percentage of the host's memory that services may reserve.
const MEMORY_PERCENT: u64 = 90;

/// Returns the default capacity for services: all CPUs and 90 % of the memory.
#[must_use]
pub fn capacity() -> Amount {
    let cpus = std::thread::available_parallelism().map_or(0, std::num::NonZero::get);
    Amount {
        cpu_nanos: u64::try_from(cpus).unwrap_or(0).saturating_mul(CPU_NANOS),
        memory_bytes: kernel::machine::memory_bytes() / 100 * MEMORY_PERCENT,
        pids: 0,
    }
}

/// Returns the host name.
pub fn name() -> String {
    let name = kernel::machine::hostname();
    if name.is_empty() { "localhost".to_owned() } else { name }
}

/// Returns the CPU architecture in OCI notation, such as `amd64`.
pub fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}
