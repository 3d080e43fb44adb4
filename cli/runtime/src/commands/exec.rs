//! The `exec` command, which starts an additional process in a running container.

use std::path::PathBuf;

use lexopt::{Arg, Parser, ValueExt};
use oci::spec::Process;
use runtime::host::exec::{self, ProcessSource, Request};
use runtime::host::foreground::{self, Signals};
use runtime::plan::exec::Changes;

use runtime::error::words;

use super::{Context, Failure, need_id};

/// runc's exit code for a process that could not be executed.
const NOT_EXECUTED: u8 = 255;

/// The `noNewPrivileges` field of a `--process` file, parsed separately to distinguish an absent
/// field from `false`. If the field is absent, the new process inherits the container's setting.
#[derive(serde::Deserialize)]
struct NoNewPrivileges {
    #[serde(rename = "noNewPrivileges")]
    no_new_privileges: Option<bool>,
}

/// Runs `exec`. In the foreground, returns the exit code of the new process.
pub(crate) fn exec(context: &Context<'_>, parser: Parser) -> Result<u8, Failure> {
    let (request, detach) = read(context, parser)?;
    execute(context, &request, detach).map_err(|failure| Failure {
        error: format!("exec failed: {}", failure.error),
        code: NOT_EXECUTED,
        ..failure
    })
}

fn execute(context: &Context<'_>, request: &Request, detach: bool) -> Result<u8, Failure> {
    let trace = context.log.trace();
    trace.say(|| format!("read the state of {}", request.id));
    let prepared = exec::prepare(request)?;
    context.warn_all(&prepared.warnings);
    let launch = |console| {
        trace.say(|| "create a process in the container's namespaces and cgroup");
        exec::launch(request, &prepared, console).inspect(|launched| {
            context.warn_all(&launched.warnings);
            trace.say(|| format!("process {} is set up; execute its program", launched.spawned.pid));
        })
    };
    if detach {
        launch(None)?.start()?;
        return Ok(0);
    }
    let signals = Signals::take()?;
    let wants_relay = prepared.process.terminal && request.console_socket.is_none();
    let (relay, console) = wants_relay.then(foreground::relay).transpose()?.unzip();
    let launched = launch(console)?;
    let code = foreground::supervise(&launched.spawned, &signals, relay.as_ref(), None, || launched.start())?;
    Ok(u8::try_from(code).unwrap_or(NOT_EXECUTED))
}

fn read(context: &Context<'_>, mut parser: Parser) -> Result<(Request, bool), Failure> {
    let mut id = None::<String>;
    let mut file = None::<PathBuf>;
    let mut detach = false;
    let mut changes = Changes::default();
    let mut console_socket = None;
    let mut pidfd_socket = None;
    let mut pid_file = None;
    let mut preserve_fds = 0;
    let mut cgroup = None;
    let mut ignore_paused = false;
    while let Some(arg) = parser.next()? {
        match arg {
            Arg::Long("console-socket") => console_socket = Some(parser.value()?.into()),
            Arg::Long("pidfd-socket") => pidfd_socket = Some(parser.value()?.into()),
            Arg::Long("cwd") => changes.cwd = Some(parser.value()?.string()?),
            Arg::Short('e') | Arg::Long("env") => changes.env.push(parser.value()?.string()?),
            Arg::Short('t') | Arg::Long("tty") => changes.terminal = is_on(&mut parser)?,
            Arg::Short('u') | Arg::Long("user") => changes.user = Some(parser.value()?.string()?),
            Arg::Short('g') | Arg::Long("additional-gids") => changes.additional_gids.push(parser.value()?.parse()?),
            Arg::Short('p') | Arg::Long("process") => file = Some(parser.value()?.into()),
            Arg::Short('d') | Arg::Long("detach") => detach = is_on(&mut parser)?,
            Arg::Long("pid-file") => pid_file = Some(parser.value()?.into()),
            Arg::Long("process-label") => changes.selinux_label = Some(parser.value()?.string()?),
            Arg::Long("apparmor") => changes.apparmor_profile = Some(parser.value()?.string()?),
            Arg::Long("no-new-privs") => changes.no_new_privileges = Some(is_on(&mut parser)?),
            Arg::Short('c') | Arg::Long("cap") => changes.capabilities.push(parser.value()?.string()?),
            Arg::Long("preserve-fds") => preserve_fds = parser.value()?.parse()?,
            Arg::Long("cgroup") => cgroup = Some(parser.value()?.string()?),
            Arg::Long("ignore-paused") => ignore_paused = true,
            Arg::Value(value) => {
                id = Some(value.string()?);
                // All arguments after the container id, including flags, go to the program.
                for word in parser.raw_args()? {
                    changes.args.push(word.string()?);
                }
                break;
            }
            other => return Err(other.unexpected().into()),
        }
    }
    let what = match file {
        Some(path) => {
            let text = std::fs::read(&path)
                .map_err(|cause| Failure::usage(format!("read {}: {}", path.display(), words(&cause))))?;
            let process: Process =
                oci::spec::parse(&text).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
            let flags: NoNewPrivileges = serde_json::from_slice(&text)
                .map_err(|cause| Failure::usage(format!("{}: {cause}", path.display())))?;
            ProcessSource::Whole { process: Box::new(process), no_new_privileges: flags.no_new_privileges }
        }
        None if changes.args.is_empty() => return Err(Failure::usage("process args cannot be empty")),
        None => ProcessSource::Changed(changes),
    };
    let id = need_id(id)?;
    let root = context.root();
    let request =
        Request { root, id, what, console_socket, pidfd_socket, pid_file, preserve_fds, cgroup, ignore_paused };
    Ok((request, detach))
}

/// Reads the optional value of a switch. A switch without a value is on.
fn is_on(parser: &mut Parser) -> Result<bool, Failure> {
    let Some(value) = parser.optional_value() else { return Ok(true) };
    let value = value.string()?;
    text::boolean(&value).ok_or_else(|| Failure::usage(format!("{value:?} is neither true nor false")))
}
