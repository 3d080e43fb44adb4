//! Step timing for benchmarks. With `SHOAL_TRACE=FILE`, each instrumented step appends a line
//! `STEP NANOSECONDS` to the file.

use std::ffi::OsString;
use std::fs;
use std::io::Write;
use std::sync::OnceLock;
use std::time::Instant;

/// Runs `work` and records its duration if tracing is enabled.
pub fn timed<T>(step: &str, work: impl FnOnce() -> T) -> T {
    static FILE: OnceLock<Option<OsString>> = OnceLock::new();
    let Some(file) = FILE.get_or_init(|| std::env::var_os("SHOAL_TRACE").filter(|path| !path.is_empty())) else {
        return work();
    };
    let begun = Instant::now();
    let done = work();
    let line = format!("{step} {}\n", begun.elapsed().as_nanos());
    // Append the timing to the trace file. Ignore errors, so that tracing never makes the traced
    // step fail.
    fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(file)
        .and_then(|mut file| file.write_all(line.as_bytes()))
        .ok();
    done
}
