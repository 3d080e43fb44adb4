//! The monitor's side of a client connection, with non-blocking I/O and bounded buffers.

use crate::monitor::core::ClientId;
use crate::monitor::protocol::{self, Kind, Reply, Request};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;

/// When this many bytes of output are queued for a slow client, the monitor stops reading the
/// container's output until the client catches up.
pub(crate) const WAITING_BYTES_MAX: usize = 256 * 1024;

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
            greeted: false,
        };
        connection.reply(&Reply::Hello { version: protocol::VERSION });
        Ok(connection)
    }

    /// Returns true if output is queued.
    pub(crate) fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// Returns true if the output queue exceeds [`WAITING_BYTES_MAX`].
    pub(crate) fn is_full(&self) -> bool {
        self.output.len() > WAITING_BYTES_MAX
    }

    pub(crate) fn reply(&mut self, reply: &Reply) {
        protocol::put_control(&mut self.output, reply);
    }

    /// Queues output of the process if the client is attached to that stream.
    pub(crate) fn send_output(&mut self, kind: Kind, bytes: &[u8]) {
        let is_attached = if kind == Kind::Stderr { self.stderr } else { self.stdout };
        if is_attached {
            protocol::put(&mut self.output, kind, bytes);
        }
    }

    /// Writes queued output without blocking. Returns false if the client has disconnected.
    pub(crate) fn flush(&mut self) -> bool {
        while !self.output.is_empty() {
            match self.stream.write(&self.output) {
                Ok(0) => return false,
                Ok(count) => drop(self.output.drain(..count)),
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
