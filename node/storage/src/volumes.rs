//! Lists, removes and copies volumes across nodes, on request from peers or the local API. A copied
//! volume becomes visible on the target node only once it is complete.

mod error;
pub mod fetches;
pub mod homes;
pub mod link;
mod missing;
pub mod moves;
pub mod protocol;
mod shadows;

pub use error::VolumeError;

use base::keyed_locks::KeyedLocks;
use base::peers::{self, CallError, Channel, Handlers, PeerCall};
use base::tasks::{Admission, Task, Tasks};
use client::view::{CopyState, VolumeDetails};
use cluster::Startup;
use fetches::{Fetches, ImageState};
use host::blocking;
use host::error::HostError;
use host::traits::{self, ContentAdoption, ShadowId, ShadowJob, ShadowPass, VolumeStatus};
use kernel::sync::locked;
use p2p::Mesh;
use p2p::supervisor::{Spawner, Supervisor};
use scheduler::workload::{VolumeOwner, VolumeSeen};
use serde::{Deserialize, Serialize};
use serve::Stream;
use serve::limiter::{Limiter, Party, Permit};
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The channel of the requests about volumes.
const CALLS: Channel = Channel::among_members("volumes").also_to_workers();
/// The channel of the streams of [`protocol`].
const TRANSFERS: Channel = Channel::among_members("volume-content").also_to_workers();
/// Maximum number of streams, including those that have yet to name their party or to read their
/// refusal. It is high, because no party has a share of it.
const STREAMS_MAX: usize = 16_384;
/// The number of a project's volumes on one node from which its members create no more by hand.
/// Every list of volumes measures each of them.
pub const VOLUMES_MAX: usize = 256;
/// Maximum number of volume transfers that this node serves at once. The limit is low, because each
/// transfer needs a thread and heavy disk I/O.
const TALKS_MAX: usize = 12;
/// The part of [`TALKS_MAX`] that only moves and the transfers of operators can use.
const TALKS_RESERVED: usize = 4;
/// Maximum number of running or recently finished copy operations that this node tracks. At the
/// limit, a new copy evicts the oldest finished entry. If all are still running, the new copy is
/// refused.
const COPIES_MAX: usize = 64;
/// The part of [`COPIES_MAX`] that only operators can use. Each copy has a thread.
const COPIES_RESERVED: usize = 48;
/// Time for which the result of a finished volume copy is kept, so that a client that lost its
/// connection can still retrieve it.
const OUTCOME_KEPT: Duration = Duration::from_secs(600);
/// Interval at which a repeated copy takes over the progress of the one that still runs.
const PROGRESS_EVERY: Duration = Duration::from_millis(250);
/// Maximum time a node may take to list its volumes.
const LIST_WITHIN: Duration = Duration::from_secs(6);
/// Buffer size of a transfer.
const BETWEEN_BYTES: usize = 256 * 1024;
/// Maximum time to wait for buffered data to be sent after a transfer's worker thread has finished.
const DRAIN_WITHIN: Duration = Duration::from_secs(10);

base::peer_calls! {
    struct List {} -> Vec<VolumeSeen>, on CALLS;
    /// Creates a volume, unless it exists.
    struct Create { volume: String, labels: BTreeMap<String, String> } -> (), on CALLS;
    struct Details { volume: String } -> Option<VolumeDetails>, on CALLS;
    /// Removes a volume that no container uses.
    struct Remove { volume: String } -> (), on CALLS;
    /// Starts copying a volume to another node, unless a copy with the same id was already started.
    struct StartCopy { copy: Copy } -> CopyState, on CALLS;
    /// Lists the progress of the node's outgoing volume copies.
    struct ListCopies {} -> Vec<CopyState>, on CALLS;
    /// Removes a volume, but only if the copy with the id `copy` created it and no container has
    /// used it since.
    struct Discard { volume: String, copy: String } -> (), on CALLS;
    /// Takes the present content of a volume for its data. The reply is true for a change.
    struct Adopt { adoption: ContentAdoption } -> bool, on CALLS;
    /// Opens a TCP port for a single volume transfer.
    struct Listen {} -> link::TransferPort, on CALLS;
    /// Describes a volume for the planned transfer `copy`.
    struct Status { volume: String, copy: String } -> VolumeStatus, on CALLS;
    struct FindOwner { volume: String } -> Option<VolumeOwner>, on CALLS;
    /// Gives a volume to a project.
    struct Give { volume: String, project_id: String } -> (), on CALLS;
    /// Fetches an image in the background.
    struct Fetch { image: String } -> ImageState, on CALLS;
    struct Shadows {} -> Vec<traits::ShadowSeen>, on CALLS;
    /// Turns a shadow into volumes.
    struct InstallShadow { id: ShadowId } -> (), on CALLS;
    struct DropShadow { id: ShadowId, keep_standby: bool } -> (), on CALLS;
}

/// A request to copy a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Copy {
    /// Id of the copy operation. Repeating a request with the same id returns the progress instead
    /// of starting another copy.
    pub(crate) id: String,
    /// Name of the source volume.
    pub(crate) volume: String,
    /// The destination node.
    pub(crate) to: NodeId,
    /// Name of the volume to create on the destination node.
    pub(crate) new: String,
    /// The name of the party whose share the copy uses on both nodes.
    #[serde(default)]
    pub(crate) party: String,
    /// See [`ShadowId::owners`].
    #[serde(default)]
    pub(crate) owners: Option<Box<[String; 2]>>,
}

/// Tracks this node's outgoing volume copies.
struct Copies {
    tasks: Tasks<CopyState>,
    /// The requests of the copies that may still run, oldest first and without their ids.
    requests: Mutex<Vec<(Copy, Task<CopyState>)>>,
    /// For each source volume, the number of copy operations that are reading it. Containers cannot
    /// start with the volume until the count drops to zero.
    readers: Mutex<BTreeMap<String, usize>>,
    /// Held while a volume's count and its hold change together.
    turns: KeyedLocks<String>,
}

impl Default for Copies {
    fn default() -> Self {
        Self {
            tasks: Tasks::new(COPIES_MAX, OUTCOME_KEPT),
            requests: Mutex::default(),
            readers: Mutex::default(),
            turns: KeyedLocks::default(),
        }
    }
}

impl Copies {
    /// Starts a volume copy and returns its progress. If a copy with the same id already exists,
    /// only returns that copy's progress.
    fn ask(&self, volumes: &Volumes, copy: Copy) -> Result<CopyState, VolumeError> {
        if let Some(known) = self.tasks.get(&copy.id) {
            return Ok(known.state());
        }
        let permit = volumes.sending.try_acquire(&Party::named(&copy.party)).ok_or(VolumeError::Busy)?;
        let state = CopyState { volume: copy.volume.clone(), to: copy.to.clone(), ..CopyState::default() };
        let task = Task::new(state.clone(), Some(permit));
        match self.tasks.add(&copy.id, &task, |_| true) {
            Admission::Added => {}
            Admission::Known(known) => return Ok(known.state()),
            Admission::Full => return Err(VolumeError::Full),
        }
        let own = task.clone();
        let sender = volumes.clone();
        let earlier = self.register(&copy, &task);
        let work = async move {
            // A copy outlasts an interrupted command. A second one would find its name taken.
            if let Some(earlier) = earlier
                && succeeds(&earlier, &own).await
            {
                return None;
            }
            let progress = move |done, total| own.change(|state| (state.done, state.total) = (done, total));
            sender.copies.send_held(&sender, &copy, progress).await.err().map(|error| error.to_string())
        };
        task.run(&volumes.tasks, "volume copy", work, |state, problem| {
            state.ended = true;
            state.problem = problem.unwrap_or_else(|| Some("the copy was aborted".to_owned()));
        });
        Ok(state)
    }

    /// Records the request of `task`. Returns the newest running copy that differs only in its id.
    fn register(&self, copy: &Copy, task: &Task<CopyState>) -> Option<Task<CopyState>> {
        let request = Copy { id: String::new(), ..copy.clone() };
        let mut requests = locked(&self.requests);
        requests.retain(|(_, task)| !task.read(|state| state.ended));
        let earlier = requests.iter().rfind(|(other, _)| *other == request).map(|(_, task)| task.clone());
        requests.push((request, task.clone()));
        earlier
    }

    /// Sends a volume while preventing containers from starting with it.
    async fn send_held(
        &self,
        volumes: &Volumes,
        copy: &Copy,
        progress: impl Fn(u64, u64) + Send + Sync + 'static,
    ) -> Result<(), VolumeError> {
        self.begin_reading(&volumes.engine, &copy.volume, &copy.new).await?;
        let sent = send(volumes, copy, progress).await;
        self.end_reading(&volumes.engine, &copy.volume).await?;
        sent
    }

    /// Registers a copy operation as reading `volume`. If it is the first, also blocks containers
    /// from starting with the volume. Fails if the volume is in use or being moved.
    async fn begin_reading(
        &self,
        engine: &Arc<dyn traits::Volumes>,
        volume: &str,
        new: &str,
    ) -> Result<(), VolumeError> {
        let _turn = self.turns.lock(volume.to_owned()).await;
        if !locked(&self.readers).contains_key(volume) {
            let host = Arc::clone(engine);
            if let Some(to) = blocking(move || host.held_volumes()).await?.get(volume) {
                return Err(VolumeError::Leaving { volume: volume.to_owned(), to: to.clone() });
            }
            if hold(engine, volume, Some(&format!("{COPIED_TO}{new}"))).await? {
                hold(engine, volume, None).await?;
                return Err(VolumeError::Running { volume: volume.to_owned() });
            }
        }
        *locked(&self.readers).entry(volume.to_owned()).or_default() += 1;
        Ok(())
    }

    /// Records that a copy operation has finished reading `volume`. If it was the last one, allows
    /// containers to start with the volume again.
    async fn end_reading(&self, engine: &Arc<dyn traits::Volumes>, volume: &str) -> Result<(), HostError> {
        let _turn = self.turns.lock(volume.to_owned()).await;
        let left = locked(&self.readers).get(volume).map_or(0, |count| count - 1);
        if left > 0 {
            locked(&self.readers).insert(volume.to_owned(), left);
            return Ok(());
        }
        locked(&self.readers).remove(volume);
        hold(engine, volume, None).await.map(drop)
    }

    /// Returns true if the volume is currently being copied. Copies that are part of a volume move
    /// are not counted.
    async fn is_read(&self, volume: &str) -> bool {
        let _turn = self.turns.lock(volume.to_owned()).await;
        locked(&self.readers).contains_key(volume)
    }

    /// Stops tracking a copy operation.
    fn forget(&self, id: &str) {
        self.tasks.forget(|other, _| other == id);
    }

    /// Forgets the copies of volume moves that were called off, and returns their ids and last
    /// states. `moving` lists the volumes that should still move.
    fn given_up(&self, moving: &BTreeSet<&String>) -> Vec<(String, CopyState)> {
        self.tasks.forget(|id, state| id.starts_with(moves::MOVE) && !moving.contains(&state.volume))
    }

    fn all(&self) -> Vec<CopyState> {
        self.tasks.states().into_values().collect()
    }
}

/// Shows the progress of the `earlier` copy in `own` until it ends. Returns true for a success.
async fn succeeds(earlier: &Task<CopyState>, own: &Task<CopyState>) -> bool {
    loop {
        let seen = earlier.poll(PROGRESS_EVERY).await;
        own.change(|state| (state.done, state.total) = (seen.done, seen.total));
        if seen.ended {
            return seen.problem.is_none();
        }
    }
}

/// Sends a volume's content to the node `copy.to`. The caller must keep containers from starting
/// with the volume meanwhile.
async fn send(
    volumes: &Volumes,
    copy: &Copy,
    progress: impl Fn(u64, u64) + Send + Sync + 'static,
) -> Result<(), VolumeError> {
    let id = ShadowId {
        copy_as: Some(copy.new.clone()),
        owners: copy.owners.clone(),
        ..volumes.shadow_id(&[copy.volume.clone()].into())
    };
    let pass = ShadowPass::Final([(copy.volume.clone(), copy.id.clone())].into());
    volumes.send_shadow(ShadowJob { id, pass }, &copy.to, &Party::named(&copy.party), None, progress).await.map(drop)
}

/// Prefix of the destination text that is stored with a volume while it is locked for a copy:
/// `volume NEW_NAME`. A volume locked for a move stores a node name instead. Node names contain no
/// spaces, so the prefix tells the two apart.
const COPIED_TO: &str = "volume ";

/// Locks a volume for a transfer to the destination `to`, so that no new container can start with
/// it. If `to` is `None`, unlocks the volume. Returns true if the locked volume is still in use.
async fn hold(engine: &Arc<dyn traits::Volumes>, volume: &str, to: Option<&str>) -> Result<bool, HostError> {
    let engine = Arc::clone(engine);
    let volume = volume.to_owned();
    let to = to.map(str::to_owned);
    blocking(move || engine.hold_volume(&volume, to.as_deref())).await
}

/// Resolves a project's reference to the volume `name`, whose `owner` is `None` if it is absent.
pub fn check_owner(name: &str, owner: Option<VolumeOwner>, project_id: &str) -> Result<(), HostError> {
    match owner {
        Some(VolumeOwner::Host) => Err(HostError::HostVolume { name: name.to_owned() }),
        Some(owner) if !owner.admits(project_id) => Err(HostError::ForeignVolume { name: name.to_owned() }),
        _ => Ok(()),
    }
}

/// Applies [`check_owner`] to `volumes` of this node.
pub async fn refuse_foreign(
    engine: Arc<dyn traits::Engine>,
    volumes: Vec<String>,
    project_id: String,
) -> Result<(), HostError> {
    blocking(move || volumes.iter().try_for_each(|name| check_owner(name, engine.volume_owner(name)?, &project_id)))
        .await
}

/// Fails if one of this node's `volumes` is a folder or a device of a host.
pub async fn refuse_host_data(engine: Arc<dyn traits::Engine>, volumes: Vec<String>) -> Result<(), HostError> {
    blocking(move || {
        for name in volumes {
            if engine.volume_owner(&name)? == Some(VolumeOwner::Host) {
                return Err(HostError::HostVolume { name });
            }
        }
        Ok(())
    })
    .await
}

/// Runs blocking `work` on a thread, with a socket whose data is copied to and from `stream`.
pub async fn with_thread<T: Send + 'static>(
    mut stream: impl Stream + 'static,
    work: impl FnOnce(UnixStream) -> T + Send + 'static,
) -> Result<T, HostError> {
    let pair = || {
        let (near, far) = UnixStream::pair()?;
        near.set_nonblocking(true)?;
        Ok::<_, std::io::Error>((tokio::net::UnixStream::from_std(near)?, far))
    };
    let (mut near, far) = pair().map_err(HostError::of)?;
    // Keep the relay task in a `JoinSet`, so that it is aborted if this future is dropped. That
    // closes the socket and makes the blocking thread stop too.
    let mut carried = tokio::task::JoinSet::new();
    carried.spawn(async move {
        tokio::io::copy_bidirectional_with_sizes(&mut stream, &mut near, BETWEEN_BYTES, BETWEEN_BYTES).await
    });
    let done = tokio::task::spawn_blocking(move || work(far)).await;
    let _ = tokio::time::timeout(DRAIN_WITHIN, carried.join_next()).await;
    Ok(done?)
}

/// Starts serving volume requests and transfers from other nodes.
async fn serve(volumes: &Volumes, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let streams = peers::accept(&volumes.mesh, TRANSFERS).await?;
    let served = volumes.clone();
    let transfer = move |peer, stream| served.clone().until_cut_off(peer, take(served.clone(), stream));
    tasks.spawn("volume server", peers::serve_streams(streams, STREAMS_MAX, volumes.tasks.clone(), transfer));
    handlers().serve(&volumes.mesh, volumes.clone()).await
}

fn handlers() -> Handlers<Volumes, VolumeError> {
    Handlers::<Volumes, VolumeError>::default()
        .on(|own, _, List {}| on_thread(move || own.engine.volumes()))
        .on(|own, _, Create { volume, labels }| on_thread(move || own.engine.create_volume(&volume, &labels)))
        .on(|own, _, Details { volume }| on_thread(move || own.engine.volume_details(&volume)))
        .on(|own, _, Remove { volume }| on_thread(move || own.engine.remove_volume(&volume)))
        .on(|own, _, StartCopy { copy }| async move { own.copies.ask(&own, copy) })
        .on(|own, _, ListCopies {}| async move { Ok(own.copies.all()) })
        .on(|own, _, Discard { volume, copy }| own.discard_here(volume, copy))
        .on(|own, _, Adopt { adoption }| on_thread(move || own.engine.adopt_content(&adoption)))
        .on(|own, peer, Listen {}| async move {
            let tasks = own.tasks.clone();
            link::listen(&tasks, move |stream| own.clone().until_cut_off(peer, take(own, stream))).await
        })
        .on(|own, _, Status { volume, copy }| on_thread(move || own.engine.volume_status(&volume, &copy)))
        .on(|own, _, FindOwner { volume }| on_thread(move || own.engine.volume_owner(&volume)))
        .on(|own, _, Give { volume, project_id }| on_thread(move || own.engine.give_volume(&volume, &project_id)))
        .on(|own, _, Fetch { image }| async move { Ok(own.fetches.poll(&own.tasks, image).await) })
        .on(|own, _, Shadows {}| on_thread(move || Ok(own.engine.shadows())))
        .on(|own, _, InstallShadow { id }| on_thread(move || own.engine.install_shadow(&id)))
        .on(|own, _, DropShadow { id, keep_standby }| {
            on_thread(move || own.engine.drop_shadow(&id, keep_standby).map(|()| own.dropped.send_replace(())))
        })
}

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, HostError> + Send + 'static,
) -> Result<T, VolumeError> {
    Ok(blocking(work).await?)
}

/// Serves one transfer of a volume's content for another node, which first names the party.
async fn take(volumes: Volumes, mut stream: impl Stream + 'static) {
    let named = tokio::time::timeout(protocol::SILENCE_MAX, base::party::receive(&mut stream)).await;
    let party = match named {
        Ok(Ok(party)) => party,
        Ok(Err(error)) => return drop(protocol::refuse(&mut stream, error.to_string()).await),
        Err(_) => return,
    };
    let Some(_permit) = admit(&volumes.serving, &party, &mut stream).await else { return };
    let engine = Arc::clone(&volumes.engine);
    let _ = with_thread(stream, move |stream| engine.serve_volume(stream)).await;
}

/// Serves one transfer that begins on this node. An operator's needs no slot.
async fn take_local(volumes: &Volumes, party: &Party, mut stream: impl Stream + 'static) {
    let is_counted = *party != Party::Operators;
    let permit = if is_counted { admit(&volumes.serving, party, &mut stream).await } else { None };
    if permit.is_some() || !is_counted {
        let engine = Arc::clone(&volumes.engine);
        let _ = with_thread(stream, move |stream| engine.serve_volume(stream)).await;
    }
}

/// Returns a slot for a transfer, or tells the other side that its party has none left.
async fn admit(slots: &Limiter, party: &Party, stream: &mut impl Stream) -> Option<Permit> {
    let permit = slots.try_acquire(party);
    if permit.is_none() {
        let reason = VolumeError::Busy.to_string();
        let _ = protocol::refuse(stream, reason).await;
    }
    permit
}

/// A handle to the volumes of this node and of other nodes.
#[derive(Clone)]
pub struct Volumes {
    mesh: Mesh,
    pub engine: Arc<dyn traits::Volumes>,
    copies: Arc<Copies>,
    fetches: Fetches,
    /// Lets one update at a time write to a shadow, such as a standby's renewal or a move.
    turns: Arc<KeyedLocks<(NodeId, ShadowId)>>,
    /// Wakes the controller that deletes the files of dropped shadows.
    dropped: tokio::sync::watch::Sender<()>,
    /// The slots of the transfers that this node serves.
    serving: Limiter,
    /// The slots of the copies that this node sends.
    sending: Limiter,
    /// Names the nodes whose incoming transfers must end.
    cuts: tokio::sync::broadcast::Sender<NodeId>,
    tasks: Spawner,
}

impl std::fmt::Debug for Volumes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Volumes").finish_non_exhaustive()
    }
}

impl Volumes {
    async fn discard_here(self, volume: String, copy: String) -> Result<(), VolumeError> {
        // Refuse to discard the volume if the replicated table says that this node owns it
        // or is about to receive it. A new move to this node may have begun since the
        // discard request was sent.
        let is_named = homes::is_named(&self.mesh, &volume, &NodeId::new(self.mesh.id())).await?;
        if is_named || homes::is_standby_here(&self.mesh, &volume).await? {
            return Err(VolumeError::Needed { volume });
        }
        on_thread(move || self.engine.discard_arrival(&volume, Some(&copy))).await
    }

    async fn ask<C: PeerCall>(&self, node: &NodeId, call: C) -> Result<C::Reply, VolumeError> {
        let me = self.mesh.id();
        let node = if *node == NodeId::new(me) { me } else { self.peer(node).await? };
        handlers().call(&self.mesh, self, node, &call).await
    }

    /// Returns the peer to ask about another node's volumes. Fails on a worker, which none answers.
    async fn peer(&self, node: &NodeId) -> Result<p2p::NodeId, VolumeError> {
        if cluster::worker_calls::is_worker(&self.mesh).await? {
            return Err(VolumeError::Worker);
        }
        Ok(node.parse::<p2p::NodeId>().map_err(CallError::from)?)
    }

    /// Connects an API client's stream to the node that has the volume.
    pub async fn pass(&self, mut client: impl Stream + 'static, node: &NodeId, party: &Party) {
        if *node == NodeId::new(self.mesh.id()) {
            return take_local(self, party, client).await;
        }
        match self.link(node, party).await {
            Ok(mut stream) => drop(tokio::io::copy_bidirectional(&mut client, &mut stream).await),
            Err(error) => {
                let reason = format!("failed to reach the volume's node: {}", error.with_hint());
                let refuse = move |stream: UnixStream| protocol::Transfer::new(stream).refuse(reason);
                let _ = with_thread(client, refuse).await;
            }
        }
    }

    /// Returns the volumes of each node, or an error for a node that does not answer in time.
    pub async fn list(&self, nodes: Vec<NodeId>) -> BTreeMap<NodeId, Result<Vec<VolumeSeen>, VolumeError>> {
        let each = nodes.into_iter().map(|node| async move {
            let answer = tokio::time::timeout(LIST_WITHIN, self.ask(&node, List {})).await;
            let answer = answer.unwrap_or_else(|_| Err(CallError::Late.into()));
            (node, answer)
        });
        futures::future::join_all(each).await.into_iter().collect()
    }

    /// Describes a volume of `node` that may move there from the node `source`.
    pub async fn status(&self, node: &NodeId, volume: &str, source: &NodeId) -> Result<VolumeStatus, VolumeError> {
        self.ask(node, Status { volume: volume.to_owned(), copy: moves::copy_id(volume, source) }).await
    }

    /// Returns the owner of a volume of `node`, if the volume exists.
    pub async fn owner(&self, node: &NodeId, volume: &str) -> Result<Option<VolumeOwner>, VolumeError> {
        self.ask(node, FindOwner { volume: volume.to_owned() }).await
    }

    /// Gives a volume of `node` to a project.
    pub async fn give(&self, node: &NodeId, volume: &str, project_id: &str) -> Result<(), VolumeError> {
        self.ask(node, Give { volume: volume.to_owned(), project_id: project_id.to_owned() }).await
    }

    /// Asks a node to fetch an image. Repeat the request to get the result.
    pub async fn fetch(&self, node: &NodeId, image: &str) -> Result<ImageState, VolumeError> {
        self.ask(node, Fetch { image: image.to_owned() }).await
    }

    /// Has a node take the present content of a volume for its data. Returns true for a change.
    pub async fn adopt(&self, node: &NodeId, adoption: ContentAdoption) -> Result<bool, VolumeError> {
        self.ask(node, Adopt { adoption }).await
    }

    /// Creates a volume on a node, unless it exists.
    pub async fn create(
        &self,
        node: &NodeId,
        volume: &str,
        labels: BTreeMap<String, String>,
    ) -> Result<(), VolumeError> {
        self.ask(node, Create { volume: volume.to_owned(), labels }).await
    }

    /// Returns the record of a volume of a node, if it exists.
    pub(crate) async fn details(&self, node: &NodeId, volume: &str) -> Result<Option<VolumeDetails>, VolumeError> {
        self.ask(node, Details { volume: volume.to_owned() }).await
    }

    /// Removes a volume of a node.
    pub async fn remove(&self, node: &NodeId, volume: &str) -> Result<(), VolumeError> {
        self.ask(node, Remove { volume: volume.to_owned() }).await
    }

    /// Removes the volume that a cancelled copy created on a node.
    async fn discard(&self, node: &NodeId, volume: String, copy: String) -> Result<(), VolumeError> {
        self.ask(node, Discard { volume, copy }).await
    }

    /// Asks node `from` to start copying one of its volumes, and returns the progress. Repeating
    /// the request with the same copy id only returns the progress.
    pub(crate) async fn copy(&self, from: &NodeId, copy: Copy) -> Result<CopyState, VolumeError> {
        self.ask(from, StartCopy { copy }).await
    }

    /// Returns the progress of a node's outgoing volume copies.
    pub async fn copies(&self, node: &NodeId) -> Result<Vec<CopyState>, VolumeError> {
        self.ask(node, ListCopies {}).await
    }
}

/// Starts serving, checking and moving this node's volumes.
pub async fn start(node: &mut Startup, fetches: Fetches) -> Result<Volumes, p2p::mesh::Error> {
    let engine = Arc::clone(&node.engine);
    let volumes = Volumes {
        mesh: node.mesh.clone(),
        engine,
        copies: Arc::default(),
        fetches,
        turns: Arc::default(),
        dropped: Default::default(),
        serving: Limiter::new(TALKS_MAX, TALKS_RESERVED),
        sending: Limiter::new(COPIES_MAX, COPIES_RESERVED),
        cuts: tokio::sync::broadcast::Sender::new(TALKS_MAX),
        tasks: node.tasks.spawner(),
    };
    serve(&volumes, &mut node.tasks).await?;
    let context = moves::Context {
        volumes: volumes.clone(),
        handle: node.handle.clone(),
        clock: node.clock,
        me: node.me.clone(),
    };
    node.control("shadow sweeper", |controller| shadows::remove_abandoned(controller, volumes.clone()));
    node.control("volume checker", |controller| missing::run(controller, context.clone()));
    moves::start(node, context);
    Ok(volumes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncWriteExt as _;

    #[tokio::test]
    async fn a_repeated_copy_gets_the_result_of_the_running_one() {
        let copies = Copies::default();
        let register = |id: &str, party: &str| {
            let copy = Copy {
                id: id.to_owned(),
                volume: "data".to_owned(),
                to: NodeId::default(),
                new: "data".to_owned(),
                party: party.to_owned(),
                owners: None,
            };
            let task = Task::new(CopyState::default(), None);
            (copies.register(&copy, &task), task)
        };
        let (_, first) = register("1", "shop");
        assert!(register("2", "blog").0.is_none());
        let (earlier, second) = register("3", "shop");
        first.end(|state| (state.done, state.ended) = (7, true));
        assert!(succeeds(&earlier.unwrap(), &second).await);
        assert_eq!(second.state().done, 7);

        second.end(|state| (state.problem, state.ended) = (Some("full".to_owned()), true));
        let (earlier, third) = register("4", "shop");
        assert!(earlier.is_none());
        assert!(!succeeds(&second, &third).await);
    }

    #[tokio::test]
    async fn a_project_with_its_share_of_transfers_is_told_so_and_delays_no_move() {
        let slots = Limiter::new(TALKS_MAX, TALKS_RESERVED);
        let shop = Party::Project("shop".to_owned());
        let _held = Vec::from_iter(std::iter::from_fn(|| slots.try_acquire(&shop)));
        let (mut near, mut far) = tokio::io::duplex(BETWEEN_BYTES);
        near.shutdown().await.unwrap();
        assert!(admit(&slots, &Party::Operators, &mut far).await.is_some());
        assert!(admit(&slots, &shop, &mut far).await.is_none());
        let (_, answer) = protocol::first_control(&mut near).await.unwrap();
        assert_eq!(answer, Some(protocol::Control::Failed(VolumeError::Busy.to_string())));
    }
}
