//! The `gelf` log driver. A thread sends the lines, so a slow or dead server never blocks the
//! monitor. Lines that do not fit into the queue are dropped, and a later message counts them.

use crate::container::record::Record;
use crate::error::EngineError;
use crate::log::gelf::{Format, datagrams};
use crate::log::{Origin, Stream, pieces};
use container::{GelfCompression, GelfTransport, LOG_TAG, LogConfig};
use flate2::write::{DeflateEncoder, ZlibEncoder};
use flate2::{Compression, Crc};
use kernel::sync::locked;
use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use text::quantity::parse_bytes;
use text::time::{Nanos, rfc3339};

/// The size of the queue unless `max-buffer-size` sets it. docker has the same default.
const QUEUE_BYTES: u64 = 1 << 20;
/// The bytes that a queued piece of output takes besides its text.
const OUTPUT_BYTES: usize = 64;
/// The time that a server may take to accept a connection or a message.
const SERVER_TIME: Duration = Duration::from_secs(5);
/// The time for which an ending monitor waits for the queue to empty.
const FLUSH_TIME: Duration = Duration::from_secs(1);
/// The compressor builds its state on the stack. Unused pages cost nothing.
const STACK_BYTES: usize = 1 << 20;
/// A gzip header without a name or a time (RFC 1952).
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];

/// Returns the additional fields of a container's messages, each with its leading underscore.
pub(crate) fn fields(record: &Record) -> Result<BTreeMap<String, String>, EngineError> {
    let mut selected = record.log_attributes();
    let tag = selected.remove(LOG_TAG).unwrap_or_else(|| record.id.chars().take(12).collect());
    let env = container::conversion::environment(&record.defaults.env, &record.config.env, "", false);
    let env = env.iter().filter_map(|entry| entry.split_once('=')).map(|(name, value)| (name.into(), value.into()));
    for (option, all) in [("labels-regex", record.labels()), ("env-regex", env.collect())] {
        let Some(pattern) = record.config.logging.options.get(option) else { continue };
        let pattern = regex_lite::Regex::new(pattern)
            .map_err(|error| EngineError::Invalid(format!("log driver gelf: option {option}={pattern}: {error}")))?;
        selected.extend(all.into_iter().filter(|(name, _)| pattern.is_match(name)));
    }
    let own = [
        ("container_id", record.id.clone()),
        ("container_name", record.name.clone()),
        ("image_id", record.image_id.clone()),
        ("image_name", record.image.clone()),
        ("command", record.argv()?.join(" ")),
        ("created", rfc3339(record.created)),
        ("tag", tag),
    ];
    let all = own.into_iter().map(|(name, value)| (name.to_owned(), value)).chain(selected);
    Ok(all.map(|(name, value)| (if name.starts_with('_') { name } else { format!("_{name}") }, value)).collect())
}

/// A log writer that sends lines to a GELF server.
#[derive(Debug)]
pub struct Writer {
    shared: Arc<Shared>,
    bytes_max: usize,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    outputs: VecDeque<(Stream, Nanos, Vec<u8>)>,
    /// The size of `outputs` and of the output that is being sent.
    bytes: usize,
    /// The number of lines that did not fit.
    lost: usize,
    is_closed: bool,
}

impl Writer {
    /// Starts the sender. The server's address must be numeric, because a monitor resolves no name.
    pub(super) fn open(config: &LogConfig, origin: &Origin) -> io::Result<Self> {
        let options = config.gelf().map_err(io::Error::other)?;
        let server = options.server.parse().map_err(io::Error::other)?;
        let format = Format::new(&kernel::machine::hostname(), &origin.attributes);
        let shared = Arc::<Shared>::default();
        let own = Arc::clone(&shared);
        let transport = options.transport;
        let send = move || own.send_all(&format, &mut Link::new(server, transport));
        std::thread::Builder::new().name("gelf".to_owned()).stack_size(STACK_BYTES).spawn(send)?;
        let bytes_max = config.options.get("max-buffer-size").and_then(|text| parse_bytes(text).ok());
        Ok(Self { shared, bytes_max: usize::try_from(bytes_max.unwrap_or(QUEUE_BYTES)).unwrap_or(usize::MAX) })
    }

    pub(super) fn write(&self, stream: Stream, time: Nanos, text: &[u8]) {
        let mut queue = locked(&self.shared.queue);
        if queue.bytes > self.bytes_max {
            queue.lost += pieces(text).count();
            return;
        }
        queue.bytes += text.len() + OUTPUT_BYTES;
        queue.outputs.push_back((stream, time, text.to_vec()));
        self.shared.changed.notify_all();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let mut queue = locked(&self.shared.queue);
        queue.is_closed = true;
        self.shared.changed.notify_all();
        drop(self.shared.changed.wait_timeout_while(queue, FLUSH_TIME, |queue| queue.bytes > 0));
    }
}

impl Shared {
    /// Sends the queued output until the writer is dropped.
    fn send_all(&self, format: &Format, link: &mut Link) {
        let mut lost = 0;
        loop {
            let is_idle = |queue: &mut Queue| queue.outputs.is_empty() && !queue.is_closed;
            let waited = self.changed.wait_while(locked(&self.queue), is_idle);
            let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
            let Some((stream, time, text)) = queue.outputs.pop_front() else { return };
            lost += std::mem::take(&mut queue.lost);
            drop(queue);
            // A server refuses an empty message, so dockerd sends none either.
            let lines = pieces(&text).map(|piece| piece.strip_suffix(b"\n").unwrap_or(piece));
            for line in lines.filter(|line| !line.is_empty()) {
                if link.send(format.message(stream, time, line)).is_err() {
                    lost += 1;
                } else if lost > 0 {
                    let notice = format.message(Stream::Stderr, time, format!("{lost} lines were lost").as_bytes());
                    lost = link.send(notice).map_or(lost, |()| 0);
                }
            }
            locked(&self.queue).bytes -= text.len() + OUTPUT_BYTES;
            self.changed.notify_all();
        }
    }
}

/// The way to the server. A socket is opened when it is needed.
enum Link {
    Udp { server: SocketAddr, socket: Option<UdpSocket>, packer: Packer, next_id: u64 },
    Tcp { server: SocketAddr, stream: Option<TcpStream>, reconnects: u32, delay: Duration },
}

impl Link {
    fn new(server: SocketAddr, transport: GelfTransport) -> Self {
        match transport {
            GelfTransport::Udp { compression, level } => {
                let next_id = kernel::time::now() ^ (u64::from(std::process::id()) << 40);
                Self::Udp { server, socket: None, packer: Packer::new(compression, level), next_id }
            }
            GelfTransport::Tcp { reconnects, delay_seconds } => {
                Self::Tcp { server, stream: None, reconnects, delay: Duration::from_secs(delay_seconds.into()) }
            }
        }
    }

    fn send(&mut self, message: String) -> io::Result<()> {
        match self {
            Self::Udp { server, socket, packer, next_id } => {
                *next_id = next_id.wrapping_add(1);
                let all = datagrams(*next_id, &packer.pack(message.into_bytes())?);
                if all.is_empty() {
                    return Err(io::ErrorKind::InvalidInput.into());
                }
                let open = socket.take().map_or_else(|| kernel::socket::connect_udp(*server), Ok)?;
                open.set_nonblocking(false)?;
                all.iter().try_for_each(|datagram| open.send(datagram).map(drop))?;
                *socket = Some(open);
                Ok(())
            }
            Self::Tcp { server, stream, reconnects, delay } => {
                let frame = message + "\0";
                let mut attempt = || {
                    let mut open = stream.take().filter(is_open).map_or_else(|| connect(*server), Ok)?;
                    open.write_all(frame.as_bytes()).map(|()| *stream = Some(open))
                };
                for _ in 0..*reconnects {
                    if attempt().is_ok() {
                        return Ok(());
                    }
                    std::thread::sleep(*delay);
                }
                attempt()
            }
        }
    }
}

fn connect(server: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&server, SERVER_TIME)?;
    stream.set_write_timeout(Some(SERVER_TIME)).map(|()| stream)
}

/// Returns false if the server has closed the connection. A write would succeed and be lost.
fn is_open(mut stream: &TcpStream) -> bool {
    let read = stream.set_nonblocking(true).and_then(|()| stream.read(&mut [0; 64]));
    read.map_or_else(|error| error.kind() == io::ErrorKind::WouldBlock, |bytes| bytes > 0)
        && stream.set_nonblocking(false).is_ok()
}

/// Compresses messages. It keeps its encoder, because a new one costs more than a message.
enum Packer {
    Gzip(DeflateEncoder<Vec<u8>>),
    Zlib(ZlibEncoder<Vec<u8>>),
    None,
}

impl Packer {
    fn new(compression: GelfCompression, level: u32) -> Self {
        match compression {
            GelfCompression::Gzip => Self::Gzip(DeflateEncoder::new(Vec::new(), Compression::new(level))),
            GelfCompression::Zlib => Self::Zlib(ZlibEncoder::new(Vec::new(), Compression::new(level))),
            GelfCompression::None => Self::None,
        }
    }

    fn pack(&mut self, message: Vec<u8>) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => {
                let mut crc = Crc::new();
                crc.update(&message);
                encoder.write_all(&message)?;
                let body = encoder.reset(Vec::new())?;
                Ok([&GZIP_HEADER[..], &body, &crc.sum().to_le_bytes(), &crc.amount().to_le_bytes()].concat())
            }
            Self::Zlib(encoder) => encoder.write_all(&message).and_then(|()| encoder.reset(Vec::new())),
            Self::None => Ok(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flate2::read::{GzDecoder, ZlibDecoder};
    use std::io::BufRead;
    use std::net::TcpListener;

    #[test]
    fn an_encoder_packs_one_message_after_another() {
        let mut gzip = Packer::new(GelfCompression::Gzip, 1);
        let mut zlib = Packer::new(GelfCompression::Zlib, 0);
        for text in ["one", "two"] {
            assert_eq!(io::read_to_string(GzDecoder::new(&gzip.pack(text.into()).unwrap()[..])).unwrap(), text);
            assert_eq!(io::read_to_string(ZlibDecoder::new(&zlib.pack(text.into()).unwrap()[..])).unwrap(), text);
        }
    }

    #[test]
    fn a_server_that_does_not_read_loses_lines_and_is_told_so() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = ("gelf-address".to_owned(), format!("tcp://{}", listener.local_addr().unwrap()));
        // Attempts that are not needed must cost nothing.
        let options = [address, ("gelf-tcp-max-reconnect".to_owned(), u32::MAX.to_string())];
        let config = LogConfig { driver: "gelf".into(), options: options.into() };
        let writer = Writer::open(&config, &Origin::default()).unwrap();
        let line = "x".repeat(16_000) + "\n";
        (0..4_000).for_each(|_| writer.write(Stream::Stdout, 1, line.as_bytes()));
        assert!(locked(&writer.shared.queue).bytes < 2 << 20);
        let (stream, _) = listener.accept().unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut frames = io::BufReader::new(stream).split(0).map(|frame| String::from_utf8(frame.unwrap()).unwrap());
        assert!(frames.any(|frame| frame.contains(" lines were lost")));
    }
}
