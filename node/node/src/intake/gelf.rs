//! Receives GELF over UDP and TCP. The listeners only queue bytes, and one blocking thread at a
//! time decodes and stores them.

use super::{Part, Problems};
use observe::Host;
use observe::logs::external::Writer;
use observe::logs::gelf::{self, Datagrams, Frames};
use rustix::net::sockopt;
use serve::{Limits, WhenFull};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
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
}

impl Queue {
    async fn push(&self, from: IpAddr, bytes: Vec<u8>, is_datagram: bool) -> Option<()> {
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(u32::try_from(bytes.len()).ok()?).await.ok()?;
        self.inputs.send(Input { from: from.to_canonical(), bytes, is_datagram, _permit: permit }).await.ok()
    }
}

/// Listens on `address` until the node stops.
pub(super) async fn receive(host: Arc<Host>, address: SocketAddr, problems: Problems) {
    let (inputs, queued) = mpsc::channel(QUEUE_MAX);
    let queue = Queue { inputs, free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES_MAX)) };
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
        () = store(host, queued, &problems) => {}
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

async fn store(host: Arc<Host>, mut queued: mpsc::Receiver<Input>, problems: &Problems) {
    let mut store = Store { host, datagrams: Datagrams::default(), writer: Writer::default(), warned: None };
    loop {
        let mut inputs = Vec::new();
        queued.recv_many(&mut inputs, QUEUE_MAX).await;
        let Ok((result, returned)) = crate::spawn_blocking(move || (store.all(inputs), store)).await else { return };
        store = returned;
        if let Some(result) = result {
            problems.set(Part::Messages, result.err().map(|error| format!("failed to store messages: {error}")));
        }
        tokio::time::sleep(BATCH_PAUSE).await;
    }
}

struct Store {
    host: Arc<Host>,
    datagrams: Datagrams,
    writer: Writer,
    warned: Option<Instant>,
}

impl Store {
    /// Stores the messages among `inputs`. Returns the result of the last write, if there was one.
    fn all(&mut self, inputs: Vec<Input>) -> Option<io::Result<()>> {
        let mut result = None;
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut inputs = inputs.into_iter().peekable();
        while let Some(Input { from, bytes: input, is_datagram, _permit }) = inputs.next() {
            let now = kernel::time::now();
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
            if bytes >= BATCH_BYTES || (bytes > 0 && inputs.peek().is_none()) {
                result = Some(self.writer.write(&self.host, std::mem::take(&mut records), now));
                bytes = 0;
            }
        }
        result
    }
}
