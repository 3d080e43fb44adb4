//! Runs a pull or a push, and streams its progress as docker's JSON messages.
//!
//! The transfer runs on a thread of its own, so a client that reads slowly cannot stall a download
//! for which other processes wait. The transfer is cancelled when the client leaves.

use crate::error::ApiError;
use crate::request::Hangup;
use crate::response::{JSON, Response};
use image::progress::{Content, Event, Progress};
use kernel::sync::locked;
use oci::Digest;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};
use text::quantity::show_size;
use tokio::sync::oneshot;

/// Maximum number of messages that wait for the client. Further progress of layers is dropped.
const MESSAGES_MAX: usize = 1024;
/// Minimum interval between two reports of the bytes transferred for one layer.
const REPORT_EVERY: Duration = Duration::from_millis(100);
/// Interval at which a handler that has nothing to send checks whether its client has left.
const HANGUP_POLL: Duration = Duration::from_millis(250);

type Message = Result<Value, ApiError>;

/// docker's status texts for the stages of a layer's transfer.
#[derive(Debug)]
pub(super) struct Stages {
    pub(super) queued: &'static str,
    pub(super) exists: &'static str,
    pub(super) moving: &'static str,
    pub(super) done: &'static str,
}

/// Starts `transfer` and answers with its messages.
///
/// As in docker, an error before the first message becomes the status code of the response. A later
/// error becomes the last message of a response with status 200.
pub(super) fn stream(
    hangup: Hangup,
    stages: &'static Stages,
    transfer: impl AsyncFnOnce(&Reporter) -> Result<(), ApiError> + Send + 'static,
) -> Result<Response, ApiError> {
    let (sender, messages) = mpsc::sync_channel(MESSAGES_MAX);
    let (cancel_on_drop, cancelled) = oneshot::channel::<()>();
    std::thread::Builder::new().name("image transfer".into()).spawn(move || {
        let reporter = Reporter { sender, stages, state: Mutex::default() };
        let outcome = image::remote::block_on(async {
            tokio::select! {
                outcome = transfer(&reporter) => outcome,
                _ = cancelled => Ok(()),
            }
        });
        if let Err(error) = outcome.unwrap_or_else(|error| Err(error.into())) {
            reporter.sender.send(Err(error)).ok();
        }
    })?;
    let first = next(&messages, &hangup).transpose()?;
    Ok(Response::stream(JSON, move |output| {
        let _cancel_on_drop = cancel_on_drop;
        for message in first.map(Ok).into_iter().chain(std::iter::from_fn(|| next(&messages, &hangup))) {
            output.write_all(line(&message.unwrap_or_else(|error| failure(&error))).as_bytes())?;
            output.flush()?;
        }
        Ok(())
    }))
}

/// Waits for a message. Returns `None` when the transfer has ended or the client has left.
fn next(messages: &Receiver<Message>, hangup: &Hangup) -> Option<Message> {
    while !hangup.is_set() {
        match messages.recv_timeout(HANGUP_POLL) {
            Err(RecvTimeoutError::Timeout) => {}
            received => return received.ok(),
        }
    }
    None
}

/// Formats a message of the stream. Some clients split the stream at docker's line ending.
pub(super) fn line(message: &Value) -> String {
    format!("{message}\r\n")
}

/// Returns the message that reports an error inside a stream.
pub(super) fn failure(error: &ApiError) -> Value {
    json!({"errorDetail": {"message": error.message}, "error": error.message})
}

/// Turns the events of a transfer into messages for the client.
#[derive(Debug)]
pub(super) struct Reporter {
    sender: SyncSender<Message>,
    stages: &'static Stages,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// A message that is held back until the transfer reports its first event.
    heading: Option<Value>,
    /// The layers of the current image, each with the time of its last byte count.
    layers: BTreeMap<Digest, Option<Instant>>,
    /// The layers of the current image that were transferred completely.
    transferred: Vec<Digest>,
}

impl Reporter {
    /// Sends a message, and waits if the client is slow. Call it only between transfers.
    pub(super) fn send(&self, message: Value) {
        self.sender.send(Ok(message)).ok();
    }

    /// Begins an image. `heading` is sent with the first event, so that an error before that event
    /// can still decide the status code.
    pub(super) fn begin(&self, heading: Option<Value>) {
        *locked(&self.state) = State { heading, ..State::default() };
    }

    /// Reports `status` for each layer of the current image that was transferred.
    pub(super) fn finish_layers(&self, status: &str) {
        let layers = std::mem::take(&mut locked(&self.state).transferred);
        layers.iter().for_each(|digest| self.send(layer_status(digest, status)));
    }
}

impl Progress for Reporter {
    fn event(&self, event: Event<'_>) {
        let mut state = locked(&self.state);
        for message in state.heading.take().into_iter().chain(state.message(self.stages, &event)) {
            self.sender.try_send(Ok(message)).ok();
        }
    }
}

impl State {
    /// Returns the message for an event. Like docker, it reports only on layers.
    fn message(&mut self, stages: &Stages, event: &Event<'_>) -> Option<Value> {
        match *event {
            Event::Queued { digest, content: Content::Layer, size: _ } => {
                self.layers.insert(*digest, None);
                Some(layer_status(digest, stages.queued))
            }
            Event::Exists { digest } if self.layers.contains_key(digest) => Some(layer_status(digest, stages.exists)),
            Event::Done { digest } if self.layers.contains_key(digest) => {
                self.transferred.push(*digest);
                Some(layer_status(digest, stages.done))
            }
            Event::Retry { digest, cause, wait_ms } if self.layers.contains_key(digest) => {
                Some(layer_status(digest, &format!("Retrying in {} seconds: {cause}", wait_ms.div_ceil(1000))))
            }
            Event::Moved { digest, done, size } => self.byte_count(digest, stages.moving, done, size),
            Event::Unpacking { digest, done, size } => self.byte_count(digest, "Extracting", done, size),
            // Docker has no such messages. The counts of bytes have the size of the delta.
            Event::Delta { .. } | Event::Whole { .. } => None,
            Event::Message(text) => Some(json!({"status": text})),
            Event::Queued { .. } | Event::Exists { .. } | Event::Done { .. } | Event::Retry { .. } => None,
        }
    }

    fn byte_count(&mut self, digest: &Digest, status: &str, done: u64, size: u64) -> Option<Value> {
        let reported = self.layers.get_mut(digest)?;
        if done < size && reported.is_some_and(|time| time.elapsed() < REPORT_EVERY) {
            return None;
        }
        *reported = Some(Instant::now());
        let mut message = layer_status(digest, status);
        message["progressDetail"] = json!({"current": done, "total": size});
        message["progress"] = format!("{}/{}", show_size(done), show_size(size)).into();
        Some(message)
    }
}

fn layer_status(digest: &Digest, status: &str) -> Value {
    json!({"status": status, "progressDetail": {}, "id": digest.short()})
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;
    use std::sync::Arc;

    const STAGES: Stages = Stages { queued: "queued", exists: "exists", moving: "moving", done: "done" };

    #[test]
    fn only_layers_are_reported() {
        let layer = Digest::sha256(b"layer");
        let config = Digest::sha256(b"config");
        let mut state = State::default();
        let events = [
            Event::Queued { digest: &config, content: Content::Config, size: 1 },
            Event::Done { digest: &config },
            Event::Queued { digest: &layer, content: Content::Layer, size: 2 },
            Event::Moved { digest: &layer, done: 2, size: 2 },
            Event::Done { digest: &layer },
        ];
        let messages = events.iter().filter_map(|event| state.message(&STAGES, event));
        assert_eq!(messages.map(|message| message["status"].clone()).collect::<Vec<_>>(), ["queued", "moving", "done"]);
        assert_eq!(state.transferred, [layer]);
    }

    #[test]
    fn an_error_before_the_first_event_is_the_status_code() {
        let (server, _client) = UnixStream::pair().unwrap();
        let response = stream(Hangup(Arc::new(server)), &STAGES, async |reporter| {
            reporter.begin(Some(json!({"status": "heading"})));
            Err(ApiError::not_found("missing"))
        });
        assert_eq!(response.err(), Some(ApiError::not_found("missing")));
    }

    #[test]
    fn a_transfer_is_cancelled_when_the_client_leaves() {
        let (server, _) = UnixStream::pair().unwrap();
        let (held, dropped) = mpsc::sync_channel::<()>(0);
        let response = stream(Hangup(Arc::new(server)), &STAGES, async move |_| {
            let _held = held;
            std::future::pending().await
        });
        drop(response);
        assert_eq!(dropped.recv_timeout(Duration::from_secs(60)), Err(RecvTimeoutError::Disconnected));
    }
}
