//! A blocking netlink socket that sends a [`message::Buffer`] and reads acknowledgements, errors
//! and dumps.

pub mod changes;
pub mod link;
pub mod message;
pub mod route;

use message::{Buffer, DUMP, Message, ne32};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, send, setsockopt, socket, sockopt,
};
use nix::sys::time::TimeVal;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The `NLM_F_MULTI` flag, which marks a multipart reply.
const MULTI: u16 = 2;
/// Size of the receive buffer. It is large enough for any dump reply, because the kernel sends at
/// most 32 KiB per datagram.
const RECEIVE_BYTES: usize = 64 * 1024;

/// The netlink sequence number of the message that begins an nf_tables batch. An error with this
/// number concerns the whole transaction.
const FRAME: u32 = 1;
/// Socket buffer size, enough for a thousand 1 KiB replies plus overhead. The kernel allocates it
/// on demand.
const BUFFER_BYTES: usize = 4 << 20;

/// The kernel subsystem that a socket talks to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    /// Links, addresses, routes, rules.
    Route,
    /// nf_tables and conntrack.
    Netfilter,
    /// Socket diagnostics, used to list the host's sockets. See `sock_diag(7)`.
    Sockets,
    /// Generic netlink, which carries the protocols of drivers such as WireGuard.
    Generic,
}

/// A blocking netlink socket, bound to the network namespace in which it was opened.
#[derive(Debug)]
pub struct Socket {
    fd: OwnedFd,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket in the caller's network namespace.
    pub fn open(family: Family) -> io::Result<Self> {
        let protocol = match family {
            Family::Route => SockProtocol::NetlinkRoute,
            Family::Netfilter => SockProtocol::NetlinkNetFilter,
            Family::Sockets => SockProtocol::NetlinkSockDiag,
            Family::Generic => SockProtocol::NetlinkGeneric,
        };
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        match family {
            Family::Netfilter => changes::bind_as_own(&fd)?,
            Family::Route | Family::Sockets | Family::Generic => bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 0))?,
        }
        Ok(Self::with_buffers(fd))
    }

    fn with_buffers(fd: OwnedFd) -> Self {
        // Enlarge the socket buffers, so that they can hold a large transaction and an error reply
        // for each of its messages. Ignore a failure, because this needs CAP_NET_ADMIN and the
        // default size is usually enough.
        let _ = setsockopt(&fd, sockopt::RcvBufForce, &BUFFER_BYTES);
        let _ = setsockopt(&fd, sockopt::SndBufForce, &BUFFER_BYTES);
        Self { fd, buffer: Vec::with_capacity(RECEIVE_BYTES) }
    }

    /// Opens a socket in another network namespace (`/proc/PID/ns/net` or a bind mount of one).
    pub fn open_in(family: Family, namespace: &Path) -> io::Result<Self> {
        in_namespace(namespace, move || Self::open(family))?
    }

    /// Sets the receive timeout.
    pub fn set_timeout(&self, timeout: Duration) -> io::Result<()> {
        let seconds = i64::try_from(timeout.as_secs()).unwrap_or(i64::MAX);
        Ok(setsockopt(&self.fd, sockopt::ReceiveTimeout, &TimeVal::new(seconds, timeout.subsec_micros().into()))?)
    }

    /// Sends all messages in `buffer`, waits for their acknowledgements and returns the first
    /// error. Every message must have the `ACK` flag set.
    ///
    /// The kernel processes the remaining messages even if an earlier one fails.
    pub fn acknowledged(&mut self, buffer: &Buffer) -> io::Result<()> {
        self.send(buffer)?;
        let mut first = Ok(());
        let mut answered = 0;
        while answered < buffer.count() {
            for message in self.receive()?.into_iter().filter(|message| message.kind == NLMSG_ERROR) {
                let code = -(ne32(&message.payload, 0).cast_signed());
                if code != 0 && first.is_ok() {
                    first = Err(io::Error::from_raw_os_error(code));
                }
                answered += 1;
            }
        }
        first
    }

    /// Sends an nf_tables transaction and waits for the result. `last` is the sequence number of
    /// the final operation, which must request an acknowledgement.
    ///
    /// Returns the sequence number and errno of each failed message; an empty list means that the
    /// transaction was committed. Sequence number 1 refers to the transaction as a whole.
    pub fn transaction(&mut self, buffer: &Buffer, last: u32) -> io::Result<Vec<(u32, i32)>> {
        self.send(buffer)?;
        let mut failed = Vec::new();
        loop {
            let mut over = false;
            for message in self.receive()?.into_iter().filter(|message| message.kind == NLMSG_ERROR) {
                let code = -(ne32(&message.payload, 0).cast_signed());
                if code != 0 {
                    failed.push((message.sequence, code));
                }
                over |= message.sequence == last || message.sequence == FRAME;
            }
            if over {
                return Ok(failed);
            }
        }
    }

    /// Sends a request and returns all reply messages, for either a dump or a single object.
    pub fn query(&mut self, buffer: &Buffer) -> io::Result<Vec<Message>> {
        let mut answers = Vec::new();
        self.query_each(buffer, |message| answers.push(message))?;
        Ok(answers)
    }

    /// Sends a request and passes each reply to `visit`, so that a large dump needs little memory.
    pub fn query_each(&mut self, buffer: &Buffer, mut visit: impl FnMut(Message)) -> io::Result<()> {
        self.try_query_each(buffer, |message| {
            visit(message);
            Ok(())
        })
    }

    /// Like [`Self::query_each`], but stops at the first error of `visit`. The socket is then
    /// unusable, because the remaining replies are unread.
    pub fn try_query_each(
        &mut self,
        buffer: &Buffer,
        mut visit: impl FnMut(Message) -> io::Result<()>,
    ) -> io::Result<()> {
        self.send(buffer)?;
        loop {
            for message in self.receive()? {
                match message.kind {
                    // End of a multipart reply. The payload is 0 on success, or the negated errno
                    // that aborted the dump.
                    NLMSG_DONE | NLMSG_ERROR => {
                        let code = -(ne32(&message.payload, 0).cast_signed());
                        return if code <= 0 { Ok(()) } else { Err(io::Error::from_raw_os_error(code)) };
                    }
                    _ => {
                        let single = message.flags & MULTI == 0;
                        visit(message)?;
                        if single {
                            return Ok(());
                        }
                    }
                }
            }
        }
    }

    /// Dumps every object of a kind.
    pub fn dump(&mut self, kind: u16, family_header: &[u8]) -> io::Result<Vec<Message>> {
        self.query(&Buffer::message(kind, DUMP, family_header))
    }

    fn send(&self, buffer: &Buffer) -> io::Result<()> {
        // A transaction cannot be split. The kernel doubles the size, which covers its overhead.
        if buffer.bytes().len() > BUFFER_BYTES {
            let _ = setsockopt(&self.fd, sockopt::SndBufForce, &buffer.bytes().len());
        }
        loop {
            match send(self.fd.as_raw_fd(), buffer.bytes(), MsgFlags::empty()) {
                Ok(_) => return Ok(()),
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    #[expect(unsafe_code, reason = "nix needs a zeroed buffer, which costs 16 page faults for each socket")]
    fn receive(&mut self) -> io::Result<Vec<Message>> {
        self.buffer.clear();
        loop {
            let start = self.buffer.as_mut_ptr().cast();
            let capacity = self.buffer.capacity();
            // SAFETY: the kernel writes at most `capacity` bytes to the vector's allocation.
            match Errno::result(unsafe { libc::recv(self.fd.as_raw_fd(), start, capacity, 0) }) {
                Ok(length) => {
                    // SAFETY: without `MSG_TRUNC`, recv(2) returns how many bytes it wrote.
                    unsafe { self.buffer.set_len(length.cast_unsigned()) };
                    return Ok(message::split(&self.buffer));
                }
                Err(Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// Runs `work` in another network namespace. Sockets that `work` opens stay in that namespace.
pub fn in_namespace<T: Send>(namespace: &Path, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let target = File::open(namespace)?;
    preserving_namespace(move || {
        setns(&target, CloneFlags::CLONE_NEWNET)?;
        Ok(work())
    })
}

/// Runs `work`, and ensures that the calling thread ends up in its original network namespace even
/// if `work` switches namespaces.
///
/// If the thread has permission to re-enter its namespace, `work` runs on this thread and the
/// namespace is restored afterwards. Otherwise, as in rootless mode, `work` runs on a temporary
/// thread.
pub fn preserving_namespace<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    if let Ok(own) = File::open("/proc/thread-self/ns/net")
        && setns(&own, CloneFlags::CLONE_NEWNET).is_ok()
    {
        let _guard = NamespaceGuard(own);
        return work();
    }
    std::thread::scope(|scope| {
        std::thread::Builder::new()
            .name("netns".to_owned())
            .stack_size(256 * 1024)
            .spawn_scoped(scope, work)?
            .join()
            .map_err(|_| io::Error::other("the thread in the network namespace panicked"))?
    })
}

/// Returns the current thread to a network namespace when dropped.
struct NamespaceGuard(File);

impl Drop for NamespaceGuard {
    fn drop(&mut self) {
        if let Err(errno) = setns(&self.0, CloneFlags::CLONE_NEWNET) {
            // Abort, because this thread is stuck in the container's network namespace. Any socket
            // that it later opened for the host would end up in the container.
            eprintln!("fatal: failed to return to the original network namespace: {errno}");
            std::process::abort();
        }
    }
}

/// Treats the error numbers `codes` as success.
pub fn tolerate(result: io::Result<()>, codes: &[i32]) -> io::Result<()> {
    match result {
        Err(error) if error.raw_os_error().is_some_and(|code| codes.contains(&code)) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_may_exceed_the_usual_buffer() {
        const NLMSG_NOOP: u16 = 1;
        let mut socket = Socket::open(Family::Route).unwrap();
        if setsockopt(&socket.fd, sockopt::SndBufForce, &BUFFER_BYTES).is_err() {
            return testkit::skip("root");
        }
        // The kernel doubles the buffer's size, and only acknowledges this message.
        let payload = vec![0; 2 * BUFFER_BYTES];
        let buffer = Buffer::message(NLMSG_NOOP, message::ACK, &payload);
        assert!(socket.transaction(&buffer, 1).unwrap().is_empty());
    }
}
