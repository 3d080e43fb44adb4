//! The worker threads. The main thread is the first worker, and it distributes new connections.

use super::Error;
use crate::accept;
use crate::access_log::AccessLog;
use crate::clients::{self, Addresses, Admitted, Streams};
use crate::config::Config;
use crate::proxy::Proxy;
use crate::stats::{OpenConnection, Totals};
use std::cell::Cell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

/// The most messages that wait for one worker. Further connections wait in the listen backlog.
const QUEUE_MAX: usize = 1_024;
/// For this many connections of the limit, one more may wait for a place. Each has a descriptor.
const WAITING_DIVISOR: usize = 32;

enum Message {
    Connection { tcp: std::net::TcpStream, peer: SocketAddr, port: u16, open: Open },
    Configure(Arc<Config>),
    Ping(oneshot::Sender<()>),
    CloseIdle,
    CloseUnused { percent: usize },
    Close,
}

/// Counts one connection as open until it is dropped.
struct Open {
    load: Arc<AtomicUsize>,
    _counted: OpenConnection,
    _admitted: Admitted,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.load.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All workers of the process.
pub(super) struct Workers {
    /// The state of the main thread's worker.
    pub(super) first: Rc<Proxy>,
    others: Vec<mpsc::Sender<Message>>,
    /// The open connections of each worker, starting with the first.
    loads: Vec<Arc<AtomicUsize>>,
    addresses: Addresses,
    /// Bounds the connections that wait for a place.
    waiting: Arc<Semaphore>,
    /// Keeps the attempts of waiting connections from filling the queues of the workers.
    next_pass: Cell<Instant>,
}

impl Workers {
    /// Starts `count - 1` threads. The caller is inside the main thread's runtime.
    pub(super) fn start(
        count: usize,
        connections_max: usize,
        config: &Arc<Config>,
        log: &Arc<AccessLog>,
    ) -> Result<Self, Error> {
        let totals = Arc::new(Totals { streams: Streams::new(connections_max), ..Totals::default() });
        let mut others = Vec::new();
        for number in 1..count {
            let (sender, receiver) = mpsc::channel(QUEUE_MAX);
            let (report, started) = std::sync::mpsc::channel();
            let config = config.clone();
            let totals = totals.clone();
            let log = log.clone();
            // A local runtime cannot move to another thread, so each thread builds its own.
            let body = move || match super::runtime() {
                Ok(runtime) => {
                    drop(report);
                    runtime.block_on(async { work(Proxy::new(config, totals, log), receiver).await });
                }
                Err(error) => drop(report.send(error)),
            };
            std::thread::Builder::new().name(format!("worker-{number}")).spawn(body).map_err(Error::Thread)?;
            started.recv().map_or(Ok(()), Err)?;
            others.push(sender);
        }
        let loads = (0..=others.len()).map(|_| Arc::default()).collect();
        Ok(Self {
            first: Proxy::new(config.clone(), totals, log.clone()),
            others,
            loads,
            addresses: Addresses::default(),
            waiting: Arc::new(Semaphore::new(connections_max.div_ceil(WAITING_DIVISOR))),
            next_pass: Cell::new(Instant::now()),
        })
    }

    /// Returns the number of open client connections.
    pub(super) fn connections(&self) -> u64 {
        self.first.totals.connections_open.load(Ordering::Relaxed)
    }

    /// Returns the number of open client connections that have a file descriptor.
    pub(super) fn tcp_connections(&self) -> usize {
        self.loads.iter().map(|load| load.load(Ordering::Relaxed)).sum()
    }

    /// Tells every worker to close its oldest idle connections.
    pub(super) fn close_idle(&self) {
        self.first.clients.close_idle();
        for worker in &self.others {
            let _ = worker.try_send(Message::CloseIdle);
        }
    }

    /// Returns once every worker has shown that it runs.
    pub(super) async fn ping(&self) {
        for worker in &self.others {
            let (sender, answer) = oneshot::channel();
            let _ = worker.send(Message::Ping(sender)).await;
            let _ = answer.await;
        }
    }

    /// Serves a new connection. If its address has too many, it waits for unused ones to close.
    pub(super) async fn dispatch(self: &Rc<Self>, tcp: TcpStream, peer: SocketAddr, port: u16, connections_max: usize) {
        if let Some(admitted) = self.admit(peer, connections_max) {
            return self.assign(tcp, peer, port, admitted).await;
        }
        let Ok(permit) = Arc::clone(&self.waiting).try_acquire_owned() else { return };
        let workers = Rc::clone(self);
        tokio::task::spawn_local(async move {
            let _permit = permit;
            let deadline = Instant::now() + clients::ADMISSION_WITHIN;
            let mut pause = clients::PASS_INTERVAL;
            while Instant::now() < deadline {
                tokio::time::sleep(pause).await;
                pause += clients::PASS_INTERVAL;
                if let Some(admitted) = workers.admit(peer, connections_max) {
                    return workers.assign(tcp, peer, port, admitted).await;
                }
            }
        });
    }

    /// Counts a connection unless its address has too many. A crowded proxy also starts a pass.
    fn admit(&self, peer: SocketAddr, connections_max: usize) -> Option<Admitted> {
        let config = self.first.config();
        let used = self.first.totals.streams.with_connections(self.tcp_connections());
        if let Some(percent) = clients::excess_percent(&config.snapshot, peer, used, connections_max)
            && self.next_pass.get() <= Instant::now()
        {
            self.first.clients.close_unused(percent);
            for worker in &self.others {
                let _ = worker.try_send(Message::CloseUnused { percent });
            }
            self.next_pass.set(Instant::now() + clients::PASS_INTERVAL);
        }
        self.addresses.admit(&config.snapshot, peer, clients::is_limited(&config.snapshot, peer, used, connections_max))
    }

    /// Gives a connection to the worker that has the fewest.
    async fn assign(&self, tcp: TcpStream, peer: SocketAddr, port: u16, admitted: Admitted) {
        let least = (0..self.loads.len()).min_by_key(|at| self.loads[*at].load(Ordering::Relaxed)).unwrap_or(0);
        let open = Open {
            load: self.loads[least].clone(),
            _counted: OpenConnection::new(self.first.totals.clone()),
            _admitted: admitted,
        };
        open.load.fetch_add(1, Ordering::Relaxed);
        if least == 0 {
            spawn(&self.first, tcp, peer, port, open);
        } else if let Ok(tcp) = tcp.into_std() {
            let _ = self.others[least - 1].send(Message::Connection { tcp, peer, port, open }).await;
        }
    }

    /// Returns once every worker serves `config`.
    pub(super) async fn configure(&self, config: Arc<Config>) {
        for worker in &self.others {
            let _ = worker.send(Message::Configure(config.clone())).await;
        }
        self.ping().await;
        self.first.reconfigure(config);
    }

    /// Tells every worker to end its connections after their open requests.
    pub(super) async fn close(&self) {
        self.first.closing.set(true);
        for worker in &self.others {
            let _ = worker.send(Message::Close).await;
        }
    }
}

async fn work(proxy: Rc<Proxy>, mut messages: mpsc::Receiver<Message>) {
    while let Some(message) = messages.recv().await {
        match message {
            Message::Connection { tcp, peer, port, open } => {
                if let Ok(tcp) = TcpStream::from_std(tcp) {
                    spawn(&proxy, tcp, peer, port, open);
                }
            }
            Message::Configure(config) => proxy.reconfigure(config),
            Message::Ping(sender) => drop(sender),
            Message::CloseIdle => proxy.clients.close_idle(),
            Message::CloseUnused { percent } => proxy.clients.close_unused(percent),
            Message::Close => proxy.closing.set(true),
        }
    }
}

fn spawn(proxy: &Rc<Proxy>, tcp: TcpStream, peer: SocketAddr, port: u16, open: Open) {
    let handler = proxy.clone();
    proxy.clients.spawn(move |activity| async move {
        accept::serve(handler, tcp, peer, port, activity).await;
        drop(open);
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[test]
    fn the_first_connection_after_a_burst_displaces_unused_ones() {
        const LIMIT: usize = 99;
        let folder = tempfile::tempdir().unwrap();
        crate::process::runtime().unwrap().block_on(async {
            let config = Arc::new(Config::new(routes::Snapshot::default(), None));
            let workers = Rc::new(Workers::start(2, LIMIT, &config, &AccessLog::open(folder.path())).unwrap());
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let mut streams = Vec::new();
            for _ in 0..67 {
                streams.push(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
                let (tcp, _) = listener.accept().await.unwrap();
                workers.dispatch(tcp, SocketAddr::from(([10, 0, 0, 1], 1)), 80, LIMIT).await;
            }
            assert!(workers.tcp_connections() <= 66, "the address is limited");
            let last = streams.last_mut().unwrap();
            last.write_all(b"GET / HTTP/1.1\r\nHost: example.com\r\n\r\n").await.unwrap();
            assert_eq!(last.read_u8().await.unwrap(), b'H');
        });
    }
}
