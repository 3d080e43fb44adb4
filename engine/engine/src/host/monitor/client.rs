//! The client's end of a connection to a monitor.

use crate::monitor::protocol::{Kind, Reply, Request, SOCKET, VERSION, put, put_control, take};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

/// Time limit for the monitor's answer to [`Client::resize`].
const RESIZE_TIMEOUT: Duration = Duration::from_secs(10);

/// One message or piece of output that a client receives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Received {
    /// A control message.
    Reply(Reply),
    /// Bytes from the container's stdout or stderr.
    Output(Kind, Vec<u8>),
}

/// The result of waiting for a reply from the monitor.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplyOutcome {
    /// A control message.
    Received(Reply),
    /// The timeout expired.
    TimedOut,
    /// The monitor closed the connection.
    Closed,
}

/// A connection to a container's monitor.
#[derive(Debug)]
pub struct Client {
    stream: UnixStream,
    buffer: Vec<u8>,
    /// Bytes queued for sending to the monitor.
    waiting: Vec<u8>,
}

impl Client {
    /// Connects to the monitor in the run directory `run`. Works even if the path exceeds the
    /// length limit of socket addresses.
    pub fn connect(run: &Path) -> io::Result<Self> {
        let folder = std::fs::File::open(run)?;
        let stream = UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", folder.as_raw_fd()))?;
        Self::over(stream)
    }

    /// Wraps a connected stream and sends `Hello`.
    pub fn over(stream: UnixStream) -> io::Result<Self> {
        let mut client = Self { stream, buffer: Vec::new(), waiting: Vec::new() };
        client.send(&Request::Hello { version: VERSION })?;
        Ok(client)
    }

    /// Sends a request.
    pub fn send(&mut self, request: &Request) -> io::Result<()> {
        self.queue(request);
        self.write()
    }

    /// Sends bytes to the container's stdin. An empty slice signals end of input.
    pub fn send_stdin(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.queue_stdin(bytes);
        self.write()
    }

    fn write(&mut self) -> io::Result<()> {
        let waiting = std::mem::take(&mut self.waiting);
        self.stream.write_all(&waiting)
    }

    /// Queues a request for [`Client::flush`].
    pub fn queue(&mut self, request: &Request) {
        put_control(&mut self.waiting, request);
    }

    /// Queues stdin bytes for [`Client::flush`]. An empty slice signals end of input.
    pub fn queue_stdin(&mut self, bytes: &[u8]) {
        put(&mut self.waiting, Kind::Stdin, bytes);
    }

    /// Returns true if some queued bytes have not been sent yet.
    pub fn is_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Sends as much queued data as possible without blocking. Blocking could deadlock, because the
    /// monitor may be waiting for us to read its output.
    pub fn flush(&mut self) -> io::Result<()> {
        use nix::sys::socket::{MsgFlags, send};
        while !self.waiting.is_empty() {
            match send(self.stream.as_raw_fd(), &self.waiting, MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL) {
                Ok(count) => drop(self.waiting.drain(..count)),
                Err(nix::Error::EAGAIN) => break,
                Err(nix::Error::EINTR) => {}
                Err(error) => {
                    self.waiting.clear();
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    /// Changes the size of the terminal to (rows, columns), and waits until that is done.
    pub fn resize(mut self, (rows, columns): (u16, u16)) -> io::Result<()> {
        self.send(&Request::Resize { rows, columns })?;
        // The request has no reply. The peer closes the connection once it has read all our input.
        self.stream.shutdown(std::net::Shutdown::Write)?;
        while let ReplyOutcome::Received(_) = self.reply_within(RESIZE_TIMEOUT)? {}
        Ok(())
    }

    /// Returns the socket, for polling.
    pub fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Waits for the next message, skipping `Hello`. Returns `None` once the connection is closed.
    pub fn receive(&mut self) -> io::Result<Option<Received>> {
        loop {
            if let Some(received) = self.buffered()? {
                return Ok(Some(received));
            }
            if !self.fill()? {
                return Ok(None);
            }
        }
    }

    /// Returns the next buffered message without reading from the socket.
    pub fn buffered(&mut self) -> io::Result<Option<Received>> {
        while let Some((kind, payload)) = take(&self.buffer)? {
            let end = payload.end;
            let received = match kind {
                Kind::Control => {
                    Received::Reply(serde_json::from_slice(&self.buffer[payload]).map_err(io::Error::other)?)
                }
                other => Received::Output(other, self.buffer[payload].to_vec()),
            };
            self.buffer.drain(..end);
            if !matches!(received, Received::Reply(Reply::Hello { .. })) {
                return Ok(Some(received));
            }
        }
        Ok(None)
    }

    /// Reads from the socket into the buffer once. Returns false at end of stream.
    pub fn fill(&mut self) -> io::Result<bool> {
        let mut bytes = [0u8; 16 * 1024];
        loop {
            match self.stream.read(&mut bytes) {
                Ok(0) => return Ok(false),
                Ok(count) => {
                    self.buffer.extend_from_slice(&bytes[..count]);
                    return Ok(true);
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Like [`reply`](Self::reply), but with a read timeout.
    pub fn reply_within(&mut self, timeout: Duration) -> io::Result<ReplyOutcome> {
        self.stream.set_read_timeout(Some(timeout))?;
        let word = match self.reply() {
            Ok(Some(reply)) => Ok(ReplyOutcome::Received(reply)),
            Ok(None) => Ok(ReplyOutcome::Closed),
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                Ok(ReplyOutcome::TimedOut)
            }
            Err(error) => Err(error),
        };
        self.stream.set_read_timeout(None)?;
        word
    }

    /// Waits for the next control message, discarding container output.
    pub fn reply(&mut self) -> io::Result<Option<Reply>> {
        loop {
            match self.receive()? {
                Some(Received::Reply(reply)) => return Ok(Some(reply)),
                Some(Received::Output(..)) => {}
                None => return Ok(None),
            }
        }
    }
}
