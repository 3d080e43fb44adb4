//! Starts a created container through the socket on which its init process waits.
//!
//! The socket closes on `execve`, so a refused connection means that the container has already
//! started. No status file is needed that could become stale.

use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};

use nix::sys::socket::{MsgFlags, send};
use oci::ContainerId;
use oci::spec::Status;

use super::notify::Relay;
use super::state::{self, Directory, Record, Root, START_SOCKET, state_of};
use super::{console, hooks};
use crate::error::{During, Error, Result};
use crate::namespaces::{Kind, Namespaces};

/// The byte that the `start` command sends to make init execute its program. A client that only
/// checks whether init is still waiting connects without sending anything.
const GO: u8 = b'g';

/// The byte that the `exec` command sends to ask the waiting init process for its namespace
/// descriptors.
const LEND: u8 = b'n';

/// The byte that init sends to the `start` command right before `execve`. It lets `start`
/// distinguish a successful `execve` from an earlier crash, because both close the socket.
const GONE_AHEAD: u8 = b'x';

/// Creates the start socket of a new container.
pub fn listen(directory: &Directory) -> Result<UnixListener> {
    UnixListener::bind(directory.socket_path(START_SOCKET)).during(|| "create the start socket")
}

/// Blocks the init process until a start request arrives. Returns the connection, for reporting
/// errors, and the listener.
///
/// Meanwhile, sends `namespaces` to any client that asks. Only root and the container's owner can
/// connect.
pub fn wait(listener: OwnedFd, namespaces: &[OwnedFd]) -> Result<(UnixStream, UnixListener)> {
    let listener = UnixListener::from(listener);
    loop {
        let (mut stream, _) = match listener.accept() {
            Err(cause) if cause.kind() == std::io::ErrorKind::Interrupted => continue,
            accepted => accepted.during(|| "wait for the start")?,
        };
        let mut byte = [0];
        match stream.read(&mut byte) {
            Ok(1) if byte[0] == GO => return Ok((stream, listener)),
            Ok(1) if byte[0] == LEND => {
                // An `exec` command asks for init's namespace descriptors, so send them. Ignore
                // errors, because that command may have disconnected.
                let _ = namespaces.iter().try_for_each(|one| console::send_named(stream.as_fd(), &[LEND], one));
            }
            _ => {}
        }
    }
}

/// Requests descriptors for the `wanted` namespaces from the waiting init process.
pub fn borrow_namespaces(directory: &Directory, wanted: &Namespaces) -> Result<Vec<(Kind, OwnedFd)>> {
    let operation = || "ask the created container for its namespaces";
    let mut stream = UnixStream::connect(directory.socket_path(START_SOCKET)).during(operation)?;
    stream.write_all(&[LEND]).during(operation)?;
    let kinds = Kind::all().filter(|kind| wanted.has(*kind));
    kinds.map(|kind| Ok((kind, console::receive(stream.as_fd()).during(operation)?))).collect()
}

/// Notifies the `start` command that init is about to call `execve`. If `execve` fails, init sends
/// the error on the same connection afterwards.
pub fn go_ahead(stream: &mut UnixStream) {
    say(stream, &[GONE_AHEAD]);
}

/// Tells the waiting `start` command why the program could not be executed.
pub fn report(stream: &mut UnixStream, error: &Error) {
    if let Ok(text) = serde_json::to_vec(error) {
        say(stream, &text);
    }
}

/// Sends `text` to the `start` command. Errors are ignored so that the container starts even if
/// that command has exited. `MSG_NOSIGNAL` is needed because init has already reset SIGPIPE to its
/// default action.
fn say(stream: &UnixStream, mut text: &[u8]) {
    while let Ok(length @ 1..) = send(stream.as_raw_fd(), text, MsgFlags::MSG_NOSIGNAL) {
        text = &text[length.min(text.len())..];
        if text.is_empty() {
            return;
        }
    }
}

/// Starts a created container, runs its poststart hooks and, if sd_notify is in use, waits until it
/// is ready. Returns the non-fatal errors of the last two steps.
pub fn start(root: &Root, id: &ContainerId) -> Result<Vec<Error>> {
    let directory = root.open(id)?;
    let record = directory.record()?;
    if !state::is_alive(&record) {
        return Err(Error::state("cannot start a container that has stopped"));
    }
    // `release` notices a container that has already started. Ask beforehand only if the relay
    // would otherwise replace that container's notification socket.
    if record.notify.is_some() && state::status(root, &record) != Status::Created {
        return Err(Error::state("cannot start an already running container"));
    }
    let relay = Relay::listen(&directory, &record, record.pid.unsigned_abs())?;
    release(&directory)?;
    let mut odd = match poststart(&directory, &record) {
        Ok(odd) => odd,
        Err(error) => {
            // A poststart hook failed, so kill the container, unless another command deleted it
            // while the hook ran. Return the hook's error even if the kill fails.
            if directory.lock_again().unwrap_or(false) {
                let _ = super::kill::signal_first(&record, libc::SIGKILL);
            }
            return Err(error);
        }
    };
    odd.extend(until_ready(relay.as_ref(), &directory, &record).err());
    Ok(odd)
}

/// Waits until the container sends `READY=1` through sd_notify. Returns immediately if sd_notify is
/// not in use (`relay` is `None`). Unlocks the state directory first, so that other commands can
/// run during the wait.
pub fn until_ready(relay: Option<&Relay>, directory: &Directory, record: &Record) -> Result<()> {
    let Some(relay) = relay else { return Ok(()) };
    directory.unlock()?;
    relay.until_ready(record)
}

/// Asks the init process to execute its program and waits until it has.
pub fn release(directory: &Directory) -> Result<()> {
    let not_created = || Error::state("cannot start an already running container");
    let mut stream = UnixStream::connect(directory.socket_path(START_SOCKET)).map_err(|_| not_created())?;
    stream.write_all(&[GO]).during(|| "send the start request")?;
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Err(cause) if cause.kind() == std::io::ErrorKind::ConnectionReset => return Err(not_created()),
        read => read.during(|| "wait for the start")?,
    };
    let (gone_ahead, answer) = match answer.split_first() {
        Some((&GONE_AHEAD, rest)) => (true, rest),
        _ => (false, answer.as_slice()),
    };
    match answer {
        [] if gone_ahead => Ok(()),
        [] => Err(Error::state("the container's process died before it could execute its program")),
        answer => Err(reason(answer)),
    }
}

fn reason(answer: &[u8]) -> Error {
    serde_json::from_slice(answer).unwrap_or_else(|cause| Error::Bug { what: format!("invalid start reply: {cause}") })
}

/// Runs the poststart hooks, if any, after releasing the container's lock.
///
/// Since runtime-spec 1.3 a failed hook is an error, and the caller must stop the container. For
/// older bundles, failures are returned for logging.
pub fn poststart(directory: &Directory, record: &Record) -> Result<Vec<Error>> {
    if !record.poststart {
        return Ok(Vec::new());
    }
    let hooks = directory.config()?.hooks.unwrap_or_default().poststart;
    // Release the container's lock before running the hooks. A hook may itself run a runtime
    // command on this container, or may take a long time.
    directory.unlock()?;
    let state = state_of(record, Status::Running);
    if is_since(&record.oci_version, (1, 3)) {
        return hooks::run("poststart", &hooks, &state, hooks::Environment::Runtime).map(|()| Vec::new());
    }
    Ok(hooks::run_all("poststart", &hooks, &state))
}

/// Returns `true` if the runtime-spec `version` is `least` or later. An unparsable version counts
/// as older.
fn is_since(version: &str, least: (u32, u32)) -> bool {
    let mut numbers = version.split(['.', '-', '+']).map(str::parse::<u32>);
    matches!((numbers.next(), numbers.next()), (Some(Ok(major)), Some(Ok(minor))) if (major, minor) >= least)
}

#[cfg(test)]
mod tests {
    #[test]
    fn versions_of_the_specification_are_compared_by_number() {
        for (version, expected) in
            [("1.3.0", true), ("1.10.0-rc.1", true), ("2.0", true), ("1.2.1", false), ("1.0.2-dev", false), ("", false)]
        {
            assert_eq!(super::is_since(version, (1, 3)), expected, "{version}");
        }
    }
}
