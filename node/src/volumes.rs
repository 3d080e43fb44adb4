//! Lists the volumes of all nodes and copies them between nodes, on request from peers or the local
//! API. A copy appears atomically on its target.

mod error;
pub(crate) mod homes;
mod link;
pub(crate) mod moves;
pub mod protocol;

pub(crate) use error::VolumeError;

use super::blocking;
use super::calls::{self, CallError};
use super::error::HostError;
use super::port;
use super::streams::Peer;
use link::Stream;
use p2p::Mesh;
use p2p::membership::{Liveness, Role};
use p2p::mesh::{Handler, Refusal};
use p2p::supervisor::{Spawner, Supervisor};
use p2p::table::Table;
use protocol::PROTOCOL;
use scheduler::model::NodeId;
use scheduler::port::VolumeSeen;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

/// Protocol of the calls in this file, version 1: [`Ask`] as JSON, answered with JSON.
pub const CALLS: &str = "/shoal/volumes/1";
/// Maximum number of transfers that this node serves at a time. Each occupies a thread and the
/// disk.
const TALKS_MAX: usize = 8;
/// Maximum number of tracked copies, running or recently finished. At the limit the oldest finished
/// copy is dropped, or the new copy is refused if all are running.
const COPIES_MAX: usize = 64;
/// Time for which the outcome of a copy is remembered, for callers that lost their connection.
const OUTCOME_KEPT: Duration = Duration::from_secs(600);
/// Maximum time a node may take to list its volumes.
const LIST_WITHIN: Duration = Duration::from_secs(6);
/// Buffer size for a copy between two volumes of one node.
const BETWEEN_BYTES: usize = 256 * 1024;
/// Maximum time to send the last bytes of a transfer.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);

/// A request about volumes from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Ask {
    /// List the node's volumes.
    List,
    /// Remove a volume that no container uses.
    Remove { volume: String },
    /// Start to copy a volume to another node, unless this copy is known. The answer is its
    /// [`CopyState`].
    Copy(Copy),
    /// List the [`CopyState`] of all copies that the asked node sends.
    Copies,
    /// Remove a volume that the copy with this id has made, unless a container has used it.
    Discard {
        volume: String,
        /// The id of the copy.
        copy: String,
    },
    /// Open a TCP port for a single volume transfer.
    Listen,
}

/// A request to copy a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Copy {
    /// Id of the copy. A second request with this id only returns the copy's progress.
    pub(crate) id: String,
    /// Name of the volume on the node that receives this request.
    pub(crate) volume: String,
    /// The node that gets the copy.
    pub(crate) to: NodeId,
    /// Name of the copy on the node `to`.
    pub(crate) new: String,
    /// True if the copy is part of a move. The move itself then keeps containers from starting with
    /// the volume.
    #[serde(default)]
    pub(crate) moves: bool,
}

/// Progress of a copy of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "VolumeCopy")]
pub struct CopyState {
    /// The name of the source volume.
    pub volume: String,
    /// The id of the node that gets the copy.
    pub to: NodeId,
    /// Number of bytes sent.
    #[serde(default)]
    pub done: u64,
    /// Estimated total number of bytes.
    #[serde(default)]
    pub total: u64,
    /// True once the copy has succeeded or failed.
    #[serde(default)]
    pub ended: bool,
    /// The reason why the copy failed, or what it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

struct Entry {
    state: CopyState,
    /// Start time. Distinguishes this copy from an earlier one with the same id that was given up.
    begun: Instant,
    since: Instant,
    /// The handle that cancels the copy.
    task: Option<AbortHandle>,
}

/// The copies that this node sends.
#[derive(Default)]
pub(crate) struct Copies {
    entries: Mutex<BTreeMap<String, Entry>>,
    /// Number of copies that read each volume now. Containers may start with a volume again once
    /// its last copy has ended.
    readers: tokio::sync::Mutex<BTreeMap<String, usize>>,
}

impl Copies {
    /// Starts a copy unless its id is known, and returns its progress.
    fn ask(self: &Arc<Self>, volumes: &Volumes, copy: Copy) -> Result<CopyState, VolumeError> {
        let mut copies = self.entries.lock().expect("the lock is not poisoned");
        if let Some(entry) = copies.get(&copy.id) {
            return Ok(entry.state.clone());
        }
        copies.retain(|_, entry| !entry.state.ended || entry.since.elapsed() < OUTCOME_KEPT);
        if copies.len() >= COPIES_MAX
            && let Some(id) = copies
                .iter()
                .filter(|(_, entry)| entry.state.ended)
                .min_by_key(|(_, entry)| entry.since)
                .map(|(id, _)| id.clone())
        {
            copies.remove(&id);
        }
        if copies.len() >= COPIES_MAX {
            return Err(VolumeError::Full);
        }
        let state = CopyState { volume: copy.volume.clone(), to: copy.to.clone(), ..CopyState::default() };
        let begun = Instant::now();
        copies.insert(copy.id.clone(), Entry { state: state.clone(), begun, since: begun, task: None });
        drop(copies);
        let (copies, id) = (Arc::clone(self), copy.id.clone());
        let (mesh, port) = (volumes.mesh.clone(), Arc::clone(&volumes.port));
        let task = volumes.tasks.spawn("volume copy", async move {
            let told = Arc::clone(&copies);
            let id = copy.id.clone();
            let progress =
                move |done, total| told.change(&id, begun, |state| (state.done, state.total) = (done, total));
            let problem = if copy.moves {
                send(&mesh, port, &copy, progress).await.err()
            } else {
                copies.send_held(&mesh, port, &copy, progress).await.err()
            };
            let problem = problem.map(|error| error.to_string());
            copies.change(&copy.id, begun, |state| (state.ended, state.problem) = (true, problem));
        });
        if let Some(entry) = self.entries.lock().expect("the lock is not poisoned").get_mut(&id) {
            entry.task = Some(task);
        }
        Ok(state)
    }

    /// Sends a volume while preventing containers from starting with it.
    async fn send_held(
        &self,
        mesh: &Mesh,
        port: Arc<dyn port::Volumes>,
        copy: &Copy,
        progress: impl Fn(u64, u64) + Send + 'static,
    ) -> Result<(), VolumeError> {
        let volume = &copy.volume;
        let begun = self.begin_reading(&port, volume, &copy.new).await;
        let sent = match begun {
            Ok(()) => send(mesh, Arc::clone(&port), copy, progress).await,
            Err(why) => return Err(why),
        };
        self.end_reading(&port, volume).await?;
        sent
    }

    /// Counts one more copy that reads a volume. The first one keeps containers from starting with
    /// it.
    async fn begin_reading(&self, port: &Arc<dyn port::Volumes>, volume: &str, new: &str) -> Result<(), VolumeError> {
        let mut readers = self.readers.lock().await;
        if !readers.contains_key(volume) {
            let asked = Arc::clone(port);
            if let Some(to) = blocking(move || asked.held_volumes()).await?.get(volume) {
                return Err(VolumeError::Leaving { volume: volume.to_owned(), to: to.clone() });
            }
            if hold(port, volume, Some(&format!("{COPIED_TO}{new}"))).await? {
                hold(port, volume, None).await?;
                return Err(VolumeError::Running { volume: volume.to_owned() });
            }
        }
        *readers.entry(volume.to_owned()).or_default() += 1;
        Ok(())
    }

    /// Decrements a volume's reader count. At zero, containers may start with the volume again.
    async fn end_reading(&self, port: &Arc<dyn port::Volumes>, volume: &str) -> Result<(), HostError> {
        let mut readers = self.readers.lock().await;
        let left = readers.get(volume).map_or(0, |count| count - 1);
        if left > 0 {
            readers.insert(volume.to_owned(), left);
            return Ok(());
        }
        readers.remove(volume);
        hold(port, volume, None).await.map(drop)
    }

    /// Returns whether a copy reads a volume now. Moves do not count.
    async fn is_read(&self, volume: &str) -> bool {
        self.readers.lock().await.contains_key(volume)
    }

    fn change(&self, id: &str, begun: Instant, change: impl FnOnce(&mut CopyState)) {
        let mut copies = self.entries.lock().expect("the lock is not poisoned");
        if let Some(entry) = copies.get_mut(id).filter(|entry| entry.begun == begun) {
            change(&mut entry.state);
            entry.since = Instant::now();
        }
    }

    /// Records a copy that has not started, so that listings show why it is waiting.
    fn waits(&self, id: &str, state: CopyState) {
        let now = Instant::now();
        self.entries
            .lock()
            .expect("the lock is not poisoned")
            .insert(id.to_owned(), Entry { state, begun: now, since: now, task: None });
    }

    /// Forgets a copy, and cancels it if it is running.
    fn forget(&self, id: &str) {
        let entry = self.entries.lock().expect("the lock is not poisoned").remove(id);
        if let Some(task) = entry.and_then(|entry| entry.task) {
            task.abort();
        }
    }

    /// Forgets the moves of volumes that are not in `moving`, and returns their ids and states.
    fn given_up(&self, moving: &BTreeSet<&String>) -> Vec<(String, CopyState)> {
        let is_over =
            |(id, entry): &(&String, &Entry)| id.starts_with(moves::MOVE) && !moving.contains(&entry.state.volume);
        let over: Vec<(String, CopyState)> = {
            let entries = self.entries.lock().expect("the lock is not poisoned");
            entries.iter().filter(is_over).map(|(id, entry)| (id.clone(), entry.state.clone())).collect()
        };
        over.iter().for_each(|(id, _)| self.forget(id));
        over
    }

    fn all(&self) -> Vec<CopyState> {
        self.entries.lock().expect("the lock is not poisoned").values().map(|entry| entry.state.clone()).collect()
    }
}

/// Sends a volume's content to the node `copy.to`. The caller must keep containers from starting
/// with the volume meanwhile.
async fn send(
    mesh: &Mesh,
    port: Arc<dyn port::Volumes>,
    copy: &Copy,
    progress: impl Fn(u64, u64) + Send + 'static,
) -> Result<(), VolumeError> {
    let (sent, sender) = (copy.clone(), Arc::clone(&port));
    let work = move |stream| sender.send_volume(&sent.volume, &sent.new, &sent.id, stream, &progress);
    if copy.to == mesh.id().to_string() {
        let (near, far) = tokio::io::duplex(BETWEEN_BYTES);
        let (taken, sent) =
            tokio::join!(take(Arc::clone(&port), Arc::new(Semaphore::new(1)), far), with_thread(near, work));
        let () = taken;
        sent??;
    } else {
        let peer = copy.to.parse::<p2p::NodeId>().map_err(CallError::from)?;
        with_thread(link::open(mesh, peer).await?, work).await??;
    }
    Ok(())
}

/// The prefix that marks a volume as held for a copy. A move is marked with the target node's name
/// instead, which cannot contain a space.
const COPIED_TO: &str = "volume ";

/// Keeps containers from starting with a volume, and returns whether a container still runs with
/// the volume. `None` lets containers start again.
async fn hold(port: &Arc<dyn port::Volumes>, volume: &str, to: Option<&str>) -> Result<bool, HostError> {
    let (port, volume, to) = (Arc::clone(port), volume.to_owned(), to.map(str::to_owned));
    blocking(move || port.hold_volume(&volume, to.as_deref())).await
}

/// Runs blocking `work` on a thread, with a socket whose data is copied to and from `stream`.
async fn with_thread<T: Send + 'static>(
    mut stream: impl Stream + 'static,
    work: impl FnOnce(UnixStream) -> T + Send + 'static,
) -> Result<T, HostError> {
    let pair = || {
        let (near, far) = UnixStream::pair()?;
        near.set_nonblocking(true)?;
        Ok::<_, std::io::Error>((tokio::net::UnixStream::from_std(near)?, far))
    };
    let (mut near, far) = pair().map_err(HostError::of)?;
    // Dropping this future aborts the relay task, which closes the thread's stream.
    let mut carried = tokio::task::JoinSet::new();
    carried.spawn(async move { tokio::io::copy_bidirectional(&mut stream, &mut near).await });
    let done = tokio::task::spawn_blocking(move || work(far)).await;
    let _ = tokio::time::timeout(DRAIN_WITHIN, carried.join_next()).await;
    Ok(done?)
}

/// Answers peers that ask for volumes.
pub(crate) async fn serve(volumes: &Volumes, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let permits = Arc::new(Semaphore::new(TALKS_MAX));
    let mut streams = volumes.mesh.accept(PROTOCOL).await?;
    let (asked, places) = (volumes.clone(), Arc::clone(&permits));
    tasks.spawn("volume server", async move {
        while let Some((peer, stream)) = streams.recv().await {
            if asked.mesh.role(peer).await.is_ok_and(|role| role >= Role::Member) {
                asked.tasks.spawn("volume", take(Arc::clone(&asked.port), Arc::clone(&places), Peer(stream)));
            }
        }
    });
    let asked = volumes.clone();
    let handler: Handler =
        Arc::new(move |peer, bytes| Box::pin(answer(asked.clone(), Arc::clone(&permits), peer, bytes)));
    volumes.mesh.serve(CALLS, handler).await
}

/// Answers a call of another node.
async fn answer(
    volumes: Volumes,
    permits: Arc<Semaphore>,
    peer: p2p::NodeId,
    bytes: Vec<u8>,
) -> Result<Vec<u8>, Refusal> {
    if volumes.mesh.role(peer).await? < Role::Member {
        return Err(Refusal::new(format!("node {peer} may only read")));
    }
    let answer = match calls::read::<Ask>(&bytes)? {
        Ask::Listen => {
            let port = Arc::clone(&volumes.port);
            serde_json::to_vec(&link::listen(&volumes.tasks, move |stream| take(port, permits, stream)).await?)
        }
        ask => volumes.do_here(ask).await?,
    };
    Ok(answer?)
}

type Json = Result<Vec<u8>, serde_json::Error>;

/// Serves one transfer of a volume's content.
async fn take(port: Arc<dyn port::Volumes>, permits: Arc<Semaphore>, stream: impl Stream + 'static) {
    // At the limit the stream is closed. The caller may try again later.
    let Ok(_permit) = permits.try_acquire_owned() else { return };
    let _ = with_thread(stream, move |stream| port.serve_volume(stream)).await;
}

/// A handle to the volumes of this node and of other nodes.
#[derive(Clone)]
pub(crate) struct Volumes {
    pub(crate) mesh: Mesh,
    pub(crate) port: Arc<dyn port::Volumes>,
    pub(crate) copies: Arc<Copies>,
    pub(crate) tasks: Spawner,
}

impl std::fmt::Debug for Volumes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volumes").finish_non_exhaustive()
    }
}

impl Volumes {
    async fn do_here(&self, ask: Ask) -> Result<Json, VolumeError> {
        let port = Arc::clone(&self.port);
        Ok(match ask {
            Ask::List => serde_json::to_vec(&blocking(move || port.volumes()).await?),
            Ask::Remove { volume } => serde_json::to_vec(&blocking(move || port.remove_volume(&volume)).await?),
            Ask::Discard { volume, copy } => {
                // The volume may have moved here again since the request was sent.
                let rows = self.mesh.rows_with(Table::VOLUME_HOME, &format!("{volume}/"), true).await?;
                if homes::is_named(rows, &volume, &self.mesh.id().to_string()) {
                    return Err(VolumeError::Needed { volume });
                }
                serde_json::to_vec(&blocking(move || port.discard_arrival(&volume, Some(&copy))).await?)
            }
            Ask::Copy(copy) => serde_json::to_vec(&self.copies.ask(self, copy)?),
            Ask::Copies => serde_json::to_vec(&self.copies.all()),
            Ask::Listen => return Err(VolumeError::Itself),
        })
    }

    async fn ask<T: DeserializeOwned>(&self, node: &NodeId, ask: Ask) -> Result<T, VolumeError> {
        if *node == self.mesh.id().to_string() {
            let answer = self.do_here(ask).await?.and_then(|answer| serde_json::from_slice(&answer));
            return Ok(answer.map_err(HostError::of)?);
        }
        let peer = node.parse::<p2p::NodeId>().map_err(CallError::from)?;
        Ok(calls::call(&self.mesh, peer, CALLS, &ask).await?)
    }

    /// Connects an API client's stream to the node that has the volume.
    pub(crate) async fn pass(&self, mut client: impl Stream + 'static, node: &NodeId) {
        if *node == self.mesh.id().to_string() {
            return take(Arc::clone(&self.port), Arc::new(Semaphore::new(1)), client).await;
        }
        let opened = match node.parse::<p2p::NodeId>() {
            Ok(peer) => link::open(&self.mesh, peer).await,
            Err(error) => Err(CallError::from(error).into()),
        };
        match opened {
            Ok(mut stream) => drop(tokio::io::copy_bidirectional(&mut client, &mut stream).await),
            Err(reason) => {
                let failed = protocol::Control::Failed(format!("failed to reach the volume's node: {reason}"));
                let tell = move |stream: UnixStream| protocol::Transfer::new(stream).say(&failed);
                let _ = with_thread(client, tell).await;
            }
        }
    }

    /// Returns the volumes of each node, or an error for a node that does not answer in time.
    pub(crate) async fn list(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Result<Vec<VolumeSeen>, VolumeError>> {
        let each = nodes.into_iter().map(|node| async move {
            let answer = tokio::time::timeout(LIST_WITHIN, self.ask(&node, Ask::List)).await;
            let answer = answer.unwrap_or_else(|_| Err(CallError::Late.into()));
            (node, answer)
        });
        futures::future::join_all(each).await.into_iter().collect()
    }

    /// Removes a volume of a node.
    pub(crate) async fn remove(&self, node: &NodeId, volume: &str) -> Result<(), VolumeError> {
        self.ask(node, Ask::Remove { volume: volume.to_owned() }).await
    }

    /// Removes the volume that a cancelled copy created on a node.
    async fn discard(&self, node: &NodeId, volume: String, copy: String) -> Result<(), VolumeError> {
        self.ask(node, Ask::Discard { volume, copy }).await
    }

    /// Starts a copy at the node with the volume, or returns the progress of a known one.
    pub(crate) async fn copy(&self, from: &NodeId, copy: Copy) -> Result<CopyState, VolumeError> {
        self.ask(from, Ask::Copy(copy)).await
    }

    /// Returns the progress of the copies that a node sends.
    pub(crate) async fn copies(&self, node: &NodeId) -> Result<Vec<CopyState>, VolumeError> {
        self.ask(node, Ask::Copies).await
    }

    /// Returns this node and the members that are alive or suspect, without those that may only
    /// read.
    pub(crate) async fn nodes(&self) -> Result<Vec<NodeId>, p2p::mesh::Error> {
        let members = self.mesh.members().await?.into_iter();
        let lives = |liveness: Liveness| matches!(liveness, Liveness::Alive | Liveness::Suspect);
        let has = members.filter(|member| member.role >= Role::Member && (member.is_self || lives(member.liveness)));
        Ok(has.map(|member| member.id.to_string()).collect())
    }
}
