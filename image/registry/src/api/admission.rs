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
use serve::limiter::{Limiter, Party, Permit};
use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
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

#[derive(Debug)]
pub(super) struct Admission {
    accounts: Limiter,
    /// Separate, because one client can have many addresses.
    anonymous: Limiter,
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
            anonymous: Limiter::new(REQUESTS_MAX, 0),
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
            let mut counts: HashMap<IpAddr, usize> = HashMap::new();
            for (address, _) in logins.iter() {
                *counts.entry(*address).or_default() += 1;
            }
            let highest = counts.values().max();
            let oldest = logins.iter().position(|(address, _)| counts.get(address) == highest);
            logins.remove(oldest.unwrap_or(0));
        }
    }

    /// Takes the slot of one request.
    pub(super) fn request(&self, party: &Party, address: IpAddr) -> Result<Option<Permit>, Refusal> {
        let permit = match party {
            Party::Operators => return Ok(None),
            Party::Unknown => self.anonymous.try_acquire(&Party::Project(network(address).to_string())),
            Party::Readers | Party::Project(_) => self.accounts.try_acquire(party),
        };
        permit.map(Some).ok_or_else(|| busy("requests"))
    }

    /// Takes the slot of one request, and waits until it may be forwarded.
    pub(super) async fn forward(&self, party: &Party, address: IpAddr) -> Result<Vec<Permit>, Refusal> {
        let slot = self.request(party, address)?;
        let stream = self.forwarded.acquire(party).await;
        Ok(slot.into_iter().chain([stream]).collect())
    }

    /// Waits until a document of `length` bytes may be read into memory.
    pub(super) async fn document(&self, party: &Party, length: Option<u64>) -> Option<Permit> {
        if *party == Party::Operators || length.is_some_and(|length| length <= LARGE_BYTES) {
            return None;
        }
        Some(self.large.acquire(party).await)
    }

    /// Keeps the slot of a request until the last byte of its answer has been written.
    pub(super) fn hold(&self, party: &Party, slot: Option<Permit>, answer: Answer) -> Reply {
        let Some(slot) = slot else { return Ok(answer) };
        let mut permits = vec![slot];
        // Blobs are streamed, and give no hint.
        if answer.body().size_hint().lower() > LARGE_BYTES {
            permits.push(self.large.try_acquire(party).ok_or_else(|| busy("large answers"))?);
        }
        Ok(answer.map(|inner| Held { inner, permits: permits.into() }.boxed_unsync()))
    }
}

/// A body or one of its frames. The server drops a body while its last frame is still unwritten.
struct Held<T> {
    inner: T,
    permits: Arc<[Permit]>,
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
        let request = |party: &Party| admission.request(party, address(1));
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
}
