//! The monitor's side of a client connection, with non-blocking I/O and bounded buffers.

use crate::monitor::core::ClientId;
use crate::monitor::protocol::{self, Kind, Reply, Request, SKIPPED};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// When this many bytes of output are queued for a slow client, the monitor stops reading the
/// container's output until the client catches up.
pub(crate) const WAITING_BYTES_MAX: usize = 256 * 1024;
/// The time for which an observer with a full queue may take nothing before it misses output. It is
/// long enough for a slow terminal or a short loss of the network.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The treatment of a client that does not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The process waits for the client, like the writer of a pipe.
    Complete,
    /// The client has attached after the start. With a full queue, the process waits until `due`.
    Observing { due: Option<Instant> },
    /// An observer misses output until it has emptied its queue.
    Skipping { is_notified: bool },
}

/// A client connected to the monitor.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ClientId,
    pub(crate) stream: UnixStream,
    input: Vec<u8>,
    output: Vec<u8>,
    /// True if the client is attached to stdout.
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    /// True if the client is attached to stdin.
    pub(crate) stdin: bool,
    /// True if the client has promised to release the container's resources after it exits, so that
    /// the monitor need not.
    pub(crate) cleans_up: bool,
    /// The id of the exec whose start the client is waiting for.
    pub(crate) exec: Option<String>,
    pub(crate) delivery: Delivery,
    /// True once the client has sent a valid `Hello`.
    greeted: bool,
}

/// A frame received from a client.
#[derive(Debug)]
pub(crate) enum Incoming {
    Request(Request),
    Stdin(Vec<u8>),
}

impl Connection {
    pub(crate) fn new(id: ClientId, stream: UnixStream) -> io::Result<Self> {
        stream.set_nonblocking(true)?;
        let mut connection = Self {
            id,
            stream,
            input: Vec::new(),
            output: Vec::new(),
            stdout: false,
            stderr: false,
            stdin: false,
            cleans_up: false,
            exec: None,
            delivery: Delivery::Complete,
            greeted: false,
        };
        connection.reply(&Reply::Hello { version: protocol::VERSION });
        Ok(connection)
    }

    /// Returns true if output is queued.
    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Returns true if the output queue exceeds [`WAITING_BYTES_MAX`], and the process must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.output.len() > WAITING_BYTES_MAX && !matches!(self.delivery, Delivery::Skipping { .. })
    }

    /// Returns the time at which [`Self::check_stall`] must be called.
    pub(crate) fn due(&self) -> Option<Instant> {
        if let Delivery::Observing { due } = self.delivery { due } else { None }
    }

    /// Stops waiting for an observer that has taken nothing for [`STALL_TIMEOUT`].
    pub(crate) fn check_stall(&mut self, now: Instant) {
        match self.delivery {
            Delivery::Observing { due: None } if self.is_full() => {
                self.delivery = Delivery::Observing { due: Some(now + STALL_TIMEOUT) };
            }
            Delivery::Observing { due: Some(due) } if due <= now => {
                self.delivery = Delivery::Skipping { is_notified: false };
            }
            _ => {}
        }
    }

    pub(crate) fn reply(&mut self, reply: &Reply) {
        protocol::put_control(&mut self.output, reply);
    }

    /// Queues output of the process if the client is attached to that stream.
    pub(crate) fn send_output(&mut self, kind: Kind, bytes: &[u8]) {
        let is_attached = if kind == Kind::Stderr { self.stderr } else { self.stdout };
        if !is_attached {
            return;
        }
        match self.delivery {
            Delivery::Complete | Delivery::Observing { .. } => protocol::put(&mut self.output, kind, bytes),
            Delivery::Skipping { is_notified: true } => {}
            Delivery::Skipping { is_notified: false } => {
                self.delivery = Delivery::Skipping { is_notified: true };
                // Docker's clients see only the streams.
                protocol::put(&mut self.output, Kind::Stderr, format!("\r\nshoal: {SKIPPED}\r\n").as_bytes());
                self.reply(&Reply::Refused { message: SKIPPED.to_owned() });
            }
        }
    }

    /// Writes queued output without blocking. Returns false if the client has disconnected.
    pub(crate) fn flush(&mut self) -> bool {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(0) => return false,
                Ok(count) => {
                    self.output.drain(..count);
                    if self.due().is_some() || (self.output.is_empty() && self.delivery != Delivery::Complete) {
                        self.delivery = Delivery::Observing { due: None };
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(_) => return false,
            }
        }
        if self.output.is_empty() && self.output.capacity() > WAITING_BYTES_MAX / 8 {
            self.output = Vec::new();
        }
        true
    }

    /// Reads once and returns the complete frames. Fails on disconnect or a protocol violation.
    pub(crate) fn fill(&mut self) -> io::Result<Vec<Incoming>> {
        let mut bytes = [0u8; 8 * 1024];
        match self.stream.read(&mut bytes) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => self.input.extend_from_slice(&bytes[..count]),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
        let mut frames = Vec::new();
        let mut at = 0;
        while let Some((kind, payload)) = protocol::take(&self.input[at..])? {
            let bytes = &self.input[at + payload.start..at + payload.end];
            match kind {
                Kind::Control => match serde_json::from_slice(bytes) {
                    Ok(Request::Hello { version: 0 }) => return Err(io::Error::other("version 0")),
                    Ok(Request::Hello { .. }) => self.greeted = true,
                    Ok(_) if !self.greeted => return Err(io::Error::other("no greeting")),
                    Ok(request) => {
                        if let Request::Attach { stdin, .. } = request {
                            // Apply the `stdin` flag of the attach request here, before the monitor
                            // handles the request. The same buffer may already contain stdin data,
                            // which this loop rejects from a client that is not attached.
                            self.stdin = stdin;
                        }
                        frames.push(Incoming::Request(request));
                    }
                    // The request could not be parsed, probably because it comes from a newer shoal
                    // version. Refuse it, but keep the connection open.
                    Err(_) => self.reply(&Reply::Refused { message: "this monitor is older than the command".into() }),
                },
                Kind::Stdin if self.stdin => frames.push(Incoming::Stdin(bytes.to_vec())),
                _ => return Err(io::Error::other("unexpected data")),
            }
            at += payload.end;
        }
        self.input.drain(..at);
        if self.input.is_empty() {
            self.input = Vec::new();
        }
        Ok(frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_observer_that_stops_reading_misses_output() {
        for (delivery, is_awaited) in [(Delivery::Complete, true), (Delivery::Observing { due: None }, false)] {
            let (ours, mut theirs) = UnixStream::pair().unwrap();
            let mut connection = Connection::new(ClientId(0), ours).unwrap();
            connection.delivery = delivery;
            connection.stdout = true;
            connection.send_output(Kind::Stdout, &vec![0; WAITING_BYTES_MAX]);
            let start = Instant::now();
            connection.check_stall(start);
            assert!(connection.is_full());
            connection.check_stall(start + STALL_TIMEOUT);
            assert_eq!(connection.is_full(), is_awaited);
            connection.send_output(Kind::Stdout, b"during");
            connection.stream.set_nonblocking(false).unwrap();
            let writer = std::thread::spawn(move || {
                assert!(connection.flush());
                connection.send_output(Kind::Stdout, b"afterwards");
                assert!(connection.flush());
            });
            let mut bytes = Vec::new();
            theirs.read_to_end(&mut bytes).unwrap();
            writer.join().unwrap();
            let text = String::from_utf8_lossy(&bytes);
            assert_eq!(
                ["during", SKIPPED, "afterwards"].map(|part| text.contains(part)),
                [is_awaited, !is_awaited, true]
            );
        }
    }

    #[test]
    fn stdin_in_the_same_read_as_attach_is_accepted() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ClientId(0), ours).unwrap();
        let mut bytes = Vec::new();
        protocol::put_control(&mut bytes, &Request::Hello { version: protocol::VERSION });
        protocol::put_control(&mut bytes, &Request::Attach { stdin: true, stdout: true, stderr: false });
        protocol::put(&mut bytes, Kind::Stdin, b"early");
        theirs.write_all(&bytes).unwrap();
        let frames = connection.fill().unwrap();
        assert!(
            matches!(&frames[..], [Incoming::Request(Request::Attach { .. }), Incoming::Stdin(text)] if text == b"early")
        );
        // A client that has not attached may not send stdin.
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ClientId(0), ours).unwrap();
        let mut bytes = Vec::new();
        protocol::put_control(&mut bytes, &Request::Hello { version: protocol::VERSION });
        protocol::put(&mut bytes, Kind::Stdin, b"x");
        theirs.write_all(&bytes).unwrap();
        assert!(connection.fill().is_err());
    }
}
