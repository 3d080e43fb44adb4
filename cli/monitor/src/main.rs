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

use engine::host::monitor::OwnRuntime;
use engine::host::process::{MONITOR_OOM_SCORE, protect_from_oom};
use engine::host::terminal::holder;
use runtime::host::state::Root;
#[cfg(not(test))]
use runtime::host::sys::{memory::FewThreads, process::RawArgv};
use std::ffi::OsString;
use std::path::Path;

/// musl's allocator would map and unmap pages all the time.
#[cfg(not(test))]
#[global_allocator]
static MEMORY: FewThreads = FewThreads::new();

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
    let Some((program, arguments)) = words.split_first() else { return FAILED };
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
    end(engine::host::monitor::main(arguments, own_runtime(Path::new(program))))
}

/// Describes the `shoal-runtime` that is installed with the monitor at the path `monitor`.
fn own_runtime(monitor: &Path) -> OwnRuntime {
    OwnRuntime {
        program: monitor.with_file_name("shoal-runtime"),
        pid: |root, id| Some(Root::new(root.to_owned()).record(&id.parse().ok()?).ok()?.pid),
        delete_exited: |root, id| {
            let delete = |id| runtime::host::delete::delete_exited(&Root::new(root.to_owned()), &id);
            id.parse().is_ok_and(|id| delete(id).unwrap_or(false))
        },
    }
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
