//! Relays data between a hijacked HTTP connection and a container's monitor, or the supervisor of
//! an exec instance.
//!
//! Each direction holds one block at most. The next block is read only when the receiver has taken
//! the previous one, so a slow receiver slows down the sender and uses no memory.

use super::frame::Framing;
use crate::response::Hijacked;
use engine::container::Keys;
use engine::host::monitor::client::{Client, Received};
use engine::log::Stream;
use engine::monitor::protocol::{Kind, Reply};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io::{self, ErrorKind, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Size of one read from the HTTP client.
const BLOCK_BYTES: usize = 32 << 10;
/// After the HTTP client has left, the rest of its input is dropped if the process reads nothing
/// for this long.
const LAST_INPUT: Duration = Duration::from_secs(2);

/// The handling of the bytes that the HTTP client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    /// The client is not attached to stdin.
    Ignored,
    /// The end of the client's input closes the process's stdin, and output continues.
    ClosesStdin,
    /// The end of the client's input ends the connection, and the process's stdin stays open.
    Detaches,
}

impl Input {
    /// Chooses the handling as docker does. `once` is true if the process's stdin belongs to this
    /// client alone.
    pub(super) fn of(stdin: bool, once: bool, tty: bool) -> Self {
        match (stdin, once && !tty) {
            (false, _) => Self::Ignored,
            (true, true) => Self::ClosesStdin,
            (true, false) => Self::Detaches,
        }
    }
}

/// The state of the direction from the HTTP client to the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sending {
    /// The client may send more input.
    Open,
    /// No more input follows, but the client still receives output.
    Finished,
    /// The connection to the monitor is to be shut down once the queued input is sent.
    Leaving,
    /// The connection is shut down. The monitor closes it when it has read all input.
    Left,
}

/// Relays until the process exits or the client leaves. Returns true if the client typed
/// `detach_keys`.
pub(super) fn relay(connection: Hijacked, monitor: Client, framing: Framing, input: Input, detach_keys: &[u8]) -> bool {
    let Hijacked { socket, early_input } = connection;
    let mut relay = Relay {
        socket,
        monitor,
        framing,
        input,
        keys: Keys::new(detach_keys),
        sending: if input == Input::Ignored { Sending::Finished } else { Sending::Open },
        output: Vec::new(),
        is_client_gone: false,
        is_detached: false,
        deadline: None,
    };
    if relay.sending == Sending::Open {
        relay.queue_input(&early_input);
    }
    if let Err(error) = relay.run() {
        tracing::debug!("an attached connection ended early: {error}");
    }
    // Discard unread input. Closing a socket that has some would make the client's read fail with
    // "connection reset" instead of reporting the end of the output.
    relay.socket.shutdown(Shutdown::Read).and_then(|()| io::copy(&mut relay.socket, &mut io::sink())).ok();
    relay.is_detached
}

struct Relay<'a> {
    socket: UnixStream,
    monitor: Client,
    framing: Framing,
    input: Input,
    keys: Keys<'a>,
    sending: Sending,
    /// Encoded output that the HTTP client has not taken yet.
    output: Vec<u8>,
    is_client_gone: bool,
    is_detached: bool,
    /// The time at which a relay whose client has left stops waiting for the monitor.
    deadline: Option<Instant>,
}

impl Relay<'_> {
    fn run(&mut self) -> io::Result<()> {
        self.socket.set_nonblocking(true)?;
        let mut is_over = false;
        loop {
            is_over = is_over || self.take_output()?;
            self.write_output();
            if is_over && self.output.is_empty() {
                return Ok(());
            }
            self.send_input();
            let (client, monitor) = self.wait()?;
            self.is_client_gone |= client.intersects(PollFlags::POLLHUP | PollFlags::POLLERR);
            if self.wants_input() && (self.is_client_gone || client.contains(PollFlags::POLLIN)) {
                self.read_input();
                self.deadline = None;
            }
            if self.is_client_gone
                && *self.deadline.get_or_insert_with(|| Instant::now() + LAST_INPUT) <= Instant::now()
            {
                return Ok(());
            }
            if self.output.is_empty() && monitor.intersects(!PollFlags::POLLOUT) {
                is_over = !self.monitor.fill()?;
            }
        }
    }

    /// Encodes the output that was read from the monitor. Returns true if the process has ended.
    fn take_output(&mut self) -> io::Result<bool> {
        while let Some(received) = self.monitor.buffered()? {
            match received {
                Received::Output(kind, bytes) => {
                    let stream = if kind == Kind::Stderr { Stream::Stderr } else { Stream::Stdout };
                    self.framing.write(&mut self.output, stream, &[&bytes])?;
                }
                Received::Reply(Reply::Exited { .. } | Reply::Failed { .. }) => return Ok(true),
                Received::Reply(_) => {}
            }
        }
        Ok(false)
    }

    fn write_output(&mut self) {
        while !self.output.is_empty() && !self.is_client_gone {
            match self.socket.write(&self.output) {
                Ok(count) => drop(self.output.drain(..count)),
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => return,
                Err(_) => self.is_client_gone = true,
            }
        }
        self.output.clear();
    }

    fn wants_input(&self) -> bool {
        self.sending == Sending::Open && !self.monitor.is_waiting()
    }

    fn read_input(&mut self) {
        let mut block = [0; BLOCK_BYTES];
        match self.socket.read(&mut block) {
            Ok(count) if count > 0 => return self.queue_input(&block[..count]),
            Err(error) if error.kind() == ErrorKind::Interrupted => return,
            Err(error) if error.kind() == ErrorKind::WouldBlock && !self.is_client_gone => return,
            Ok(_) | Err(_) => {}
        }
        let held = self.keys.rest();
        if !held.is_empty() {
            self.monitor.queue_stdin(held);
        }
        if self.input == Input::ClosesStdin {
            self.monitor.queue_stdin(b"");
            self.sending = Sending::Finished;
        } else {
            self.sending = Sending::Leaving;
        }
    }

    fn queue_input(&mut self, bytes: &[u8]) {
        match self.keys.filter(bytes) {
            // An empty frame would tell the monitor that the input has ended.
            Some(bytes) if bytes.is_empty() => {}
            Some(bytes) => self.monitor.queue_stdin(&bytes),
            None => (self.sending, self.is_detached) = (Sending::Leaving, true),
        }
    }

    fn send_input(&mut self) {
        // Sending fails once the monitor has exited. Its last output can still be read then.
        self.monitor.flush().ok();
        let is_leaving = self.sending == Sending::Leaving || self.sending == Sending::Finished && self.is_client_gone;
        if is_leaving && !self.monitor.is_waiting() {
            self.monitor.stream().shutdown(Shutdown::Write).ok();
            self.sending = Sending::Left;
        }
    }

    /// Waits until one of the two sockets is ready. Returns the events of the HTTP client's socket
    /// and those of the monitor's.
    fn wait(&self) -> io::Result<(PollFlags, PollFlags)> {
        let mut client = PollFlags::empty();
        let mut monitor = PollFlags::empty();
        client.set(PollFlags::POLLIN, self.wants_input());
        client.set(PollFlags::POLLOUT, !self.output.is_empty());
        monitor.set(PollFlags::POLLIN, self.output.is_empty());
        monitor.set(PollFlags::POLLOUT, self.monitor.is_waiting());
        // A closed socket is always ready. Leave out a socket that may be closed unless we can act
        // on it, or this would never block.
        let has_client = !self.is_client_gone || self.wants_input();
        let has_monitor = !monitor.is_empty();
        let mut polled =
            [PollFd::new(self.socket.as_fd(), client), PollFd::new(self.monitor.stream().as_fd(), monitor)];
        let used = usize::from(!has_client)..1 + usize::from(has_monitor);
        let timeout = PollTimeout::try_from(LAST_INPUT).ok().filter(|_| self.is_client_gone);
        match poll(&mut polled[used], timeout.unwrap_or(PollTimeout::NONE)) {
            Ok(_) | Err(nix::Error::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(polled.map(|fd| fd.revents().unwrap_or_else(PollFlags::empty)).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::monitor::protocol::{put, put_control, take};

    /// Starts a relay. Returns the HTTP client's socket, the monitor's socket and the thread.
    fn start(input: Input, keys: &'static [u8]) -> (UnixStream, UnixStream, std::thread::JoinHandle<bool>) {
        let (client, socket) = UnixStream::pair().unwrap();
        let (monitor, ours) = UnixStream::pair().unwrap();
        let connection = Hijacked { socket, early_input: "early ".into() };
        let ours = Client::over(ours).unwrap();
        (client, monitor, std::thread::spawn(move || relay(connection, ours, Framing::Raw, input, keys)))
    }

    /// Reads stdin frames until an empty one arrives or the relay stops sending.
    fn stdin(monitor: &mut UnixStream) -> Vec<u8> {
        let mut buffer = Vec::new();
        let mut text = Vec::new();
        let mut byte = [0];
        while monitor.read(&mut byte).unwrap() == 1 {
            buffer.extend(byte);
            match take(&buffer).unwrap() {
                Some((Kind::Stdin, payload)) if payload.is_empty() => break,
                Some((Kind::Stdin, payload)) => text.extend_from_slice(&buffer[payload]),
                Some(_) => {}
                None => continue,
            }
            buffer.clear();
        }
        text
    }

    #[test]
    fn output_continues_after_the_client_stops_sending() {
        let (mut client, mut monitor, thread) = start(Input::ClosesStdin, b"");
        client.write_all(b"late").and_then(|()| client.shutdown(Shutdown::Write)).unwrap();
        assert_eq!(stdin(&mut monitor), b"early late");
        let mut frames = Vec::new();
        put(&mut frames, Kind::Stdout, &vec![7; 1 << 20]);
        put_control(&mut frames, &Reply::Exited { code: 0, last: true });
        std::thread::spawn(move || monitor.write_all(&frames));
        assert_eq!(io::copy(&mut client, &mut io::sink()).unwrap(), 1 << 20);
        assert!(!thread.join().unwrap());
    }

    #[test]
    fn the_input_of_a_client_that_has_left_is_delivered() {
        let (mut client, mut monitor, thread) = start(Input::ClosesStdin, b"");
        client.write_all(b"last").unwrap();
        drop(client);
        assert_eq!(stdin(&mut monitor), b"early last");
        drop(monitor);
        assert!(!thread.join().unwrap());
    }

    #[test]
    fn the_relay_ends_after_the_client_even_if_the_process_only_writes() {
        let (mut client, mut monitor, thread) = start(Input::ClosesStdin, b"");
        // Send input until all buffers on the way to the process are full.
        client.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
        while client.write(&[0; BLOCK_BYTES]).is_ok() {}
        drop(client);
        let mut frame = Vec::new();
        put(&mut frame, Kind::Stdout, b"y");
        while monitor.write_all(&frame).is_ok() {}
        assert!(!thread.join().unwrap());
    }

    #[test]
    fn detach_keys_end_the_relay() {
        let (mut client, mut monitor, thread) = start(Input::Detaches, b"\x10\x11");
        client.write_all(b"\x10\x11").unwrap();
        assert_eq!(stdin(&mut monitor), b"early ");
        drop(monitor);
        assert!(thread.join().unwrap());
    }
}
