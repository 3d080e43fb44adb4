//! The OCI runtime as a lean static binary, a drop-in for runc.
//!
//! The command line, output, exit codes and log format match runc's. This crate parses arguments
//! and prints results; the `runtime` crate does the rest.

#![cfg_attr(not(test), no_main)]

// Declare `output` first, so that its macros replace the standard ones in the other modules.
#[macro_use]
mod output;
mod args;
mod commands;
mod failure;
mod log;
mod manual;
mod usage;

use std::ffi::OsString;
use std::io::Write as _;

#[cfg(not(test))]
use runtime::host::sys::process::RawArgv;

/// The C entry point, used to bypass Rust's start-up code.
///
/// Rust's start-up code reads procfs and installs signal handlers. The runtime needs neither, so
/// bypassing that code saves system calls on every invocation.
#[cfg(not(test))]
#[expect(unsafe_code, reason = "libc needs the unmangled symbol; no other `main` exists")]
#[unsafe(no_mangle)]
extern "C" fn main(count: std::ffi::c_int, words: RawArgv) -> std::ffi::c_int {
    runtime::host::sys::process::begin();
    std::panic::set_hook(Box::new(|defect| {
        // Exit directly instead of letting the panic call abort(3). This process may be pid 1 of a
        // container, and pid 1 ignores SIGABRT. abort(3) would then kill the process with a
        // different signal, which would hide the real cause.
        eprintln!("shoal-runtime: please report this defect: {defect}");
        runtime::host::sys::clone::exit_now(DEFECT)
    }));
    let code = command(words.read(count));
    // A flush error means stdout is closed, so there is nowhere to report it.
    let _ = std::io::stdout().flush();
    code.into()
}

#[cfg(test)]
fn main() {
    let _ = (command(std::env::args_os().collect()), std::io::stdout().flush());
}

/// Exit code after a panic, in the runtime or in a container's init process before `execve`.
#[cfg(not(test))]
const DEFECT: i32 = 101;

fn command(args: Vec<OsString>) -> u8 {
    let (log, outcome) = match args::Global::read(args) {
        Ok((global, command, rest)) => match log::Log::open(&global) {
            Ok(log) => {
                let outcome = commands::dispatch(&global, &log, &command, rest);
                (log, outcome)
            }
            Err(failure) => (log::Log::default(), Err(failure)),
        },
        Err(failure) => (log::Log::default(), Err(failure)),
    };
    let lost = output::error().map(|error| commands::Failure::usage(format!("failed to write to stdout: {error}")));
    match outcome.and_then(|code| lost.map_or(Ok(code), Err)) {
        Ok(code) => code,
        Err(commands::Failure { error, code, report }) => {
            log.error(&error, &report);
            code
        }
    }
}
