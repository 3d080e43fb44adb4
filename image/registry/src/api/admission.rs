//! Limits the requests in progress, so that slow clients use up only their own share.
//!
//! A request beyond a share is refused, because a waiting one would still hold its connection.

use super::reply::{Answer, Reply};
use crate::error::{Code, Refusal};
use crate::party::RESERVED_ONE_IN;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Frame, SizeHint};
use kernel::sync::locked;
use serve::Connection;
use serve::limiter::{Limiter, Party, Permit};
use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use tokio::sync::oneshot;

/// Maximum number of requests with an account, and of those without. One party gets half, which
/// is enough for a hundred pushes of five layers at a time. Those of operators do not count.
const REQUESTS_MAX: usize = 1_024;
/// Maximum number of requests whose credentials are still being received or checked.
const LOGINS_MAX: usize = 1_024;
/// The size above which a document in memory needs a slot. Usual manifests have a few KiB.
const LARGE_BYTES: u64 = 256 << 10;
/// Maximum number of such documents, each of at most 4 MiB.
const LARGE_MAX: usize = 64;
/// Maximum number of forwarded requests. Each takes one of the 512 streams of a link of the mesh.
const FORWARDED_MAX: usize = 128;
/// Maximum number of connections of accounts that no new connection displaces. The rest of a
/// server's connections thus stays open to newcomers.
const CONNECTIONS_MAX: usize = super::CONNECTIONS_MAX * 3 / 4;

/// Counts a request until it is dropped.
type Slot = Arc<dyn Send + Sync>;
/// The address of an anonymous request, and its slot, which holds its connection.
type Anonymous = (IpAddr, Weak<Option<Arc<Connection>>>);

#[derive(Debug)]
pub(super) struct Admission {
    accounts: Limiter,
    pub(super) connections: Limiter,
    /// The oldest comes first. Shares would not do, because one client can have many addresses.
    anonymous: Mutex<Vec<Anonymous>>,
    large: Limiter,
    forwarded: Limiter,
    /// The oldest comes first. Dropping a sender ends its request.
    logins: Mutex<Vec<(IpAddr, oneshot::Sender<()>)>>,
    logins_max: usize,
}

impl Default for Admission {
    fn default() -> Self {
        Self {
            accounts: Limiter::new(REQUESTS_MAX, 0),
            connections: Limiter::new(CONNECTIONS_MAX, CONNECTIONS_MAX / RESERVED_ONE_IN),
            anonymous: Mutex::default(),
            large: Limiter::new(LARGE_MAX, 0),
            forwarded: Limiter::new(FORWARDED_MAX, FORWARDED_MAX / RESERVED_ONE_IN),
            logins: Mutex::default(),
            logins_max: LOGINS_MAX,
        }
    }
}

fn busy(what: &str) -> Refusal {
    let message = format!("your project or address has too many {what} in progress: try again when some have ended");
    Refusal::new(Code::TooManyRequests, message).header(http::header::RETRY_AFTER, "1")
}

/// A single client usually controls a whole /64.
fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() & !u128::from(u64::MAX)).into()),
        address => address,
    }
}

/// Returns the position of the oldest entry of the address that has the most, and their number.
fn busiest<T>(entries: &[(IpAddr, T)]) -> (usize, usize) {
    let mut counts: HashMap<IpAddr, usize> = HashMap::new();
    for (address, _) in entries {
        *counts.entry(*address).or_default() += 1;
    }
    let highest = counts.values().copied().max().unwrap_or(0);
    (entries.iter().position(|(address, _)| counts[address] == highest).unwrap_or(0), highest)
}

impl Admission {
    /// Runs `work` for a client that is not known yet. A newcomer is never refused: it displaces
    /// the oldest request of the address that has the most.
    pub(super) async fn login<T>(
        &self,
        address: IpAddr,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        tokio::select! {
            biased;
            result = work => result,
            () = self.displaced(address) => Err(busy("logins")),
        }
    }

    async fn displaced(&self, address: IpAddr) {
        let (sender, receiver) = oneshot::channel();
        self.add_login(network(address), sender);
        let _ = receiver.await;
    }

    fn add_login(&self, address: IpAddr, sender: oneshot::Sender<()>) {
        let mut logins = locked(&self.logins);
        logins.retain(|(_, sender)| !sender.is_closed());
        logins.push((address, sender));
        if logins.len() > self.logins_max {
            let (oldest, _) = busiest(&logins);
            logins.remove(oldest);
        }
    }

    /// Takes the slot of one request.
    pub(super) fn request(
        &self,
        party: &Party,
        address: IpAddr,
        connection: Option<&Arc<Connection>>,
    ) -> Result<Option<Slot>, Refusal> {
        let slot = match party {
            Party::Operators => return Ok(None),
            Party::Unknown => self.add_anonymous(network(address), connection),
            Party::Readers | Party::Project(_) => self.accounts.try_acquire(party).map(|own| Arc::new(own) as Slot),
        };
        slot.map(Some).ok_or_else(|| busy("requests"))
    }

    /// In a full pool, the request displaces the oldest one of an address that has more. That one
    /// loses its connection, because nothing else ends an answer that the client does not read.
    fn add_anonymous(&self, address: IpAddr, connection: Option<&Arc<Connection>>) -> Option<Slot> {
        let mut requests = locked(&self.anonymous);
        requests.retain(|(_, slot)| slot.strong_count() > 0);
        let own = requests.iter().filter(|(other, _)| *other == address).count();
        (own < REQUESTS_MAX / 2).then_some(())?;
        if requests.len() >= REQUESTS_MAX {
            let (oldest, highest) = busiest(&requests);
            (own < highest).then_some(())?;
            if let Some(Some(displaced)) = requests.remove(oldest).1.upgrade().as_deref() {
                displaced.close();
            }
        }
        let slot = Arc::new(connection.cloned());
        requests.push((address, Arc::downgrade(&slot)));
        Some(slot)
    }

    /// Takes the slot of one request, and waits until it may be forwarded.
    pub(super) async fn forward(
        &self,
        party: &Party,
        address: IpAddr,
        connection: Option<&Arc<Connection>>,
    ) -> Result<Vec<Slot>, Refusal> {
        let mut slots = Vec::from_iter(self.request(party, address, connection)?);
        let stream = self.forwarded.acquire(party).await;
        slots.push(Arc::new(stream));
        Ok(slots)
    }

    /// Waits until a document of `length` bytes may be read into memory.
    pub(super) async fn document(&self, party: &Party, length: Option<u64>) -> Option<Permit> {
        if *party == Party::Operators || length.is_some_and(|length| length <= LARGE_BYTES) {
            return None;
        }
        Some(self.large.acquire(party).await)
    }

    /// Keeps the slot of a request until the last byte of its answer has been written.
    pub(super) fn hold(&self, party: &Party, slot: Option<Slot>, answer: Answer) -> Reply {
        let Some(slot) = slot else { return Ok(answer) };
        let mut permits = vec![slot];
        // Blobs are streamed, and give no hint.
        if answer.body().size_hint().lower() > LARGE_BYTES {
            permits.push(Arc::new(self.large.try_acquire(party).ok_or_else(|| busy("large answers"))?));
        }
        Ok(answer.map(|inner| Held { inner, permits: permits.into() }.boxed_unsync()))
    }
}

/// A body or one of its frames. The server drops a body while its last frame is still unwritten.
struct Held<T> {
    inner: T,
    permits: Arc<[Slot]>,
}

impl AsRef<[u8]> for Held<Bytes> {
    fn as_ref(&self) -> &[u8] {
        &self.inner
    }
}

impl Body for Held<UnsyncBoxBody<Bytes, io::Error>> {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let permits = Arc::clone(&self.permits);
        let frame = Pin::new(&mut self.inner).poll_frame(context);
        frame.map_ok(|frame| frame.map_data(|inner| Bytes::from_owner(Held { inner, permits })))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::reply::full;
    use futures::FutureExt as _;

    fn address(last: u8) -> IpAddr {
        IpAddr::from([192, 0, 2, last])
    }

    #[tokio::test]
    async fn an_unwritten_answer_uses_only_the_share_of_its_project() {
        let admission = Admission { accounts: Limiter::new(2, 0), ..Admission::default() };
        let [shop, blog] = ["shop", "blog"].map(|name| Party::Project(name.to_owned()));
        let request = |party: &Party| admission.request(party, address(1), None);
        let answer = admission.hold(&shop, request(&shop).unwrap(), Answer::new(full("x".into()))).unwrap();
        let frame = answer.into_body().frame().await;
        assert!(request(&shop).is_err());
        assert!([blog, Party::Unknown, Party::Operators].iter().all(|party| request(party).is_ok()));
        drop(frame);
        assert!(request(&shop).is_ok());
    }

    #[tokio::test]
    async fn only_large_documents_wait_for_those_of_their_party() {
        let admission = Admission { large: Limiter::new(2, 0), ..Admission::default() };
        let _first = admission.document(&Party::Readers, None).await;
        assert!(admission.document(&Party::Readers, Some(LARGE_BYTES + 1)).now_or_never().is_none());
        assert!(admission.document(&Party::Readers, Some(LARGE_BYTES)).now_or_never().is_some());
        assert!(admission.document(&Party::Unknown, None).now_or_never().is_some());
    }

    #[tokio::test]
    async fn a_login_displaces_the_oldest_of_the_busiest_address() {
        let admission = Admission { logins_max: 3, ..Admission::default() };
        let stall = |last| Box::pin(admission.login::<()>(address(last), std::future::pending()));
        let mut logins = [1, 2, 2, 3].map(stall);
        let mut ended = || logins.each_mut().map(|login| login.now_or_never().is_some());
        assert_eq!(ended(), [false; 4]);
        assert_eq!(ended(), [false, true, false, false]);
    }

    #[tokio::test]
    async fn an_anonymous_request_closes_the_oldest_of_the_busiest_address() {
        use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let admission = Arc::new(Admission::default());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut oldest = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let own = Arc::clone(&admission);
        tokio::spawn(serve::http1(listener, None, serve::Limits::new(1), move |request, _| {
            let slot = own.request(&Party::Unknown, address(1), request.extensions().get()).unwrap();
            let endless = http_body_util::StreamBody::new(futures::stream::pending::<io::Result<Frame<Bytes>>>());
            std::future::ready(own.hold(&Party::Unknown, slot, Answer::new(endless.boxed_unsync())).unwrap())
        }));
        oldest.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
        oldest.read_u8().await.unwrap();
        let request = |last: u8| admission.request(&Party::Unknown, address(last), None).ok();
        let held = Vec::from_iter((1..=12).flat_map(|last| std::iter::from_fn(move || request(last))));
        assert!(held.len() >= REQUESTS_MAX && request(12).is_none());
        assert!(request(99).is_some());
        assert!(locked(&admission.anonymous).len() <= REQUESTS_MAX);
        let mut rest = Vec::new();
        tokio::time::timeout(std::time::Duration::from_secs(20), oldest.read_to_end(&mut rest)).await.unwrap().ok();
    }
}
