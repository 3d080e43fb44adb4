//! Request/response calls between members. Each call uses its own stream, with one frame each way.
//!
//! A frame in front names the handler. In a call for a project, a second one names the party whose
//! share it uses. The peer accepts a raw stream with one byte.

use std::sync::Arc;
use std::time::Duration;

use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use libp2p::{PeerId, Stream, StreamProtocol};
use libp2p_stream::OpenStreamError;
use serve::limiter::{Limiter, Party};
use tracing::{Instrument as _, info_span};

use super::inbound::Inbound;
use super::lanes::read_frame;
use super::node_of;
use super::stream_limits::{Admitted, StreamLimiter};
use crate::id::NodeId;
use crate::membership::Role;
use crate::mesh::{CALL_MAX, Handler, Refusal, Serve};
use crate::supervisor::Supervisor;
use crate::wire;

/// Timeout for a call, including retries.
pub const CALL_TIME: Duration = Duration::from_secs(10);
/// Maximum number of requests handled concurrently per protocol. Further requests wait.
pub const CALLS_MAX: usize = 64;
/// The part of [`CALLS_MAX`] that only operators and the nodes themselves can use.
const CALLS_RESERVED: usize = 16;
/// The longest wait of a project's request for its share. The refusal must still reach the caller.
const SHARE_WITHIN: Duration = Duration::from_secs(5);
/// The start of the frame that names a party. No request in JSON or postcard begins like this.
const PARTY_PREFIX: &[u8] = b"\xffparty/1 ";
/// Maximum number of queued or running requests from one member, so that a single member cannot use
/// up all of [`CALLS_MAX`].
const CALLS_EACH_MAX: usize = 48;
/// Delays between retries of a call whose connection broke. They leave time for the nodes to
/// reconnect.
const AGAIN_AFTER: [Duration; 3] = [Duration::from_millis(100), Duration::from_millis(300), Duration::from_millis(900)];
/// Maximum time that a call waits for a newly connected peer to authenticate. A call can overtake
/// the peer's `Hello` handshake message, because they use different streams.
const HELLO_TIME: Duration = Duration::from_secs(3);

/// Calls a peer, and sends the request again if the connection breaks. The peer's handler may
/// therefore see a request twice.
///
/// Broken connections are routine: when two nodes dial each other at the same time, one of the two
/// connections is closed.
pub(crate) async fn call(
    control: libp2p_stream::Control,
    peer: PeerId,
    protocol: &str,
    party: &Party,
    bytes: Vec<u8>,
) -> Result<Vec<u8>, Failure> {
    if bytes.len() > CALL_MAX {
        let words = format!("the request has {} bytes, at most {CALL_MAX} are allowed", bytes.len());
        return Err(Failure::Never(words));
    }
    let mut frames = wire::frame(&bytes);
    if matches!(party, Party::Project(_)) {
        frames = [wire::frame(&[PARTY_PREFIX, party.name().as_bytes()].concat()), frames].concat();
    }
    let work = async {
        let mut pauses = AGAIN_AFTER.iter();
        loop {
            match once(control.clone(), peer, protocol, &frames).await {
                Ok(answer) => return Ok(answer),
                Err(Failure::Link(words)) => match pauses.next() {
                    Some(pause) => tokio::time::sleep(*pause).await,
                    None => return Err(Failure::Link(words)),
                },
                Err(failure) => return Err(failure),
            }
        }
    };
    tokio::time::timeout(CALL_TIME, work)
        .await
        .unwrap_or_else(|_| Err(Failure::Link("no answer within ten seconds".to_owned())))
}

/// Failure of a call.
pub(crate) enum Failure {
    /// The peer's handler rejected the request with this message.
    Refused(String),
    /// A permanent failure that a retry cannot fix.
    Never(String),
    /// The connection broke, the peer does not serve the protocol yet, or it was too slow.
    Link(String),
}

/// Opens a raw stream. If it `waits`, it returns once the peer has accepted the stream. Otherwise a
/// node that is still starting would look like a handler that has ended without a word.
pub(crate) async fn open(
    control: libp2p_stream::Control,
    peer: PeerId,
    protocol: &str,
    waits: bool,
) -> Result<Stream, String> {
    let work = async {
        let mut stream = begin(control, peer, protocol).await.map_err(|error| error.to_string())?;
        if waits && stream.read_exact(&mut [0]).await.is_err() {
            return Err("it closed the stream, and may be starting or busy".to_owned());
        }
        Ok(stream)
    };
    tokio::time::timeout(CALL_TIME, work).await.unwrap_or_else(|_| Err("no answer in time".to_owned()))
}

/// Begins a stream to the handler of `protocol`. A peer that has none closes the stream.
pub(super) async fn begin(
    mut control: libp2p_stream::Control,
    peer: PeerId,
    protocol: &str,
) -> Result<Stream, OpenStreamError> {
    let mut stream = control.open_stream(peer, StreamProtocol::new(wire::CALL)).await?;
    stream.write_all(&wire::frame(protocol.as_bytes())).await.map_err(OpenStreamError::Io)?;
    stream.flush().await.map_err(OpenStreamError::Io)?;
    Ok(stream)
}

async fn once(
    control: libp2p_stream::Control,
    peer: PeerId,
    protocol: &str,
    frames: &[u8],
) -> Result<Vec<u8>, Failure> {
    let link = |error: std::io::Error| Failure::Link(error.to_string());
    let mut stream = begin(control, peer, protocol).await.map_err(|error| match error {
        OpenStreamError::Io(error) => link(error),
        other => Failure::Never(other.to_string()),
    })?;
    stream.write_all(frames).await.map_err(link)?;
    stream.flush().await.map_err(link)?;
    let answer = read_frame(&mut stream, CALL_MAX + 1).await.map_err(Failure::Link)?;
    // A starting node is a member before it serves all its protocols.
    let answer = answer.ok_or_else(|| Failure::Link("the peer closed the stream without an answer".to_owned()))?;
    let _ = stream.close().await;
    match answer.split_first() {
        Some((0, answer)) => Ok(answer.to_vec()),
        Some((_, words)) => Err(Failure::Refused(String::from_utf8_lossy(words).chars().take(1024).collect())),
        None => Err(Failure::Never("an empty answer".to_owned())),
    }
}

/// Returns a peer's role, waiting up to [`HELLO_TIME`] for the peer to connect and authenticate.
/// Returns `None` on timeout.
pub(crate) async fn role_of(admitted: &Admitted, node: NodeId) -> Option<Role> {
    let until = tokio::time::Instant::now() + HELLO_TIME;
    loop {
        let role = admitted.read().expect("the lock is not poisoned").linked.get(&node).copied();
        if role.is_some() {
            return role;
        }
        if tokio::time::Instant::now() >= until {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until `node` has authenticated, and fails unless its role is at least `least`.
/// The role comes from the handshake, so it is known even before the certificate's row.
pub(crate) async fn check_callee(admitted: &Admitted, node: NodeId, least: Role) -> Result<(), String> {
    let role = role_of(admitted, node).await.ok_or("there is no connection to it")?;
    check_role(role, least)
}

/// Fails if the `role` of a called node is below `least`.
pub(crate) fn check_role(role: Role, least: Role) -> Result<(), String> {
    if role >= least { Ok(()) } else { Err(format!("it is a {role}")) }
}

/// Wraps a handler so that it runs on the current runtime, and not on the mesh's thread.
pub(crate) fn on_this_runtime(handler: Handler) -> Handler {
    let runtime = tokio::runtime::Handle::current();
    Arc::new(move |peer, request| {
        let handler = Arc::clone(&handler);
        // Dropping the set aborts a call that has timed out.
        let mut call = tokio::task::JoinSet::new();
        call.spawn_on(async move { handler(peer, request).await }.in_current_span(), &runtime);
        Box::pin(async move {
            let answer = call.join_next().await.and_then(Result::ok);
            answer.unwrap_or_else(|| Err(Refusal::new("the handler of the call has failed")))
        })
    })
}

/// Starts serving a protocol to the nodes that have at least the role `least`.
pub(crate) fn serve(
    inbound: &Inbound,
    protocol: &str,
    serve: Serve,
    least: Role,
    admitted: Admitted,
    acceptors: &mut Supervisor,
) -> Result<(), String> {
    let mut streams = inbound.accept(protocol).ok_or_else(|| format!("protocol {protocol} is served already"))?;
    let limiter = StreamLimiter::new(admitted.clone(), CALLS_EACH_MAX);
    let serve = Arc::new(serve);
    // Use `spawn_finite`, so that the supervisor does not treat a normal exit of this task as a
    // failure. The task exits normally when the receiver of the incoming streams is dropped.
    acceptors.spawn_finite(protocol, async move {
        let slots = Limiter::new(CALLS_MAX, CALLS_RESERVED);
        while let Some((peer, mut stream)) = streams.recv().await {
            let Some((node, _)) = node_of(&peer) else { continue };
            if let Serve::Streams(sender) = &*serve
                && sender.is_closed()
            {
                return;
            }
            // Drop the stream if the peer already has too many open. Waiting for a permit here
            // would block the accept loop for all peers.
            let Some(permit) = limiter.try_acquire(node) else { continue };
            let admitted = admitted.clone();
            let serve = Arc::clone(&serve);
            let slots = slots.clone();
            tokio::spawn(async move {
                // Take a slot only after the peer has authenticated, so that non-members cannot
                // exhaust them.
                if let Some(role) = role_of(&admitted, node).await.filter(|role| *role >= least) {
                    // Only its own permits limit a worker, so that it cannot block the others.
                    let slots = role.is_trusted().then_some(&slots);
                    match &*serve {
                        Serve::Calls(handler) => {
                            let span = info_span!("call", peer = %node);
                            let work = answer(stream, node, Arc::clone(handler), slots).instrument(span);
                            let _ = tokio::time::timeout(CALL_TIME * 2, work).await;
                        }
                        Serve::Streams(sender) => {
                            let accepted = tokio::time::timeout(CALL_TIME, accept(&mut stream)).await;
                            if matches!(accepted, Ok(Ok(()))) {
                                let _ = sender.send((node, stream)).await;
                            }
                        }
                    }
                }
                drop(permit);
            });
        }
    });
    Ok(())
}

/// Sends the byte for which [`open`] waits.
async fn accept(stream: &mut Stream) -> std::io::Result<()> {
    stream.write_all(&[0]).await?;
    stream.flush().await
}

async fn answer(mut stream: Stream, node: NodeId, handler: Handler, slots: Option<&Limiter>) -> Result<(), String> {
    let Some(mut request) = read_frame(&mut stream, CALL_MAX).await? else { return Ok(()) };
    let mut party = Party::Operators;
    if let Some(name) = request.strip_prefix(PARTY_PREFIX) {
        party = Party::named(&String::from_utf8_lossy(name));
        request = read_frame(&mut stream, CALL_MAX).await?.ok_or("the request is missing")?;
    }
    let within = if party == Party::Operators { CALL_TIME } else { SHARE_WITHIN };
    let slot = match slots {
        Some(slots) => tokio::time::timeout(within, slots.acquire(&party)).await.map(Some),
        None => Ok(None),
    };
    let handled = match &slot {
        Ok(_) => handler(node, request).await,
        Err(_) => Err(Refusal::new("your share of the calls to that node is in use; try again")),
    };
    let (status, content) = match handled {
        Ok(bytes) if bytes.len() <= CALL_MAX => (0, bytes),
        Ok(bytes) => (1, format!("the answer has {} bytes, at most {CALL_MAX} are allowed", bytes.len()).into_bytes()),
        Err(refusal) => (1, refusal.reason.into_bytes()),
    };
    let out = [&[status][..], &content[..]].concat();
    stream.write_all(&wire::frame(&out)).await.map_err(|error| error.to_string())?;
    stream.close().await.map_err(|error| error.to_string())
}
