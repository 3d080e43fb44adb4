//! Receives GELF over UDP and TCP. The listeners only queue bytes, and one blocking thread at a
//! time decodes and stores them.

use super::{Part, Problems};
use kernel::sync::locked;
use observe::Host;
use observe::logs::external::Writer;
use observe::logs::gelf::{self, Datagrams, Frames};
use rustix::net::sockopt;
use serve::{Limits, WhenFull};
use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tracing::warn;

/// Maximum number and size of the queued inputs. Beyond them TCP waits, and the kernel drops UDP.
const QUEUE_MAX: usize = 8_192;
const QUEUE_BYTES_MAX: usize = 4 << 20;
/// The kernel's buffer for datagrams, which holds a burst while the queue is full.
const SOCKET_BYTES: usize = 4 << 20;
/// Decoded messages are written once they have this size.
const BATCH_BYTES: usize = 1 << 20;
/// The pause after a batch, in which the next one gathers.
const BATCH_PAUSE: Duration = Duration::from_millis(20);
/// dockerd opens one connection for each container.
const CONNECTIONS: Limits = Limits { when_full: WhenFull::Close, per_address: Some(256), ..Limits::new(1_024) };
/// The size of one read. A connection that holds more of a message needs one of [`LARGE_MAX`].
const READ_BYTES: usize = 4 << 10;
const LARGE_MAX: usize = 32;
/// The time for a message of more than [`READ_BYTES`], after which its connection is closed.
const LARGE_WITHIN: Duration = Duration::from_secs(10);
/// The pause before another attempt to listen.
const LISTEN_PAUSE: Duration = Duration::from_secs(2);
/// Minimum time between two warnings about invalid messages.
const WARN_EVERY: Duration = Duration::from_secs(60);
/// The time that each decoded byte costs its sender. It allows 4 MB a second.
const BYTE_COST: Duration = Duration::from_nanos(250);
/// One sender may use this fraction of a core for decoding.
const CORE_SHARE: u32 = 4;
/// A sender may be this far ahead of its rate.
const BURST: Duration = Duration::from_secs(20);
/// Maximum number of senders whose rate is tracked. At the limit, the lighter half is forgotten.
const SENDERS_MAX: usize = 4_096;

/// The time at which each sender has paid for its past messages.
#[derive(Default)]
struct Rates(HashMap<IpAddr, Instant>);

impl Rates {
    fn charge(&mut self, from: IpAddr, cost: Duration, now: Instant) {
        if self.0.len() >= SENDERS_MAX {
            let mut times: Vec<Instant> = self.0.values().copied().collect();
            let median = *times.select_nth_unstable(SENDERS_MAX / 2).1;
            self.0.retain(|_, paid| *paid > median);
        }
        let paid = self.0.entry(from).or_insert(now);
        *paid = now.max(*paid) + cost;
    }

    /// Returns the time until a sender is within its rate again.
    fn wait(&self, from: IpAddr, now: Instant) -> Option<Duration> {
        self.0.get(&from)?.checked_duration_since(now + BURST)
    }
}

/// A datagram, or a message from a connection.
struct Input {
    from: IpAddr,
    bytes: Vec<u8>,
    is_datagram: bool,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone)]
struct Queue {
    inputs: mpsc::Sender<Input>,
    free_bytes: Arc<Semaphore>,
    rates: Arc<Mutex<Rates>>,
}

impl Queue {
    async fn push(&self, from: IpAddr, bytes: Vec<u8>, is_datagram: bool) -> Option<()> {
        let wait = locked(&self.rates).wait(from.to_canonical(), Instant::now());
        match wait {
            Some(_) if is_datagram => return None,
            Some(wait) => tokio::time::sleep(wait).await,
            None => {}
        }
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(u32::try_from(bytes.len()).ok()?).await.ok()?;
        self.inputs.send(Input { from: from.to_canonical(), bytes, is_datagram, _permit: permit }).await.ok()
    }
}

/// Listens on `address` until the node stops.
pub(super) async fn receive(host: Arc<Host>, address: SocketAddr, problems: Problems) {
    let (inputs, queued) = mpsc::channel(QUEUE_MAX);
    let queue = Queue { inputs, free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)), rates: Arc::default() };
    let udp = async {
        let socket = listen(&problems, Part::Udp, format!("{address}/udp"), || UdpSocket::bind(address)).await;
        read_datagrams(&socket, &queue).await;
    };
    let tcp = async {
        let listener = listen(&problems, Part::Tcp, format!("{address}/tcp"), || TcpListener::bind(address)).await;
        let large = Arc::new(Semaphore::new(LARGE_MAX));
        let connection = |stream, peer: SocketAddr, slot| {
            let reading = read_frames(stream, peer.ip(), queue.clone(), Arc::clone(&large));
            async move {
                reading.await;
                drop(slot);
            }
        };
        serve::accept(listener, CONNECTIONS, std::future::pending(), connection).await;
    };
    tokio::select! {
        () = udp => {}
        () = tcp => {}
        () = store(host, queued, Arc::clone(&queue.rates), &problems) => {}
    }
}

/// Calls `bind` until it succeeds. Meanwhile its error is a problem.
async fn listen<T, F>(problems: &Problems, part: Part, place: String, bind: impl Fn() -> F) -> T
where
    F: Future<Output = io::Result<T>>,
{
    loop {
        let result = bind().await;
        problems.set(part, result.as_ref().err().map(|error| format!("failed to listen on {place}: {error}")));
        if let Ok(socket) = result {
            return socket;
        }
        tokio::time::sleep(LISTEN_PAUSE).await;
    }
}

async fn read_datagrams(socket: &UdpSocket, queue: &Queue) {
    // Only root may exceed the system's limit.
    let _ = sockopt::set_socket_recv_buffer_size_force(socket, SOCKET_BYTES)
        .or_else(|_| sockopt::set_socket_recv_buffer_size(socket, SOCKET_BYTES));
    let mut buffer = vec![0; usize::from(u16::MAX)];
    loop {
        match socket.recv_from(&mut buffer).await {
            Ok((length, from)) => drop(queue.push(from.ip(), buffer[..length].to_vec(), true).await),
            Err(_) => tokio::time::sleep(BATCH_PAUSE).await,
        }
    }
}

async fn read_frames(mut stream: TcpStream, from: IpAddr, queue: Queue, large: Arc<Semaphore>) -> Option<()> {
    // A sender may be silent for days, so only the kernel can tell that it has vanished.
    sockopt::set_socket_keepalive(&stream, true).ok()?;
    let mut frames = Frames::default();
    let mut buffer = vec![0; READ_BYTES];
    let mut permit = None;
    loop {
        if frames.held_bytes() > READ_BYTES && permit.is_none() {
            permit = Some((large.acquire().await.ok()?, tokio::time::Instant::now() + LARGE_WITHIN));
        }
        let read = stream.read(&mut buffer);
        let length = match &permit {
            Some((_, deadline)) => tokio::time::timeout_at(*deadline, read).await.ok()?,
            None => read.await,
        };
        for frame in frames.push(&buffer[..length.ok().filter(|length| *length > 0)?]) {
            queue.push(from, frame, false).await?;
            permit = None;
        }
    }
}

async fn store(host: Arc<Host>, mut queued: mpsc::Receiver<Input>, rates: Arc<Mutex<Rates>>, problems: &Problems) {
    let mut store = Store { host, rates, datagrams: Datagrams::default(), writer: Writer::default(), warned: None };
    loop {
        let mut inputs = Vec::new();
        queued.recv_many(&mut inputs, QUEUE_MAX).await;
        let Ok((result, returned)) = host::spawn_blocking(move || (store.all(inputs), store)).await else { return };
        store = returned;
        if let Some(result) = result {
            problems.set(Part::Messages, result.err().map(|error| format!("failed to store messages: {error}")));
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
}

struct Store {
    host: Arc<Host>,
    rates: Arc<Mutex<Rates>>,
    datagrams: Datagrams,
    writer: Writer,
    warned: Option<Instant>,
}

impl Store {
    /// Counts a message of `bytes` whose decoding has started at `began`.
    fn charge(&mut self, from: IpAddr, bytes: usize, began: Instant) {
        let cost = (BYTE_COST * u32::try_from(bytes).unwrap_or(u32::MAX)).max(began.elapsed() * CORE_SHARE);
        let mut rates = locked(&self.rates);
        rates.charge(from, cost, began);
        if rates.wait(from, began).is_some() && self.warned.is_none_or(|at| at.elapsed() >= WARN_EVERY) {
            self.warned = Some(began);
            warn!("{from} sends GELF too fast, so its datagrams are dropped and its connections wait");
        }
    }

    /// Stores the messages among `inputs`. Returns the result of the last write, if there was one.
    fn all(&mut self, inputs: Vec<Input>) -> Option<io::Result<()>> {
        let mut result = None;
        let mut records = Vec::new();
        let mut bytes = 0_usize;
        let mut inputs = inputs.into_iter().peekable();
        while let Some(Input { from, bytes: input, is_datagram, _permit }) = inputs.next() {
            let now = kernel::time::now();
            let began = Instant::now();
            let before = bytes;
            let decoded = match is_datagram {
                true => self.datagrams.push(from, &input, now),
                false => gelf::decode(from, &input, now).map(Some),
            };
            match decoded {
                Ok(record) => records.extend(record.inspect(|record| bytes += record.text.len())),
                Err(_) if self.warned.is_some_and(|at| at.elapsed() < WARN_EVERY) => {}
                Err(reason) => {
                    self.warned = Some(Instant::now());
                    warn!("dropped a GELF message from {from}: {reason}");
                }
            }
            self.charge(from, bytes - before, began);
            if bytes >= BATCH_BYTES || (bytes > 0 && inputs.peek().is_none()) {
                result = Some(self.writer.write(&self.host, std::mem::take(&mut records), now));
                bytes = 0;
            }
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sender_above_its_rate_waits() {
        let mut rates = Rates::default();
        let now = Instant::now();
        let [loud, quiet] = [1_u8, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        rates.charge(loud, BURST * 2, now);
        rates.charge(quiet, BURST / 2, now);
        assert_eq!([loud, quiet].map(|from| rates.wait(from, now)), [Some(BURST), None]);
        assert_eq!(rates.wait(loud, now + BURST * 2), None);
    }
}
