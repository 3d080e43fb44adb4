//! Attaches a client to a container that is not running yet, so that it misses no output.
//!
//! Docker's clients attach first and start the container with a second request. The waiting client
//! listens on a Unix socket in the container's streams directory. The command that starts the
//! container, in whichever process, then takes these steps:
//!
//! 1. It waits until the new monitor listens, and connects to each waiting client's socket.
//! 2. Each client attaches to the monitor and confirms that with one byte.
//! 3. The command asks the monitor to start the container, and sends each client one byte.
//!
//! If the start fails early or the container is removed, the command connects and closes the
//! connection without sending that byte. The client then stops waiting.

use super::stop::connect_monitor;
use super::{Container, Engine, Streams};
use crate::error::EngineError;
use crate::host::monitor::client::Client;
use crate::monitor::protocol::Request;
use kernel::random;
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Name prefix of the socket on which a waiting client listens.
const SOCKET: &str = "attach-";
/// Maximum number of clients that wait for one container. It is below the monitor's limit of
/// connections, so that the monitor accepts all of them.
const WAITING_MAX: usize = 128;
/// Time limit for waiting clients to attach during a start. A suspended client would otherwise
/// block the start.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of [`Engine::attach_or_wait`].
#[derive(Debug)]
pub enum Attaching {
    /// The container is running, and this connection to its monitor carries its streams.
    Attached(Client),
    /// The container is not running.
    Waiting(EarlyAttach),
}

/// A client that waits for a container's next start. Its descriptor becomes readable when
/// [`EarlyAttach::finish`] should be called.
#[derive(Debug)]
pub struct EarlyAttach {
    listener: UnixListener,
    socket: PathBuf,
    /// The container's run directory, in which the monitor will listen.
    run: PathBuf,
    request: Request,
}

impl Engine {
    /// Attaches to a running container, or registers for the next start of a stopped one.
    pub fn attach_or_wait(&self, name: &str, streams: Streams) -> Result<Attaching, EngineError> {
        let Streams { stdin, stdout, stderr, size: _ } = streams;
        let request = Request::Attach { stdin, stdout, stderr };
        let container = self.find(name)?;
        let connect = || {
            let mut client = connect_monitor(&container)?;
            attach(&mut client, &request).map_err(EngineError::io(format!("attach to {name}")))?;
            Ok::<_, EngineError>(Attaching::Attached(client))
        };
        let attaching = match container.state.status.is_active().then(connect) {
            Some(Ok(attached)) => attached,
            // A start holds the container's lock throughout. Once we have that lock, a start has
            // either finished, or begins later and finds the new socket.
            None | Some(Err(_)) => match self.lock(container.id())? {
                locked if locked.is_active() => connect()?,
                _locked => EarlyAttach::new(&self.streams_folder(container.id())?, container.run.clone(), request)
                    .map(Attaching::Waiting)
                    .map_err(EngineError::io(format!("wait for the start of {name}")))?,
            },
        };
        self.event(&container.record, "attach", &[]);
        Ok(attaching)
    }

    /// Creates the streams directory of the container `id` if it is missing, and returns its path.
    pub(super) fn streams_folder(&self, id: &str) -> Result<PathBuf, EngineError> {
        let folder = self.roots.container_streams(id);
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        created.map_err(EngineError::io(format!("create {}", folder.display())))?;
        Ok(folder)
    }

    /// Returns the clients that wait for the start of a container. The caller must hold its lock.
    pub(super) fn waiting_clients(&self, container: &Container) -> WaitingClients {
        WaitingClients { sockets: sockets(&self.roots.container_streams(container.id())) }
    }
}

impl EarlyAttach {
    fn new(folder: &Path, run: PathBuf, request: Request) -> io::Result<Self> {
        if sockets(folder).len() >= WAITING_MAX {
            return Err(io::Error::other(format!("{WAITING_MAX} clients are waiting already")));
        }
        let socket = folder.join(format!("{SOCKET}{:016x}", u64::from_be_bytes(random::bytes())));
        let listener = by_short_path(&socket, UnixListener::bind)?;
        Ok(Self { listener, socket, run, request })
    }

    /// Blocks until the container is started, and returns the connection that carries its streams.
    /// Returns `None` if the start failed or the container was removed.
    pub fn finish(self) -> Option<Client> {
        let (mut starter, _) = self.listener.accept().ok()?;
        let mut client = Client::connect(&self.run).ok()?;
        attach(&mut client, &self.request).ok()?;
        // This write fails if the starting command has stopped waiting for us. Its byte can still
        // be read in that case.
        starter.write_all(&[0]).ok();
        starter.read_exact(&mut [0]).ok()?;
        Some(client)
    }
}

impl AsFd for EarlyAttach {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.listener.as_fd()
    }
}

impl Drop for EarlyAttach {
    fn drop(&mut self) {
        fs::remove_file(&self.socket).ok();
    }
}

/// The clients that wait for the start of one container. Dropping this value tells them that the
/// container will not start.
#[derive(Debug)]
pub(super) struct WaitingClients {
    sockets: Vec<PathBuf>,
}

impl WaitingClients {
    /// Lets the waiting clients attach to the new monitor behind `monitor`, and then asks that
    /// monitor to start the container.
    pub(super) fn attach_and_start(mut self, monitor: &mut Client) -> io::Result<()> {
        // The monitor sends its first bytes only after it has begun to listen on its socket.
        monitor.fill()?;
        let mut clients = self.connect();
        let deadline = Instant::now() + ATTACH_TIMEOUT;
        for client in &mut clients {
            let left = deadline.saturating_duration_since(Instant::now());
            client.set_read_timeout(Some(left)).and_then(|()| client.read_exact(&mut [0])).ok();
        }
        monitor.send(&Request::Start)?;
        for client in &mut clients {
            client.write_all(&[0]).ok();
        }
        Ok(())
    }

    /// Returns true if no client is waiting.
    pub(super) fn is_empty(&self) -> bool {
        self.sockets.is_empty()
    }

    /// Connects to each client and removes its socket, including those left by killed processes.
    fn connect(&mut self) -> Vec<UnixStream> {
        let connect = |socket: PathBuf| {
            let client = by_short_path(&socket, UnixStream::connect);
            fs::remove_file(&socket).ok();
            client.ok()
        };
        self.sockets.drain(..).filter_map(connect).collect()
    }
}

impl Drop for WaitingClients {
    fn drop(&mut self) {
        self.connect();
    }
}

/// Sends an attach request and waits for the monitor's greeting. The monitor has then accepted the
/// connection, and reads the request before it relays more output.
fn attach(client: &mut Client, request: &Request) -> io::Result<()> {
    client.send(request)?;
    client.fill().map(drop)
}

/// Lists the sockets of waiting clients in a streams directory.
fn sockets(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sockets = entries.filter(|entry| entry.file_name().as_encoded_bytes().starts_with(SOCKET.as_bytes()));
    sockets.map(|entry| entry.path()).collect()
}

/// Calls `open` with a path to `socket` that fits the length limit of socket addresses.
fn by_short_path<T>(socket: &Path, open: impl FnOnce(PathBuf) -> io::Result<T>) -> io::Result<T> {
    let folder = fs::File::open(socket.parent().unwrap_or(socket))?;
    open(Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(socket.file_name().unwrap_or_default()))
}
