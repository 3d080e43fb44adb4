//! The `shoal-monitor` binary: one small process per running container.
//!
//! It handles the container's terminal, log, exit code, restarts and health checks; see
//! [`engine::host::monitor`]. The first argument can select another mode:
//!
//! - `resolver FOLDER`: serve DNS for one network ([`network::host`]).
//! - `--init`: act as the init process inside a container (`run --init`).
//! - `guard PID`: kill a container when its lease ends.
//! - `freeze CGROUP LIMIT MODE`: keep a container frozen while its volumes are captured.
//! - `hold-namespaces`: keep a user namespace alive.
//! - `hold-console`: keep the terminal of an exec open after its client has exited.

use engine::host::monitor::{freeze, guard};
use engine::host::process::{MONITOR_OOM_SCORE, protect_from_oom};
use engine::host::terminal::holder;
use std::ffi::OsString;
use std::process::ExitCode;

fn main() -> ExitCode {
    // A panic in any thread ends the process, so that the engine sees that the monitor is gone.
    std::panic::set_hook(Box::new(|defect| {
        eprintln!("shoal-monitor: please report this defect: {defect}");
        std::process::abort()
    }));
    command(&std::env::args_os().skip(1).collect::<Vec<_>>()).into()
}

fn command(arguments: &[OsString]) -> u8 {
    if arguments.first().is_some_and(|first| first == "--init" || first == "--") {
        return engine::host::init::main(&arguments[1..]);
    }
    if arguments == ["--version"] {
        println!("shoal-monitor {}", env!("CARGO_PKG_VERSION"));
        return 0;
    }
    if arguments.first().is_some_and(|first| first == "resolver") {
        protect_from_oom(MONITOR_OOM_SCORE);
        return end(network::host::resolver_main(&arguments[1..]));
    }
    if arguments.first().is_some_and(|first| first == holder::HOLD) {
        return end(holder::hold());
    }
    if arguments.first().is_some_and(|first| first == engine::host::userns::VERB) {
        return end(engine::host::userns::main(&arguments[1..]));
    }
    if arguments.first().is_some_and(|first| first == guard::VERB) {
        return end(guard::main(&arguments[1..]));
    }
    if arguments.first().is_some_and(|first| first == freeze::VERB) {
        return end(freeze::main(&arguments[1..]));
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
