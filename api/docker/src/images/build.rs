//! `POST /build`: builds an image from a tar archive or a remote context, and streams the messages
//! of docker's classic builder.

mod messages;
mod query;

use super::{progress, registry};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::{Hangup, Request};
use crate::response::{JSON, Output, Response};
use builder::host::Built;
use builder::progress::Cancel;
use builder::request::Source;
use builder::{BuildError, Builder};
use image::pull::PullOptions;
use messages::Messages;
use serde_json::{Value, json};
use std::io::{self, Write};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;
use text::error::chain;

/// Maximum number of messages that wait for the client. A full queue makes the build wait.
const MESSAGES_MAX: usize = 256;
/// Interval at which a handler that has nothing to send checks whether its client has left.
const HANGUP_POLL: Duration = Duration::from_millis(100);

/// Handles `POST /build`. An error in the parameters or the archive becomes the status code. A
/// later error is the last message of a response with status 200.
pub(super) fn build(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let wanted = query::parse(request).inspect_err(|_| discard_body(request))?;
    let registry = PullOptions { identity: registry::logins(request), ..registry::pull_options(request, None)? };
    let builder = Builder::new(context.engine.clone(), registry, None).map_err(|error| ApiError::internal(&error))?;
    let received = match wanted.context {
        Source::Stdin => builder.receive(request.body(), &messages::Silent),
        _ => Ok(()),
    };
    discard_body(request);
    received.map_err(|error| ApiError::bad_request(chain(&error)))?;
    let is_quiet = request.flag("q");
    let hangup = request.hangup();
    Ok(Response::stream(JSON, move |output| {
        let last = match run(&builder, &wanted, is_quiet, &hangup, output)? {
            Ok(built) => messages::success(&built, &wanted.tags, is_quiet),
            Err(error) => vec![failure(&error)],
        };
        drop(builder);
        Ok(last.iter().try_for_each(|message| send(output, message))?)
    }))
}

/// Handles `POST /session`, which dockerode needs before a build with `version=2`. The build never
/// calls the client back, so the connection only stays open.
pub(super) fn session(_: &Context, _: &mut Request) -> Result<Response, ApiError> {
    Ok(Response::hijack("application/octet-stream", |mut connection| {
        io::copy(&mut connection.socket, &mut io::sink()).ok();
    }))
}

/// Reads the rest of the body. A client that is still sending would otherwise report a broken pipe
/// instead of the answer.
fn discard_body(request: &mut Request) {
    io::copy(request.body(), &mut io::sink()).ok();
}

/// Runs the build on a thread of its own and relays its messages. It is cancelled if the client
/// leaves.
fn run(
    builder: &Builder,
    wanted: &builder::Request,
    is_quiet: bool,
    hangup: &Hangup,
    output: &mut Output,
) -> io::Result<Result<Built, BuildError>> {
    let (sender, queue) = mpsc::sync_channel(MESSAGES_MAX);
    let messages = Arc::new(Messages::new(sender, is_quiet));
    let cancel = Cancel::default();
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new().name("build".into()).spawn_scoped(scope, || {
            let built = builder.build(wanted, messages.clone(), &cancel);
            messages.end();
            built
        })?;
        let relayed = relay(queue, &|| worker.is_finished() || hangup.is_set(), output);
        cancel.cancel();
        let built = worker.join().map_err(|_| io::Error::other("the build panicked"))?;
        relayed.map(|()| built)
    })
}

/// Sends the messages until the build ends. `None` in the queue marks that end.
fn relay(queue: Receiver<Option<Value>>, is_over: &dyn Fn() -> bool, output: &mut Output) -> io::Result<()> {
    loop {
        match queue.recv_timeout(HANGUP_POLL) {
            Ok(Some(message)) => send(output, &message)?,
            Err(RecvTimeoutError::Timeout) if !is_over() => {}
            Ok(None) | Err(_) => return queue.try_iter().flatten().try_for_each(|message| send(output, &message)),
        }
    }
}

fn send(output: &mut Output, message: &Value) -> io::Result<()> {
    output.write_all(progress::line(message).as_bytes())?;
    output.flush()
}

/// Returns the message for a failed build. docker's command line exits with its `code`.
fn failure(error: &BuildError) -> Value {
    // The client sends the logins, so one stored on the server would not help.
    let hint =
        error.hint().map(|hint| format!(" ({})", hint.replace("shoal login", "docker login"))).unwrap_or_default();
    let text = chain(error) + &hint;
    let mut message = json!({"errorDetail": {"message": text}, "error": text});
    if let BuildError::Step { source, .. } = error
        && let BuildError::Exit { code } = **source
    {
        message["errorDetail"]["code"] = code.into();
    }
    message
}
