//! DNS over TCP, for replies that do not fit in a datagram. Each connection gets a thread and a
//! short timeout.

use super::forward::{answers, host_servers, knows};
use super::{Next, Shared};
use crate::network::dns::{self, Code};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// Maximum concurrent connections, which limits thread stacks to 2 MiB in total.
const CONNECTIONS_MAX: usize = 32;
/// I/O timeout for clients and upstream servers.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum queries per connection.
const QUESTIONS_MAX: usize = 64;

static CONNECTIONS: AtomicUsize = AtomicUsize::new(0);

/// Serves a connection on a new thread, or closes it if the connection limit is reached.
pub(super) fn spawn(stream: TcpStream, client: SocketAddr, shared: &Arc<Shared>) {
    if CONNECTIONS.fetch_add(1, Ordering::AcqRel) >= CONNECTIONS_MAX {
        CONNECTIONS.fetch_sub(1, Ordering::AcqRel);
        return;
    }
    let shared = Arc::clone(shared);
    let thread = std::thread::Builder::new().name("tcp".to_owned()).stack_size(64 * 1024).spawn(move || {
        // Errors affect only this connection, so ignore them.
        let _ = serve(stream, client.ip(), &shared);
        CONNECTIONS.fetch_sub(1, Ordering::AcqRel);
    });
    if thread.is_err() {
        CONNECTIONS.fetch_sub(1, Ordering::AcqRel);
    }
}

fn serve(mut stream: TcpStream, client: IpAddr, shared: &Shared) -> io::Result<()> {
    stream.set_nonblocking(false)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    for number in 0..QUESTIONS_MAX {
        let message = read_message(&mut stream)?;
        let random = crate::host::clock::now().wrapping_add(number as u64);
        let reply = match shared.decide(&message, client, Some(65_535), random) {
            (Next::Reply(reply), _) => reply,
            (Next::Forward(servers, fallback), Some(query)) => {
                let own = &shared.config.listen;
                let servers = if servers.is_empty() {
                    host_servers(own)
                } else {
                    servers
                        .into_iter()
                        .filter(|server| !own.contains(server))
                        .map(|server| SocketAddr::new(server, 53))
                        .collect()
                };
                let found = servers.into_iter().find_map(|server| ask(server, &message).ok());
                match (found, fallback) {
                    (Some(reply), None) => reply,
                    (Some(reply), Some(_)) if knows(&reply) => reply,
                    (_, Some(fallback)) => fallback,
                    (None, None) => dns::failure(&message, &query, Code::ServFail),
                }
            }
            (Next::Forward(..) | Next::Drop, _) => return Ok(()),
        };
        write_message(&mut stream, &reply)?;
    }
    Ok(())
}

fn ask(server: SocketAddr, message: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    write_message(&mut stream, message)?;
    let reply = read_message(&mut stream)?;
    if reply.get(..2) == message.get(..2) && answers(&reply, message) {
        Ok(reply)
    } else {
        Err(io::Error::other("the reply does not match the query"))
    }
}

fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(|_| io::Error::other("the reply is longer than 65,535 bytes"))?;
    let mut framed = length.to_be_bytes().to_vec();
    framed.extend_from_slice(message);
    stream.write_all(&framed)
}
