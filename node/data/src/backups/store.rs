//! Keeps a repository for the other members, and connects `shoal-backup` to theirs.
//!
//! The node only carries bytes. [`backup::store`] defines the messages, checks names and hashes,
//! and keeps the reserve of the disk. A store never gets a key.

use super::loan::{LoanId, NO_LOAN};
use super::{Backups, failed};
use backup::store::{CONNECTIONS_MAX, FORMER_STORE, Kind};
use backup::{Error, ErrorKind, Identity, Target};
use base::peers::{self, Channel, Handlers};
use base::poll;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use p2p::membership::{Liveness, Member};
use p2p::mesh::Refusal;
use p2p::supervisor::Supervisor;
use serde::{Deserialize, Serialize};
use serve::Stream;
use serve::limiter::{Limiter, Party, Permit};
use service::NodeId;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use storage::volumes::link::{self, TransferPort};
use storage::volumes::with_thread;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::Semaphore;

/// The channel of the streams to a repository.
const STREAMS: Channel = Channel::among_members("backup-content");
const CALLS: Channel = Channel::among_members("backup-store");
/// The repository, in the data directory.
const FOLDER: &str = "backup-store";
/// The sockets of running requests, in the run directory.
const SOCKETS: &str = "stores";
/// Maximum number of streams that are served at once. Each has a thread and holds one file.
const SERVED_MAX: usize = 48;
/// Maximum number of streams that are served or wait, as when all nodes back up at midnight.
const ADMITTED_MAX: usize = 512;
/// Only operators can use one of this many streams.
const RESERVED_ONE_IN: usize = 8;
/// A silent stream is closed after this time and frees its place. Its client opens a new one.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Maximum time for a store to describe itself.
const STATUS_WITHIN: Duration = Duration::from_secs(6);
/// The size of the buffer for each direction of a stream.
const BUFFER_BYTES: usize = 128 << 10;
/// The pause between two looks at the liveness of a store that is in use.
const CHECK_EVERY: Duration = Duration::from_secs(1);

base::peer_calls! {
    struct Describe {} -> Status, on CALLS.within(STATUS_WITHIN);
    /// Opens a port for one stream.
    struct Listen {} -> TransferPort, on CALLS;
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) path: String,
    pub(super) has_repository: bool,
}

/// The bounds on the streams of other nodes.
#[derive(Debug)]
pub(super) struct Limits {
    /// The streams that have yet to name their party, which a node does at once.
    unnamed: Arc<Semaphore>,
    admitted: Limiter,
    served: Limiter,
}

impl Limits {
    /// Waits until a stream may be served. Returns `None` if too many of the party's streams wait.
    async fn enter(&self, party: &Party) -> Option<[Permit; 2]> {
        let admitted = self.admitted.try_acquire(party)?;
        Some([admitted, self.served.acquire(party).await])
    }
}

impl Default for Limits {
    fn default() -> Self {
        let [admitted, served] = [ADMITTED_MAX, SERVED_MAX].map(|total| Limiter::new(total, total / RESERVED_ONE_IN));
        Self { unnamed: Arc::new(Semaphore::new(ADMITTED_MAX)), admitted, served }
    }
}

/// A socket whose connections lead to the store of another node. Dropping it removes the socket.
pub(super) struct Relay {
    pub(super) path: PathBuf,
    task: tokio::task::AbortHandle,
}

impl Relay {
    /// Returns true if the relay has ended because its node went down.
    pub(super) fn has_ended(&self) -> bool {
        self.task.is_finished()
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.task.abort();
        // The next start of the node removes a leftover.
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Returns true if a store has a repository. Fails if it had one that has vanished.
fn has_repository(folder: &Path, identities: &Path) -> Result<bool, Error> {
    let identity = Identity::load(identities, &Target::Directory(folder.to_owned()))?;
    let has = |name: &str| folder.join(name).try_exists().map_err(|error| Error::of_store("read the folder", &error));
    let has_config = has("config")?;
    // A backup writes a lost configuration again.
    identity.check(has_config || has("index")?)?;
    if has_config && let Err(error) = identity.remember() {
        tracing::warn!("{error}");
    }
    Ok(has_config)
}

/// Renames the store of a host that has left its mesh, because the keys of its next mesh would not
/// open the repository. The host then has no store, and misses none.
pub fn set_store_aside(roots: &engine::Roots) -> io::Result<()> {
    let folder = roots.data.join(FOLDER);
    if !folder.join("config").try_exists()? && !folder.join("index").try_exists()? {
        return Ok(());
    }
    match std::fs::rename(&folder, free_name(&roots.data)) {
        Ok(()) => kernel::file::sync_folder(&roots.data)?,
        // A mount point has a fixed name, so the files move into a folder on its own disk.
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
            let aside = free_name(&folder);
            std::fs::DirBuilder::new().mode(0o700).create(&aside)?;
            // The configuration is last, so that an unfinished move still looks like a store.
            for name in Kind::ALL.map(Kind::entry).into_iter().rev() {
                if folder.join(name).try_exists()? {
                    std::fs::rename(folder.join(name), aside.join(name))?;
                }
            }
            [&aside, &folder].into_iter().try_for_each(|changed| kernel::file::sync_folder(changed))?;
        }
        Err(error) => return Err(error),
    }
    Identity::forget(&Identity::folder(roots), &Target::Directory(folder))
}

/// Returns an unused path in `parent` for a former store.
fn free_name(parent: &Path) -> PathBuf {
    let mut paths = (1_u64..).map(|number| parent.join(format!("{FORMER_STORE}{number}")));
    paths.find(|path| path.symlink_metadata().is_err()).expect("a folder has a finite number of entries")
}

impl Backups {
    /// Returns the path of this node's repository.
    pub(super) fn folder(&self) -> Result<PathBuf, Error> {
        Ok(self.roots()?.data.join(FOLDER))
    }

    /// Starts serving the repository to the members.
    pub(super) async fn serve(&self, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
        if let Ok(roots) = self.roots() {
            let _ = std::fs::remove_dir_all(roots.run.join(SOCKETS));
        }
        let streams = peers::accept(&self.mesh, STREAMS).await?;
        let backups = self.clone();
        // A stream is either unnamed or admitted.
        let server = peers::serve_streams(streams, 2 * ADMITTED_MAX, self.handle.tasks.clone(), move |_, stream| {
            let own = backups.clone();
            async move {
                if let Ok(place) = Arc::clone(&own.shared.limits.unnamed).try_acquire_owned() {
                    own.take(stream, place).await;
                }
            }
        });
        tasks.spawn("backup store", server);
        let handlers = Handlers::<Self>::default()
            .on(|own, _, Describe {}| async move { Ok(own.own_status().await?) })
            .on(|own, _, Listen {}| own.listen());
        handlers.serve(&self.mesh, self.clone()).await
    }

    async fn listen(self) -> Result<TransferPort, Refusal> {
        let place = Arc::clone(&self.shared.limits.unnamed).try_acquire_owned();
        let place = place.map_err(|_| Refusal::new("the store has too many streams"))?;
        let tasks = self.handle.tasks.clone();
        Ok(link::listen(&tasks, move |stream| self.take(stream, place)).await?)
    }

    async fn take(self, mut stream: impl Stream + 'static, unnamed: tokio::sync::OwnedSemaphorePermit) {
        let mut loan = NO_LOAN;
        let Ok(Ok(_)) = tokio::time::timeout(SILENCE_MAX, stream.read_exact(&mut loan)).await else { return };
        let Ok(Ok(party)) = tokio::time::timeout(SILENCE_MAX, base::party::receive(&mut stream)).await else { return };
        drop(unnamed);
        let (Some(_served), Some(folder)) = (self.shared.limits.enter(&party).await, self.folder_for(loan)) else {
            return;
        };
        let serve = move |stream: std::os::unix::net::UnixStream| {
            stream.set_read_timeout(Some(SILENCE_MAX))?;
            stream.set_write_timeout(Some(SILENCE_MAX))?;
            backup::store::serve(&folder, stream)
        };
        if let Ok(Err(error)) = with_thread(stream, serve).await {
            tracing::debug!("a stream to the backup store ended: {error}");
        }
        if loan == NO_LOAN {
            // This remembers a repository that the stream has created.
            let _ = self.own_status().await;
        }
    }

    async fn own_status(&self) -> Result<Status, Error> {
        let folder = self.folder()?;
        let path = folder.display().to_string();
        let identities = Identity::folder(self.roots()?);
        let found = host::spawn_blocking(move || has_repository(&folder, &identities)).await;
        let found = found.map_err(|error| failed(format!("read {path}"), error))?;
        let exists = found.map_err(|error| Error::new(error.kind, format!("failed to use {path}: {error}")))?;
        Ok(Status { path, has_repository: exists })
    }

    /// Asks a node about its repository.
    pub(super) async fn status(&self, node: &NodeId) -> Result<Status, Error> {
        if *node == self.me {
            return self.own_status().await;
        }
        let reply = async { peers::call(&self.mesh, node.parse()?, &Describe {}).await };
        reply.await.map_err(|error| Error::new(ErrorKind::Unreachable, error.reason()))
    }

    /// Opens a socket that leads to the repository of `node`.
    pub(super) fn relay(&self, node: &NodeId, loan: LoanId, party: Party) -> Result<Relay, Error> {
        let peer = node.parse().map_err(|error| failed("reach the store", error))?;
        let folder = self.roots()?.run.join(SOCKETS);
        let path = folder.join(self.shared.relays.fetch_add(1, Ordering::Relaxed).to_string());
        let listener = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        let listener = listener.and_then(|()| UnixListener::bind(&path));
        let listener = listener.map_err(|error| failed(format!("listen on {}", path.display()), error))?;
        let backups = self.clone();
        let task = self.handle.tasks.spawn("backup relay", async move {
            // A connection over a cut link would stay open for minutes.
            tokio::select! {
                () = backups.carry_all(listener, peer, loan, &party) => {}
                () = backups.until_down(peer) => {}
            }
        });
        Ok(Relay { path, task })
    }

    async fn carry_all(&self, listener: UnixListener, peer: p2p::NodeId, loan: LoanId, party: &Party) {
        let is_port_blocked = AtomicBool::new(false);
        let mut carried = FuturesUnordered::new();
        loop {
            tokio::select! {
                // A connection that was replaced may still be closing.
                accepted = listener.accept(), if carried.len() < 2 * CONNECTIONS_MAX => {
                    let Ok((client, _)) = accepted else { return };
                    carried.push(self.carry(client, peer, loan, party, &is_port_blocked));
                }
                Some(result) = carried.next() => {
                    if let Err(error) = result {
                        tracing::debug!(%peer, "a stream to a backup store ended: {error}");
                    }
                }
            }
        }
    }

    /// Prefers a connection of its own, because large files would delay the mesh's heartbeats.
    async fn carry(
        &self,
        mut client: UnixStream,
        peer: p2p::NodeId,
        loan: LoanId,
        party: &Party,
        is_port_blocked: &AtomicBool,
    ) -> io::Result<()> {
        let mut stream = None;
        if !is_port_blocked.load(Ordering::Relaxed) {
            let port = peers::call(&self.mesh, peer, &Listen {}).await.map_err(io::Error::other)?;
            stream = link::connect(&self.mesh, peer, &port).await;
            is_port_blocked.store(stream.is_none(), Ordering::Relaxed);
        }
        let mut stream = match stream {
            Some(stream) => stream,
            None => peers::open(&self.mesh, STREAMS, peer).await.map_err(io::Error::other)?,
        };
        stream.write_all(&loan).await?;
        base::party::send(&mut stream, party).await?;
        tokio::io::copy_bidirectional_with_sizes(&mut client, &mut stream, BUFFER_BYTES, BUFFER_BYTES).await.map(drop)
    }

    pub(super) async fn until_down(&self, peer: p2p::NodeId) {
        let is_up =
            |member: &Member| member.id == peer && matches!(member.liveness, Liveness::Alive | Liveness::Suspect);
        let is_down = || async { !self.mesh.members().await.is_ok_and(|members| members.iter().any(is_up)) };
        poll::until(CHECK_EVERY, is_down).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_store_of_each_former_mesh_is_kept_and_not_missed() {
        let scratch = tempfile::tempdir().unwrap();
        let roots = engine::Roots::below(scratch.path());
        let folder = roots.data.join(FOLDER);
        let identities = Identity::folder(&roots);
        for mesh in ["first", "second"] {
            std::fs::create_dir_all(&folder).unwrap();
            std::fs::write(folder.join("config"), mesh).unwrap();
            assert_eq!(has_repository(&folder, &identities), Ok(true));
            set_store_aside(&roots).unwrap();
            assert_eq!(has_repository(&folder, &identities), Ok(false));
        }
        set_store_aside(&roots).unwrap();
        let kept = |name: &str| std::fs::read_to_string(roots.data.join(name).join("config")).unwrap();
        assert_eq!([kept("backup-store.old-1"), kept("backup-store.old-2")], ["first", "second"]);
    }

    #[test]
    fn a_project_leaves_streams_to_others() {
        use futures::FutureExt as _;
        let limits = Limits::default();
        let enter = |name: &str| limits.enter(&Party::Project(name.to_owned())).now_or_never().flatten();
        let held = Vec::from_iter(std::iter::from_fn(|| enter("a")));
        assert_eq!((held.len(), enter("b").is_some()), (21, true));
    }
}
