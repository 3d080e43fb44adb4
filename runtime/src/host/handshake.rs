//! The protocol between the runtime (parent) and the new process (child) during container setup.
//!
//! Each packet on a seqpacket socket pair carries one typed message. EOF means that the child
//! executed its program or that the peer died.

use std::io::{IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Mutex;

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::error::{During, Error, Result};
use crate::host::sys::open::adopt;
use kernel::sync::locked;

/// Maximum packet size, far above the length of any error message.
const PACKET_LEN_MAX: usize = 64 * 1024;

/// The receive buffer. As a zeroed static, it uses no memory until its pages are written.
static PACKET: Mutex<[u8; PACKET_LEN_MAX]> = Mutex::new([0; PACKET_LEN_MAX]);

/// A message from the child to the parent.
#[derive(Debug, Serialize, Deserialize)]
pub enum FromChild {
    /// The pid of the new container process, as seen from the runtime. Sent by the intermediate
    /// process that forked it.
    Born(i32),
    /// The child is in its new user namespace and waits for the parent to write `uid_map` and
    /// `gid_map`.
    Unmapped,
    /// The child asks the parent to map the ids of the attached mount, which has this index in
    /// `mounts`.
    UnmappedMount(usize),
    /// The mounts are set up, so the prestart and createRuntime hooks may run.
    Mounted,
    /// The child lacks permission to set its own rlimits and asks the parent to set them.
    Unlimited,
    /// The child has installed its seccomp filter. The filter's notification descriptor is attached
    /// to this message.
    Listener,
    /// The ambient capability with this number could not be raised, but setup continues. The parent
    /// looks up its name, because that needs a system call that the child's filter may forbid.
    NotAmbient(u32),
    /// A setting could not be applied, but setup continues.
    Warning(String),
    /// Setup is complete, and the child is ready to execute the program.
    Ready,
    /// Setup failed, and the child is exiting.
    Failed(Error),
}

/// A message from the parent to the child.
#[derive(Debug, Serialize, Deserialize)]
pub enum ToChild {
    /// The parent has written the child's `uid_map` and `gid_map`, or mapped the ids of a mount.
    Mapped,
    /// The child's cgroup is ready. The value is the child's pid in the parent's pid
    /// namespace.
    Placed(i32),
    /// The child's cgroup is ready, and the child may execute its program right after setup,
    /// without waiting for a `Start` message. The value is the child's pid in the parent's pid
    /// namespace.
    PlacedToStart(i32),
    /// The parent has run the prestart and createRuntime hooks.
    Hooked,
    /// The parent has set the child's rlimits, as the child requested.
    Limited,
    /// The parent has sent the seccomp notification descriptor to the seccomp agent at
    /// `listenerPath`.
    Listened,
    /// Execute the program.
    Start,
}

/// One end of the socket pair.
#[derive(Debug)]
pub struct Channel {
    socket: OwnedFd,
}

/// Creates a connected pair of channels.
pub fn pair() -> Result<(Channel, Channel)> {
    let (one, other) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)
        .during(|| "create the socket pair to the new process")?;
    Ok((Channel { socket: one }, Channel { socket: other }))
}

impl Channel {
    /// Sends one message.
    pub fn send<M: Serialize>(&self, message: &M) -> Result<()> {
        self.send_with(message, &[])
    }

    /// Sends one message with descriptors.
    pub fn send_with<M: Serialize>(&self, message: &M, fds: &[RawFd]) -> Result<()> {
        let packet = serde_json::to_vec(message).map_err(|cause| Error::Bug { what: cause.to_string() })?;
        let rights = [ControlMessage::ScmRights(fds)];
        let control: &[ControlMessage<'_>] = if fds.is_empty() { &[] } else { &rights };
        let to = self.socket.as_raw_fd();
        sendmsg::<()>(to, &[IoSlice::new(&packet)], control, MsgFlags::MSG_NOSIGNAL, None)
            .during(|| "send a container setup message")?;
        Ok(())
    }

    /// Waits for one message; `None` when the other side has closed.
    pub fn receive<M: DeserializeOwned>(&self) -> Result<Option<M>> {
        Ok(self.receive_with()?.map(|(message, _)| message))
    }

    /// Waits for one message and the descriptor that came with it.
    pub fn receive_with<M: DeserializeOwned>(&self) -> Result<Option<(M, Option<OwnedFd>)>> {
        let mut packet = locked(&PACKET);
        let mut control = nix::cmsg_space!([RawFd; 1]);
        let (length, fd) = loop {
            let mut parts = [IoSliceMut::new(&mut *packet)];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC;
            match recvmsg::<()>(self.socket.as_raw_fd(), &mut parts, Some(&mut control), flags) {
                // Retry on ECONNRESET as well as on EINTR. After the peer closes the socket, the
                // kernel can report ECONNRESET once before it delivers the messages that are still
                // queued. The last of those messages may contain the peer's error.
                Err(Errno::EINTR | Errno::ECONNRESET) => {}
                Err(errno) => return Err(errno).during(|| "receive a container setup message"),
                Ok(answer) => {
                    let mut fds = answer.cmsgs().into_iter().flatten().flat_map(|part| match part {
                        ControlMessageOwned::ScmRights(fds) => fds,
                        _ => Vec::new(),
                    });
                    break (answer.bytes, fds.next());
                }
            }
        };
        if length == 0 {
            return Ok(None);
        }
        let message =
            serde_json::from_slice(&packet[..length]).map_err(|cause| Error::Bug { what: cause.to_string() })?;
        let fd = fd.map(adopt).transpose().during(|| "receive a descriptor")?;
        Ok(Some((message, fd)))
    }

    /// Receives the parent's next message and maps it with `wanted`. Fails if `wanted` returns
    /// `None` or the parent closed the channel.
    pub fn expect<T>(&self, wanted: impl Fn(&ToChild) -> Option<T>) -> Result<T> {
        let message: Option<ToChild> = self.receive()?;
        match message {
            None => Err(Error::state("the parent process exited during container setup")),
            Some(message) => {
                wanted(&message).ok_or_else(|| Error::Bug { what: format!("unexpected message {message:?}") })
            }
        }
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
