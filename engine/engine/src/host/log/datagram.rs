//! Sends log lines to a daemon that may be slow, hung or down, without stalling the monitor.
//!
//! Lines that the daemon does not accept are dropped, and their count is reported once it recovers.
//! The socket reconnects after a daemon restart.

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

/// How long a send waits when the logging daemon's socket queue is full, before the line is
/// dropped. This is ample for a healthy daemon, and too short to stall the container noticeably.
const BUSY_MS: u8 = 100;

/// The address of the logging daemon.
#[derive(Debug)]
pub(super) enum Target {
    Unix(PathBuf),
    Udp(SocketAddr),
}

#[derive(Debug)]
enum Socket {
    Unix(UnixDatagram),
    Udp(UdpSocket),
}

impl Socket {
    fn connect(target: &Target) -> io::Result<Self> {
        Ok(match target {
            Target::Unix(path) => {
                let socket = UnixDatagram::unbound()?;
                socket.connect(path)?;
                socket.set_nonblocking(true)?;
                Self::Unix(socket)
            }
            Target::Udp(address) => {
                let socket = UdpSocket::bind(if address.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
                socket.connect(address)?;
                socket.set_nonblocking(true)?;
                Self::Udp(socket)
            }
        })
    }

    fn send(&self, packet: &[u8]) -> io::Result<usize> {
        match self {
            Self::Unix(socket) => socket.send(packet),
            Self::Udp(socket) => socket.send(packet),
        }
    }

    fn as_fd(&self) -> BorrowedFd<'_> {
        match self {
            Self::Unix(socket) => socket.as_fd(),
            Self::Udp(socket) => socket.as_fd(),
        }
    }
}

/// A non-blocking connection to a logging daemon.
#[derive(Debug)]
pub(super) struct Sender {
    target: Target,
    socket: Socket,
    /// True if the last send timed out because the logging daemon's socket queue was full. While
    /// this is set, later sends do not wait: a line is dropped at once if the queue is still full.
    stuck: bool,
    lost: u64,
}

impl Sender {
    /// Connects to the daemon.
    pub(super) fn open(target: Target) -> io::Result<Self> {
        Ok(Self { socket: Socket::connect(&target)?, target, stuck: false, lost: 0 })
    }

    /// Sends one log line, or returns an error if the line had to be dropped. If earlier lines were
    /// dropped, a notice about them is sent first. The `loss_notice` callback builds that notice
    /// from the number of dropped lines.
    pub(super) fn send(&mut self, packet: &[u8], loss_notice: impl FnOnce(u64) -> Vec<u8>) -> io::Result<()> {
        if self.lost > 0 && self.try_send(&loss_notice(self.lost)) {
            self.lost = 0;
        }
        if self.lost == 0 && self.try_send(packet) {
            return Ok(());
        }
        self.lost += 1;
        Err(io::Error::other(format!("the logging daemon is not accepting messages: {} lines dropped", self.lost)))
    }

    fn try_send(&mut self, packet: &[u8]) -> bool {
        match self.socket.send(packet) {
            Ok(_) => self.stuck = false,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                if !self.stuck {
                    let mut writable = [PollFd::new(self.socket.as_fd(), PollFlags::POLLOUT)];
                    poll(&mut writable, PollTimeout::from(BUSY_MS)).ok();
                    self.stuck = self.socket.send(packet).is_err();
                    return !self.stuck;
                }
                return false;
            }
            // The send failed, perhaps because the logging daemon was restarted. Reconnect, since a
            // restarted daemon has a new socket at the same address.
            Err(_) => match Socket::connect(&self.target) {
                Ok(socket) => {
                    self.socket = socket;
                    return self.socket.send(packet).is_ok();
                }
                Err(_) => return false,
            },
        }
        true
    }
}
