//! The `shoal-monitor` binary: one small process per running container.
//!
//! It handles the container's terminal, log, exit code, restarts and health checks; see
//! [`engine::host::monitor`]. The first argument can select another mode:
//!
//! - `resolver FOLDER`: serve DNS for one network ([`engine::host::network`]).
//! - `--init`: act as the init process inside a container (`run --init`).
//! - `hold-namespaces`: keep a user namespace alive.
//! - `hold-terminal`: keep the terminal of an exec open after its client has exited.

use engine::host::process::{MONITOR_OOM_SCORE, protect_from_oom};
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if arguments.first().is_some_and(|first| first == "--init" || first == "--") {
        return engine::host::init::main(&arguments[1..]);
    }
    if arguments.first().is_some_and(|first| first == "resolver") {
        protect_from_oom(MONITOR_OOM_SCORE);
        return end(engine::host::network::resolver_main(&arguments[1..]));
    }
    if arguments.first().is_some_and(|first| first == engine::host::terminal::HOLD) {
        return end(engine::host::terminal::hold());
    }
    if arguments.first().is_some_and(|first| first == engine::host::userns::VERB) {
        return end(engine::host::userns::main(&arguments[1..]));
    }
    protect_from_oom(MONITOR_OOM_SCORE);
    end(engine::host::monitor::main(&arguments))
}

fn end<E: std::fmt::Display>(result: Result<(), E>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("shoal-monitor: {error}");
            ExitCode::from(125)
        }
    }
}
