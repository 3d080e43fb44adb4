//! Relays the container's output to the log and to attached clients, and their input to the
//! container. I/O is non-blocking, and a slow reader applies backpressure.

use super::Monitor;
use crate::host::monitor::connection::Connection;
use crate::log::{Lines, Stream};
use crate::monitor::core::Event;
use crate::monitor::protocol::Kind;
use kernel::time::now;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::os::fd::AsFd;

/// Maximum number of 16 KiB reads from stdout or stderr after the container has exited. The total
/// of 2 MiB is enough to empty a full pipe.
const DRAINED_READS_MAX: usize = 128;
/// Limit on the bytes buffered for the container's stdin. Above it, the monitor stops reading input
/// from clients.
pub(super) const STDIN_WAITING_BYTES_MAX: usize = 64 * 1024;

/// Buffers for the container's stdin, stdout and stderr.
#[derive(Debug, Default)]
pub(super) struct Streams {
    /// The unfinished line of stdout.
    stdout: Lines,
    /// The unfinished line of stderr.
    stderr: Lines,
    /// Input from clients that has not been written to the container's stdin yet.
    pub(super) stdin: Vec<u8>,
    /// True if stdin is to be closed once the queued input is written.
    pub(super) is_stdin_closing: bool,
}

impl Streams {
    fn lines(&mut self, stream: Stream) -> &mut Lines {
        match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        }
    }
}

impl Monitor {
    /// Changes the size of the container's terminal, now and for the next start.
    pub(super) fn resize(&mut self, rows: u16, columns: u16) {
        if let Some(terminal) = self.child.as_ref().and_then(|child| child.io.stdout.as_ref())
            && self.plan.tty
        {
            kernel::terminal::set_window_size(terminal.as_fd(), rows, columns).ok();
        }
        self.plan.size = Some((rows, columns));
        self.event("resize", &[("height", rows.to_string()), ("width", columns.to_string())]);
    }

    /// Logs the unterminated last lines of an exited container and discards queued input.
    pub(super) fn finish_streams(&mut self) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let log = &mut self.log;
            self.streams.lines(stream).finish(&mut |text| {
                if let Some(log) = log {
                    log.write(stream, now(), text).ok();
                }
            });
        }
        self.streams.stdin.clear();
        self.streams.is_stdin_closing = false;
    }

    /// Reads one block from a stream and forwards it to the log and clients. Returns false at end
    /// of file.
    pub(super) fn pump(&mut self, stream: Stream) -> bool {
        let Some(child) = &mut self.child else { return false };
        let end = match stream {
            Stream::Stdout => &mut child.io.stdout,
            Stream::Stderr => &mut child.io.stderr,
        };
        let Some(fd) = end else { return false };
        let mut buffer = [0u8; 16 * 1024];
        let bytes = match nix::unistd::read(&*fd, &mut buffer) {
            Ok(0) => &[][..],
            Ok(count) => &buffer[..count],
            Err(nix::Error::EAGAIN | nix::Error::EINTR) => return true,
            // A pty master returns EIO instead of end of file once the slave is closed.
            Err(_) => &[][..],
        };
        if bytes.is_empty() {
            *end = None;
            if self.plan.tty {
                child.io.stdin = None;
            }
            return false;
        }
        let kind = match stream {
            Stream::Stdout => Kind::Stdout,
            Stream::Stderr => Kind::Stderr,
        };
        self.connections.iter_mut().for_each(|connection| connection.send_output(kind, bytes));
        if let Some(log) = &mut self.log {
            let mut failed = None;
            self.streams.lines(stream).push(bytes, &mut |text| {
                if let Err(error) = log.write(stream, now(), text) {
                    failed = Some(error);
                }
            });
            if let Some(error) = failed {
                // Writing the container's log failed, for example on a full disk. Record the error
                // in the container's state and let it keep running.
                self.dispatch(Event::WriteFailed { message: format!("write the log: {error}") });
            }
        }
        true
    }

    /// Reads the remaining output after the container exits. The number of reads is bounded,
    /// because another process may hold the pipe and keep writing.
    pub(super) fn drain(&mut self) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            for _ in 0..DRAINED_READS_MAX {
                let Some(child) = &self.child else { return };
                let end = match stream {
                    Stream::Stdout => &child.io.stdout,
                    Stream::Stderr => &child.io.stderr,
                };
                let Some(end) = end else { break };
                let mut polled = [PollFd::new(end.as_fd(), PollFlags::POLLIN)];
                // Give up after 20 ms without data. EOF may never arrive, because a process that
                // outlived the container can keep the pipe open.
                match poll(&mut polled, PollTimeout::from(20u8)) {
                    Ok(0) => break,
                    Ok(_) => {}
                    // `poll` was interrupted by a signal such as SIGCHLD. Try again.
                    Err(_) => continue,
                }
                if !self.pump(stream) {
                    break;
                }
                if self.connections.iter().any(Connection::is_full) {
                    self.flush_clients();
                }
            }
        }
    }

    /// Writes queued input to the container, then closes its stdin if requested.
    pub(super) fn feed(&mut self) {
        let Some(child) = &mut self.child else { return };
        while let (Some(stdin), false) = (&child.io.stdin, self.streams.stdin.is_empty()) {
            match nix::unistd::write(stdin, &self.streams.stdin) {
                Ok(count) => drop(self.streams.stdin.drain(..count)),
                Err(nix::Error::EAGAIN) => return,
                Err(nix::Error::EINTR) => {}
                // The write failed because the container has closed its stdin. Discard the queued
                // input.
                Err(_) => {
                    self.streams.stdin.clear();
                    child.io.stdin = None;
                }
            }
        }
        if self.streams.is_stdin_closing && self.streams.stdin.is_empty() {
            if !self.plan.tty {
                child.io.stdin = None;
            } else if let Some(terminal) = &child.io.stdin {
                // On a terminal, signal end of input by sending ctrl-D.
                nix::unistd::write(terminal, &[4]).ok();
                self.streams.is_stdin_closing = false;
            }
        }
    }
}
