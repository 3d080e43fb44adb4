//! `GET /containers/{name}/logs`.

use super::frame::Framing;
use crate::context::Context;
use crate::error::ApiError;
use crate::events::{time_left, timestamp};
use crate::request::{Hangup, Request};
use crate::response::{Output, Response};
use crate::watch::{RECHECK, Watch};
use engine::container::record::Status;
use engine::log::{Entry, Follow, Query, QueryError, Stream};
use engine::{Container, Engine};
use std::cell::RefCell;
use std::io::{self, Write};
use std::time::Duration;

/// The streams to send, and the text that precedes each line.
struct Format {
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    /// The log attributes and a space, or nothing if the client did not ask for details.
    details: String,
    framing: Framing,
}

impl Format {
    fn write(&self, out: &mut Output, entry: &Entry) -> io::Result<()> {
        let is_wanted = match entry.stream {
            Stream::Stdout => self.stdout,
            Stream::Stderr => self.stderr,
        };
        if !is_wanted {
            return Ok(());
        }
        let time = if self.timestamps { text::time::rfc3339(entry.time) + " " } else { String::new() };
        self.framing.write(out, entry.stream, &[time.as_bytes(), self.details.as_bytes(), &entry.text])
    }
}

pub(super) fn logs(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let stdout = request.flag("stdout");
    let stderr = request.flag("stderr");
    if !stdout && !stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    let container = context.engine.find(request.name())?;
    if engine::log::file(&container.record.config.logging, &container.data).is_none() {
        return Err(ApiError::not_implemented("configured logging driver does not support reading"));
    }
    let query = Query {
        // Like docker, read a negative or non-numeric value as "all".
        tail: request.query("tail").and_then(|tail| tail.parse().ok()),
        since: timestamp(request, "since")?,
        until: timestamp(request, "until")?.filter(|until| *until > 0),
    };
    let details = if request.flag("details") { details(&container) } else { String::new() };
    let framing = Framing::of(container.record.config.tty);
    let format = Format { stdout, stderr, timestamps: request.flag("timestamps"), details, framing };
    let engine = context.engine.clone();
    let follows = request.flag("follow");
    let hangup = request.hangup();
    Ok(Response::stream(framing.media_type(request.version), move |out| {
        let sent = match follows {
            true => follow(&engine, &container, &query, &format, &hangup, out),
            false => {
                query.read(&container.record.config.logging, &container.data, &mut |entry| format.write(out, entry))
            }
        };
        sent.map_err(|error| ApiError::internal(&error))
    }))
}

/// Sends the log and then new lines, until the container exits or the client leaves. As in docker,
/// an exit ends the stream even if the container is restarted. Clients then ask again.
fn follow(
    engine: &Engine,
    container: &Container,
    query: &Query,
    format: &Format,
    hangup: &Hangup,
    out: &mut Output,
) -> Result<(), QueryError> {
    let watch = Watch::new(&container.data);
    let out = RefCell::new(out);
    let is_same_run = |now: Container| {
        matches!(now.state.status, Status::Running | Status::Paused) && now.state.started == container.state.started
    };
    let mut state = || {
        let is_over = hangup.is_set() || time_left(query.until) == Some(Duration::ZERO);
        if !is_over && engine.load(container.id()).is_ok_and(is_same_run) { Follow::Wait } else { Follow::Stop }
    };
    let mut pause = || {
        out.borrow_mut().flush().ok();
        watch.wait(hangup, Some(time_left(query.until).map_or(RECHECK, |left| left.min(RECHECK))));
    };
    let mut send = |entry: &Entry| format.write(&mut out.borrow_mut(), entry);
    query.follow(&container.record.config.logging, &container.data, &mut send, &mut state, &mut pause)
}

/// Formats the attributes that `details=1` puts before each line.
fn details(container: &Container) -> String {
    let escape = |text: &str| url::form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let attributes = container.record.log_attributes();
    let pairs: Vec<String> =
        attributes.iter().map(|(key, value)| format!("{}={}", escape(key), escape(value))).collect();
    pairs.join(",") + " "
}
