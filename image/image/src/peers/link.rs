//! Keeps one stream to each source of a transfer, and paces it.
//!
//! The heartbeats of the mesh share a connection with the stream, and wait behind its bytes. So a
//! source may send only as much ahead as has arrived in the last round trip and a short time more.
//! At the start of a stream, it may send twice as much.

use super::source::{Peer, Peers};
use super::wire::{self, ALIVE_EVERY, CHUNK_BYTES, Reply, Request};
use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::io::{self, Cursor, Write as _};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

/// The time that a transfer's bytes may wait in the queue of a full link, within a site and between
/// sites. The second is longer, so that a leader's uploads do not hold back its download.
const NEAR_QUEUE_TIME: Duration = Duration::from_millis(100);
const FAR_QUEUE_TIME: Duration = Duration::from_millis(200);
/// The longest round trip that counts, as over a satellite. A longer one comes from queues.
const ROUND_TRIP_MAX: Duration = Duration::from_millis(700);
/// The bytes in flight at the start. They take one second at 128 kbit/s.
const WINDOW_FIRST: u64 = 16 << 10;
/// The window is doubled for this many round trips, and at most for this time. It would otherwise
/// open more slowly than that of TCP.
const START_ROUND_TRIPS: u32 = 10;
const START_MAX: Duration = Duration::from_secs(1);
/// The limits of the bytes in flight. The upper one allows 160 MB/s at a round trip of 100 ms.
const WINDOW_BYTES: Range<u64> = 4 << 10..16 << 20;
/// The time without a byte after which a stream counts as broken.
const SILENCE: Duration = Duration::from_secs(7);
/// The number of broken streams in a row after which a source is given up.
const FAILURES_MAX: u32 = 5;
/// The pause before the next stream, for each broken one.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of unsent requests. Only a source that has stopped reading has so many.
const REQUESTS_MAX: usize = 4096;

/// The news of one stream.
#[derive(Debug)]
pub(super) enum News {
    /// The source has answered after this round trip.
    Opened(Duration),
    Reply(Reply),
    Chunk(Chunk),
    Broken(io::Error),
}

#[derive(Debug)]
pub(super) struct Chunk {
    pub(super) slot: u32,
    pub(super) offset: u64,
    pub(super) bytes: Vec<u8>,
    /// The bytes that it took on the link.
    pub(super) sent: u64,
}

/// News with its source, and the number of its stream.
pub(super) type Event = (Peer, u64, News);

/// A request whose bytes have not all arrived.
#[derive(Debug)]
pub(super) struct Read {
    pub(super) slot: u32,
    pub(super) piece: u32,
    pub(super) since: Instant,
    range: Range<u64>,
}

/// An open stream. Dropping it closes the stream.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) number: u64,
    pub(super) reads: VecDeque<Read>,
    /// The time from which the stream has owed bytes, and sent none.
    pub(super) owes_since: Instant,
    pace: Pace,
    requests: mpsc::Sender<Request>,
    _task: JoinSet<()>,
}

impl Stream {
    /// Queues a request.
    pub(super) fn send(&self, request: Request) {
        // The task reports its own end, also that by a source that does not read.
        let _ = self.requests.try_send(request);
    }

    pub(super) fn begins_to_owe(&mut self) {
        self.owes_since = Instant::now();
        self.pace.waits_since = self.owes_since;
    }

    pub(super) fn opened(&mut self, round_trip: Duration) {
        self.pace.span += round_trip.min(ROUND_TRIP_MAX);
        self.pace.start = START_MAX.min(round_trip * START_ROUND_TRIPS);
    }

    /// Counts a chunk, also one that is no longer wanted, and grants new credit.
    pub(super) fn count(&mut self, chunk: &Chunk) {
        if let Some(credit) = self.pace.add(chunk) {
            self.send(credit);
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.reads.iter().map(|read| read.range.end - read.range.start).sum::<u64>() < self.pace.depth()
    }

    pub(super) fn read(&mut self, slot: u32, piece: u32, range: Range<u64>) {
        let since = Instant::now();
        if self.reads.is_empty() {
            self.begins_to_owe();
        }
        self.send(Request::Read { slot, range: range.clone() });
        self.reads.push_back(Read { slot, piece, since, range });
    }

    pub(super) fn forget(&mut self, slot: u32) {
        self.reads.retain(|read| read.slot != slot);
        self.send(Request::Forget { slot });
    }
}

#[derive(Debug)]
struct Link {
    stream: Option<Stream>,
    failures: u32,
    retry_at: Instant,
    cause: String,
}

/// The streams of one transfer.
pub(super) struct Links {
    peers: Arc<dyn Peers>,
    events: mpsc::Sender<Event>,
    links: BTreeMap<Peer, Link>,
    opened: u64,
}

impl Links {
    pub(super) fn new(peers: Arc<dyn Peers>, events: mpsc::Sender<Event>) -> Self {
        Self { peers, events, links: BTreeMap::new(), opened: 0 }
    }

    /// Returns the stream to `peer` if it still has this `number`.
    pub(super) fn stream(&mut self, peer: &Peer, number: u64) -> Option<&mut Stream> {
        self.links.get_mut(peer)?.stream.as_mut().filter(|stream| stream.number == number)
    }

    /// Returns the stream to `peer`, and opens it unless the last one has just broken.
    pub(super) fn connect(&mut self, peer: &Peer) -> Option<&mut Stream> {
        let now = Instant::now();
        let new = || Link { stream: None, failures: 0, retry_at: now, cause: String::new() };
        let link = self.links.entry(peer.clone()).or_insert_with(new);
        if link.stream.is_none() && link.retry_at <= now {
            self.opened += 1;
            link.stream = Some(open(Arc::clone(&self.peers), peer.clone(), self.opened, self.events.clone()));
        }
        link.stream.as_mut()
    }

    /// Returns the number of streams to `peer` that have broken since its last chunk.
    pub(super) fn failures(&self, peer: &Peer) -> u32 {
        self.links.get(peer).map_or(0, |link| link.failures)
    }

    /// Returns the last error of `peer`, if it is given up.
    pub(super) fn given_up(&self, peer: &Peer) -> Option<&str> {
        self.links.get(peer).filter(|link| link.failures >= FAILURES_MAX).map(|link| link.cause.as_str())
    }

    pub(super) fn fail(&mut self, peer: &Peer, error: &io::Error) {
        let Some(link) = self.links.get_mut(peer) else { return };
        tracing::debug!(peer = &*peer.name, "the stream of blobs broke: {error}");
        let is_final = matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::InvalidData);
        let failures = if is_final { FAILURES_MAX } else { link.failures + 1 };
        *link = Link { stream: None, failures, retry_at: Instant::now() + PAUSE * failures, cause: error.to_string() };
    }

    /// Returns true if `chunk` is the next that `peer` owes for its slot. If not, gives `peer` up.
    pub(super) fn accept(&mut self, peer: &Peer, chunk: &Chunk) -> bool {
        let is_due = self.links.get_mut(peer).and_then(|link| {
            let stream = link.stream.as_mut()?;
            let at =
                stream.reads.iter().position(|read| read.slot == chunk.slot && read.range.start == chunk.offset)?;
            let range = &mut stream.reads[at].range;
            let left = range.end - range.start;
            let length = chunk.bytes.len() as u64;
            (left.min(CHUNK_BYTES.start)..=left).contains(&length).then(|| range.start += length)?;
            if length == left {
                stream.reads.remove(at);
            }
            stream.owes_since = Instant::now();
            link.failures = 0;
            Some(())
        });
        if is_due.is_none() {
            self.fail(peer, &invalid("it sent bytes that were not requested"));
        }
        is_due.is_some()
    }
}

fn invalid(reason: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

fn open(peers: Arc<dyn Peers>, peer: Peer, number: u64, events: mpsc::Sender<Event>) -> Stream {
    let (requests, queued) = mpsc::channel(REQUESTS_MAX);
    let _ = requests.try_send(Request::Credit { total: WINDOW_FIRST, window: WINDOW_FIRST });
    let pace = Pace::new(if peer.is_far { FAR_QUEUE_TIME } else { NEAR_QUEUE_TIME });
    let mut task = JoinSet::new();
    task.spawn(async move {
        let report = |news| events.send((peer.clone(), number, news));
        let exchange = async {
            let stream = timeout(SILENCE, peers.open(peer.id)).await.map_err(|_| wire::silent(SILENCE))??;
            let (reader, writer) = tokio::io::split(stream);
            tokio::select! {
                ended = write(writer, queued) => ended,
                ended = read(BufReader::new(reader), report) => ended,
            }
        };
        let Err(error) = exchange.await;
        let _ = report(News::Broken(error)).await;
    });
    Stream { number, reads: VecDeque::new(), owes_since: Instant::now(), pace, requests, _task: task }
}

async fn write(mut stream: impl AsyncWrite + Unpin, mut queued: mpsc::Receiver<Request>) -> io::Result<Infallible> {
    loop {
        let first = timeout(ALIVE_EVERY, queued.recv()).await.ok().flatten();
        let mut frames = wire::message(&first.unwrap_or(Request::Alive))?;
        while let Ok(request) = queued.try_recv() {
            frames.extend(wire::message(&request)?);
        }
        wire::write(&mut stream, &frames).await?;
    }
}

async fn read<F: Future>(mut stream: impl AsyncRead + Unpin, report: impl Fn(News) -> F) -> io::Result<Infallible> {
    let opened = Instant::now();
    // The server begins with `Alive`.
    wire::read(&mut stream, SILENCE).await?;
    report(News::Opened(opened.elapsed())).await;
    let buffer = vec![0; usize::try_from(CHUNK_BYTES.end).expect("a chunk fits into memory")];
    let mut decoder = zstd::stream::write::Decoder::new(Cursor::new(buffer.into_boxed_slice()))?;
    decoder.window_log_max(wire::WINDOW_LOG)?;
    loop {
        let (kind, body) = wire::read(&mut stream, SILENCE).await?;
        if kind == wire::MESSAGE {
            report(News::Reply(serde_json::from_slice(&body).map_err(invalid)?)).await;
            continue;
        }
        let (slot, offset, bytes) = wire::split_chunk(&body).ok_or_else(|| invalid("its chunk is cut short"))?;
        let sent = bytes.len() as u64 + wire::CHUNK_OVERHEAD;
        let bytes = match kind {
            wire::CHUNK => bytes.to_vec(),
            wire::COMPRESSED_CHUNK => {
                decoder.get_mut().set_position(0);
                decoder.write_all(bytes).and_then(|()| decoder.flush()).map_err(invalid)?;
                let plain = decoder.get_ref();
                plain.get_ref()[..usize::try_from(plain.position()).map_err(invalid)?].to_vec()
            }
            _ => return Err(invalid("it sent a frame of an unknown kind")),
        };
        report(News::Chunk(Chunk { slot, offset, bytes, sent })).await;
    }
}

/// The chunks that have arrived lately.
///
/// Its clock runs only while the source owes bytes, so that a pause does not shrink the window.
#[derive(Debug)]
struct Pace {
    span: Duration,
    /// The time on `clock` at which the start ends.
    start: Duration,
    clock: Duration,
    waits_since: Instant,
    /// The time of each chunk, its bytes on the link, and its bytes of a blob.
    arrivals: VecDeque<(Duration, u64, u64)>,
    on_link: u64,
    of_blobs: u64,
    /// The bytes on the link since the stream was opened, and the credit for them.
    received: u64,
    granted: u64,
}

impl Pace {
    fn new(span: Duration) -> Self {
        Self {
            span,
            start: Duration::ZERO,
            clock: Duration::ZERO,
            waits_since: Instant::now(),
            arrivals: VecDeque::new(),
            on_link: 0,
            of_blobs: 0,
            received: 0,
            granted: WINDOW_FIRST,
        }
    }

    fn gain(&self) -> u64 {
        if self.clock < self.start { 2 } else { 1 }
    }

    /// Returns the bytes of blobs that should be requested ahead.
    fn depth(&self) -> u64 {
        (self.gain() * self.of_blobs + WINDOW_FIRST).min(WINDOW_BYTES.end)
    }

    /// Counts a chunk. Returns new credit if it is worth a message.
    fn add(&mut self, chunk: &Chunk) -> Option<Request> {
        self.clock += std::mem::replace(&mut self.waits_since, Instant::now()).elapsed();
        self.arrivals.push_back((self.clock, chunk.sent, chunk.bytes.len() as u64));
        self.on_link += chunk.sent;
        self.of_blobs += chunk.bytes.len() as u64;
        while let Some((_, on_link, of_blobs)) =
            self.arrivals.pop_front_if(|(at, ..)| self.clock - *at > self.span || self.on_link > WINDOW_BYTES.end)
        {
            self.on_link -= on_link;
            self.of_blobs -= of_blobs;
        }
        self.received += chunk.sent;
        let window = WINDOW_BYTES.end.min(self.gain() * self.on_link) + WINDOW_BYTES.start;
        let total = self.received + window;
        (total >= self.granted + window / 8).then(|| {
            self.granted = total;
            Request::Credit { total, window }
        })
    }
}
