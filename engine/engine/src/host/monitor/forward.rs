//! A userspace TCP and UDP proxy for published ports that the kernel cannot forward: ports on
//! `[::1]`, IPv6 ports of IPv4-only containers, and rootless ports.
//!
//! The proxy runs on monitor threads that sleep while idle, each with its own descriptor table.
//! Connections, UDP clients and buffers are all bounded.

use container::Protocol;
use network::host::reserve;
use network::publish::Forward;
use network::{Error, Step};
use nix::poll::PollFlags;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, connect, listen, setsockopt, socket, sockopt,
};
use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Number of ports that one proxy thread serves. Each thread has its own file descriptor table, and
/// its listening sockets, TCP connections and UDP clients must fit within the usual limit of 1024
/// descriptors.
const PORTS_A_THREAD: usize = 200;
/// Maximum number of ports that one monitor proxies. Ports beyond this limit are bound so that no
/// other program takes them, but their traffic is not proxied.
pub(super) const FORWARDS_MAX: usize = 64 * PORTS_A_THREAD;
/// Maximum number of TCP connections per proxy thread. At the limit, a new connection replaces the
/// one that has been idle longest.
const PAIRS_MAX: usize = 256;
/// Maximum number of connections accepted on a port per iteration of the poll loop, so that a flood
/// of new connections cannot starve existing ones.
const ACCEPTED_MAX: usize = 32;
/// Maximum number of UDP clients per proxy thread. At the limit, a new client replaces the one that
/// has been idle longest.
const CLIENTS_MAX: usize = 256;
/// Idle timeout for UDP clients, equal to the kernel's conntrack timeout for unreplied flows.
const SILENT: Duration = Duration::from_secs(30);
/// Maximum number of bytes that the proxy buffers for each direction of a TCP connection.
const WAITING_BYTES_MAX: usize = 32 * 1024;
/// The thread's stack, in bytes.
const STACK_BYTES: usize = 128 * 1024;

/// Listening sockets, each with its target address.
#[derive(Debug)]
struct Listeners(Vec<(Listener, SocketAddr)>);

#[derive(Debug)]
enum Listener {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Listeners {
    /// Listens on every address, skipping address families that the host does not support.
    fn open(forwards: &[Forward]) -> Result<Self, Error> {
        let mut listeners = Vec::new();
        for forward in forwards {
            let step = || format!("listen on {}/{}", forward.listen, forward.protocol);
            let bind = if forward.beside { reserve::bind_beside } else { reserve::bind };
            let bound = bind(forward.listen.ip(), forward.listen.port(), forward.protocol);
            let fd = match bound {
                Ok(Some(fd)) => fd,
                Ok(None) => continue,
                // Ignore a failure to bind a `beside` socket. Such a socket is optional: the same
                // port is already bound on the wildcard address, and that socket then receives the
                // traffic.
                Err(_) if forward.beside => continue,
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    return Err(Error::PortBusy { port: format!("{}/{}", forward.listen, forward.protocol) });
                }
                Err(source) => return Err(Error::Io { step: step(), source }),
            };
            let listener = match forward.protocol {
                Protocol::Udp => {
                    let socket = UdpSocket::from(fd);
                    socket.set_nonblocking(true).step(step)?;
                    Listener::Udp(socket)
                }
                _ => {
                    // Set `SO_REUSEADDR` so that accepted connections inherit it. Otherwise,
                    // connections left in TIME_WAIT would prevent binding the port again after a
                    // container restart.
                    setsockopt(&fd, sockopt::ReuseAddr, &true).map_err(io::Error::from).step(step)?;
                    listen(&fd, Backlog::MAXALLOWABLE).map_err(io::Error::from).step(step)?;
                    let socket = TcpListener::from(fd);
                    socket.set_nonblocking(true).step(step)?;
                    Listener::Tcp(socket)
                }
            };
            listeners.push((listener, forward.target));
        }
        Ok(Self(listeners))
    }
}

/// Starts proxy threads for `forwards`. `inside` is the network namespace from which to connect to
/// the targets.
pub(super) fn lead(forwards: &[Forward], inside: Option<&Path>) -> Result<Vec<ProxyThread>, Error> {
    let leading = forwards.chunks(PORTS_A_THREAD).take(FORWARDS_MAX / PORTS_A_THREAD).map(|part| {
        let part = part.to_vec();
        let inside = inside.map(Path::to_owned);
        ProxyThread::begin(move |over| {
            // Give this thread its own file descriptor table, so that the open file limit applies
            // to it separately. Ignore a failure: the proxy still works, but can serve fewer ports.
            kernel::descriptor::own_files(over).ok();
            let listeners = Listeners::open(&part)?;
            if let Some(netns) = inside {
                let enter = || setns(File::open(&netns)?, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
                enter().step(|| "enter the container's network namespace".to_owned())?;
            }
            Ok(listeners)
        })
    });
    leading.collect()
}

/// A running proxy thread. Dropping it joins the thread and frees its ports, even if the monitor
/// keeps running.
#[derive(Debug)]
pub(super) struct ProxyThread {
    stop: Option<OwnedFd>,
    thread: Option<JoinHandle<()>>,
    /// The read end of the pipe that stops the proxy thread. The thread polls it and exits when the
    /// write end, `stop`, is closed.
    _over: Arc<OwnedFd>,
}

impl ProxyThread {
    /// Spawns a thread that calls `prepare` and then proxies until the handle is dropped. Returns
    /// once `prepare` has finished.
    fn begin(prepare: impl FnOnce(BorrowedFd<'_>) -> Result<Listeners, Error> + Send + 'static) -> Result<Self, Error> {
        let step = || "start the thread that forwards ports".to_owned();
        let (over, stop) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).map_err(io::Error::from).step(step)?;
        let over = Arc::new(over);
        let (ready_tx, ready_rx) = mpsc::sync_channel(1);
        let own = Arc::clone(&over);
        let work = move || match prepare(own.as_fd()) {
            Ok(Listeners(listeners)) => {
                ready_tx.send(Ok(())).ok();
                ProxyLoop { listeners, pairs: Vec::new(), clients: HashMap::new(), over: own }.run();
            }
            Err(error) => drop(ready_tx.send(Err(error))),
        };
        let thread = std::thread::Builder::new().name("forward".to_owned()).stack_size(STACK_BYTES).spawn(work);
        let carrying = Self { stop: Some(stop), thread: Some(thread.step(step)?), _over: over };
        ready_rx.recv().map_err(io::Error::other).step(step)??;
        Ok(carrying)
    }
}

impl Drop for ProxyThread {
    fn drop(&mut self) {
        drop(self.stop.take());
        // This join returns promptly: the proxy thread blocks only in `poll`, and closing the
        // `stop` pipe wakes it up.
        self.thread.take().map(JoinHandle::join);
    }
}

/// The buffer and state for one direction of a proxied TCP connection.
#[derive(Debug, Default)]
struct Half {
    waiting: Vec<u8>,
    ended: bool,
    is_shut_down: bool,
}

impl Half {
    fn wants_more(&self) -> bool {
        !self.ended && self.waiting.len() < WAITING_BYTES_MAX
    }

    /// Moves as much data as possible without blocking. On error, the connection must be closed.
    fn pump(&mut self, mut from: &TcpStream, mut to: &TcpStream) -> io::Result<()> {
        let mut buffer = [0; 8 * 1024];
        while self.wants_more() {
            match from.read(&mut buffer) {
                Ok(0) => self.ended = true,
                Ok(count) => self.waiting.extend_from_slice(&buffer[..count]),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        while !self.waiting.is_empty() {
            match to.write(&self.waiting) {
                Ok(count) => drop(self.waiting.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if self.ended && self.waiting.is_empty() && !self.is_shut_down {
            self.is_shut_down = true;
            // Pass the end of the stream on to the receiving socket. Ignore errors, because its
            // peer may already have closed the connection.
            to.shutdown(Shutdown::Write).ok();
        }
        Ok(())
    }
}

/// A proxied connection: the client socket and the socket to the container.
#[derive(Debug)]
struct Pair {
    client: TcpStream,
    server: TcpStream,
    forward: Half,
    back: Half,
    last: Instant,
}

impl Pair {
    fn new(client: TcpStream, target: SocketAddr) -> io::Result<Self> {
        client.set_nonblocking(true)?;
        let family = if target.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let fd = socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK, None)?;
        match connect(fd.as_raw_fd(), &SockaddrStorage::from(target)) {
            // The connect is non-blocking. If it fails later, the first read or write on the socket
            // returns the error.
            Ok(()) | Err(nix::Error::EINPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        // Disable Nagle's algorithm so that the proxy does not delay small messages.
        setsockopt(&fd, sockopt::TcpNoDelay, &true)?;
        client.set_nodelay(true)?;
        Ok(Self {
            client,
            server: TcpStream::from(fd),
            forward: Half::default(),
            back: Half::default(),
            last: Instant::now(),
        })
    }

    fn is_over(&self) -> bool {
        self.forward.is_shut_down && self.back.is_shut_down
    }

    /// Marks the connection as finished in both directions. It stays in `ProxyLoop::pairs` until
    /// the end of the current loop iteration, because poll events that are still unhandled refer to
    /// connections by their index in that list.
    fn end(&mut self) {
        (self.forward.is_shut_down, self.back.is_shut_down) = (true, true);
    }

    /// Returns the poll flags for the client and server sockets.
    fn wants(&self) -> [PollFlags; 2] {
        let side = |reads: &Half, writes: &Half| {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::POLLIN, reads.wants_more());
            flags.set(PollFlags::POLLOUT, !writes.waiting.is_empty());
            flags
        };
        [side(&self.forward, &self.back), side(&self.back, &self.forward)]
    }

    /// Relays data in both directions. Returns false once the connection is finished.
    fn carry(&mut self) -> bool {
        self.last = Instant::now();
        let carried =
            self.forward.pump(&self.client, &self.server).and_then(|()| self.back.pump(&self.server, &self.client));
        carried.is_ok() && !self.is_over()
    }
}

/// One client of a UDP port.
#[derive(Debug)]
struct Client {
    socket: UdpSocket,
    last: Instant,
}

/// The state of a proxy thread's event loop.
#[derive(Debug)]
struct ProxyLoop {
    listeners: Vec<(Listener, SocketAddr)>,
    pairs: Vec<Pair>,
    clients: HashMap<(usize, SocketAddr), Client>,
    /// A pipe whose write end is closed to stop the thread.
    over: Arc<OwnedFd>,
}

/// The source of a poll event.
#[derive(Debug, Clone, Copy)]
enum PollSource {
    Listener(usize),
    Pair(usize),
    Client((usize, SocketAddr)),
    Over,
}

impl ProxyLoop {
    fn run(mut self) {
        loop {
            for what in self.wait() {
                match what {
                    PollSource::Listener(at) => self.accept(at),
                    PollSource::Pair(at) => {
                        if !self.pairs[at].is_over() && !self.pairs[at].carry() {
                            self.pairs[at].end();
                        }
                    }
                    PollSource::Client(key) => self.answer(key),
                    PollSource::Over => return,
                }
            }
            self.pairs.retain(|pair| !pair.is_over());
            self.clients.retain(|_, client| client.last.elapsed() < SILENT);
        }
    }

    fn wait(&self) -> Vec<PollSource> {
        let mut list = vec![(self.over.as_fd(), PollFlags::POLLIN, PollSource::Over)];
        for (at, (listener, _)) in self.listeners.iter().enumerate() {
            match listener {
                Listener::Tcp(socket) => list.push((socket.as_fd(), PollFlags::POLLIN, PollSource::Listener(at))),
                Listener::Udp(socket) => list.push((socket.as_fd(), PollFlags::POLLIN, PollSource::Listener(at))),
            }
        }
        for (at, pair) in self.pairs.iter().enumerate() {
            for (side, flags) in [&pair.client, &pair.server].into_iter().zip(pair.wants()) {
                if !flags.is_empty() {
                    list.push((side.as_fd(), flags, PollSource::Pair(at)));
                }
            }
        }
        for (key, client) in &self.clients {
            list.push((client.socket.as_fd(), PollFlags::POLLIN, PollSource::Client(*key)));
        }
        kernel::poll::ready(&list, (!self.clients.is_empty()).then_some(Duration::from_secs(10))).unwrap_or_default()
    }

    fn accept(&mut self, at: usize) {
        let (listener, target) = &self.listeners[at];
        match listener {
            Listener::Tcp(socket) => {
                for _ in 0..ACCEPTED_MAX {
                    let Ok((client, _)) = socket.accept() else { return };
                    if self.pairs.iter().filter(|pair| !pair.is_over()).count() >= PAIRS_MAX {
                        let open = self.pairs.iter_mut().filter(|pair| !pair.is_over());
                        open.min_by_key(|pair| pair.last).into_iter().for_each(Pair::end);
                    }
                    // If connecting to the container fails, `Pair::new` adds nothing to the list,
                    // and the client's connection is closed.
                    self.pairs.extend(Pair::new(client, *target));
                }
            }
            Listener::Udp(socket) => {
                let mut buffer = vec![0; 64 * 1024];
                while let Ok((count, from)) = socket.recv_from(&mut buffer) {
                    if !self.clients.contains_key(&(at, from)) && self.clients.len() >= CLIENTS_MAX {
                        let oldest = self.clients.iter().min_by_key(|(_, client)| client.last).map(|(key, _)| *key);
                        oldest.map(|key| self.clients.remove(&key));
                    }
                    let client = match self.clients.entry((at, from)) {
                        std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                        std::collections::hash_map::Entry::Vacant(place) => {
                            match kernel::socket::connect_udp(*target) {
                                Ok(socket) => place.insert(Client { socket, last: Instant::now() }),
                                Err(_) => continue,
                            }
                        }
                    };
                    client.last = Instant::now();
                    // Forward the datagram to the container. Ignore errors, because UDP does not
                    // guarantee delivery.
                    client.socket.send(&buffer[..count]).ok();
                }
            }
        }
    }

    fn answer(&mut self, key: (usize, SocketAddr)) {
        let Some(client) = self.clients.get_mut(&key) else { return };
        let Listener::Udp(listener) = &self.listeners[key.0].0 else { return };
        let mut buffer = vec![0; 64 * 1024];
        loop {
            match client.socket.recv(&mut buffer) {
                Ok(count) => {
                    client.last = Instant::now();
                    listener.send_to(&buffer[..count], key.1).ok();
                }
                // Nothing is listening on this UDP port in the container. Ignore the error and keep
                // the socket for later datagrams.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(_) => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a proxy from a free port to `target` and returns its address and handle.
    fn carried(protocol: Protocol, target: SocketAddr) -> (SocketAddr, ProxyThread) {
        let listen: SocketAddr = "127.0.0.1:0".parse().unwrap();
        let listeners = Listeners::open(&[Forward { listen, protocol, target, beside: false }]).unwrap();
        let address = match &listeners.0[0].0 {
            Listener::Tcp(socket) => socket.local_addr(),
            Listener::Udp(socket) => socket.local_addr(),
        };
        (address.unwrap(), ProxyThread::begin(|_| Ok(listeners)).unwrap())
    }

    #[test]
    fn connection_is_proxied_both_ways_until_eof() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, carrying) = carried(Protocol::Tcp, server.local_addr().unwrap());
        let serve = std::thread::spawn(move || {
            let (mut stream, _) = server.accept().unwrap();
            let mut text = Vec::new();
            stream.read_to_end(&mut text).unwrap();
            stream.write_all(&text).unwrap();
        });
        let mut client = TcpStream::connect(address).unwrap();
        let sent: Vec<u8> = (0..500_000u32).flat_map(u32::to_le_bytes).collect();
        client.write_all(&sent).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        assert!(received == sent, "{} of {} bytes", received.len(), sent.len());
        serve.join().unwrap();
        // The server is gone, so the proxy closes new connections.
        let mut client = TcpStream::connect(address).unwrap();
        assert!(matches!(client.read(&mut [0; 1]), Ok(0) | Err(_)));
        drop(carrying);
        assert!(TcpStream::connect(address).is_err(), "its port is free");
    }

    #[test]
    fn port_can_be_rebound_despite_a_lingering_connection() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, carrying) = carried(Protocol::Tcp, server.local_addr().unwrap());
        let mut client = TcpStream::connect(address).unwrap();
        // Close the server's side of the proxied connection while the client stays connected. The
        // client must see end of file.
        drop(server.accept().unwrap());
        assert_eq!(client.read(&mut [0]).unwrap(), 0);
        assert!(reserve::bind(address.ip(), address.port(), Protocol::Tcp).is_err(), "it is held");
        drop(carrying);
        assert!(reserve::bind(address.ip(), address.port(), Protocol::Tcp).unwrap().is_some());
    }

    #[test]
    fn ports_are_spread_over_threads_and_conflicts_are_reported() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = server.local_addr().unwrap();
        // Listen on loopback addresses that no other test uses, so that tests running in parallel
        // do not conflict.
        let forward = |number: usize| {
            let [_, _, high, low] = u32::try_from(number).unwrap().to_be_bytes();
            Forward { listen: ([127, 91, high, low], 18_091).into(), protocol: Protocol::Tcp, target, beside: false }
        };
        let forwards: Vec<Forward> = (1..=3 * PORTS_A_THREAD).map(forward).collect();
        let leading = lead(&forwards, None).unwrap();
        for forward in [&forwards[0], &forwards[3 * PORTS_A_THREAD - 1]] {
            let mut client = TcpStream::connect(forward.listen).unwrap();
            server.accept().unwrap().0.write_all(b"hello").unwrap();
            let mut text = String::new();
            client.read_to_string(&mut text).unwrap();
            assert_eq!(text, "hello");
        }
        assert!(matches!(lead(&forwards[..1], None), Err(Error::PortBusy { .. })));
        drop(leading);
        assert!(TcpStream::connect(forwards[0].listen).is_err(), "its port is free");
    }

    #[test]
    fn datagrams_of_two_clients_find_their_way_back() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let (address, _carrying) = carried(Protocol::Udp, server.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 16];
            while let Ok((count, from)) = server.recv_from(&mut buffer) {
                server.send_to(&buffer[..count], from).unwrap();
            }
        });
        let clients = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
        for (at, client) in clients.iter().enumerate() {
            client.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            client.send_to(&[u8::try_from(at).unwrap()], address).unwrap();
        }
        for (at, client) in clients.iter().enumerate() {
            let mut byte = [9];
            client.recv_from(&mut byte).unwrap();
            assert_eq!(usize::from(byte[0]), at);
        }
    }
}
