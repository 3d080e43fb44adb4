//! The terminal of the web page: a WebSocket to a shell in any container. The module translates
//! between WebSocket messages and the frames of [`scheduler::exec`].

use super::browser::Validity;
use super::reply::{Body, Problem, build};
use super::{Call, Context, keys, nodes};
use crate::instances::exec::{self, Incoming};
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use p2p::supervisor::Spawner;
use scheduler::exec::{Ask, Frame};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::server::create_response_with_body;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};

/// Maximum size of a message from the browser. The largest ones hold pasted text.
const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// Size of the buffer between the socket and the process, and the most input in one frame.
const BLOCK_BYTES: usize = 64 * 1024;
/// Maximum length of a container's name, a command or a user. They go into the audit log.
const WORD_BYTES_MAX: usize = 256;
/// Maximum length of the reason for a failure.
const REASON_BYTES_MAX: usize = 4096;
/// The container's node sends a frame every two seconds. After this silence it counts as lost.
const SILENCE_MAX: Duration = Duration::from_secs(45);
/// Time for the browser to take the last message and to confirm the end of the socket.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);
/// The script that starts the default shell.
const SHELL: &str = "command -v bash >/dev/null && exec bash; exec sh";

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

/// Records the terminal in the audit log and connects it to the container's node.
pub(super) async fn begin(
    context: &Arc<Context>,
    call: &Call,
    request: Request<()>,
) -> Result<Response<Body>, Problem> {
    let terminal = Terminal::requested(call, request)?;
    let node = nodes::find(context, call.text("node").unwrap_or("self")).await?;
    context.mesh.audit(call.actor.clone(), format!("{} on {}", terminal.action, node.name)).await?;
    let (mesh, service) = (context.mesh.clone(), exec::Service::terminals(&context.worker));
    let (owned, who) = (Arc::clone(context), call.actor.who.clone());
    let revoked = async move { keys::ended(&owned, &who).await };
    let serve = move |stream| async move { exec::pass(stream, &mesh, &service, &node.id).await };
    Ok(terminal.open(&context.handle.tasks, revoked, serve))
}

/// A valid request for a terminal.
pub(super) struct Terminal {
    /// The description for the audit log.
    pub(super) action: String,
    ask: Ask,
    upgrade: OnUpgrade,
    /// Holds the permits of the connection.
    request: Request<()>,
    response: Response<Body>,
}

impl Terminal {
    /// Checks the parameters and the WebSocket handshake.
    pub(super) fn requested(call: &Call, mut request: Request<()>) -> Result<Self, Problem> {
        let container = word("the container", call.part("id"))?;
        let given = |name: &str| call.text(name).map(|value| word(name, value)).transpose();
        let (command, user) = (given("command")?, given("user")?);
        let mut action = format!("open a terminal in container {container}");
        action.extend(command.iter().map(|command| format!(" with {command}")));
        action.extend(user.iter().map(|user| format!(" as {user}")));
        let ask = Ask {
            instance: container,
            args: command.map_or_else(|| ["sh", "-c", SHELL].map(str::to_owned).into(), |command| vec![command]),
            user: user.unwrap_or_default(),
            size: Some((call.number("rows")?.unwrap_or(24), call.number("columns")?.unwrap_or(80))),
            tty: true,
            interactive: true,
            ..Ask::default()
        };
        let no_websocket = |reason: &str| Problem::bad_request(format!("this endpoint is a WebSocket: {reason}"));
        let response = create_response_with_body(&request, || build(101, "text/plain", Vec::new()).into_body());
        let response = response.map_err(|error| no_websocket(&error.to_string()))?;
        let upgrade = request.extensions_mut().remove().ok_or_else(|| no_websocket("the upgrade is missing"))?;
        Ok(Self { action, ask, upgrade, request, response })
    }

    /// Accepts the WebSocket and passes an exec stream to `serve`. The terminal closes when
    /// `revoked` resolves, or when the [`Validity`] of the request ends.
    pub(super) fn open<F: Future<Output = ()> + Send + 'static>(
        self,
        tasks: &Spawner,
        revoked: impl Future<Output = ()> + Send + 'static,
        serve: impl FnOnce(DuplexStream) -> F + Send + 'static,
    ) -> Response<Body> {
        let Self { action: _, ask, upgrade, request, response } = self;
        let validity = request.extensions().get::<Validity>().cloned();
        let ended = async move {
            match validity {
                Some(validity) => tokio::select! { () = validity.ended() => {}, () = revoked => {} },
                None => revoked.await,
            }
        };
        let spawner = tasks.clone();
        tasks.spawn("terminal", async move {
            let Ok(stream) = upgrade.await else { return };
            let (near, far) = tokio::io::duplex(BLOCK_BYTES);
            spawner.spawn("terminal process", serve(far));
            relay(TokioIo::new(stream), near, ask, ended).await;
            drop(request);
        });
        response
    }
}

fn word(name: &str, text: &str) -> Result<String, Problem> {
    if (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    Err(Problem::bad_request(format!("{name} must be one word of at most {WORD_BYTES_MAX} ASCII characters")))
}

/// Carries a terminal until one side ends it. Dropping `process` makes its node end the process.
async fn relay(
    browser: impl AsyncRead + AsyncWrite + Unpin,
    process: DuplexStream,
    ask: Ask,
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
            Some(Frame::Ask(_) | Frame::Input(_) | Frame::Size(..)) | None => {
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
    ask: Ask,
) -> Option<Outcome> {
    let mut frames = vec![Frame::Ask(ask)];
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_words_reach_the_audit_log() {
        assert!(word("command", "/bin/zsh").is_ok());
        for text in ["", "sh on n2", "sh\n", "\u{1b}[2J", &"a".repeat(WORD_BYTES_MAX + 1)] {
            assert!(word("command", text).is_err(), "{text}");
        }
    }
}
