//! DNS over TCP, for replies that do not fit in a datagram. Each connection gets a thread and a
//! short timeout.

use super::forward::{answers, host_servers, knows, upstreams};
use super::{Next, Shared};
use crate::dns::{self, Code};
use kernel::sync::locked;
use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// Maximum concurrent connections, which limits thread stacks to 2 MiB in total.
const CONNECTIONS_MAX: usize = 32;
/// I/O timeout for clients and upstream servers.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum queries per connection.
const QUESTIONS_MAX: usize = 64;

/// The open connections. The one that has waited longest for its client comes first.
static CONNECTIONS: Mutex<Vec<(Arc<TcpStream>, State)>> = Mutex::new(Vec::new());

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The connection waits for its client to send or to read.
    Idle,
    Resolving,
}

/// Serves a connection on a new thread. At the limit, it replaces the oldest idle connection, or is
/// closed if there is none.
pub(super) fn spawn(stream: TcpStream, client: SocketAddr, shared: &Arc<Shared>) {
    let mut open = connections();
    if open.len() >= CONNECTIONS_MAX {
        let Some(oldest) = open.iter().position(|(_, state)| *state == State::Idle) else { return };
        open.remove(oldest).0.shutdown(Shutdown::Both).ok();
    }
    let stream = Arc::new(stream);
    open.push((Arc::clone(&stream), State::Idle));
    let shared = Arc::clone(shared);
    let thread = std::thread::Builder::new().name("tcp".to_owned()).stack_size(64 * 1024).spawn(move || {
        // Errors affect only this connection, so ignore them.
        let _ = serve(&stream, client.ip(), &shared);
        connections().retain(|(other, _)| !Arc::ptr_eq(other, &stream));
    });
    if thread.is_err() {
        open.pop();
    }
}

fn connections() -> MutexGuard<'static, Vec<(Arc<TcpStream>, State)>> {
    locked(&CONNECTIONS)
}

/// Records the state of a connection. Fails if a new connection has replaced it.
fn set_state(stream: &Arc<TcpStream>, state: State) -> io::Result<()> {
    let mut open = connections();
    let index = open.iter().position(|(other, _)| Arc::ptr_eq(other, stream));
    open.remove(index.ok_or(io::ErrorKind::ConnectionAborted)?);
    open.push((Arc::clone(stream), state));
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
                let found = servers.into_iter().find_map(|server| query_upstream(server, &message).ok());
                match (found, fallback) {
                    (Some(reply), None) => reply,
                    (Some(reply), Some(_)) if knows(&reply) => reply,
                    (_, Some(fallback)) => fallback,
                    (None, None) => dns::failure(&message, &query, Code::ServFail),
                }
            }
            (Next::Delegate(node, wrapped), Some(query)) => {
                query_upstream(node, &wrapped).unwrap_or_else(|_| dns::failure(&message, &query, Code::ServFail))
            }
            (Next::Forward(..) | Next::Delegate(..) | Next::Drop, _) => return Ok(()),
        };
        set_state(stream, State::Idle)?;
        write_message(stream, &reply)?;
    }
    Ok(())
}

fn query_upstream(server: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    let stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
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
