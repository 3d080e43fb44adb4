//! The terminal of the web page: a WebSocket to a shell in any container. The module translates
//! between WebSocket messages and the frames of [`client::exec`].

use crate::browser::Validity;
use axum::body::Body;
use client::Problem;
use client::exec::{ExecRequest, Frame};
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use operation::Connection;
use p2p::supervisor::Spawner;
use replicas::instances::exec::Incoming;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

/// Maximum size of a message from the browser. The largest ones hold pasted text.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Maximum size of the input in one frame.
const BLOCK_BYTES: usize = 64 * 1024;
/// Maximum length of the reason for a failure.
const REASON_BYTES_MAX: usize = 4096;
/// The container's node sends a frame every two seconds. After this silence it counts as lost.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// Time for the browser to take the last message and to confirm the end of the socket.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// A text message from the browser.
#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", deny_unknown_fields)]
enum Control {
    Resize { rows: u16, columns: u16 },
}

/// The last message to the browser.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Outcome {
    Exit { code: i32 },
    Error { message: String },
}

impl Outcome {
    fn error(message: &str) -> Self {
        Self::Error { message: message.trim().to_owned() }
    }
}

/// A valid WebSocket handshake.
pub(crate) struct Handshake {
    upgrade: OnUpgrade,
    validity: Option<Validity>,
    response: Response<Body>,
}

impl Handshake {
    pub(crate) fn check(parts: Parts) -> Result<Self, Problem> {
        let mut request = Request::from_parts(parts, ());
        let no_websocket = |reason: &str| Problem::bad_request(format!("this endpoint is a WebSocket: {reason}"));
        let response =
            create_response_with_body(&request, Body::empty).map_err(|error| no_websocket(&error.to_string()))?;
        let upgrade = request.extensions_mut().remove().ok_or_else(|| no_websocket("the upgrade is missing"))?;
        Ok(Self { upgrade, validity: request.extensions_mut().remove(), response })
    }

    /// Accepts the WebSocket and starts `process`. The terminal closes with the caller's token, and
    /// with the [`Validity`] of the request.
    pub(crate) fn accept(self, tasks: &Spawner, connection: Connection, process: ExecRequest) -> Response<Body> {
        let Self { upgrade, validity, response } = self;
        let Connection { stream, server, revoked } = connection;
        let ended = async move {
            match validity {
                Some(validity) => tokio::select! { () = validity.ended() => {}, () = revoked => {} },
                None => revoked.await,
            }
        };
        let spawner = tasks.clone();
        tasks.spawn("terminal", async move {
            let Ok(browser) = upgrade.await else { return };
            spawner.spawn("terminal process", server);
            relay(TokioIo::new(browser), stream, process, ended).await;
        });
        response
    }
}

/// Carries a terminal until one side ends it. Dropping `process` makes its node end the process.
async fn relay(
    browser: impl AsyncRead + AsyncWrite + Unpin,
    process: DuplexStream,
    ask: ExecRequest,
    ended: impl Future<Output = ()>,
) {
    let limit = Some(MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default().read_buffer_size(4096).max_message_size(limit).max_frame_size(limit);
    // The library queues a pong for each ping, also while the browser reads nothing.
    let config = config.max_write_buffer_size(MESSAGE_BYTES_MAX);
    let (mut screen, mut keyboard) =
        WebSocketStream::from_raw_socket(browser, Role::Server, Some(config)).await.split();
    let (reader, writer) = tokio::io::split(process);
    let outcome = tokio::select! {
        outcome = send_output(Incoming::new(reader), &mut screen) => outcome,
        outcome = send_input(&mut keyboard, writer, ask) => outcome,
        () = ended => Some(Outcome::error("the session has ended")),
    };
    let close = async {
        if let Some(outcome) = outcome {
            screen.send(Message::text(serde_json::to_string(&outcome).expect("the value serializes to JSON"))).await?;
            screen.send(Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() }))).await?;
        }
        while keyboard.next().await.transpose()?.is_some() {}
        Ok::<(), tungstenite::Error>(())
    };
    let _ = tokio::time::timeout(CLOSE_WITHIN, close).await;
}

/// Passes the process's output to the browser. Returns `None` if the browser has gone.
async fn send_output(mut frames: Incoming<DuplexStream>, screen: &mut (impl Sink<Message> + Unpin)) -> Option<Outcome> {
    // The output of the process goes to its terminal, so stderr holds only shoal's own errors.
    let mut reason = Vec::new();
    loop {
        let message = match tokio::time::timeout(SILENCE_MAX, frames.next()).await.ok().flatten() {
            // A write notices a lost browser even while the process reads no input.
            Some(Frame::Output(bytes)) if bytes.is_empty() => Message::Ping(Vec::new().into()),
            Some(Frame::Output(bytes)) => Message::binary(bytes),
            Some(Frame::Errors(bytes)) => {
                reason.extend(bytes);
                reason.truncate(REASON_BYTES_MAX);
                continue;
            }
            Some(Frame::End(code)) if code == 0 || reason.is_empty() => return Some(Outcome::Exit { code }),
            Some(Frame::End(_)) => return Some(Outcome::error(&String::from_utf8_lossy(&reason))),
            Some(Frame::Failed(reason)) => return Some(Outcome::error(&reason)),
            Some(Frame::Request(_) | Frame::Input(_) | Frame::Size(..)) | None => {
                return Some(Outcome::error("the container's node refused the terminal or no longer answers"));
            }
        };
        screen.send(message).await.ok()?;
    }
}

/// Starts the process and passes it the browser's messages. Returns `None` if the browser has gone.
async fn send_input(
    keyboard: &mut (impl Stream<Item = tungstenite::Result<Message>> + Unpin),
    mut process: impl AsyncWrite + Unpin,
    ask: ExecRequest,
) -> Option<Outcome> {
    let mut frames = vec![Frame::Request(ask)];
    loop {
        for frame in frames {
            // After a failed write, `send_output` reads the reason and ends the terminal.
            let _ = process.write_all(&frame.encode()).await;
        }
        frames = match keyboard.next().await?.ok()? {
            Message::Binary(bytes) => bytes.chunks(BLOCK_BYTES).map(|block| Frame::Input(block.to_vec())).collect(),
            Message::Text(text) => match serde_json::from_str(text.as_str()) {
                Ok(Control::Resize { rows, columns }) => vec![Frame::Size(rows, columns)],
                Err(error) => return Some(Outcome::error(&format!("invalid text message: {error}"))),
            },
            Message::Close(_) => return None,
            Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => Vec::new(),
        };
    }
}
