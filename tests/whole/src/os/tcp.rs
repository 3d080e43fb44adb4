//! TCP between the hosts. A socket is one end of a Unix socket pair, and the model carries the
//! bytes of the other end to its peer. There is no IPv6.

use super::calls::{self, Call, error};
use super::threads::{self, Wait};
use super::{Host, Kind, MS, now, with};
use crate::random::Random;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::os::unix::net::UnixStream;

/// The least delay of a packet, and the most that is added at random.
const LATENCY: u64 = MS / 5;
const JITTER: u64 = MS;
/// The time after which an attempt to connect fails, as with the default `tcp_syn_retries`.
const CONNECT_WITHIN: u64 = 127_000 * MS;
/// The time for which a socket goes on sending without acknowledgements, as with Linux's least RTO.
const UNACKNOWLEDGED_FOR: u64 = 200 * MS;
const FIRST_FREE_PORT: u64 = 32_768;
const FREE_PORTS: u64 = 28_000;

pub(super) type SocketId = u64;

/// Returns the IP address of a host.
pub(crate) fn address(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, u8::try_from(host + 1).expect("there are few hosts"))
}

enum Packet {
    Open,
    Data(Vec<u8>),
    End,
}

struct Socket {
    host: usize,
    /// The model's end. Without it, the program reads an end of file, and cannot write.
    far: Option<UnixStream>,
    local: SocketAddrV4,
    remote: SocketAddrV4,
    /// The host of `remote`.
    target: Option<usize>,
    partner: Option<SocketId>,
    /// For a listener, the connections that it has yet to accept.
    backlog: Option<VecDeque<(UnixStream, SocketId)>>,
    /// The packets on their way to the partner, each with the time of its arrival.
    sent: VecDeque<(u64, Packet)>,
    /// The arrival of the first packet whose acknowledgement was lost.
    unacknowledged_since: Option<u64>,
    /// True while the program may write more.
    is_sending: bool,
    is_closed: bool,
    error: libc::c_int,
}

#[derive(Default)]
pub(super) struct Network {
    sockets: BTreeMap<SocketId, Socket>,
    opened: SocketId,
    /// A hash of all bytes that were sent.
    pub(super) digest: u64,
    /// The directions that are broken.
    pub(super) cuts: BTreeSet<(usize, usize)>,
    /// The ports that refuse connections, each with its host.
    pub(super) closed_ports: BTreeSet<(usize, u16)>,
}

impl Network {
    fn add(&mut self, host: usize) -> (UnixStream, SocketId) {
        let (near, far) = UnixStream::pair().expect("there are enough descriptors");
        far.set_nonblocking(true).expect("it is a socket");
        self.opened += 1;
        let port = u16::try_from(FIRST_FREE_PORT + self.opened % FREE_PORTS).expect("it is below 65,536");
        let socket = Socket {
            host,
            far: Some(far),
            local: SocketAddrV4::new(address(host), port),
            remote: SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0),
            target: None,
            partner: None,
            backlog: None,
            sent: VecDeque::new(),
            unacknowledged_since: None,
            is_sending: false,
            is_closed: false,
            error: 0,
        };
        self.sockets.insert(self.opened, socket);
        (near, self.opened)
    }

    pub(super) fn close(&mut self, id: SocketId) {
        let Some(socket) = self.sockets.get_mut(&id) else { return };
        socket.is_closed = true;
        let waiting = socket.backlog.take();
        if socket.partner.is_none() {
            self.sockets.remove(&id);
        }
        waiting.into_iter().flatten().for_each(|(_, id)| self.close(id));
    }

    /// Drops the sockets of a host, whose peers learn nothing of that.
    pub(super) fn forget(&mut self, host: usize) {
        self.sockets.retain(|_, socket| socket.host != host);
    }

    fn listener(&self, host: usize, port: u16) -> Option<SocketId> {
        let listens = |socket: &Socket| socket.backlog.is_some() && socket.host == host && socket.local.port() == port;
        self.sockets.iter().find(|(_, socket)| listens(socket)).map(|(id, _)| *id)
    }

    /// Returns the time at which something next happens to the first packet of a socket.
    fn due(&self, socket: &Socket, hosts: &[Host]) -> Option<u64> {
        let (due, packet) = socket.sent.front()?;
        let is_opening = matches!(packet, Packet::Open);
        let is_stalled = socket.unacknowledged_since.is_some_and(|since| *due > since + UNACKNOWLEDGED_FOR);
        match self.reaches(socket, is_opening || is_stalled, hosts) {
            true => Some(*due),
            false => is_opening.then_some(due + CONNECT_WITHIN),
        }
    }

    fn reaches(&self, socket: &Socket, needs_answer: bool, hosts: &[Host]) -> bool {
        socket.target.is_some_and(|target| {
            let is_cut = self.cuts.contains(&(socket.host, target))
                || needs_answer && self.cuts.contains(&(target, socket.host));
            !is_cut && !hosts[target].is_off
        })
    }

    pub(super) fn next_due(&self, hosts: &[Host]) -> u64 {
        self.sockets.values().filter_map(|socket| self.due(socket, hosts)).min().unwrap_or(u64::MAX)
    }

    /// Sends what the programs have written, and delivers the packets that have arrived.
    pub(super) fn deliver(&mut self, hosts: &[Host], random: &mut Random) {
        let sending = |socket: &Socket| socket.far.as_ref().filter(|_| socket.is_sending).map(UnixStream::as_raw_fd);
        let watch = |socket| calls::watch(sending(socket).unwrap_or(-1), libc::POLLIN);
        let mut descriptors = Vec::from_iter(self.sockets.values().map(watch));
        calls::poll(&mut descriptors);
        for (socket, _) in self.sockets.values_mut().zip(descriptors).filter(|(_, polled)| polled.revents != 0) {
            let mut bytes = Vec::new();
            let read = socket.far.as_mut().map(|far| far.read_to_end(&mut bytes));
            socket.is_sending = matches!(read, Some(Err(error)) if error.kind() == ErrorKind::WouldBlock);
            self.digest = self.digest.rotate_left(5) ^ text::hash::fnv64(bytes.iter().copied());
            let due = now() + LATENCY + random.next() % JITTER;
            socket.sent.extend((!bytes.is_empty()).then_some((due, Packet::Data(bytes))));
            socket.sent.extend((!socket.is_sending).then_some((due, Packet::End)));
        }
        let is_due =
            |network: &Self, id: &SocketId| network.due(&network.sockets[id], hosts).is_some_and(|at| at <= now());
        for id in Vec::from_iter(self.sockets.keys().copied().filter(|id| is_due(self, id))) {
            while is_due(self, &id) {
                self.deliver_first(id, hosts);
            }
        }
        self.sockets.retain(|_, socket| !socket.is_closed || socket.is_sending || !socket.sent.is_empty());
    }

    fn deliver_first(&mut self, id: SocketId, hosts: &[Host]) {
        let is_reached = self.reaches(&self.sockets[&id], true, hosts);
        let socket = self.socket(id);
        let Some((_, packet)) = socket.sent.pop_front() else { return };
        socket.unacknowledged_since = (!is_reached).then(|| socket.unacknowledged_since.unwrap_or_else(now));
        let partner = socket.partner.and_then(|partner| self.sockets.get_mut(&partner)?.far.as_mut());
        match (packet, partner) {
            (Packet::Open, _) if is_reached => self.establish(id),
            (Packet::Open, _) => self.socket(id).fail(libc::ETIMEDOUT),
            (Packet::End, partner) => drop(partner.map(|far| far.shutdown(Shutdown::Write))),
            (Packet::Data(bytes), partner) => match partner.map(|far| far.write(&bytes)) {
                Some(Ok(count)) if count == bytes.len() => {}
                Some(Ok(count)) => self.socket(id).sent.push_front((now() + MS, Packet::Data(bytes[count..].to_vec()))),
                Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => {
                    self.socket(id).sent.push_front((now() + 20 * MS, Packet::Data(bytes)));
                }
                Some(Err(_)) | None => self.socket(id).fail(libc::ECONNRESET),
            },
        }
    }

    fn establish(&mut self, id: SocketId) {
        let Socket { host, local, remote, target, .. } = self.sockets[&id];
        let target = target.filter(|target| !self.closed_ports.contains(&(*target, remote.port())));
        let Some((target, listener)) = target.and_then(|target| Some((target, self.listener(target, remote.port())?)))
        else {
            return self.socket(id).fail(libc::ECONNREFUSED);
        };
        let (near, accepted) = self.add(target);
        let other = self.socket(accepted);
        (other.local, other.remote, other.target) = (remote, local, Some(host));
        (other.partner, other.is_sending) = (Some(id), true);
        let listener = self.socket(listener);
        listener.backlog.iter_mut().zip([near]).for_each(|(backlog, near)| backlog.push_back((near, accepted)));
        // One byte for each connection makes the listener readable.
        drop(listener.far.as_mut().map(|far| far.write(&[0])));
        let socket = self.socket(id);
        (socket.partner, socket.is_sending) = (Some(accepted), true);
        drop(socket.far.as_mut().map(|far| far.read_to_end(&mut Vec::new())));
    }

    fn socket(&mut self, id: SocketId) -> &mut Socket {
        self.sockets.get_mut(&id).expect("a socket outlives its descriptors")
    }
}

impl Socket {
    fn fail(&mut self, error: libc::c_int) {
        (self.far, self.is_sending, self.error) = (None, false, error);
        self.sent.clear();
    }
}

/// Answers `socket(2)` for TCP.
pub(super) fn open(call: &Call) -> i64 {
    let Some(host) = with(|state| state.own_host()) else { return error(libc::EAFNOSUPPORT) };
    hand_out(with(|state| state.network.add(host)), call.int(1))
}

fn hand_out((near, id): (UnixStream, SocketId), flags: libc::c_int) -> i64 {
    near.set_nonblocking(flags & libc::SOCK_NONBLOCK != 0).expect("it is a socket");
    Call::opened(near.into_raw_fd().into(), Kind::Tcp(id))
}

pub(super) fn read_address(call: &Call, index: usize) -> SocketAddrV4 {
    let given = call.pointee::<libc::sockaddr_in>(index).expect("the call has an address");
    SocketAddrV4::new(u32::from_be(given.sin_addr.s_addr).into(), u16::from_be(given.sin_port))
}

pub(super) fn write_address(call: &Call, index: usize, address: SocketAddrV4) {
    if let Some((out, size)) = call.pointee::<libc::sockaddr_in>(index).zip(call.pointee::<libc::socklen_t>(index + 1))
    {
        out.sin_family = libc::AF_INET.try_into().expect("it is small");
        (out.sin_addr.s_addr, out.sin_port) = (u32::from(*address.ip()).to_be(), address.port().to_be());
        *size = size_of::<libc::sockaddr_in>().try_into().expect("it is small");
    }
}

fn socket<T>(id: SocketId, work: impl FnOnce(&mut Socket) -> T) -> T {
    with(|state| work(state.network.socket(id)))
}

/// Answers a call that Linux would answer differently for a Unix socket.
pub(super) fn answer(call: &Call, id: SocketId) -> i64 {
    let is_own_option = |options: &[libc::c_int]| call.int(1) == libc::SOL_SOCKET && options.contains(&call.int(2));
    match call.number {
        libc::SYS_bind => socket(id, |socket| {
            let wanted = read_address(call, 1);
            socket.local.set_ip(*wanted.ip());
            socket.local.set_port(if wanted.port() == 0 { socket.local.port() } else { wanted.port() });
        }),
        libc::SYS_listen => {
            let (host, port) = socket(id, |socket| (socket.host, socket.local.port()));
            if with(|state| state.network.listener(host, port)).is_some() {
                return error(libc::EADDRINUSE);
            }
            socket(id, |socket| socket.backlog = Some(VecDeque::new()));
        }
        libc::SYS_connect => return connect(call, id),
        libc::SYS_accept4 => {
            let mut byte = 0_u8;
            // SAFETY: the buffer has the one byte that is read.
            let read = unsafe { Call::new(libc::SYS_read, [call.arguments[0], &raw mut byte as i64, 1, 0, 0, 0]) };
            let read = read.transfer(libc::POLLIN);
            let next = socket(id, |socket| socket.backlog.as_mut().filter(|_| read == 1)?.pop_front());
            let Some(accepted) = next else { return read.min(error(libc::EPERM)) };
            write_address(call, 1, socket(accepted.1, |socket| socket.remote));
            return hand_out(accepted, call.int(3));
        }
        libc::SYS_getsockname => write_address(call, 1, socket(id, |socket| socket.local)),
        libc::SYS_getpeername => write_address(call, 1, socket(id, |socket| socket.remote)),
        libc::SYS_getsockopt | libc::SYS_setsockopt if is_own_option(&[libc::SO_RCVTIMEO, libc::SO_SNDTIMEO]) => {
            return call.pass();
        }
        libc::SYS_getsockopt => {
            let value = if is_own_option(&[libc::SO_ERROR]) { socket(id, |socket| socket.error) } else { 0 };
            call.pointee::<libc::c_int>(3).into_iter().for_each(|out| *out = value);
        }
        _ => {}
    }
    0
}

fn connect(call: &Call, id: SocketId) -> i64 {
    let remote = read_address(call, 1);
    with(|state| {
        let hosts = state.hosts.len();
        let socket = state.network.socket(id);
        let is_local = remote.ip().is_loopback();
        socket.local.set_ip(if is_local { Ipv4Addr::LOCALHOST } else { address(socket.host) });
        socket.remote = remote;
        socket.target =
            if is_local { Some(socket.host) } else { (0..hosts).find(|host| address(*host) == *remote.ip()) };
        socket.sent.push_back((now() + 2 * LATENCY + state.random.next() % JITTER, Packet::Open));
    });
    // A socket becomes writable when it has connected, so its buffer is full until then.
    static FILLER: [u8; 1 << 16] = [0; 1 << 16];
    // SAFETY: the pointer and the length are those of one array, and `fcntl` only reads flags.
    let is_blocking = unsafe {
        while libc::send(call.int(0), FILLER.as_ptr().cast(), FILLER.len(), libc::MSG_DONTWAIT) > 0 {}
        libc::fcntl(call.int(0), libc::F_GETFL) & libc::O_NONBLOCK == 0
    };
    if !is_blocking {
        return error(libc::EINPROGRESS);
    }
    threads::park(Wait::Descriptors(vec![calls::watch(call.int(0), libc::POLLOUT)]), u64::MAX);
    error(socket(id, |socket| socket.error))
}
