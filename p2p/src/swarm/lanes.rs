//! Long-lived streams to each peer. Each traffic class ("lane") has its own stream, so that
//! heartbeats never queue behind replication data.
//!
//! Sending never blocks. If a peer reads too slowly, messages to it are dropped, and the periodic
//! table sync later recovers the lost data.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, StreamExt as _};
use libp2p::{PeerId, Stream, StreamProtocol};
use tokio::sync::{mpsc, oneshot};

use super::stream_limits::{Admitted, Permit, StreamLimiter};
use super::{Event, node_of};
use crate::id::NodeId;
use crate::supervisor::Supervisor;
use crate::wire::{self, FRAME_MAX, Lane, Message};

/// Maximum number of frames queued for one outgoing stream. This fits the largest table sync
/// response (4 MiB in 16 KiB frames) with some margin.
pub const QUEUE_MAX: usize = 320;
/// Maximum number of bytes queued for one outgoing stream. This fits the largest table sync
/// response plus a few more frames.
pub const QUEUE_BYTES_MAX: usize = crate::sync::ANSWER_MAX + 8 * FRAME_MAX;
/// Maximum number of incoming streams per member and protocol. A member needs only one, but streams
/// of its earlier connections may not have closed yet.
const INBOUND_MAX: usize = 4;

/// Delays between attempts to open a stream to a peer. Without retries, a transient failure would
/// discard the queued messages, including the handshake.
const OPEN_AGAIN: [Duration; 4] = [Duration::from_millis(10); 4];
/// If a peer closes a newly opened stream within this time, we assume that it did not read the
/// data, and we resend the data on another stream.
///
/// This happens when the peer is busy: libp2p queues only one incoming stream per protocol and
/// drops any more.
const TAKEN_WITHIN: Duration = Duration::from_secs(1);
/// Delay before opening a new stream and resending, after the peer closed a stream without reading
/// it.
const TAKEN_AGAIN: Duration = Duration::from_millis(50);
/// Maximum number of times that a stream is opened while the peer keeps closing it unread. The
/// retry delays add up to less than the peer's handshake timeout.
const TAKEN_TRIES: usize = 20;
/// Time allowed for sending queued frames after a peer is disconnected.
const LINGER: Duration = Duration::from_secs(2);
/// The only byte that the reader of a stream ever writes. It answers the `Hello` of a clone, which
/// a message cannot do: that would go to any one of the connections with this key.
const KEY_IN_USE: [u8; 1] = [1];

/// The reason why no further stream is opened for a queue.
#[derive(Debug, PartialEq, Eq)]
enum End {
    Closed,
    KeyInUse,
}

#[derive(Debug)]
struct Outlet {
    number: u64,
    queue: mpsc::Sender<Vec<u8>>,
    /// Number of bytes in `queue`.
    waiting: Arc<AtomicUsize>,
    /// Dropping this sender cancels the stream's writer task. Closing the queue is not enough,
    /// because the task may be blocked writing to a peer that has stopped reading.
    _gone: oneshot::Sender<()>,
}

/// The outgoing message streams, one per peer and traffic class ("lane").
#[derive(Debug, Default)]
pub(crate) struct Lanes {
    outlets: BTreeMap<(NodeId, Lane), Outlet>,
    next: u64,
    /// Total bytes sent per protocol name, for metrics.
    pub(crate) bytes: BTreeMap<&'static str, u64>,
    /// Frames sent.
    pub(crate) frames: u64,
    /// Number of messages dropped because a peer's send queue was full or closed.
    pub(crate) dropped: u64,
}

impl Lanes {
    /// Queues a message on the stream for its traffic class, and opens that stream to the peer if
    /// necessary.
    pub(crate) fn send(
        &mut self,
        to: NodeId,
        peer: PeerId,
        message: &Message,
        control: &libp2p_stream::Control,
        events: &mpsc::Sender<Event>,
    ) {
        let lane = message.lane();
        let frame = wire::frame(&message.encode());
        *self.bytes.entry(lane.protocol()).or_default() += frame.len() as u64;
        let next = &mut self.next;
        let outlet = self.outlets.entry((to, lane)).or_insert_with(|| {
            *next += 1;
            let (queue, frames) = mpsc::channel(QUEUE_MAX);
            let waiting = Arc::new(AtomicUsize::new(0));
            let (_gone, gone) = oneshot::channel();
            let outlet = Outlet { number: *next, queue, waiting: Arc::clone(&waiting), _gone };
            let number = *next;
            let work = write(control.clone(), peer, lane, (frames, waiting));
            let events = events.clone();
            tokio::spawn(async move {
                let end = tokio::select! {
                    end = work => end,
                    () = linger(gone) => End::Closed,
                };
                if end == End::KeyInUse {
                    let _ = events.send(Event::KeyInUse(to)).await;
                }
                let _ = events.send(Event::LaneClosed(to, lane, number)).await;
            });
            outlet
        });
        let length = frame.len();
        // Increase the count of queued bytes before queueing the frame. Otherwise the writer task
        // could subtract the frame's length first, and the counter would underflow.
        let fits = outlet.waiting.fetch_add(length, Ordering::Relaxed) + length <= QUEUE_BYTES_MAX;
        if fits && outlet.queue.try_send(frame).is_ok() {
            self.frames += 1;
        } else {
            outlet.waiting.fetch_sub(length, Ordering::Relaxed);
            self.dropped += 1;
        }
    }

    /// Forgets an outgoing stream that has closed, so that the next message opens a new one.
    pub(crate) fn closed(&mut self, peer: NodeId, lane: Lane, number: u64) {
        if self.outlets.get(&(peer, lane)).is_some_and(|outlet| outlet.number == number) {
            self.outlets.remove(&(peer, lane));
        }
    }

    /// Closes all outgoing streams to a disconnected peer.
    pub(crate) fn close(&mut self, peer: NodeId) {
        for lane in wire::LANES {
            self.outlets.remove(&(peer, lane));
        }
    }
}

/// Waits until the sender of `gone` is dropped, and then for [`LINGER`] more. The extra delay lets
/// the stream's writer send its queued frames before it is cancelled.
async fn linger(gone: oneshot::Receiver<()>) {
    let _ = gone.await;
    tokio::time::sleep(LINGER).await;
}

async fn write(
    mut control: libp2p_stream::Control,
    peer: PeerId,
    lane: Lane,
    (mut frames, waiting): (mpsc::Receiver<Vec<u8>>, Arc<AtomicUsize>),
) -> End {
    // Keep a copy of the first data written. A busy peer may close a new stream without reading it,
    // and the data must then be resent on another stream.
    let mut first: Option<Vec<u8>> = None;
    for _ in 0..TAKEN_TRIES {
        let Some(stream) = open(&mut control, peer, lane, &frames).await else { return End::Closed };
        if let ControlFlow::Break(end) = feed(stream, &mut frames, &waiting, &mut first).await {
            return end;
        }
        tokio::time::sleep(TAKEN_AGAIN).await;
    }
    End::Closed
}

/// Writes `first` and then the queued frames to one stream, until the stream or the queue closes.
/// Returns `Continue` if the peer may not have read the stream, so that another one is needed.
async fn feed(
    stream: impl AsyncRead + AsyncWrite,
    frames: &mut mpsc::Receiver<Vec<u8>>,
    waiting: &AtomicUsize,
    first: &mut Option<Vec<u8>>,
) -> ControlFlow<End> {
    let opened = tokio::time::Instant::now();
    let (mut reader, mut writer) = stream.split();
    if let Some(first) = first.as_deref()
        && (writer.write_all(first).await.is_err() || writer.flush().await.is_err())
    {
        return ControlFlow::Continue(());
    }
    let mut answer = [0];
    loop {
        let mut frame = tokio::select! {
            frame = frames.recv() => match frame {
                Some(frame) => frame,
                None => return ControlFlow::Break(End::Closed),
            },
            // The peer has closed the stream, or refuses this process.
            _ = reader.read(&mut answer) => break,
        };
        // Coalesce queued frames to save Noise records and TCP segments.
        while frame.len() < wire::BATCH_MAX {
            let Ok(more) = frames.try_recv() else { break };
            frame.extend_from_slice(&more);
        }
        waiting.fetch_sub(frame.len(), Ordering::Relaxed);
        let sent = writer.write_all(&frame).await.is_ok() && writer.flush().await.is_ok();
        if opened.elapsed() <= TAKEN_WITHIN {
            first.get_or_insert(frame);
        } else {
            *first = None;
        }
        if !sent {
            break;
        }
    }
    if answer == KEY_IN_USE {
        return ControlFlow::Break(End::KeyInUse);
    }
    // The close can arrive before the first write. `first` is then empty, but the queue is not.
    if opened.elapsed() <= TAKEN_WITHIN { ControlFlow::Continue(()) } else { ControlFlow::Break(End::Closed) }
}

/// Opens a stream to `peer` for the traffic class `lane`, with retries. Returns `None` if all
/// attempts fail or the `frames` queue has been closed.
async fn open(
    control: &mut libp2p_stream::Control,
    peer: PeerId,
    lane: Lane,
    frames: &mpsc::Receiver<Vec<u8>>,
) -> Option<Stream> {
    let mut pauses = OPEN_AGAIN.iter();
    loop {
        match control.open_stream(peer, StreamProtocol::new(lane.protocol())).await {
            Ok(stream) => return Some(stream),
            Err(_) if frames.is_closed() => return None,
            // libp2p may have tried to open the stream on a connection that is being closed. Retry
            // after a pause, so that it can pick another connection.
            Err(_) => tokio::time::sleep(*pauses.next()?).await,
        }
    }
}

/// Starts accepting incoming streams of the traffic class `lane` and reading messages from them.
/// The caller can use the returned limiter to stop reading a peer's streams when the peer
/// disconnects.
pub(crate) fn listen(
    control: &mut libp2p_stream::Control,
    lane: Lane,
    admitted: Admitted,
    (messages, events): (mpsc::Sender<(NodeId, Message)>, mpsc::Sender<Event>),
    acceptors: &mut Supervisor,
) -> Result<Arc<StreamLimiter>, String> {
    let mut streams = control
        .accept(StreamProtocol::new(lane.protocol()))
        .map_err(|_| format!("protocol {} is served already", lane.protocol()))?;
    let limiter = StreamLimiter::new(Arc::clone(&admitted), INBOUND_MAX);
    let acceptor_limiter = Arc::clone(&limiter);
    acceptors.spawn(lane.protocol(), async move {
        while let Some((peer, stream)) = streams.next().await {
            let Some((node, _)) = node_of(&peer) else { continue };
            let Some(permit) = acceptor_limiter.acquire_replacing_oldest(node) else { continue };
            let messages = messages.clone();
            let admitted = Arc::clone(&admitted);
            let events = events.clone();
            tokio::spawn(async move {
                if let Err(reason) = read(stream, node, lane, permit, &admitted, &messages).await {
                    let _ = events.send(Event::Bad(node, reason)).await;
                }
            });
        }
    });
    Ok(limiter)
}

async fn read(
    mut stream: Stream,
    node: NodeId,
    lane: Lane,
    mut permit: Permit,
    admitted: &Admitted,
    messages: &mpsc::Sender<(NodeId, Message)>,
) -> Result<(), String> {
    let revoked = permit.revoked();
    tokio::pin!(revoked);
    loop {
        let frame = tokio::select! {
            frame = read_frame(&mut stream, FRAME_MAX) => frame?,
            () = &mut revoked => return Ok(()),
        };
        let Some(frame) = frame else { return Ok(()) };
        permit.refresh();
        let message = Message::decode(&frame).map_err(|error| error.to_string())?;
        if message.lane() != lane && !matches!(message, Message::Unknown(_)) {
            return Err(format!("a message that does not belong on {}", lane.protocol()));
        }
        if matches!(&message, Message::Hello(hello) if is_clone(admitted, node, hello.instance)) {
            let refuse = async {
                stream.write_all(&KEY_IN_USE).await?;
                stream.close().await
            };
            let _ = tokio::time::timeout(LINGER, refuse).await;
            return Ok(());
        }
        if messages.send((node, message)).await.is_err() {
            return Ok(());
        }
    }
}

fn is_clone(admitted: &Admitted, node: NodeId, instance: u64) -> bool {
    admitted.read().expect("the lock is not poisoned").clones.get(&node) == Some(&instance)
}

/// Reads one frame of at most `limit` bytes. Returns `None` if the stream closes, even mid-frame.
pub(crate) async fn read_frame(stream: &mut Stream, limit: usize) -> Result<Option<Vec<u8>>, String> {
    let mut head = Vec::with_capacity(4);
    let length = loop {
        let mut byte = [0];
        match stream.read(&mut byte).await {
            Ok(0) | Err(_) => return Ok(None),
            Ok(_) => head.push(byte[0]),
        }
        if let Some((length, _)) = wire::frame_length(&head, limit).map_err(|error| error.to_string())? {
            break length;
        }
    };
    // Grow the buffer as data arrives instead of trusting the announced length.
    let mut frame = Vec::new();
    let mut rest = stream.take(length as u64);
    match rest.read_to_end(&mut frame).await {
        Ok(read) if read == length => Ok(Some(frame)),
        _ => Ok(None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::io::Cursor;

    #[tokio::test]
    async fn a_hello_outlives_a_stream_that_the_peer_closed_before_the_first_write() {
        // The queue and the close are both ready, and `select!` takes one of them at random.
        for _ in 0..64 {
            let (queue, mut frames) = mpsc::channel(1);
            queue.try_send(b"hello".to_vec()).unwrap();
            let mut first = None;
            let closed = Cursor::new(Vec::<u8>::new());
            assert!(feed(closed, &mut frames, &AtomicUsize::new(5), &mut first).await.is_continue());
            assert_eq!(first.or_else(|| frames.try_recv().ok()), Some(b"hello".to_vec()));
        }
    }
}
