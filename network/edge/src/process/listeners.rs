//! The listening sockets of the entry points.

use super::workers::Workers;
use routes::control;
use routes::snapshot::EntryPoint;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

/// The connections that may wait to be accepted. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 16_384;
/// The pause in accepting while the process has no file descriptors to spare.
const PAUSE: Duration = Duration::from_millis(50);
/// File descriptors that are kept for logs, listeners and the control socket.
const DESCRIPTORS_RESERVED: u64 = 128;
/// The silence after which TCP probes a client. Probes end tunnels whose client has vanished.
const KEEPALIVE: Duration = Duration::from_secs(60);

/// Identifies a listening socket, also towards the process that takes it over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Address {
    port: u16,
    ip: Option<IpAddr>,
    udp: bool,
}

/// An open socket and the task that serves it.
struct Listener {
    socket: OwnedFd,
    task: JoinHandle<()>,
}

/// The sockets of all entry points.
pub(super) struct Listeners {
    workers: Rc<Workers>,
    dir: PathBuf,
    open: BTreeMap<Address, Listener>,
    errors: BTreeMap<Address, String>,
    connections_max: usize,
}

/// Raises the limit of open files as far as the process may, and returns the most TCP connections
/// of clients that fit. A busy client needs a second descriptor for its backend.
pub(super) fn raise_connection_limit() -> usize {
    let descriptors = kernel::descriptor::raise_limit(u64::MAX);
    (descriptors.saturating_sub(DESCRIPTORS_RESERVED) / 3 * 2).max(1).try_into().unwrap_or(usize::MAX)
}

impl Listeners {
    pub(super) fn new(workers: Rc<Workers>, dir: PathBuf, connections_max: usize) -> Self {
        Self { workers, dir, open: BTreeMap::new(), errors: BTreeMap::new(), connections_max }
    }

    /// Opens and closes sockets to match `entry_points`. A socket in `inherited` is used in place
    /// of a new one.
    pub(super) async fn apply(&mut self, entry_points: &[EntryPoint], mut inherited: BTreeMap<Address, OwnedFd>) {
        let wanted: Vec<Address> = entry_points.iter().flat_map(addresses).collect();
        for (_, listener) in self.open.extract_if(.., |address, _| !wanted.contains(address)).collect::<Vec<_>>() {
            // The port is free only once the task has dropped its descriptor.
            listener.task.abort();
            let _ = listener.task.await;
        }
        inherited.retain(|address, _| wanted.contains(address));
        let mut errors = BTreeMap::new();
        for address in wanted {
            if self.open.contains_key(&address) {
                continue;
            }
            let socket = inherited.remove(&address).map_or_else(|| bind(address), Ok);
            match socket.and_then(|socket| self.serve(address, socket)) {
                Ok(listener) => drop(self.open.insert(address, listener)),
                Err(error) => {
                    let protocol = if address.udp { "udp" } else { "tcp" };
                    let error = format!("failed to listen on port {}/{protocol}: {error}", address.port);
                    if self.errors.get(&address) != Some(&error) {
                        tracing::warn!("{error}");
                    }
                    errors.insert(address, error);
                }
            }
        }
        self.errors = errors;
    }

    fn serve(&self, address: Address, socket: OwnedFd) -> io::Result<Listener> {
        let task = if address.udp {
            let socket = std::net::UdpSocket::from(socket.try_clone()?);
            tokio::task::spawn_local(crate::http3::serve(socket, address.port, &self.dir, self.workers.first.clone())?)
        } else {
            let listener = TcpListener::from_std(socket.try_clone()?.into())?;
            tokio::task::spawn_local(accept(listener, address.port, self.workers.clone(), self.connections_max))
        };
        Ok(Listener { socket, task })
    }

    /// Returns the open sockets.
    pub(super) fn sockets(&self) -> (Vec<Address>, Vec<BorrowedFd<'_>>) {
        self.open.iter().map(|(address, listener)| (*address, listener.socket.as_fd())).unzip()
    }

    /// Returns the state of each TCP port.
    pub(super) fn status(&self) -> Vec<control::Listener> {
        let open = self.open.keys().map(|address| (address, None));
        let failed = self.errors.iter().map(|(address, error)| (address, Some(error.clone())));
        let tcp = open.chain(failed).filter(|(address, _)| !address.udp);
        tcp.map(|(address, error)| control::Listener { port: address.port, error }).collect()
    }
}

fn addresses(entry_point: &EntryPoint) -> impl Iterator<Item = Address> {
    let tcp = Address { port: entry_point.port, ip: entry_point.address, udp: false };
    [Some(tcp), entry_point.http3.then_some(Address { udp: true, ..tcp })].into_iter().flatten()
}

/// Opens a socket. Without an IP address it serves IPv4 and IPv6, or IPv4 on a host without IPv6.
fn bind(address: Address) -> io::Result<OwnedFd> {
    let kind = if address.udp { Type::DGRAM } else { Type::STREAM };
    let open = |ip: IpAddr| Socket::new(Domain::for_address((ip, 0).into()), kind, None).map(|socket| (socket, ip));
    let (socket, ip) = match address.ip {
        Some(ip) => open(ip)?,
        None => open(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| open(Ipv4Addr::UNSPECIFIED.into()))?,
    };
    if ip.is_ipv6() {
        socket.set_only_v6(address.ip.is_some())?;
    }
    socket.set_nonblocking(true)?;
    if !address.udp {
        // Accepted sockets inherit the TCP options, which saves system calls for each of them.
        socket.set_reuse_address(true)?;
        socket.set_tcp_nodelay(true)?;
        socket.set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(KEEPALIVE))?;
    }
    socket.bind(&SocketAddr::new(ip, address.port).into())?;
    if !address.udp {
        socket.listen(BACKLOG)?;
    }
    Ok(socket.into())
}

async fn accept(listener: TcpListener, port: u16, workers: Rc<Workers>, connections_max: usize) {
    loop {
        if workers.tcp_connections() >= connections_max {
            workers.close_idle();
            tokio::time::sleep(PAUSE).await;
            continue;
        }
        match listener.accept().await {
            Ok((tcp, peer)) => workers.dispatch(tcp, peer, port, connections_max).await,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                tracing::debug!("failed to accept a connection on port {port}: {error}");
                if matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE)) {
                    workers.close_idle();
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
