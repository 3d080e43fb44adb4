//! The file `backup.due` in a container's run directory: the time at which its monitor starts
//! `shoal container backup` next.
//!
//! It holds a version and a time in Unix milliseconds, as little-endian 64-bit words.

use kernel::file::Unsynced;
use std::path::Path;

const FILE: &str = "backup.due";
const VERSION: u64 = 1;

/// Sets the time. A failure only makes the monitor start the command too early.
pub fn set(run: &Path, time_ms: u64) {
    let words = [VERSION, time_ms].map(u64::to_le_bytes);
    kernel::file::replace_unsynced(&run.join(FILE), words.as_flattened(), Unsynced::UntilReboot).ok();
}

/// Returns the time, or 0 if none is set.
pub(crate) fn get(run: &Path) -> u64 {
    match kernel::file::read(&run.join(FILE), 16).unwrap_or_default().as_chunks() {
        ([version, time], []) if u64::from_le_bytes(*version) == VERSION => u64::from_le_bytes(*time),
        _ => 0,
    }
}
