//! DNS over TCP, for replies that do not fit in a datagram. Each connection gets a thread and a
//! short timeout.

use super::fairness::{Holder, displaced};
use super::forward::{answers, host_servers, knows, upstreams};
use super::{Next, Shared};
use crate::dns::{self, Code};
use kernel::sync::locked;
use nix::errno::Errno;
use nix::sys::socket::{AddressFamily, SockFlag, SockType, SockaddrStorage, connect, socket};
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Maximum concurrent connections, which limits thread stacks to 2 MiB in total.
const CONNECTIONS_MAX: usize = 32;
/// I/O timeout for clients and upstream servers.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum queries per connection.
const QUESTIONS_MAX: usize = 64;

/// The open connections. The one that has waited longest for its client comes first.
static CONNECTIONS: Mutex<Vec<Connection>> = Mutex::new(Vec::new());

#[derive(Debug)]
struct Connection {
    stream: Arc<TcpStream>,
    holder: Holder,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The connection waits for its client to send or to read.
    Idle,
    Resolving,
    /// The connection waits for this upstream server.
    Asking(Arc<TcpStream>),
}

/// Closes a connection of a busier client, or else the oldest idle one of the same party. Returns
/// false if there is none.
fn free_slot(open: &mut Vec<Connection>, new: Holder) -> bool {
    let loser = displaced(open.iter().map(|other| other.holder), new);
    let party = loser.unwrap_or(new).0;
    let idle = open.iter().position(|other| other.holder.0 == party && matches!(other.state, State::Idle));
    let Some(index) = idle.or_else(|| open.iter().position(|other| Some(other.holder) == loser)) else { return false };
    let closed = open.remove(index);
    closed.stream.shutdown(Shutdown::Both).ok();
    // This ends the thread at once, so displaced threads do not pile up.
    if let State::Asking(upstream) = closed.state {
        upstream.shutdown(Shutdown::Both).ok();
    }
    true
}

/// Serves a connection on a new thread. At the limit, it replaces another one or is closed.
pub(super) fn spawn(stream: TcpStream, client: SocketAddr, shared: &Arc<Shared>) {
    let holder = (shared.party(client.ip()), client.ip());
    let mut open = connections();
    if open.len() >= CONNECTIONS_MAX && !free_slot(&mut open, holder) {
        return;
    }
    let stream = Arc::new(stream);
    open.push(Connection { stream: Arc::clone(&stream), holder, state: State::Idle });
    let shared = Arc::clone(shared);
    let thread = std::thread::Builder::new().name("tcp".to_owned()).stack_size(64 * 1024).spawn(move || {
        // Errors affect only this connection, so ignore them.
        let _ = serve(&stream, client.ip(), &shared);
        connections().retain(|other| !Arc::ptr_eq(&other.stream, &stream));
    });
    if thread.is_err() {
        open.pop();
    }
}

fn connections() -> MutexGuard<'static, Vec<Connection>> {
    locked(&CONNECTIONS)
}

/// Records the state of a connection. Fails if a new connection has replaced it.
fn set_state(stream: &Arc<TcpStream>, state: State) -> io::Result<()> {
    let mut open = connections();
    let index = open.iter().position(|other| Arc::ptr_eq(&other.stream, stream));
    let connection = open.remove(index.ok_or(io::ErrorKind::ConnectionAborted)?);
    open.push(Connection { state, ..connection });
    Ok(())
}

fn serve(stream: &Arc<TcpStream>, client: IpAddr, shared: &Shared) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    for number in 0..QUESTIONS_MAX {
        let message = read_message(stream)?;
        set_state(stream, State::Resolving)?;
        let random = kernel::time::now().wrapping_add(number as u64);
        let reply = match shared.decide(&message, client, Some(65_535), random) {
            (Next::Reply(reply), _) => reply,
            (Next::Forward(servers, fallback), Some(query)) => {
                let own = &shared.config.listen;
                let servers = if servers.is_empty() { host_servers(own) } else { upstreams(&servers, own) };
                let found = servers.into_iter().find_map(|server| query_upstream(stream, server, &message).ok());
                match (found, fallback) {
                    (Some(reply), None) => reply,
                    (Some(reply), Some(_)) if knows(&reply) => reply,
                    (_, Some(fallback)) => fallback,
                    (None, None) => dns::failure(&message, &query, Code::ServFail),
                }
            }
            (Next::Delegate(node, wrapped), Some(query)) => query_upstream(stream, node, &wrapped)
                .unwrap_or_else(|_| dns::failure(&message, &query, Code::ServFail)),
            (Next::Forward(..) | Next::Delegate(..) | Next::Drop, _) => return Ok(()),
        };
        set_state(stream, State::Idle)?;
        write_message(stream, &reply)?;
    }
    Ok(())
}

/// Starts to connect. The first write waits for the handshake, and a shutdown interrupts it.
fn start_connecting(server: SocketAddr) -> io::Result<TcpStream> {
    let family = if server.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let stream =
        TcpStream::from(socket(family, SockType::Stream, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?);
    match connect(stream.as_raw_fd(), &SockaddrStorage::from(server)) {
        Ok(()) | Err(Errno::EINPROGRESS) => stream.set_nonblocking(false)?,
        Err(errno) => return Err(errno.into()),
    }
    Ok(stream)
}

fn query_upstream(client: &Arc<TcpStream>, server: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    // A displaced connection asks no further server.
    set_state(client, State::Resolving)?;
    let stream = Arc::new(start_connecting(server)?);
    set_state(client, State::Asking(Arc::clone(&stream)))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    write_message(&stream, message)?;
    let reply = read_message(&stream)?;
    if reply.get(..2) == message.get(..2) && answers(&reply, message) {
        Ok(reply)
    } else {
        Err(io::Error::other("the reply does not match the query"))
    }
}

fn read_message(mut stream: &TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_message(mut stream: &TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::Error::other("the reply is longer than 65,535 bytes"))?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(message);
    stream.write_all(&framed)
}

#[cfg(test)]
mod tests {
    use super::super::fairness::Party;
    use super::*;

    #[test]
    fn a_busy_project_loses_a_waiting_connection_and_displaces_no_other() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback");
        let stream = || Arc::new(start_connecting(silent.local_addr().expect("bound")).expect("a socket"));
        let [busy, light] = [1, 2].map(|id: u8| (Party::Project(id.into()), IpAddr::from([10, 0, 0, id])));
        let upstream = stream();
        write_message(&upstream, b"query").expect("connected");
        let asking = State::Asking(Arc::clone(&upstream));
        let all = [(light, State::Idle), (busy, asking), (busy, State::Resolving), (busy, State::Resolving)];
        let mut open = Vec::from(all.map(|(holder, state)| Connection { stream: stream(), holder, state }));
        assert!(!free_slot(&mut open, busy));
        assert!(free_slot(&mut open, light));
        assert_eq!((open.len(), open[0].holder), (3, light));
        assert!(write_message(&upstream, b"query").is_err());
    }
}
