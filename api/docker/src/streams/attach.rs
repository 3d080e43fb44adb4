//! `POST /containers/{name}/attach` and `POST /containers/{name}/resize`.

use super::frame::{Framing, RAW_STREAM};
use super::relay::{Input, relay};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::{Hangup, Request};
use crate::response::Response;
use engine::container::record::Status;
use engine::host::monitor::client::Client;
use engine::log::{Entry, Query, Stream};
use engine::{Attaching, Container, Streams};
use hyper::StatusCode;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{BufWriter, Write};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use text::time::Nanos;

/// The key sequence that detaches if the client names none.
const DETACH_KEYS: &str = "ctrl-p,ctrl-q";

/// Attaches to a container. As in docker, errors are plain text instead of JSON.
pub(super) fn attach(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let as_text = |ApiError { status, message }| Response::bytes(RAW_STREAM, message + "\r\n").status(status);
    Ok(try_attach(context, request).unwrap_or_else(as_text))
}

fn try_attach(context: &Context, request: &Request) -> Result<Response, ApiError> {
    let engine = context.engine.clone();
    let name = request.name();
    let keys = request.query("detachKeys").unwrap_or_default();
    let keys =
        detach_keys(keys).ok_or_else(|| ApiError::bad_request(format!("Invalid detach keys ({keys}) provided")))?;
    let container = engine.find(name)?;
    match container.state.status {
        Status::Paused => Err(format!("container {name} is paused, unpause the container before attach")),
        Status::Restarting => Err(format!("container {name} is restarting, wait until the container is running")),
        _ => Ok(()),
    }
    .map_err(ApiError::conflict)?;
    let config = &container.record.config;
    let stdin = request.flag("stdin") && config.interactive;
    let streams = Streams { stdin, stdout: request.flag("stdout"), stderr: request.flag("stderr"), size: None };
    // Attach before answering, because the client starts the container once it has the answer.
    let attaching = request.flag("stream").then(|| engine.attach_or_wait(container.id(), streams)).transpose()?;
    let logs_until = request.flag("logs").then(kernel::time::now);
    let framing = Framing::of(config.tty);
    let input = Input::of(stdin, !config.detach, config.tty);
    let keys = if config.tty { keys } else { Vec::new() };
    let hangup = request.hangup();
    Ok(Response::hijack(framing.media_type(request.version), move |connection| {
        if let Some(until) = logs_until {
            replay_log(&container, streams, until, &connection.socket);
        }
        if let Some(monitor) = attaching.and_then(|attaching| await_start(attaching, &hangup))
            && relay(connection, monitor, framing, input, &keys)
        {
            engine.event(&container.record, "detach", &[]);
        }
    }))
}

/// Parses a key sequence such as `ctrl-p,ctrl-q`. An empty text stands for that default.
pub(super) fn detach_keys(text: &str) -> Option<Vec<u8>> {
    engine::container::detach_keys(if text.is_empty() { DETACH_KEYS } else { text }).ok()
}

/// Sends what the container logged up to the time `until`. Sends nothing if its log driver keeps no
/// file.
fn replay_log(container: &Container, streams: Streams, until: Nanos, socket: &UnixStream) {
    let config = &container.record.config;
    let mut out = BufWriter::new(socket);
    let mut send = |entry: &Entry| match entry.stream {
        Stream::Stdout if !streams.stdout => Ok(()),
        Stream::Stderr if !streams.stderr => Ok(()),
        stream => Framing::of(config.tty).write(&mut out, stream, &[&entry.text]),
    };
    let query = Query { tail: None, since: None, until: Some(until) };
    if let Err(error @ engine::log::QueryError::Io { .. }) = query.read(&config.logging, &container.data, &mut send) {
        tracing::warn!(container = container.name(), "failed to replay the log: {}", text::error::chain(&error));
    }
    out.flush().ok();
}

/// Returns the connection to the monitor once the container runs. Returns `None` if the container
/// fails to start or is removed, or if the client leaves first.
fn await_start(attaching: Attaching, hangup: &Hangup) -> Option<Client> {
    let early = match attaching {
        Attaching::Attached(monitor) => return Some(monitor),
        Attaching::Waiting(early) => early,
    };
    let mut polled = [PollFd::new(early.as_fd(), PollFlags::POLLIN), hangup.poll_fd()];
    while poll(&mut polled, PollTimeout::NONE) == Err(nix::Error::EINTR) {}
    if polled[0].any() == Some(true) { early.finish() } else { None }
}

pub(super) fn resize(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let size = terminal_size(request)?;
    let container = context.engine.find(request.name())?;
    if !container.state.status.is_active() {
        return Err(not_running(&container));
    }
    // The container may exit at any moment, and its monitor is then unreachable.
    context.engine.resize(&container, size).map_err(|_| not_running(&container))?;
    Ok(Response::empty(StatusCode::OK))
}

/// Reads the parameters `h` and `w` as (rows, columns).
pub(super) fn terminal_size(request: &Request) -> Result<(u16, u16), ApiError> {
    let read = |key: &str| request.number(key)?.ok_or_else(|| ApiError::bad_request(format!("{key} is required")));
    Ok((side(read("h")?), side(read("w")?)))
}

/// Reads a `ConsoleSize` field as (rows, columns). Clients send zeros if they have no terminal.
pub(crate) fn console_size(sides: &[u64]) -> Option<(u16, u16)> {
    match *sides {
        [rows, columns] if rows > 0 || columns > 0 => Some((side(rows), side(columns))),
        _ => None,
    }
}

/// Limits a terminal's height or width to the range that the kernel stores.
fn side(length: u64) -> u16 {
    u16::try_from(length).unwrap_or(u16::MAX)
}

pub(super) fn not_running(container: &Container) -> ApiError {
    ApiError::conflict(format!("container {} is not running", container.id()))
}
