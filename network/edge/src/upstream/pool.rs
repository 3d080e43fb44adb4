//! The open backend connections of one worker that can take a request.

use super::connect::Destination;
use crate::http1::client::{Connection, Keeper};
use crate::http2::client as http2;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The pause between two sweeps over the idle connections.
const SWEEP_PERIOD: Duration = Duration::from_secs(1);
/// An idle connection closes at this sweep, after 3 to 4 s. Node.js, Apache and uvicorn close
/// theirs after 5 s, and a POST that meets such a close can be lost.
const IDLE_SWEEPS_MAX: u8 = 4;
/// The most idle connections to one destination. Each holds a file descriptor at both ends.
const IDLE_MAX: usize = 1024;
/// The most destinations. Clients choose TLS names and PROXY headers, and so could add any number.
const DESTINATIONS_MAX: usize = 4096;

type Lists = RefCell<BTreeMap<Destination, Rc<Idle>>>;

/// Idle connections by destination.
#[derive(Default)]
pub(super) struct Pool {
    lists: Rc<Lists>,
    sweeping: Rc<Cell<bool>>,
}

/// The connections to one destination.
#[derive(Default)]
pub(super) struct Idle {
    /// Newest last, each with the number of sweeps that it has seen.
    http1: RefCell<Vec<(Rc<Connection>, u8)>>,
    /// These stay here while requests use them.
    http2: RefCell<Vec<http2::Connection>>,
}

impl Idle {
    /// Offers an HTTP/2 connection to later requests.
    pub(super) fn add_shared(&self, connection: http2::Connection) {
        let mut shared = self.http2.borrow_mut();
        if shared.len() < IDLE_MAX {
            shared.push(connection);
        }
    }
}

impl Keeper for Idle {
    fn keep(&self, connection: Rc<Connection>) {
        let mut idle = self.http1.borrow_mut();
        if idle.len() < IDLE_MAX {
            idle.push((connection, 0));
        }
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.lists.borrow().keys()).finish()
    }
}

impl Pool {
    /// Removes the newest connection that the backend has not closed.
    pub(super) fn take(&self, destination: &Destination) -> Option<Rc<Connection>> {
        let lists = self.lists.borrow();
        let mut idle = lists.get(destination)?.http1.borrow_mut();
        std::iter::from_fn(|| idle.pop()).map(|(connection, _)| connection).find(|connection| connection.is_usable())
    }

    /// Returns the oldest HTTP/2 connection that has a free stream.
    pub(super) fn share(&self, destination: &Destination) -> Option<http2::Connection> {
        let lists = self.lists.borrow();
        let shared = lists.get(destination)?.http2.borrow();
        shared.iter().find(|connection| connection.has_free_stream() && !connection.is_closed()).cloned()
    }

    /// Returns the place to which a new connection returns after each request.
    pub(super) fn list(&self, destination: &Destination) -> Option<Weak<Idle>> {
        let mut lists = self.lists.borrow_mut();
        // Destinations that clients choose may fill only half, so that others always fit.
        let chosen = destination.preamble.is_some() || destination.tls.is_some();
        let limit = if chosen { DESTINATIONS_MAX / 2 } else { DESTINATIONS_MAX };
        if lists.len() >= limit && !lists.contains_key(destination) {
            return None;
        }
        if !self.sweeping.replace(true) {
            tokio::task::spawn_local(sweep(Rc::downgrade(&self.lists), self.sweeping.clone()));
        }
        Some(Rc::downgrade(lists.entry(destination.clone()).or_default()))
    }

    /// Closes the connections to all other addresses.
    pub(super) fn retain(&self, addresses: &HashSet<SocketAddr>) {
        self.lists.borrow_mut().retain(|destination, _| addresses.contains(&destination.address));
    }
}

/// Closes old and broken connections, until the pool is empty.
async fn sweep(lists: Weak<Lists>, sweeping: Rc<Cell<bool>>) {
    while sweeping.get() {
        tokio::time::sleep(SWEEP_PERIOD).await;
        let Some(lists) = lists.upgrade() else { return };
        lists.borrow_mut().retain(|_, list| {
            list.http1.borrow_mut().retain_mut(|(connection, sweeps)| {
                *sweeps += 1;
                *sweeps < IDLE_SWEEPS_MAX && connection.is_usable()
            });
            list.http2.borrow_mut().retain(|connection| !connection.is_closed());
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
            list.upgrade().unwrap().keep(pool.take(&destination).unwrap());
            pool.retain(&HashSet::new());
            // A connection that is in use has no list to return to.
            assert!(list.upgrade().is_none());
            assert_eq!(backend.read(&mut [0]).await.unwrap(), 0);
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}
