//! Relays sd_notify messages from a per-container socket to the host's `NOTIFY_SOCKET`.
//!
//! The host's socket is never exposed to the container. Status variables such as `READY` and
//! `STATUS` are forwarded, whereas runc forwards only `READY`. Variables that refer to host
//! processes or descriptors (`MAINPID`, `FDSTORE`, `NOTIFYACCESS`, …) are dropped, and the relay
//! adds the correct `MAINPID`.
//!
//! The relay runs until a detached container is ready, or until a foreground container exits. See
//! sd_notify(3), "Well-known assignments".

use std::io::{IoSlice, PipeReader};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

use super::state::{Directory, NOTIFY_FOLDER, NOTIFY_SOCKET, Record};
use crate::error::{During, Result};

/// The sd_notify variables that are forwarded to the host.
const PASSED: [&str; 11] = [
    "READY",
    "RELOADING",
    "STOPPING",
    "STATUS",
    "NOTIFYERROR",
    "ERRNO",
    "BUSERROR",
    "EXIT_STATUS",
    "WATCHDOG",
    "EXTEND_TIMEOUT_USEC",
    "MONOTONIC_USEC",
];

/// Maximum size of a notification. Longer datagrams are truncated.
const DATAGRAM_LEN_MAX: usize = 4096;

/// Timeout for the host to read a notification.
const HOST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `NOTIFY_SOCKET` if it is an absolute path or an abstract address.
pub fn address() -> Option<String> {
    std::env::var("NOTIFY_SOCKET").ok().filter(|text| text.starts_with(['/', '@']) && text.len() > 1)
}

/// Returns the path of the notification directory within a container's state directory.
pub fn folder(directory: &Path) -> PathBuf {
    directory.join(NOTIFY_FOLDER)
}

/// Creates the notification directory, readable by every user in the container.
pub fn make(directory: &Directory) -> Result<()> {
    let path = directory.socket_path(NOTIFY_FOLDER);
    std::fs::DirBuilder::new().mode(0o755).create(path).during(|| "create the directory of the notification socket")
}

/// A relay from the container's notification socket to the host's.
#[derive(Debug)]
pub struct Relay {
    socket: UnixDatagram,
    sender: UnixDatagram,
    host: String,
    /// The pid reported to the host as `MAINPID`.
    main: u32,
}

impl Relay {
    /// Binds the container's notification socket. Returns `None` if the container was created
    /// without one. `main` is reported as `MAINPID`.
    pub fn listen(directory: &Directory, record: &Record, main: u32) -> Result<Option<Self>> {
        // Choose the host socket to forward messages to. Prefer this process's `NOTIFY_SOCKET`
        // variable, and fall back to the address that the `create` command saved. If `create` saved
        // no address, the container does not use sd_notify, so no relay is needed.
        let Some(host) = record.notify.as_ref().map(|kept| address().unwrap_or_else(|| kept.clone())) else {
            return Ok(None);
        };
        let operation = || "create the notification socket";
        let path = directory.socket_path(&format!("{NOTIFY_FOLDER}/{NOTIFY_SOCKET}"));
        kernel::file::remove(Path::new(&path)).during(operation)?;
        let socket = UnixDatagram::bind(&path).during(operation)?;
        // Allow every user in the container to send notifications.
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o777)).during(operation)?;
        socket.set_nonblocking(true).during(operation)?;
        let sender = UnixDatagram::unbound().during(operation)?;
        sender.set_write_timeout(Some(HOST_TIMEOUT)).during(operation)?;
        Ok(Some(Self { socket, sender, host, main }))
    }

    /// Forwards all pending notifications. Returns `true` if one of them was `READY=1`.
    pub fn pass_on(&self) -> Result<bool> {
        let mut bytes = [0; DATAGRAM_LEN_MAX];
        let mut ready = false;
        // Use `recv` instead of `recvmsg`, so that the kernel closes any descriptors attached to a
        // message. A process that sends `BARRIER=1` attaches a descriptor and waits until it is
        // closed, so such messages need no further handling.
        while let Ok(length) = self.socket.recv(&mut bytes) {
            let (text, is_ready) = passed(&bytes[..length], self.main);
            ready |= is_ready;
            if !text.is_empty() {
                self.send(text.as_bytes())?;
            }
        }
        Ok(ready)
    }

    /// Relays notifications until the container is ready or its init process exits.
    pub fn until_ready(&self, record: &Record) -> Result<()> {
        self.until_ready_or_exit(super::kill::open_init(record))
    }

    fn until_ready_or_exit(&self, pidfd: Option<OwnedFd>) -> Result<()> {
        loop {
            if self.pass_on()? {
                return self.barrier();
            }
            let Some(pidfd) = &pidfd else { return Ok(()) };
            let mut waited =
                [PollFd::new(self.socket.as_fd(), PollFlags::POLLIN), PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
            match poll(&mut waited, PollTimeout::NONE) {
                Err(nix::Error::EINTR) => {}
                answer => drop(answer.during(|| "wait until the container is ready")?),
            }
            if waited[1].revents().is_some_and(|events| !events.is_empty()) {
                return if self.pass_on()? { self.barrier() } else { Ok(()) };
            }
        }
    }

    fn send(&self, text: &[u8]) -> Result<()> {
        let address = match self.host.strip_prefix('@') {
            Some(name) => SocketAddr::from_abstract_name(name),
            None => SocketAddr::from_pathname(&self.host),
        };
        let sent = address.and_then(|address| self.sender.send_to_addr(text, &address));
        sent.map(drop).during(|| self.operation())
    }

    fn operation(&self) -> String {
        format!("send to the host's notification socket {}", self.host)
    }

    /// Waits until systemd has processed all forwarded notifications. The runtime must not exit
    /// earlier, because systemd ignores messages from a sender that has exited.
    fn barrier(&self) -> Result<()> {
        let (read, write) = std::io::pipe().during(|| self.operation())?;
        let address = match self.host.strip_prefix('@') {
            Some(name) => nix::sys::socket::UnixAddr::new_abstract(name.as_bytes()),
            None => nix::sys::socket::UnixAddr::new(self.host.as_str()),
        };
        let address = address.during(|| self.operation())?;
        let descriptors = [write.as_raw_fd()];
        let parts = [IoSlice::new(b"BARRIER=1")];
        let rights = [ControlMessage::ScmRights(&descriptors)];
        let sent = sendmsg(self.sender.as_raw_fd(), &parts, &rights, MsgFlags::MSG_NOSIGNAL, Some(&address));
        drop(write);
        // Wait until systemd closes the pipe end that was sent with `BARRIER=1`, which shows that
        // it has read all earlier messages. Old systemd versions do not know `BARRIER=1`, but they
        // also close the descriptor when they read the message.
        if sent.is_ok() {
            wait_for_end(&read);
        }
        Ok(())
    }
}

impl AsFd for Relay {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

fn wait_for_end(read: &PipeReader) {
    let timeout = PollTimeout::try_from(HOST_TIMEOUT).unwrap_or(PollTimeout::ZERO);
    while poll(&mut [PollFd::new(read.as_fd(), PollFlags::POLLIN)], timeout) == Err(nix::Error::EINTR) {}
}

/// Removes the sd_notify variables that must not reach the host. Returns the text to forward, and
/// `true` if it contains `READY=1`. In that case `MAINPID` is appended.
fn passed(datagram: &[u8], main: u32) -> (String, bool) {
    let text = String::from_utf8_lossy(datagram);
    let is_passed = |line: &&str| line.split_once('=').is_some_and(|(name, _)| PASSED.contains(&name));
    let mut lines: Vec<&str> = text.lines().filter(is_passed).collect();
    let ready = lines.contains(&"READY=1");
    let main = format!("MAINPID={main}");
    if ready {
        lines.push(&main);
    }
    (lines.join("\n"), ready)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_status_variables_are_forwarded() {
        let datagram = b"READY=1\nMAINPID=1\nSTATUS=up and so on\nFDSTORE=1\nFDNAME=x\nNOTIFYACCESS=all\nX_OWN=1\n";
        assert_eq!(passed(datagram, 42), ("READY=1\nSTATUS=up and so on\nMAINPID=42".into(), true));
        assert_eq!(passed(b"STATUS=starting", 42), ("STATUS=starting".into(), false));
        assert_eq!(
            passed(b"WATCHDOG=1\nEXTEND_TIMEOUT_USEC=5", 42),
            ("WATCHDOG=1\nEXTEND_TIMEOUT_USEC=5".into(), false)
        );
        for nothing in [&b""[..], b"MAINPID=1", b"BARRIER=1", b"READY", b"\xff\xfe", b"READY=0x\0"] {
            assert!(!passed(nothing, 42).1, "{nothing:?}");
        }
        assert!(passed(b"MAINPID=1\nBARRIER=1", 42).0.is_empty());
    }

    #[test]
    fn the_wait_ends_with_the_process() {
        let (socket, sender) = UnixDatagram::pair().expect("a pair");
        socket.set_nonblocking(true).expect("a socket");
        let relay = Relay { socket, sender, host: String::new(), main: 1 };
        // This file is always readable, like the pidfd of a process that has exited.
        let exited = std::fs::File::open("/dev/null").expect("it is there");
        relay.until_ready_or_exit(Some(exited.into())).expect("the wait ends");
        relay.until_ready_or_exit(None).expect("the wait ends");
    }
}
