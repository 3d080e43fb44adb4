//! Forwards DNS queries to upstream servers over UDP and relays the replies with the client's query
//! id.
//!
//! Pending queries and sockets are bounded. There is no recursion and no caching.

use crate::dns::{self, Code, Query};
use crate::resolv;
use std::collections::HashMap;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of pending queries, which bounds memory to about 1,024 × 512 bytes. Further
/// queries get SERVFAIL.
const PENDING_MAX: usize = 1024;
/// Maximum pending queries per client, so that one container cannot starve the others.
const PENDING_OF_ONE_MAX: usize = PENDING_MAX / 4;
/// Number of sockets per upstream server. Queries are spread over several source ports to make
/// replies harder to spoof.
const SOCKETS_PER_SERVER: usize = 4;
/// Maximum number of upstream sockets, enough for 16 servers.
const SOCKETS_MAX: usize = 64;
/// How long to wait for an upstream DNS server before trying again. Clients typically give up after
/// 5 s, which leaves time for three attempts.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Number of times a query is sent before it fails.
const ATTEMPTS_MAX: usize = 3;

/// A client's query.
#[derive(Debug)]
pub(super) struct Question {
    /// Index of the socket that received the query.
    pub(super) listener: usize,
    pub(super) client: SocketAddr,
    /// The raw message.
    pub(super) message: Vec<u8>,
    /// The parsed message.
    pub(super) query: Query,
    /// Reply to send if the upstream DNS servers do not know the name or do not respond. It is set
    /// when the name matches a container or service that is not in the same compose stack as the
    /// client. Such a match is used only if public DNS has no answer.
    pub(super) fallback: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Pending {
    question: Question,
    servers: Vec<SocketAddr>,
    attempt: usize,
    deadline: Instant,
}

#[derive(Debug)]
struct Slot {
    server: SocketAddr,
    socket: UdpSocket,
}

/// A forwarder that tracks upstream servers and pending queries.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    own: Vec<IpAddr>,
    slots: Vec<Slot>,
    pending: HashMap<(usize, u16), Pending>,
    host: Vec<SocketAddr>,
    host_stamp: Option<SystemTime>,
    /// Secret key of [`Forwarder::next_random`], seeded by the kernel.
    key: RandomState,
    counter: u64,
}

/// Path of the file that lists the host's DNS servers.
pub(super) const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The file in which systemd-resolved lists its upstream servers.
pub(super) const SYSTEMD_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Returns the host's DNS servers, excluding this resolver's own addresses to prevent loops.
pub(super) fn host_servers(own: &[IpAddr]) -> Vec<SocketAddr> {
    let read = |path| fs::read_to_string(path).map(|text| resolv::parse(&text).servers).unwrap_or_default();
    let mut servers: Vec<IpAddr> = read(RESOLV_CONF);
    if servers.is_empty() {
        servers = read(SYSTEMD_CONF);
    }
    upstreams(&servers, own)
}

/// Returns the DNS ports of `servers`, without the resolver's `own` addresses.
pub(super) fn upstreams(servers: &[IpAddr], own: &[IpAddr]) -> Vec<SocketAddr> {
    servers.iter().filter(|server| !own.contains(server)).map(|server| SocketAddr::new(*server, 53)).collect()
}

impl Forwarder {
    pub(super) fn new(own: Vec<IpAddr>) -> Self {
        Self { own, ..Self::default() }
    }

    /// Returns the sockets to poll. [`Forwarder::receive`] takes an index into this sequence.
    pub(super) fn sockets(&self) -> impl Iterator<Item = &UdpSocket> {
        self.slots.iter().map(|slot| &slot.socket)
    }

    /// Returns the time until the next pending query times out.
    pub(super) fn timeout(&self) -> Option<Duration> {
        self.pending
            .values()
            .map(|pending| pending.deadline)
            .min()
            .map(|at| at.saturating_duration_since(Instant::now()))
    }

    /// Forwards a query. It fails immediately if there is no server or too many queries are
    /// pending.
    pub(super) fn send(&mut self, question: Question, servers: &[IpAddr], listeners: &[UdpSocket]) {
        let servers: Vec<SocketAddr> = if servers.is_empty() {
            self.refresh();
            self.host.clone()
        } else {
            upstreams(servers, &self.own)
        };
        self.send_to(question, servers, listeners);
    }

    /// Like [`Self::send`], but for servers on any port.
    pub(super) fn send_to(&mut self, question: Question, servers: Vec<SocketAddr>, listeners: &[UdpSocket]) {
        if self.pending.len() >= PENDING_MAX || self.floods(question.client.ip()) {
            // Too many queries are pending, so reply with SERVFAIL. Do not send the query's
            // fallback answer (the address of a container with that name). The fallback is allowed
            // only after the upstream servers have been asked.
            fail(&Question { fallback: None, ..question }, listeners);
            return;
        }
        if servers.is_empty() {
            fail(&question, listeners);
            return;
        }
        self.attempt(Pending { question, servers, attempt: 0, deadline: Instant::now() }, listeners);
    }

    fn floods(&self, client: IpAddr) -> bool {
        let of_client = || self.pending.values().filter(|pending| pending.question.client.ip() == client).count();
        self.pending.len() >= PENDING_OF_ONE_MAX && of_client() >= PENDING_OF_ONE_MAX
    }

    fn refresh(&mut self) {
        let stamp = fs::metadata(RESOLV_CONF).and_then(|found| found.modified()).ok();
        if self.host.is_empty() || stamp != self.host_stamp {
            self.host = host_servers(&self.own);
            self.host_stamp = stamp;
        }
    }

    /// Tries the servers in turn until a send succeeds or no attempts are left.
    fn attempt(&mut self, mut pending: Pending, listeners: &[UdpSocket]) {
        let attempts = match pending.question.fallback {
            // This query has a fallback answer (the address of a container with that name), which
            // is sent if no upstream server responds. Try upstream at least twice, so that a single
            // lost packet does not trigger the fallback. Try at most `ATTEMPTS_MAX` times, so that
            // the fallback reaches the client before the client times out.
            Some(_) => pending.servers.len().clamp(2, ATTEMPTS_MAX),
            None => ATTEMPTS_MAX.max(pending.servers.len()),
        };
        while pending.attempt < attempts {
            let server = pending.servers[pending.attempt % pending.servers.len()];
            pending.attempt += 1;
            let Some(at) = self.slot(server) else { continue };
            let Some(id) = self.free_id(at) else { continue };
            let mut message = pending.question.message.clone();
            message[..2].copy_from_slice(&id.to_be_bytes());
            if self.slots[at].socket.send(&message).is_err() {
                continue;
            }
            pending.deadline = Instant::now() + TIMEOUT;
            self.pending.insert((at, id), pending);
            return;
        }
        fail(&pending.question, listeners);
    }

    /// Returns an unpredictable number for choosing query ids and sockets. It is a keyed hash of a
    /// counter, so an attacker cannot derive future values from past ones.
    fn next_random(&mut self) -> u64 {
        self.counter += 1;
        self.key.hash_one(self.counter)
    }

    fn free_id(&mut self, at: usize) -> Option<u16> {
        (0..8).find_map(|_| {
            let id = u16::try_from(self.next_random() >> 48).unwrap_or_default();
            (!self.pending.contains_key(&(at, id))).then_some(id)
        })
    }

    fn slot(&mut self, server: SocketAddr) -> Option<usize> {
        let of: Vec<usize> = (0..self.slots.len()).filter(|at| self.slots[*at].server == server).collect();
        if of.len() >= SOCKETS_PER_SERVER || (self.slots.len() >= SOCKETS_MAX && !of.is_empty()) {
            let choice = usize::try_from(self.next_random() >> 33).unwrap_or_default() % of.len();
            return Some(of[choice]);
        }
        // A connected socket discards packets from any address other than this DNS server's.
        let socket = kernel::socket::connect_udp(server).ok()?;
        if self.slots.len() < SOCKETS_MAX {
            self.slots.push(Slot { server, socket });
            return Some(self.slots.len() - 1);
        }
        // The socket limit has been reached, so replace a socket that has no pending queries. This
        // can happen after the host's DNS servers have changed.
        let at = (0..self.slots.len()).find(|at| !self.pending.keys().any(|(slot, _)| slot == at))?;
        self.slots[at] = Slot { server, socket };
        Some(at)
    }

    /// Reads upstream replies from socket `at` and relays them to the clients.
    pub(super) fn receive(&mut self, at: usize, buffer: &mut [u8], listeners: &[UdpSocket]) {
        loop {
            let length = match self.slots[at].socket.recv(buffer) {
                Ok(length) => length,
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                    self.refused(at, listeners);
                    return;
                }
                Err(_) => return,
            };
            let reply = &buffer[..length];
            let Some(id) = reply.get(..2).map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]])) else { continue };
            let fits = self.pending.get(&(at, id)).is_some_and(|pending| answers(reply, &pending.question.message));
            if fits && let Some(pending) = self.pending.remove(&(at, id)) {
                let mut reply = reply.to_vec();
                reply[..2].copy_from_slice(&pending.question.query.id.to_be_bytes());
                let reply = match pending.question.fallback {
                    Some(fallback) if !knows(&reply) => fallback,
                    _ => reply,
                };
                let _ = listeners[pending.question.listener].send_to(&reply, pending.question.client);
            }
        }
    }

    /// Handles "connection refused" on the upstream socket `at` by resending each of its pending
    /// queries to the next DNS server.
    fn refused(&mut self, at: usize, listeners: &[UdpSocket]) {
        let refused: Vec<_> = self.pending.extract_if(|(slot, _), _| *slot == at).collect();
        refused.into_iter().for_each(|(_, pending)| self.attempt(pending, listeners));
    }

    /// Retries timed-out queries on the next server.
    pub(super) fn expire(&mut self, listeners: &[UdpSocket]) {
        let now = Instant::now();
        let late: Vec<_> = self.pending.extract_if(|_, pending| pending.deadline <= now).collect();
        late.into_iter().for_each(|(_, pending)| self.attempt(pending, listeners));
    }
}

/// Returns true if a server's reply says that the name exists, even without a record of the type
/// that was asked for.
pub(super) fn knows(reply: &[u8]) -> bool {
    const NO_ERROR: u8 = 0;
    reply.get(3).is_some_and(|flags| flags & 15 == NO_ERROR)
}

fn fail(question: &Question, listeners: &[UdpSocket]) {
    let failure = || dns::failure(&question.message, &question.query, Code::ServFail);
    let reply = question.fallback.clone().unwrap_or_else(failure);
    let _ = listeners[question.listener].send_to(&reply, question.client);
}

/// Returns true if `reply` has the response flag set and matches `question`.
pub(super) fn answers(reply: &[u8], question: &[u8]) -> bool {
    let Ok(sent) = dns::parse(question) else { return false };
    let mut as_query = reply.to_vec();
    let Some(flags) = as_query.get_mut(2) else { return false };
    if *flags & 0x80 == 0 {
        return false;
    }
    *flags &= 0x7f;
    dns::parse(&as_query).is_ok_and(|got| got.name == sent.name && got.kind == sent.kind && got.class == sent.class)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_ids_differ_between_queries_and_forwarders() {
        let ids = |forwarder: &mut Forwarder| [0; 8].map(|at| forwarder.free_id(at));
        let mut forwarder = Forwarder::new(Vec::new());
        let first = ids(&mut forwarder);
        assert_ne!(first, ids(&mut forwarder));
        assert_ne!(first, ids(&mut Forwarder::new(Vec::new())));
    }

    #[test]
    fn only_a_matching_reply_is_accepted() {
        let question = dns::query(7, "Example.org", 1);
        let mut reply = dns::query(9, "example.ORG", 1);
        assert!(!answers(&reply, &question));
        reply[2] |= 0x80;
        assert!(answers(&reply, &question));
        let mut other = dns::query(9, "example.net", 1);
        other[2] |= 0x80;
        assert!(!answers(&other, &question));
        assert!(!answers(&[1], &question));
    }

    #[test]
    fn a_name_of_another_stack_is_answered_only_if_no_server_knows_it() {
        // Run a fake upstream server on an address that no other test uses. Skip the test if
        // binding port 53 fails, because that requires root.
        let address: IpAddr = "127.91.0.55".parse().expect("an address");
        let Ok(server) = UdpSocket::bind((address, 53)) else { return testkit::skip("root") };
        let client = UdpSocket::bind("127.0.0.1:0").expect("loopback");
        for socket in [&server, &client] {
            socket.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
        }
        let listeners = [UdpSocket::bind("127.0.0.1:0").expect("loopback")];
        let message = dns::query(7, "db", 1);
        let mut forwarder = Forwarder::new(Vec::new());
        let mut buffer = [0; 512];
        const NXDOMAIN: u8 = 3;
        for (code, from_server) in [(0, true), (NXDOMAIN, false)] {
            let question = Question {
                listener: 0,
                client: client.local_addr().expect("bound"),
                message: message.clone(),
                query: dns::parse(&message).expect("a query"),
                fallback: Some(b"fallback".to_vec()),
            };
            forwarder.send(question, &[address], &listeners);
            let (length, from) = server.recv_from(&mut buffer).expect("a question");
            buffer[2] |= 0x80;
            buffer[3] = code;
            server.send_to(&buffer[..length], from).expect("sent");
            // No wait is needed here, because a loopback packet is delivered before `send_to`
            // returns.
            let at = (0..forwarder.slots.len()).find(|at| forwarder.slots[*at].socket.local_addr().ok() == Some(from));
            forwarder.receive(at.expect("the socket that asked"), &mut buffer, &listeners);
            let length = client.recv(&mut buffer).expect("a reply");
            assert_eq!(buffer[..length] != *b"fallback", from_server, "code {code}");
        }
    }

    #[test]
    fn pending_queries_are_limited_per_client() {
        // Bind a server that never answers, on an address that no other test uses. This requires
        // root.
        let silent: IpAddr = "127.91.0.54".parse().expect("an address");
        let Ok(_server) = UdpSocket::bind((silent, 53)) else { return testkit::skip("root") };
        let message = dns::query(7, "example.org", 1);
        let mut forwarder = Forwarder::new(Vec::new());
        let listeners = [UdpSocket::bind("127.0.0.1:0").expect("loopback")];
        let mut send_query = |client: &UdpSocket| {
            let client = client.local_addr().expect("bound");
            let query = dns::parse(&message).expect("a query");
            let question = Question { listener: 0, client, message: message.clone(), query, fallback: None };
            forwarder.send(question, &[silent], &listeners);
            forwarder.pending.len()
        };
        let [flood, other] = ["127.0.0.1:0", "127.0.0.2:0"].map(|text| UdpSocket::bind(text).expect("loopback"));
        let under_way = (0..2 * PENDING_OF_ONE_MAX).map(|_| send_query(&flood)).max();
        assert_eq!(under_way, Some(PENDING_OF_ONE_MAX));
        assert_eq!(send_query(&other), PENDING_OF_ONE_MAX + 1);
    }

    #[test]
    fn query_without_upstream_server_fails_immediately() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("loopback");
        let client = UdpSocket::bind("127.0.0.1:0").expect("loopback");
        client.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout");
        let message = dns::query(7, "example.org", 1);
        let question = || Question {
            listener: 0,
            client: client.local_addr().expect("bound"),
            message: message.clone(),
            query: dns::parse(&message).expect("a query"),
            fallback: None,
        };
        let own: IpAddr = "127.0.0.1".parse().expect("an address");
        let mut forwarder = Forwarder::new(vec![own]);
        let listeners = [listener];
        forwarder.send(question(), &[own], &listeners);
        let mut buffer = [0; 512];
        let length = client.recv(&mut buffer).expect("a reply");
        assert_eq!((buffer[..2].to_vec(), buffer[3] & 15, length >= 12), (vec![0, 7], 2, true));
        assert!(forwarder.timeout().is_none());
    }
}
