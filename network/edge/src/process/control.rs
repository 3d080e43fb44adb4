//! The control socket, and the transfer of listening sockets to a new process.

use super::listeners::Address;
use routes::control::{Message, Request, SOCKET, VERSION};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
};
use serde::Serialize;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};

/// The time for a client to send its request or take its answer.
const PATIENCE: Duration = Duration::from_secs(10);
/// The largest request. One with a URL and headers to explain is the largest kind.
const REQUEST_BYTES_MAX: u64 = 256 << 10;
/// The most descriptors in one message (`SCM_MAX_FD`, see unix(7)).
const DESCRIPTORS_MAX: usize = 253;

/// The listening control socket.
pub(super) struct Control {
    pub(super) listener: UnixListener,
    path: PathBuf,
    inode: u64,
}

/// The owner of the control socket's path.
pub(super) enum Owner {
    ThisProcess,
    /// A new process has taken over.
    Successor,
    /// Someone deleted the socket or its directory.
    Nobody,
}

impl Control {
    /// Opens the socket and renames it over that of a previous process, which then retires.
    pub(super) fn open(dir: &Path) -> io::Result<Self> {
        let name = format!("{SOCKET}.new");
        let fresh = dir.join(&name);
        let path = dir.join(SOCKET);
        let _ = std::fs::remove_file(&fresh);
        let listener = UnixListener::bind(&fresh)?;
        let inode = std::fs::metadata(&fresh)?.ino();
        std::fs::rename(&fresh, &path)?;
        Ok(Self { listener, path, inode })
    }

    pub(super) fn owner(&self) -> Owner {
        match std::fs::metadata(&self.path) {
            Ok(found) if found.ino() != self.inode => Owner::Successor,
            Err(error) if error.kind() == ErrorKind::NotFound => Owner::Nobody,
            _ => Owner::ThisProcess,
        }
    }

    /// Deletes the socket, unless it belongs to another process by now.
    pub(super) fn remove(self) {
        if matches!(self.owner(), Owner::ThisProcess) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

/// Reads a client's request. An invalid request is answered with an error and gives `None`.
pub(super) async fn read(stream: &mut UnixStream) -> Option<Request> {
    let mut line = String::new();
    let mut reader = BufReader::new((&mut *stream).take(REQUEST_BYTES_MAX));
    tokio::time::timeout(PATIENCE, reader.read_line(&mut line)).await.ok()?.ok()?;
    let error = match serde_json::from_str(&line) {
        Ok(Message { version: VERSION, request }) => return Some(request),
        Ok(Message { version, .. }) => format!("the proxy speaks version {VERSION} of the protocol, not {version}"),
        Err(error) => format!("failed to parse the request: {error}"),
    };
    write(stream, &line_of(&Err::<(), _>(error))).await;
    None
}

/// Encodes an answer.
pub(super) fn line_of<T: Serialize>(answer: &Result<T, String>) -> Vec<u8> {
    let mut line = serde_json::to_vec(answer).unwrap_or_default();
    line.push(b'\n');
    line
}

/// Sends an answer. A client that has left or does not read is ignored.
pub(super) async fn write(stream: &mut UnixStream, line: &[u8]) {
    let _ = tokio::time::timeout(PATIENCE, stream.write_all(line)).await;
}

/// Answers [`Request::TakeOver`]. The answer is small, so it fits into the socket's buffer.
pub(super) fn send_sockets(stream: &UnixStream, addresses: &[Address], sockets: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    if !ancillary.push(SendAncillaryMessage::ScmRights(sockets)) {
        return Err(io::Error::other("there are too many listening sockets"));
    }
    rustix::net::sendmsg(stream, &[IoSlice::new(&line_of(&Ok(addresses)))], &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Asks the running proxy for its listening sockets. The result is empty if none runs.
///
/// Both processes then hold the same sockets, so a waiting connection is never refused or reset.
pub(super) fn take_sockets(dir: &Path) -> io::Result<BTreeMap<Address, OwnedFd>> {
    use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof};
    match request_sockets(dir) {
        Err(error)
            if matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | BrokenPipe | UnexpectedEof) =>
        {
            Ok(BTreeMap::new())
        }
        result => result,
    }
}

fn request_sockets(dir: &Path) -> io::Result<BTreeMap<Address, OwnedFd>> {
    let mut stream = std::os::unix::net::UnixStream::connect(dir.join(SOCKET))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    let mut request = serde_json::to_vec(&Message { version: VERSION, request: Request::TakeOver })?;
    request.push(b'\n');
    stream.write_all(&request)?;

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut answer = vec![0];
    if rustix::net::recvmsg(&stream, &mut [IoSliceMut::new(&mut answer)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?
        .bytes
        == 0
    {
        return Err(ErrorKind::UnexpectedEof.into());
    }
    let mut sockets = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            sockets.extend(received);
        }
    }
    (&stream).take(REQUEST_BYTES_MAX).read_to_end(&mut answer)?;
    let addresses = serde_json::from_slice::<Result<Vec<Address>, String>>(&answer)?.map_err(io::Error::other)?;
    Ok(addresses.into_iter().zip(sockets).collect())
}
