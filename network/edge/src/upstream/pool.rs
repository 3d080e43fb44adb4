//! The open backend connections of one worker that can take a request.

use super::connect::Destination;
use crate::http1::client::{Connection, Keeper};
use crate::http2::client as http2;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::{Duration, Instant};

/// The pause between two sweeps over the idle connections.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An idle connection closes at the next sweep after this time. Node.js, Apache and uvicorn close
/// theirs after 5 s.
const IDLE_MAX: Duration = Duration::from_secs(3);
/// A backend does not close a connection as idle this early: keep-alive times begin at a second.
const FRESH_MAX: Duration = Duration::from_millis(750);
/// The most connections in a pool. Each holds a file descriptor at both ends.
const CONNECTIONS_MAX: usize = 2048;
/// The most destinations. Clients choose TLS names and PROXY headers, and so could add any number.
const DESTINATIONS_MAX: usize = 4096;

type Lists = RefCell<BTreeMap<Destination, Rc<Idle>>>;

/// Idle connections by destination.
#[derive(Default)]
pub(super) struct Pool {
    lists: Rc<Lists>,
    sweeping: Rc<Cell<bool>>,
    place: Place,
}

/// Counts connections. The pool has one clone, and so has each connection in it.
type Place = Rc<()>;

/// The connections to one destination.
#[derive(Default)]
pub(super) struct Idle {
    /// Newest last, each with the end of its last request.
    http1: RefCell<Vec<(Rc<Connection>, Instant, Place)>>,
    /// These stay here while requests use them.
    http2: RefCell<Vec<(http2::Connection, Place)>>,
    place: Weak<()>,
}

impl Idle {
    /// Offers an HTTP/2 connection to later requests.
    pub(super) fn add_shared(&self, connection: http2::Connection) {
        self.http2.borrow_mut().extend(self.free_place().map(|place| (connection, place)));
    }

    fn free_place(&self) -> Option<Place> {
        (self.place.strong_count() <= CONNECTIONS_MAX).then(|| self.place.upgrade())?
    }
}

impl Keeper for Idle {
    fn keep(&self, connection: Rc<Connection>) {
        self.http1.borrow_mut().extend(self.free_place().map(|place| (connection, Instant::now(), place)));
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.lists.borrow().keys()).finish()
    }
}

impl Pool {
    /// Removes the newest connection that the backend has not closed. With `must_be_fresh`, it
    /// leaves those that the backend may be about to close.
    pub(super) fn take(&self, destination: &Destination, must_be_fresh: bool) -> Option<Rc<Connection>> {
        let lists = self.lists.borrow();
        let mut idle = lists.get(destination)?.http1.borrow_mut();
        std::iter::from_fn(|| idle.pop_if(|(_, since, _)| !must_be_fresh || since.elapsed() < FRESH_MAX))
            .map(|(connection, ..)| connection)
            .find(|connection| connection.is_usable())
    }

    /// Returns the oldest HTTP/2 connection that has a free stream.
    pub(super) fn share(&self, destination: &Destination) -> Option<http2::Connection> {
        let lists = self.lists.borrow();
        let mut shared = lists.get(destination)?.http2.borrow_mut();
        shared.retain(|(connection, _)| !connection.is_spent());
        let mut connections = shared.iter().map(|(connection, _)| connection);
        connections.find(|connection| connection.has_free_stream() && !connection.is_closed()).cloned()
    }

    /// Returns the place to which a new connection returns after each request.
    pub(super) fn list(&self, destination: &Destination) -> Option<Weak<Idle>> {
        let mut lists = self.lists.borrow_mut();
        // A full pool evicts, so that the backends of one route cannot keep others out.
        if Rc::strong_count(&self.place) > CONNECTIONS_MAX {
            for list in lists.values() {
                drop_older_half(&mut list.http1.borrow_mut());
                drop_older_half(&mut list.http2.borrow_mut());
            }
        }
        // Destinations that clients choose may fill only half, so that others always fit.
        let chosen = destination.preamble.is_some() || destination.tls.is_some();
        let limit = match destination.login {
            Some(_) => DESTINATIONS_MAX / 4,
            None if chosen => DESTINATIONS_MAX / 2,
            None => DESTINATIONS_MAX,
        };
        if lists.len() >= limit && !lists.contains_key(destination) {
            return None;
        }
        if !self.sweeping.replace(true) {
            tokio::task::spawn_local(sweep(Rc::downgrade(&self.lists), self.sweeping.clone()));
        }
        let new = || Rc::new(Idle { place: Rc::downgrade(&self.place), ..Idle::default() });
        Some(Rc::downgrade(lists.entry(destination.clone()).or_insert_with(new)))
    }

    /// Closes the connections to all other addresses.
    pub(super) fn retain(&self, addresses: &HashSet<SocketAddr>) {
        self.lists.borrow_mut().retain(|destination, _| addresses.contains(&destination.address));
    }
}

/// An HTTP/2 connection that leaves the pool closes after its open requests.
fn drop_older_half<T>(connections: &mut Vec<T>) {
    connections.drain(..connections.len().div_ceil(2));
}

/// Closes old and broken connections, until the pool is empty.
async fn sweep(lists: Weak<Lists>, sweeping: Rc<Cell<bool>>) {
    while sweeping.get() {
        tokio::time::sleep(SWEEP_PERIOD).await;
        let Some(lists) = lists.upgrade() else { return };
        lists.borrow_mut().retain(|_, list| {
            list.http1
                .borrow_mut()
                .retain(|(connection, since, _)| since.elapsed() < IDLE_MAX && connection.is_usable());
            list.http2.borrow_mut().retain(|(connection, _)| !connection.is_closed() && !connection.is_spent());
            // Each open HTTP/1.1 connection holds a weak reference.
            Rc::weak_count(list) > 0 || !list.http2.borrow().is_empty()
        });
        sweeping.set(!lists.borrow().is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::{TcpListener, TcpStream};

    #[tokio::test]
    async fn connections_close_when_their_backend_leaves_and_stay_otherwise() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let pool = Pool::default();
            let destination = Destination::new(listener.local_addr().unwrap(), None);
            let stream = TcpStream::connect(destination.address).await.unwrap();
            let (mut backend, _) = listener.accept().await.unwrap();
            let list = pool.list(&destination).unwrap();
            list.upgrade().unwrap().keep(Connection::new(Box::new(stream), None));

            pool.retain(&HashSet::from([destination.address]));
            list.upgrade().unwrap().keep(pool.take(&destination, false).unwrap());
            pool.retain(&HashSet::new());
            // A connection that is in use has no list to return to.
            assert!(list.upgrade().is_none());
            assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    fn destination(port: u16) -> Destination {
        Destination::new(([127, 0, 0, 1], port).into(), None)
    }

    #[tokio::test]
    async fn all_destinations_share_one_limit_and_a_full_pool_evicts() {
        let test = async {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let connection = Connection::new(Box::new(stream), None);
            let pool = Pool::default();
            let list = |port| pool.list(&destination(port)).unwrap().upgrade().unwrap();
            let lists = [1, 2, 3, 4].map(list);
            for idle in lists.iter().cycle().take(2 * CONNECTIONS_MAX) {
                idle.keep(connection.clone());
            }
            assert_eq!(Rc::strong_count(&connection) - 1, CONNECTIONS_MAX);
            list(5).keep(connection.clone());
            assert_eq!(Rc::strong_count(&connection) - 1, CONNECTIONS_MAX / 2 + 1);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }

    #[tokio::test]
    async fn an_unused_http2_connection_closes_if_its_backend_allows_no_stream() {
        let test = async {
            let (near, far) = tokio::io::duplex(4096);
            let backend = tokio::task::spawn_local(async {
                let handshake = h2::server::Builder::new().max_concurrent_streams(0).handshake::<_, bytes::Bytes>(far);
                handshake.await.unwrap().accept().await;
            });
            let pool = Pool::default();
            let connection = http2::Connection::handshake(near, false, None).await.unwrap();
            pool.list(&destination(1)).unwrap().upgrade().unwrap().add_shared(connection);
            assert!(pool.share(&destination(1)).is_none());
            tokio::time::timeout(Duration::from_secs(10), backend).await.unwrap().unwrap();
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
