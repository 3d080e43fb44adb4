//! Sends log lines to a daemon that may be slow, hung or down, without stalling the monitor.
//!
//! Lines that the daemon does not accept are dropped, and their count is reported once it recovers.
//! The socket reconnects after a daemon restart.

use crate::log::{Stream, pieces};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::write;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

/// Timeout for a send while the logging daemon's socket queue is full. After it, the line is
/// dropped. This is ample for a healthy daemon, and too short to stall the container noticeably.
const BUSY_MS: u8 = 100;

/// The address of the logging daemon.
#[derive(Debug)]
pub(super) enum Target {
    Unix(PathBuf),
    Udp(SocketAddr),
}

impl Target {
    fn connect(&self) -> io::Result<OwnedFd> {
        match self {
            Self::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.connect(path)?;
                socket.set_nonblocking(true)?;
                Ok(socket.into())
            }
            Self::Udp(address) => Ok(kernel::socket::connect_udp(*address)?.into()),
        }
    }
}

/// A non-blocking connection to a logging daemon.
#[derive(Debug)]
pub(super) struct Sender {
    target: Target,
    socket: OwnedFd,
    /// True if the last send timed out because the logging daemon's socket queue was full. While
    /// this is set, later sends do not wait: a line is dropped at once if the queue is still full.
    stuck: bool,
    lost: u64,
}

impl Sender {
    /// Connects to the daemon.
    pub(super) fn open(target: Target) -> io::Result<Self> {
        Ok(Self { socket: target.connect()?, target, stuck: false, lost: 0 })
    }

    /// Sends each line of `text` as the datagram that `packet` builds from a severity and the line.
    /// A notice about dropped lines goes first. Fails if a line had to be dropped.
    pub(super) fn send(
        &mut self,
        stream: Stream,
        text: &[u8],
        packet: &dyn Fn(u8, &[u8]) -> Vec<u8>,
    ) -> io::Result<()> {
        let severity = if stream == Stream::Stderr { 3 } else { 6 };
        let mut done = Ok(());
        for piece in pieces(text) {
            if self.lost > 0 && self.try_send(&packet(4, format!("{} lines were lost", self.lost).as_bytes())) {
                self.lost = 0;
            }
            if self.lost > 0 || !self.try_send(&packet(severity, piece.strip_suffix(b"\n").unwrap_or(piece))) {
                self.lost += 1;
                let message = format!("the logging daemon is not accepting messages: {} lines dropped", self.lost);
                let error = io::Error::other(message);
                done = done.and(Err(error));
            }
        }
        done
    }

    fn try_send(&mut self, packet: &[u8]) -> bool {
        match write(&self.socket, packet) {
            Ok(_) => self.stuck = false,
            Err(Errno::EAGAIN) if self.stuck => return false,
            Err(Errno::EAGAIN) => {
                let mut writable = [PollFd::new(self.socket.as_fd(), PollFlags::POLLOUT)];
                poll(&mut writable, PollTimeout::from(BUSY_MS)).ok();
                self.stuck = write(&self.socket, packet).is_err();
                return !self.stuck;
            }
            // The send failed, perhaps because the logging daemon was restarted. Reconnect, since a
            // restarted daemon has a new socket at the same address.
            Err(_) => match self.target.connect() {
                Ok(socket) => {
                    self.socket = socket;
                    return write(&self.socket, packet).is_ok();
                }
                Err(_) => return false,
            },
        }
        true
    }
}
