//! Lets other members do their part of a backup or a restore of the whole mesh.
//!
//! Each call has a stream of its own. Closing it cancels the work.

use super::{Backups, Destination, OnEvent, Repository, failed};
use backup::{Action, Error, ErrorKind, Event, Hook, Owner, Restored, SnapshotInfo};
use base::peers::{self, CallError, Channel, Handlers, PeerCall};
use base::poll;
use kernel::sync::locked;
use p2p::supervisor::Supervisor;
use p2p::table::Key;
use serde::{Deserialize, Serialize};
use service::NodeId;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CHANNEL: Channel = Channel::among_members("mesh-backup").request_bytes(MESSAGE_BYTES_MAX);
/// The label of a restored volume, with the id of its snapshot. A repeated restore recognizes its
/// own work by it.
const RESTORED: &str = "shoal.restored-from";
/// Maximum number of requests that a node serves at once. A command sends a few at a time.
const SERVED_MAX: usize = 16;
/// Maximum size of a message, which allows for 100,000 volumes.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of warnings of one backup.
const WARNINGS_MAX: usize = 20;
/// Maximum time for a request that moves no data.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const ROW_POLL: Duration = Duration::from_millis(50);

base::peer_calls! {
    struct List {} -> Result<BTreeMap<String, Found>, Error>, on CHANNEL;
    /// Returns the number of bytes that new volumes can take.
    struct FreeBytes {} -> Result<u64, Error>, on CHANNEL;
    /// Returns once the node has these rows.
    struct Await { rows: Vec<Key> } -> Result<(), Error>, on CHANNEL;
    /// Without a repository, the node chooses the stores.
    struct BackUp { to: Destination, repository: Option<Repository>, work: BackupWork }
        -> Result<Stored, Error>, on CHANNEL;
    /// Returns the name of the volume with the replaced data, if there is one.
    struct Restore { repository: Repository, work: RestoreWork } -> Result<Option<String>, Error>, on CHANNEL;
}

/// The content of an existing volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Found {
    Empty,
    Data,
    /// A restore made the volume from the snapshot with this id.
    Restored(String),
}

/// The volumes of one replica.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct BackupWork {
    pub(crate) volumes: Vec<String>,
    pub(crate) owner: Owner,
    pub(crate) before: Option<Hook>,
    pub(crate) after: Option<Hook>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Stored {
    pub(crate) snapshot: SnapshotInfo,
    pub(crate) warnings: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestoreWork {
    pub(crate) snapshot: String,
    /// The name in the snapshot.
    pub(crate) volume: String,
    pub(crate) name: String,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) replace: bool,
}

fn handlers() -> Handlers<Backups, CallError> {
    Handlers::<Backups, CallError>::default()
        .on(|own, _, List {}| async move { Ok(own.volumes_here().await) })
        .on(|own, _, FreeBytes {}| async move { Ok(own.free_bytes_here().await) })
        .on(|own, _, Await { rows }| async move {
            for key in rows {
                let has_arrived = || async { !matches!(own.mesh.get(key.clone()).await, Ok(None)) };
                poll::until(ROW_POLL, has_arrived).await;
            }
            Ok(Ok(()))
        })
        .on(|own, _, BackUp { to, repository, work }| async move { Ok(own.back_up_here(&to, repository, work).await) })
        .on(|own, _, Restore { repository, work }| async move { Ok(own.restore_here(&repository, work).await) })
}

fn list_volumes(roots: &engine::Roots) -> Result<BTreeMap<String, Found>, engine::EngineError> {
    let engine = engine::Engine::open(roots)?;
    let volumes = engine.volumes();
    let mut all = BTreeMap::new();
    for volume in volumes.list()? {
        let is_empty = || std::fs::read_dir(volumes.path(&volume)).is_ok_and(|mut entries| entries.next().is_none());
        let found = match volume.labels.get(RESTORED) {
            Some(snapshot) => Found::Restored(snapshot.clone()),
            None if !volumes.is_elsewhere(&volume) && is_empty() => Found::Empty,
            None => Found::Data,
        };
        all.insert(volume.name, found);
    }
    Ok(all)
}

impl Backups {
    /// Returns the volumes of a node.
    pub(crate) async fn volumes_on(&self, node: &NodeId) -> Result<BTreeMap<String, Found>, Error> {
        self.ask_briefly(node, List {}).await
    }

    /// Returns the space that a node has for new volumes.
    pub(crate) async fn free_bytes_on(&self, node: &NodeId) -> Result<u64, Error> {
        self.ask_briefly(node, FreeBytes {}).await
    }

    /// Waits until a node has some version of each of the rows.
    pub(crate) async fn await_rows(&self, node: &NodeId, keys: &[Key]) -> Result<(), Error> {
        self.ask_briefly(node, Await { rows: keys.to_vec() }).await
    }

    /// Backs up volumes of `node`. A folder is one of this node.
    pub(crate) async fn back_up_on(&self, node: &NodeId, to: &Destination, work: BackupWork) -> Result<Stored, Error> {
        let (repository, _loan) = self.direct(to).map(|repository| self.lend(repository, node)).unzip();
        self.ask(node, BackUp { to: to.clone(), repository, work }).await
    }

    /// Restores a volume on `node` from a repository that this node has found. Returns the name of
    /// the volume that holds the replaced data.
    pub(crate) async fn restore_on(
        &self,
        node: &NodeId,
        repository: &Repository,
        work: RestoreWork,
    ) -> Result<Option<String>, Error> {
        let (repository, _loan) = self.lend(repository.clone(), node);
        self.ask(node, Restore { repository, work }).await
    }

    async fn ask_briefly<T, C: PeerCall<Reply = Result<T, Error>>>(&self, node: &NodeId, call: C) -> Result<T, Error> {
        let late = || Error::new(ErrorKind::Unreachable, "the node did not answer in time");
        tokio::time::timeout(ANSWER_WITHIN, self.ask(node, call)).await.map_err(|_| late())?
    }

    async fn ask<T, C: PeerCall<Reply = Result<T, Error>>>(&self, node: &NodeId, call: C) -> Result<T, Error> {
        let unreachable =
            |cause: String| Error::new(ErrorKind::Unreachable, format!("failed to reach the node: {cause}"));
        let peer = node.parse().map_err(|error| failed("reach the node", error))?;
        let reply = if *node == self.me {
            handlers().call(&self.mesh, self, peer, &call).await
        } else {
            tokio::select! {
                reply = peers::call_on_stream(&self.mesh, peer, &call) => reply,
                () = self.until_down(peer) => return Err(unreachable("it is down".to_owned())),
            }
        };
        reply.map_err(|error| match error {
            CallError::Answer(error) => failed("read the node's answer", error),
            error => unreachable(error.reason()),
        })?
    }

    async fn volumes_here(&self) -> Result<BTreeMap<String, Found>, Error> {
        let roots = self.roots()?.clone();
        let found = host::spawn_blocking(move || {
            list_volumes(&roots).map_err(|error| Error::failed("list the volumes", &error))
        });
        found.await.map_err(|error| failed("list the volumes", error))?
    }

    async fn free_bytes_here(&self) -> Result<u64, Error> {
        const STEP: &str = "measure the free space";
        let data = self.roots()?.data.clone();
        let measure = move || rustix::fs::statvfs(data.join("volumes")).or_else(|_| rustix::fs::statvfs(&data));
        let space = host::spawn_blocking(measure).await.map_err(|error| failed(STEP, error))?;
        Ok(snapshot::shadow::receivable_bytes(&space.map_err(|error| failed(STEP, error))?))
    }

    async fn back_up_here(
        &self,
        to: &Destination,
        repository: Option<Repository>,
        work: BackupWork,
    ) -> Result<Stored, Error> {
        let BackupWork { volumes, owner, before, after } = work;
        let action = Action::BackUp { roots: self.roots()?.into(), volumes, owner: Some(owner), before, after };
        let warnings = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&warnings);
        let on_event: OnEvent = Arc::new(move |_, event| {
            if let Event::Warning(warning) = event {
                let mut warnings = locked(&shared);
                warnings.push(warning);
                warnings.truncate(WARNINGS_MAX);
            }
        });
        let (_, saved) = match repository {
            Some(repository) => {
                self.save(repository, action, &hex::encode(rand::random::<[u8; 8]>()), &on_event).await?
            }
            None => {
                let mut copies = self.back_up(to, action, &on_event).await?;
                locked(&warnings).extend(copies.shortfall());
                copies.saved.pop().ok_or_else(Error::unexpected)?
            }
        };
        Ok(Stored { snapshot: saved.snapshot, warnings: std::mem::take(&mut locked(&warnings)) })
    }

    async fn restore_here(&self, repository: &Repository, work: RestoreWork) -> Result<Option<String>, Error> {
        let RestoreWork { snapshot, volume, name, mut labels, replace } = work;
        if self.volumes_here().await?.get(&name) == Some(&Found::Empty) {
            // Only a new volume gets the label. If this one is in use, the restore says so.
            let roots = self.roots()?.clone();
            let name = name.clone();
            let remove =
                move || engine::Engine::open(&roots).is_ok_and(|engine| engine.volumes().remove(&name).is_ok());
            let _ = host::spawn_blocking(remove).await;
        }
        labels.insert(RESTORED.to_owned(), snapshot.clone());
        let roots = self.roots()?.into();
        let snapshot = Some(snapshot);
        let labels = Some(labels);
        let action = Action::Restore { roots, snapshot, volume, name, labels, replace };
        Ok(Restored::try_from(self.run(repository, action, &super::quiet()).await?)?.previous)
    }

    async fn serve_request(self, peer: p2p::NodeId, stream: peers::PeerStream) {
        tokio::select! {
            // The member that asked reports a broken stream.
            _ = handlers().answer_stream(self.clone(), peer, stream) => {}
            () = self.until_down(peer) => {}
        }
    }

    /// Starts serving the requests of the members.
    pub(super) async fn serve_delegates(&self, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
        let streams = peers::accept(&self.mesh, CHANNEL).await?;
        let backups = self.clone();
        let answer = move |peer, stream| backups.clone().serve_request(peer, stream);
        tasks.spawn("mesh backups", peers::serve_streams(streams, SERVED_MAX, self.handle.tasks.clone(), answer));
        Ok(())
    }
}
