//! Forwards DNS queries to upstream servers over UDP and relays the replies with the client's query
//! id.
//!
//! Each attempt has its own socket, whose port the kernel chooses at random (RFC 5452). Pending
//! queries are bounded. There is no recursion and no caching.

use super::fairness::{Holder, Party, displaced};
use crate::dns::{self, Code, Query};
use crate::resolv;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime};

/// Maximum number of pending queries. Their sockets must fit into the usual limit of 1,024 open
/// files. A further query displaces one of a busier client, or gets SERVFAIL.
const PENDING_MAX: usize = 768;
/// Maximum pending queries per client, so that one container cannot starve the others.
const PENDING_OF_ONE_MAX: usize = PENDING_MAX / 3;
/// Maximum pending queries of all containers of a project.
const PENDING_OF_PROJECT_MAX: usize = PENDING_MAX / 2;
/// Maximum queries of a project that wait for the node, which answers one at a time.
const DELEGATED_OF_PROJECT_MAX: usize = 64;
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
    pub(super) party: Party,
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
}

/// One attempt of a query.
#[derive(Debug)]
struct Sent {
    pending: Pending,
    socket: UdpSocket,
    id: u16,
    deadline: Instant,
}

impl Sent {
    fn holder(&self) -> Holder {
        (self.pending.question.party, self.pending.question.client.ip())
    }
}

/// A forwarder that tracks upstream servers and pending queries.
#[derive(Debug, Default)]
pub(super) struct Forwarder {
    own: Vec<IpAddr>,
    pending: HashMap<u64, Sent>,
    host: Vec<SocketAddr>,
    host_stamp: Option<SystemTime>,
    /// Secret key of [`Forwarder::next_id`], seeded by the kernel.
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

    /// Returns the sockets to poll, each with its number for [`Forwarder::receive`].
    pub(super) fn sockets(&self) -> impl Iterator<Item = (u64, &UdpSocket)> {
        self.pending.iter().map(|(number, sent)| (*number, &sent.socket))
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

    /// Passes a query to the node.
    pub(super) fn delegate(&mut self, question: Question, node: SocketAddr, listeners: &[UdpSocket]) {
        let is_own = |sent: &Sent| sent.holder().0 == question.party && sent.pending.servers == [node];
        if question.party != Party::Operators && self.has(DELEGATED_OF_PROJECT_MAX, is_own) {
            refuse(question, listeners);
        } else {
            self.send_to(question, vec![node], listeners);
        }
    }

    fn send_to(&mut self, question: Question, servers: Vec<SocketAddr>, listeners: &[UdpSocket]) {
        if !self.free_slot((question.party, question.client.ip()), listeners) {
            refuse(question, listeners);
            return;
        }
        if servers.is_empty() {
            fail(&question, listeners);
            return;
        }
        self.attempt(Pending { question, servers, attempt: 0 }, listeners);
    }

    /// Returns true if at least `count` pending queries match.
    fn has(&self, count: usize, matches: impl Fn(&Sent) -> bool) -> bool {
        self.pending.len() >= count && self.pending.values().filter(|sent| matches(sent)).count() >= count
    }

    /// Frees a slot if none is free. Returns false if the client has its share.
    fn free_slot(&mut self, (party, address): Holder, listeners: &[UdpSocket]) -> bool {
        if self.has(PENDING_OF_ONE_MAX, |sent| sent.holder().1 == address)
            || (party != Party::Operators && self.has(PENDING_OF_PROJECT_MAX, |sent| sent.holder().0 == party))
        {
            return false;
        }
        if self.pending.len() < PENDING_MAX {
            return true;
        }
        let Some(loser) = displaced(self.pending.values().map(Sent::holder), (party, address)) else { return false };
        let oldest = self.pending.iter().filter(|(_, sent)| sent.holder() == loser).map(|(number, _)| *number).min();
        let Some(sent) = oldest.and_then(|number| self.pending.remove(&number)) else { return false };
        refuse(sent.pending.question, listeners);
        true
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
            // A connected socket discards packets from any address other than this DNS server's.
            let Ok(socket) = kernel::socket::connect_udp(server) else { continue };
            let id = self.next_id();
            let mut message = pending.question.message.clone();
            message[..2].copy_from_slice(&id.to_be_bytes());
            if socket.send(&message).is_err() {
                continue;
            }
            self.pending.insert(self.counter, Sent { pending, socket, id, deadline: Instant::now() + TIMEOUT });
            return;
        }
        fail(&pending.question, listeners);
    }

    /// Returns an unpredictable query id. It is a keyed hash of a counter, so an attacker cannot
    /// derive future values from past ones.
    fn next_id(&mut self) -> u16 {
        self.counter += 1;
        u16::try_from(self.key.hash_one(self.counter) >> 48).unwrap_or_default()
    }

    /// Reads one datagram from the socket `number`, and relays it if it is the reply. After
    /// "connection refused", the query goes to the next DNS server.
    pub(super) fn receive(&mut self, number: u64, buffer: &mut [u8], listeners: &[UdpSocket]) {
        let Entry::Occupied(entry) = self.pending.entry(number) else { return };
        let reply = match entry.get().socket.recv(buffer) {
            Ok(length) => &mut buffer[..length],
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionRefused => {
                let pending = entry.remove().pending;
                self.attempt(pending, listeners);
                return;
            }
            Err(_) => return,
        };
        if reply.starts_with(&entry.get().id.to_be_bytes()) && answers(reply, &entry.get().pending.question.message) {
            let question = entry.remove().pending.question;
            reply[..2].copy_from_slice(&question.query.id.to_be_bytes());
            let reply: &[u8] = reply;
            let reply = question.fallback.as_deref().filter(|_| !knows(reply)).unwrap_or(reply);
            let _ = listeners[question.listener].send_to(reply, question.client);
        }
    }

    /// Retries timed-out queries on the next server.
    pub(super) fn expire(&mut self, listeners: &[UdpSocket]) {
        let now = Instant::now();
        let late: Vec<_> = self.pending.extract_if(|_, sent| sent.deadline <= now).collect();
        late.into_iter().for_each(|(_, sent)| self.attempt(sent.pending, listeners));
    }
}

/// Returns true if a server's reply says that the name exists, even without a record of the type
/// that was asked for.
pub(super) fn knows(reply: &[u8]) -> bool {
    const NO_ERROR: u8 = 0;
    reply.get(3).is_some_and(|flags| flags & 15 == NO_ERROR)
}

/// Replies with SERVFAIL. The fallback is allowed only after all attempts.
fn refuse(question: Question, listeners: &[UdpSocket]) {
    fail(&Question { fallback: None, ..question }, listeners);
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
        let ids = |forwarder: &mut Forwarder| [0; 8].map(|_| forwarder.next_id());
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
                party: Party::Operators,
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
            let at = forwarder.sockets().map(|(number, _)| number).next();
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
            let question = Question {
                listener: 0,
                party: Party::Operators,
                client,
                message: message.clone(),
                query,
                fallback: None,
            };
            forwarder.send(question, &[silent], &listeners);
            forwarder.pending.len()
        };
        let [flood, other] = ["127.0.0.1:0", "127.0.0.2:0"].map(|text| UdpSocket::bind(text).expect("loopback"));
        let under_way = (0..2 * PENDING_OF_ONE_MAX).map(|_| send_query(&flood)).max();
        assert_eq!(under_way, Some(PENDING_OF_ONE_MAX));
        assert_eq!(send_query(&other), PENDING_OF_ONE_MAX + 1);
        let ports: std::collections::BTreeSet<u16> =
            forwarder.sockets().map(|(_, socket)| socket.local_addr().expect("bound").port()).collect();
        assert_eq!(ports.len(), PENDING_OF_ONE_MAX + 1, "each query has its own source port");
    }

    #[test]
    fn busy_projects_leave_slots_to_others() {
        // Other tests of this process hold sockets too.
        let limits = fs::read_to_string("/proc/self/limits").expect("readable");
        let files = limits.lines().find_map(|line| line.strip_prefix("Max open files")?.split_whitespace().next());
        if files == Some("1024") {
            return testkit::skip("descriptors");
        }
        let listeners = [UdpSocket::bind("127.0.0.1:0").expect("loopback")];
        let silent = listeners[0].local_addr().expect("bound");
        let mut forwarder = Forwarder::new(Vec::new());
        let mut ask = |party: Party, subnet: u8, count: usize| {
            for replica in (1..=4).cycle().take(count) {
                let message = dns::query(7, "example.org", 1);
                let query = dns::parse(&message).expect("a query");
                let client = SocketAddr::from(([127, 92, subnet, replica], 9));
                let question = Question { listener: 0, client, party, message, query, fallback: None };
                forwarder.send_to(question, vec![silent], &listeners);
            }
            assert!(forwarder.pending.len() <= PENDING_MAX);
            forwarder.pending.values().filter(|sent| sent.holder().0 == party).count()
        };
        assert_eq!([1, 2, 3].map(|id| ask(Party::Project(u64::from(id)), id, 400)), [384, 384, 256]);
        assert_eq!([ask(Party::Project(4), 4, 10), ask(Party::Operators, 5, 10)], [10, 10]);
        ask(Party::Project(1), 6, 400);
        assert_eq!(ask(Party::Project(4), 4, 0), 10);
    }

    #[test]
    fn query_without_upstream_server_fails_immediately() {
        let listener = UdpSocket::bind("127.0.0.1:0").expect("loopback");
        let client = UdpSocket::bind("127.0.0.1:0").expect("loopback");
        client.set_read_timeout(Some(Duration::from_secs(5))).expect("a timeout");
        let message = dns::query(7, "example.org", 1);
        let question = || Question {
            listener: 0,
            party: Party::Operators,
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
