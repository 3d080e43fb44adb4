//! The `shoal-monitor` binary: one small process per running container.
//!
//! It handles the container's terminal, log, exit code, restarts and health checks; see
//! [`engine::host::monitor`]. The first argument can select another mode:
//!
//! - `resolver FOLDER`: serve DNS for one network ([`network::host`]).
//! - `--init`: act as the init process inside a container (`run --init`).
//! - `hold-namespaces`: keep a user namespace alive.
//! - `hold-console`: keep the terminal of an exec open after its client has exited.

#![cfg_attr(not(test), no_main)]

use engine::host::process::{MONITOR_OOM_SCORE, protect_from_oom};
use engine::host::terminal::holder;
#[cfg(not(test))]
use runtime::host::sys::process::RawArgv;
use std::ffi::OsString;

/// The C entry point. It bypasses Rust's start-up code, which reads procfs.
#[cfg(not(test))]
#[expect(unsafe_code, reason = "libc needs the unmangled symbol; no other `main` exists")]
#[unsafe(no_mangle)]
extern "C" fn main(count: std::ffi::c_int, words: RawArgv) -> std::ffi::c_int {
    runtime::host::sys::process::begin();
    command(&words.read(count)).into()
}

#[cfg(test)]
fn main() {
    command(&std::env::args_os().collect::<Vec<_>>());
}

fn command(words: &[OsString]) -> u8 {
    let Some(arguments) = words.get(1..) else { return FAILED };
    if arguments.first().is_some_and(|first| first == "--init" || first == "--") {
        return engine::host::init::main(&arguments[1..]);
    }
    if arguments.first().is_some_and(|first| first == "resolver") {
        protect_from_oom(MONITOR_OOM_SCORE);
        return end(network::host::resolver_main(&arguments[1..]));
    }
    if arguments.first().is_some_and(|first| first == holder::HOLD || first == holder::HOLD_MASTER) {
        return end(holder::hold());
    }
    if arguments.first().is_some_and(|first| first == engine::host::userns::VERB) {
        return end(engine::host::userns::main(&arguments[1..]));
    }
    protect_from_oom(MONITOR_OOM_SCORE);
    end(engine::host::monitor::main(arguments))
}

/// The exit code after an error.
const FAILED: u8 = 125;

fn end<E: std::fmt::Display>(result: Result<(), E>) -> u8 {
    match result {
        Ok(()) => 0,
        Err(error) => {
            eprintln!("shoal-monitor: {error}");
            FAILED
        }
    }
}
