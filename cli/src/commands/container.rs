//! Docker-compatible commands for the containers of one host.

pub(super) mod attach;
pub(super) mod copy;
pub(super) mod create;
pub(super) mod exec;
pub(crate) mod flags;
pub(super) mod healthcheck;
pub(super) mod inspect;
pub(super) mod lifecycle;
pub(super) mod logs;
mod ports;
pub(super) mod prune;
pub(super) mod ps;
pub(super) mod run;
pub(super) mod stats;
mod stats_history;
pub(super) mod terminal;
#[cfg(test)]
mod tests;
pub(super) mod top;
pub(super) mod update;

use crate::commands::Global;
use crate::error::Error;
use crate::output::warn;
use engine::{Engine, EngineError, Roots};
use std::process::ExitCode;

/// Opens the engine in the directories selected by `--root`.
pub(crate) fn open(global: &Global) -> Result<Engine, Error> {
    let roots = Roots::from_option(global.root.as_deref())?;
    Engine::open(&roots).map_err(Error::from)
}

/// Enters the rootless namespaces if the user is not root. Must be called before any thread is
/// started.
pub(crate) fn enter_rootless(global: &Global) -> Result<(), Error> {
    if kernel::user::rootless().is_none() {
        return Ok(());
    }
    let roots = Roots::from_option(global.root.as_deref())?;
    let monitor = Engine::open(&roots).and_then(|engine| engine.monitor())?;
    let warnings = engine::host::rootless::enter(&roots, &monitor).map_err(|error| {
        let restriction = std::fs::read_to_string("/proc/sys/kernel/apparmor_restrict_unprivileged_userns");
        Error::from(error).hint(if restriction.is_ok_and(|value| value.trim() == "1") {
            "AppArmor restricts user namespaces: as root, copy share/shoal/apparmor/shoal from /usr or /usr/local \
             to /etc/apparmor.d, and run `apparmor_parser -r /etc/apparmor.d/shoal`"
        } else {
            "unprivileged user namespaces may be disabled: see kernel.unprivileged_userns_clone"
        })
    })?;
    warn(&warnings);
    Ok(())
}

/// Calls `act` for each name and prints its result. Continues after errors, and returns exit code 1
/// if there were any.
pub(crate) fn each(
    names: &[String],
    mut act: impl FnMut(&str) -> Result<Option<String>, EngineError>,
) -> Result<ExitCode, Error> {
    let mut failed = false;
    for name in names {
        failed |= !print_result(act(name));
    }
    Ok(ExitCode::from(u8::from(failed)))
}

/// Prints the output or error of one operation. Returns `true` on success.
fn print_result(result: Result<Option<String>, EngineError>) -> bool {
    match result {
        Ok(Some(text)) => println!("{text}"),
        Ok(None) => {}
        Err(error) => {
            Error::from(error).report();
            return false;
        }
    }
    true
}

/// Maximum number of containers that a command such as `stop` or `rm` processes in parallel. The
/// limit avoids running out of file descriptors, since removing one container can use about 60.
const AT_ONCE_MAX: usize = 12;

/// Concurrent version of [`each`]. Results are printed in the order of `names`.
pub(crate) fn each_at_once(
    names: &[String],
    act: impl Fn(&str) -> Result<Option<String>, EngineError> + Sync,
) -> Result<ExitCode, Error> {
    let mut failed = false;
    let (done, results) = std::sync::mpsc::channel();
    std::thread::scope(|scope| {
        let act = &act;
        // Sending fails only when the command is already exiting.
        let work = move |at: usize| drop(done.send((at, act(&names[at]))));
        scope.spawn(move || kernel::parallel::for_each(0..names.len(), AT_ONCE_MAX, work));
        let mut waiting = std::collections::BTreeMap::new();
        let mut printed = 0;
        for (at, result) in results {
            waiting.insert(at, result);
            while let Some(result) = waiting.remove(&printed) {
                printed += 1;
                failed |= !print_result(result);
            }
        }
    });
    Ok(ExitCode::from(u8::from(failed)))
}
