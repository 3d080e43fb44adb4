//! The queries between nodes: one request and one answer on a stream.
//!
//! The stream has the frames of [`text::frame`], and each body is JSON. The caller sends
//! a [`Head`] and the request. The other node sends empty frames while it works, and then the
//! answer or an error. The caller can therefore tell a frozen node from a long search.

use super::error::{ErrorKind, FleetError};
use base::peers::{self, Channel};
use observe::series::Millis;
use p2p::Mesh;
use p2p::membership::{Liveness, Member};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serve::limiter::Party;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use text::frame;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

pub(crate) const CHANNEL: Channel = Channel::among_members("observe").also_to_workers();

/// The kinds of frames.
const HEAD: u8 = 0;
const BODY: u8 = 1;
const WORKING: u8 = 2;
const ERROR: u8 = 3;

/// A node that sends nothing for this long, plus a few round trips, counts as silent.
const SILENCE: Duration = Duration::from_secs(1);
/// The silence allowed to a node whose heartbeats arrive. It is more likely busy than frozen.
const SILENCE_OF_LIVE_NODES: Duration = Duration::from_secs(3);
/// The silence allowed during a request that fails as a whole if the caller gives up on the node.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Interval between the frames that show that a node is still working.
const WORKING_EVERY: Duration = Duration::from_millis(200);
/// Maximum duration of a request, so that a peer cannot keep it open forever.
pub(crate) const REQUEST_WITHIN: Duration = Duration::from_secs(120);
/// Maximum size of a request. The largest is a batch of summary series.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// Maximum size of one node's answer.
const ANSWER_BYTES_MAX: usize = 16 << 20;
/// Maximum size of all answers to one question, which bounds its memory in a large mesh.
const ANSWERS_BYTES_MAX: usize = 48 << 20;
/// Clock offsets are rounded to a multiple of this, so that the noise of their measurement does not
/// change the times of log lines from one request to the next.
const OFFSET_STEP_MS: Millis = 1_000;
/// The largest clock offset, about 100 years. A peer can then not make sums of times overflow.
const OFFSET_MAX_MS: Millis = 3_000_000_000_000;
/// The longest time that a request is expected to travel.
const DELAY_MAX_MS: Millis = 2_000;

/// The first frame of a request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Head {
    pub(crate) kind: String,
    /// The name of the party for which the caller asks.
    #[serde(default)]
    pub(crate) party: String,
    /// The caller's clock.
    sent_ms: Millis,
    /// The receiver's clock minus the caller's clock, as the caller's mesh measured it.
    offset_ms: Option<Millis>,
}

impl Head {
    /// Returns this host's clock minus the caller's clock.
    ///
    /// The mesh's measurement is the more exact one, but it is wrong for a while after a clock has
    /// jumped or a node was frozen. It counts only if the time in the request confirms it.
    pub(crate) fn offset_ms(&self, now: Millis) -> Millis {
        let seen = now.saturating_sub(self.sent_ms);
        let fits = |offset: &Millis| (-OFFSET_STEP_MS / 2..=DELAY_MAX_MS).contains(&seen.saturating_sub(*offset));
        let offset = self.offset_ms.filter(fits).or_else(|| Some(0).filter(fits)).unwrap_or(seen);
        let offset = offset.clamp(-OFFSET_MAX_MS, OFFSET_MAX_MS);
        (offset + offset.signum() * OFFSET_STEP_MS / 2) / OFFSET_STEP_MS * OFFSET_STEP_MS
    }
}

/// The number of bytes that the answers to one question may still take.
#[derive(Debug)]
pub(crate) struct Budget(AtomicUsize);

impl Default for Budget {
    fn default() -> Self {
        Self(AtomicUsize::new(ANSWERS_BYTES_MAX))
    }
}

impl Budget {
    /// Takes `bytes` from the budget. Returns false if too few are left.
    fn take(&self, bytes: usize) -> bool {
        let mut left = self.0.load(Ordering::Relaxed);
        while let Some(rest) = left.checked_sub(bytes) {
            match self.0.compare_exchange(left, rest, Ordering::Relaxed, Ordering::Relaxed) {
                Ok(_) => return true,
                Err(changed) => left = changed,
            }
        }
        false
    }
}

/// Sends a request to a peer and waits for its answer.
pub(crate) async fn ask<R: super::Request>(
    mesh: &Mesh,
    peer: &Member,
    party: &Party,
    request: &R,
    budget: &Budget,
) -> Result<R::Answer, FleetError> {
    let deadline = request.deadline();
    let round_trip = Duration::from_micros(peer.rtt_us.unwrap_or(0)).min(SILENCE);
    let of_reads = if peer.liveness == Liveness::Alive { SILENCE_OF_LIVE_NODES } else { SILENCE };
    let silence = if R::IS_ESSENTIAL { SILENCE_MAX } else { of_reads + 3 * round_trip };
    let opened = timeout(silence, peers::open(mesh, CHANNEL, peer.id)).await.map_err(|_| silent())?;
    let mut stream = opened.map_err(|_| silent())?;
    let head = Head {
        kind: R::KIND.to_owned(),
        party: party.name(),
        sent_ms: super::now_ms(),
        offset_ms: peer.clock_offset_ms,
    };
    let exchange = async {
        write(&mut stream, HEAD, &encode(&head)).await?;
        write(&mut stream, BODY, &encode(request)).await?;
        read_answer(&mut stream, silence, budget).await
    };
    let late = || FleetError::failed(format!("the request took more than {} s", deadline.as_secs()));
    let bytes = timeout(deadline, exchange).await.map_err(|_| late())??;
    // Parsing megabytes on a thread of the runtime would delay the heartbeats of the mesh.
    host::spawn_blocking(move || decode(&bytes)).await.unwrap_or_else(|error| Err(FleetError::failed(error)))
}

async fn read_answer(
    stream: &mut (impl AsyncRead + Unpin),
    silence: Duration,
    budget: &Budget,
) -> Result<Vec<u8>, FleetError> {
    let fits = |kind, length| match kind {
        WORKING => length == 0,
        _ => budget.take(length),
    };
    loop {
        match read(stream, silence, fits).await? {
            (WORKING, _) => {}
            (BODY, bytes) => return Ok(bytes),
            (_, bytes) => {
                let FleetError { kind, message } = decode(&bytes)?;
                return Err(FleetError::new(kind, super::plain(&message)));
            }
        }
    }
}

/// Reads the head and the body of a request.
pub(crate) async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> Result<(Head, Vec<u8>), FleetError> {
    let fits = |_, length| length <= REQUEST_BYTES_MAX;
    let mut frame = async |wanted: u8| match read(stream, SILENCE_MAX, fits).await? {
        (kind, bytes) if kind == wanted => Ok(bytes),
        _ => Err(FleetError::invalid("the request has an unexpected frame")),
    };
    Ok((decode(&frame(HEAD).await?)?, frame(BODY).await?))
}

/// Sends signs of life until `answer` is ready, and then sends it. Gives up if the caller is gone.
pub(crate) async fn respond(
    stream: &mut (impl AsyncWrite + Unpin),
    answer: impl Future<Output = Result<Vec<u8>, FleetError>>,
) -> Result<(), FleetError> {
    let mut answer = std::pin::pin!(answer);
    let answer = loop {
        write(stream, WORKING, &[]).await?;
        if let Ok(answer) = timeout(WORKING_EVERY, &mut answer).await {
            break answer;
        }
    };
    match answer {
        Ok(bytes) if bytes.len() <= ANSWER_BYTES_MAX => write(stream, BODY, &bytes).await?,
        Ok(_) => write(stream, ERROR, &encode(&too_large())).await?,
        Err(error) => write(stream, ERROR, &encode(&error)).await?,
    }
    stream.shutdown().await.map_err(|_| silent())
}

async fn write(stream: &mut (impl AsyncWrite + Unpin), kind: u8, body: &[u8]) -> Result<(), FleetError> {
    let head = frame::head(kind, body.len(), usize::MAX).map_err(|_| too_large())?;
    let send = async {
        stream.write_all(&head).await?;
        stream.write_all(body).await?;
        stream.flush().await
    };
    send.await.map_err(|_| silent())
}

/// Reads one frame if `fits` accepts its kind and length. Fails if no byte arrives for `silence`.
async fn read(
    stream: &mut (impl AsyncRead + Unpin),
    silence: Duration,
    fits: impl FnOnce(u8, usize) -> bool,
) -> Result<(u8, Vec<u8>), FleetError> {
    let mut head = frame::Head::default();
    fill(stream, silence, &mut head).await?;
    let (kind, length) = frame::parse(head, ANSWER_BYTES_MAX).map_err(|_| too_large())?;
    if !fits(kind, length) {
        return Err(too_large());
    }
    let mut body = vec![0; length];
    fill(stream, silence, &mut body).await?;
    Ok((kind, body))
}

async fn fill(stream: &mut (impl AsyncRead + Unpin), silence: Duration, mut rest: &mut [u8]) -> Result<(), FleetError> {
    while !rest.is_empty() {
        let Ok(Ok(count @ 1..)) = timeout(silence, stream.read(rest)).await else { return Err(silent()) };
        rest = &mut rest[count..];
    }
    Ok(())
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the value serializes to JSON")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, FleetError> {
    // The parser's message can quote the peer's text, so only its position is kept.
    let invalid = |error: serde_json::Error| format!("failed to parse a message at byte {}", error.column());
    serde_json::from_slice(bytes).map_err(|error| FleetError::failed(invalid(error)))
}

fn silent() -> FleetError {
    FleetError::new(ErrorKind::Silent, "")
}

fn too_large() -> FleetError {
    FleetError::failed("the answer is too large; ask for a shorter time range or fewer nodes")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Cursor;

    #[test]
    fn the_offset_of_the_mesh_counts_only_if_the_request_confirms_it() {
        let offset = |seen: Millis, offset_ms| {
            Head { kind: String::new(), party: String::new(), sent_ms: 0, offset_ms }.offset_ms(seen)
        };
        assert_eq!(offset(60_030, Some(60_000)), 60_000);
        assert_eq!(offset(-59_970, Some(-60_000)), -60_000);
        assert_eq!((offset(900, Some(3)), offset(900, None)), (0, 0), "a delay is not an offset");
        assert_eq!(offset(5, Some(-30_000)), 0, "the measurement after a freeze is wrong");
        assert_eq!(offset(3_600_000, Some(0)), 3_600_000, "the clock has just jumped");
        assert_eq!(offset(Millis::MIN, Some(Millis::MAX)), -OFFSET_MAX_MS);
    }

    #[tokio::test]
    async fn a_slow_answer_arrives_after_signs_of_life() {
        let mut sent = Cursor::new(Vec::new());
        let slow = async {
            tokio::time::sleep(WORKING_EVERY + Duration::from_millis(20)).await;
            Ok(b"7".to_vec())
        };
        respond(&mut sent, slow).await.unwrap();
        assert_eq!(sent.get_ref()[0], WORKING);
        sent.set_position(0);
        assert_eq!(read_answer(&mut sent, SILENCE, &Budget::default()).await.unwrap(), b"7");
    }

    #[tokio::test]
    async fn silent_and_oversized_answers_are_errors() {
        let (mut frozen, _open) = tokio::io::duplex(1);
        let error = read_answer(&mut frozen, Duration::from_millis(10), &Budget::default()).await.unwrap_err();
        assert_eq!(error.on("n5").message, "n5 did not answer");

        let mut huge = Cursor::new(vec![BODY, 255, 255, 255, 255]);
        assert_eq!(read_answer(&mut huge, SILENCE, &Budget::default()).await, Err(too_large()));
        let mut padded = Cursor::new(vec![WORKING, 0, 0, 0, 1, 0, BODY, 0, 0, 0, 0]);
        assert_eq!(read_answer(&mut padded, SILENCE, &Budget::default()).await, Err(too_large()));
        let mut small = Cursor::new(vec![BODY, 0, 0, 0, 2, b'{', b'}']);
        assert_eq!(read_answer(&mut small, SILENCE, &Budget(AtomicUsize::new(1))).await, Err(too_large()));
    }
}
