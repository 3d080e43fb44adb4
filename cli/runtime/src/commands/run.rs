//! The `run` command: creates and starts a container and, unless detached, waits for it to exit.

use super::create::{Flags, detached, prepare, print_plan};
use super::{Context, Failure};
use lexopt::Parser;
use runtime::host::foreground::{self, Signals};
use runtime::host::{delete, launch, notify};

/// Runs a container. In the foreground, returns the exit code of its init process.
pub(crate) fn run(context: &Context<'_>, parser: Parser) -> Result<u8, Failure> {
    let flags = Flags::read(parser, true)?;
    if flags.batch.is_some() {
        return super::batch::run(context, &flags);
    }
    let request = flags.request(context)?;
    let prepared = prepare(context, &request)?;
    if flags.plan {
        return print_plan(&prepared);
    }
    if flags.detach {
        return detached(context, &request, &prepared).map(|_| 0);
    }
    let mut signals = Signals::take()?;
    signals.term_kills = prepared.is_transient();
    let wants_relay = prepared.plan.process.terminal && request.console_socket.is_none();
    let (relay, console) = wants_relay.then(foreground::relay).transpose()?.unzip();
    if !flags.no_subreaper {
        foreground::become_subreaper()?;
    }
    let launched = launch::launch(&request, &prepared, console, false)?;
    context.warn_all(&launched.warnings);
    // If systemd expects notifications, report the runtime's own pid as the service's `MAINPID`.
    // This is accurate because a runtime in the foreground runs for as long as the container does.
    let main = if launched.record.notify.is_some() { std::process::id() } else { 0 };
    let notify = match notify::Relay::listen(&launched.directory, &launched.record, main) {
        Ok(notify) => notify,
        Err(error) => {
            let _ = delete::destroy(launched.directory, &launched.record);
            return Err(error.into());
        }
    };
    let ended = foreground::supervise(&launched.spawned, &signals, relay.as_ref(), notify.as_ref(), || {
        context.warn_all(launched.start()?);
        launched.directory.unlock()
    });
    if flags.keep && ended.is_ok() {
        return Ok(u8::try_from(ended?).unwrap_or(1));
    }
    if !launched.directory.lock_again()? {
        return Ok(u8::try_from(ended?).unwrap_or(1));
    }
    let odd = delete::destroy(launched.directory, &launched.record);
    let code = ended?;
    context.warn_all(odd?);
    Ok(u8::try_from(code).unwrap_or(1))
}
