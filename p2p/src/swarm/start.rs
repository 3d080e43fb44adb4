//! Node startup: resumes, creates or joins a cluster and spawns the mesh task.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use libp2p::identity::{Keypair, ed25519};
use libp2p::swarm::dial_opts::DialOpts;
use libp2p::swarm::{DialError, SwarmEvent};
use libp2p::{Multiaddr, Swarm};
use tokio::sync::{mpsc, watch as latest};
use tracing::{Instrument as _, info};

use super::behaviour::{self, Behaviour};
use super::handle::Mesh;
use super::stream_limits::Admitted;
use super::{Clock, Inbox, Progress, Task, absent, address, admit, lanes, node_of, relays, watch};
use crate::admission::{Certificate, Token, is_of_one_member, verify_ed25519};
use crate::disk::store::{Store, StoreError};
use crate::disk::{CLUSTER_FORMAT, ClusterFile, Folder};
use crate::id::{ClusterId, NodeId};
use crate::membership::Role;
use crate::membership::view::Facts;
use crate::mesh::{COMMANDS_MAX, Config, Error, Intent};
use crate::node::links::HELLO_MS;
use crate::node::{Node, Setup};
use crate::supervisor::{Exit, Supervisor};
use crate::table::Sum;
use crate::wire;

/// The default listen address.
pub const DEFAULT_LISTEN: &str = "0.0.0.0:4700";
/// The site of a node that has none configured. A site is a named group of nearby nodes, such as a
/// datacenter.
pub const DEFAULT_SITE: &str = "default";
/// Timeout for setting up the listeners.
const LISTEN_TIME: Duration = Duration::from_secs(5);
const JOIN_TIME: Duration = Duration::from_secs(30);
/// The time for which a join is repeated while a member accepts connections, but answers too late.
const JOIN_BUSY_TIME: Duration = Duration::from_secs(600);
/// Minimum delay before retrying a join with members that were busy.
const JOIN_AGAIN: Duration = Duration::from_millis(300);
/// Timeout for a TCP connection probe. It allows for two lost packets.
const ANSWER_TIME: Duration = Duration::from_secs(4);
/// Maximum number of addresses listed in an error message.
const NAMED_MAX: usize = 6;
/// Delay before a joining node tries relay addresses, so that direct ones are tried first.
const RELAYS_LATER: Duration = Duration::from_millis(500);
/// Time in which the connections of a stopped mesh send their last bytes.
const CLOSE_TIME: Duration = Duration::from_secs(2);
/// Added to the nice value of the mesh's threads, which gives each nine times the share of another.
/// On Linux, nice(2) affects only the calling thread and those that it starts.
const MESH_NICE: i32 = -10;

fn wrong(text: impl std::fmt::Display) -> Error {
    Error::Start(text.to_string())
}

impl Mesh {
    /// Starts the mesh by resuming, creating or joining a cluster. Returns once the node is
    /// listening and is a member.
    ///
    /// # Errors
    /// Fails if the state files are inaccessible, an address cannot be bound, the token is
    /// rejected, or no member responds.
    pub async fn start(config: Config) -> Result<Self, Error> {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("mesh").enable_all().build().map_err(wrong)?;
        let start = async {
            // On an overloaded host, heartbeats go before the node's other work. This needs root.
            let _ = rustix::process::nice(MESH_NICE);
            prepare(config).await.map(|(task, inbox, joined)| launch(task, inbox, joined))
        };
        let started = runtime.spawn(start.in_current_span());
        let thread = MeshThread(Some(runtime));
        let mesh = started.await.map_err(wrong)??;
        let mut ended = mesh.ended.clone();
        tokio::spawn(async move {
            let _ = ended.wait_for(Option::is_some).await;
            tokio::time::sleep(CLOSE_TIME).await;
            drop(thread);
        });
        Ok(mesh)
    }
}

/// The thread of the mesh task and its connections. It runs no task of the caller, so heartbeats
/// never wait behind one. It ends with the mesh, or with the caller's runtime.
struct MeshThread(Option<tokio::runtime::Runtime>);

impl Drop for MeshThread {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Spawns the mesh's task.
pub(super) fn launch(task: Task, inbox: Inbox, joined: bool) -> Mesh {
    let id = task.node.id();
    let cluster = task.cluster.cluster;
    info!(node = %id, %cluster, joined, "member of the mesh");
    let (commands, command_inbox) = mpsc::channel(COMMANDS_MAX);
    let (ended_tx, ended) = latest::channel(None);
    let running = tokio::spawn(task.run(command_inbox, inbox));
    tokio::spawn(async move {
        let done = running.await.unwrap_or_else(|error| Err(Exit::of("mesh", Err(error))));
        let _ = ended_tx.send(Some(done));
    });
    Mesh { commands, id, cluster, joined, ended, own_rows: Default::default() }
}

/// Resumes, creates or joins a cluster. Returns the state and input channels of the mesh task,
/// without starting the task. The `bool` is `true` if this node has newly joined.
pub(super) async fn prepare(config: Config) -> Result<(Task, Inbox, bool), Error> {
    let folder = Folder::open(&config.dir)?;
    let known = folder.cluster()?;
    if known.is_none() && config.intent == Intent::Resume {
        return Err(wrong("this node is in no cluster yet; run `shoal mesh up` or `shoal mesh up --join TOKEN`"));
    }
    let token = match &config.intent {
        Intent::Join(text) => Some(Token::from_text(text).map_err(|error| Error::Token { reason: error.to_string() })?),
        _ => None,
    };
    if let (Some(known), Some(token)) = (&known, &token)
        && known.cluster != token.cluster()
    {
        return Err(wrong(format!(
            "this node is in cluster {}, the token is for {}; run `shoal mesh leave` first",
            known.cluster,
            token.cluster()
        )));
    }
    let keypair = folder.identity(ed25519::Keypair::generate)?;
    let public = keypair.public().to_bytes();
    let admitted = Admitted::default();
    let mut swarm = behaviour::swarm(Keypair::from(keypair.clone()), Admitted::clone(&admitted)).map_err(wrong)?;
    let (wanted, circuits) = circuits_apart(&config.listen)?;
    for text in &config.advertise {
        address::parse(text).map_err(wrong)?;
    }
    let listening = listen(&mut swarm, &wanted).await?;
    let joined = known.is_none() && token.is_some();
    if known.is_none() {
        // The table comes before `cluster.json`, so a member without a table has lost it.
        Store::create(&folder.table()).map_err(wrong)?;
    }
    let given = token.is_some();
    let cluster = match (known, token) {
        (Some(known), Some(token)) => found_again(known, &token),
        (Some(known), None) => known,
        (None, Some(token)) => {
            let file = join(&mut swarm, &token, public, &config.name).await?;
            folder.keep_cluster(&file)?;
            file
        }
        (None, None) => {
            let file = create(public);
            folder.keep_cluster(&file)?;
            file
        }
    };
    let (mut task, inbox) = task(config, folder, cluster, keypair, (swarm, admitted), listening).await?;
    if given && task.node.is_expelled() {
        return Err(wrong(
            "this node was evicted from the cluster; to come back as a new member, run `shoal mesh leave` and then join again",
        ));
    }
    task.circuits = relays::Circuits::configured(circuits);
    Ok((task, inbox, joined))
}

/// Prepends the join token's addresses to this node's saved bootstrap addresses. This lets an
/// existing member find the cluster again when all saved addresses are outdated.
fn found_again(known: ClusterFile, token: &Token) -> ClusterFile {
    let mut bootstrap = token.addresses.clone();
    bootstrap.extend(known.bootstrap.iter().filter(|address| !token.addresses.contains(address)).cloned());
    bootstrap.truncate(super::BOOTSTRAP_MAX);
    ClusterFile { bootstrap, ..known }
}

/// Creates a cluster. The root key signs this node's certificate and is then discarded.
fn create(public: [u8; 32]) -> ClusterFile {
    let root = ed25519::Keypair::generate();
    let root_key = root.public().to_bytes();
    let cluster = ClusterId::of_root(&root_key);
    let certificate = Certificate::issue(cluster, public, Role::Operator, 0, Clock::new().now().unix_ms, &root);
    ClusterFile {
        format: CLUSTER_FORMAT,
        cluster,
        root_hash: hex::encode(blake3::hash(&root_key).as_bytes()),
        chain: vec![hex::encode(certificate.to_bytes())],
        bootstrap: Vec::new(),
        away: BTreeMap::new(),
        epoch: 0,
        other: serde_json::Map::new(),
    }
}

/// Splits listen addresses into direct and relayed ones. Relays can be used only after joining.
fn circuits_apart(wanted: &[String]) -> Result<(Vec<String>, Vec<Multiaddr>), Error> {
    let mut plain = Vec::new();
    let mut circuits = Vec::new();
    for text in wanted {
        let address = address::parse(text).map_err(wrong)?;
        if address::is_circuit(&address) {
            circuits.push(address);
        } else {
            plain.push(text.clone());
        }
    }
    Ok((plain, circuits))
}

/// Formats an error together with all its sources, because libp2p's outer transport errors often
/// have an empty message.
fn causes(error: &dyn std::error::Error) -> String {
    let text = text::error::chain(error);
    if text.is_empty() { "no reason is given".to_owned() } else { text }
}

/// Builds the error for a failed listen, with a hint for common causes.
fn cannot_listen(text: &str, error: &(dyn std::error::Error + 'static)) -> Error {
    let why = causes(error);
    let hint = if why.contains("Cannot assign requested address") {
        "; no interface of this host has that address: pass a current one with --listen HOST:PORT, or 0.0.0.0:PORT for all; other nodes learn the new address automatically"
    } else if why.contains("Address already in use") {
        "; another program listens there: stop it, or choose another port with --listen HOST:PORT"
    } else {
        ""
    };
    wrong(format!("failed to listen on {text}: {why}{hint}"))
}

async fn listen(swarm: &mut Swarm<Behaviour>, wanted: &[String]) -> Result<BTreeSet<Multiaddr>, Error> {
    let default = [DEFAULT_LISTEN.to_owned()];
    let wanted = if wanted.is_empty() { &default[..] } else { wanted };
    for text in wanted {
        // Check that the port is free by binding it briefly. libp2p would not notice a conflict: it
        // sets `SO_REUSEPORT` and would share the port with another node. Skip the check for
        // `[::]`, because our test socket would also bind IPv4 and could report a conflict that
        // libp2p's socket does not have.
        let tried =
            |socket: &std::net::SocketAddr| socket.port() != 0 && (socket.is_ipv4() || !socket.ip().is_unspecified());
        if let Some(socket) = address::socket(&address::parse(text).map_err(wrong)?).filter(tried) {
            drop(std::net::TcpListener::bind(socket).map_err(|error| cannot_listen(text, &error))?);
        }
    }
    let mut waiting = std::collections::HashMap::new();
    for text in wanted {
        let address = address::parse(text).map_err(wrong)?;
        let listener = swarm.listen_on(address).map_err(|error| cannot_listen(text, &error))?;
        waiting.insert(listener, text.clone());
    }
    let mut listening = BTreeSet::new();
    let until = tokio::time::Instant::now() + LISTEN_TIME;
    while !waiting.is_empty() {
        tokio::select! {
            event = swarm.select_next_some() => match event {
                SwarmEvent::NewListenAddr { listener_id, address } => {
                    waiting.remove(&listener_id);
                    listening.insert(address);
                }
                SwarmEvent::ListenerClosed { listener_id, reason, .. } => {
                    let text = waiting.remove(&listener_id).unwrap_or_default();
                    return Err(match reason {
                        Err(error) => cannot_listen(&text, &error),
                        Ok(()) => wrong(format!("failed to listen on {text}: the listener was closed")),
                    });
                }
                _ => {}
            },
            () = tokio::time::sleep_until(until) => {
                if listening.is_empty() {
                    let text: Vec<_> = waiting.into_values().collect();
                    return Err(wrong(format!("failed to listen on {}: timed out", text.join(", "))));
                }
                break;
            }
        }
    }
    Ok(listening)
}

/// The result of trying each of a token's addresses once.
enum JoinOutcome {
    /// A member admitted this node and issued its certificate.
    Granted(ClusterFile),
    /// The join was rejected: either the token is invalid, or none of the members that replied can
    /// admit this node.
    Refused(Error),
    /// No member gave an answer. The list holds the error for each address.
    Nobody(Contact, Vec<Tried>),
}

/// The best sign of a member in a round without an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contact {
    None,
    /// Some program may have accepted the connection.
    Listens,
    /// An address accepted the connection, and the exchange timed out.
    Busy,
}

/// An address and the reason why joining through it failed.
type Tried = (Multiaddr, String);

/// Formats failed addresses for an error message.
fn named(tried: &[Tried]) -> String {
    let mut text: Vec<String> =
        tried.iter().take(NAMED_MAX).map(|(address, why)| format!("{} ({why})", address::shown(address))).collect();
    if tried.len() > NAMED_MAX {
        text.push(format!("and {} more", tried.len() - NAMED_MAX));
    }
    text.join(", ")
}

/// Joins a cluster by dialling the token's addresses until a member grants a certificate or rejects
/// the token. If members accept connections but do not answer, this retries for up to
/// [`JOIN_TIME`], and for up to [`JOIN_BUSY_TIME`] while they are busy. If no address is reachable,
/// it fails immediately.
async fn join(swarm: &mut Swarm<Behaviour>, token: &Token, public: [u8; 32], name: &str) -> Result<ClusterFile, Error> {
    let began = Instant::now();
    let mut patience = JOIN_TIME;
    if token.addresses.is_empty() {
        return Err(wrong("join: the token holds no address; append @HOST:PORT"));
    }
    loop {
        let tried = match ask_round(swarm, token, public, name).await {
            JoinOutcome::Granted(file) => return Ok(file),
            JoinOutcome::Refused(error) => return Err(error),
            JoinOutcome::Nobody(Contact::None, tried) if tried.is_empty() => {
                let text = token.addresses.join(", ");
                return Err(wrong(format!("join: no name in the token's addresses could be resolved ({text})")));
            }
            JoinOutcome::Nobody(Contact::None, tried) if patience == JOIN_TIME => {
                let tried = named(&tried);
                return Err(wrong(format!(
                    "join: no member could be reached; tried {tried}; is a node up there, and does a firewall let its port in? Another address can be appended to the token: TOKEN@HOST:PORT"
                )));
            }
            JoinOutcome::Nobody(Contact::Busy, tried) => {
                patience = (began.elapsed() + JOIN_TIME).min(JOIN_BUSY_TIME);
                tracing::warn!(
                    "join: no answer yet, perhaps from a busy member, so this node asks again; tried {}",
                    named(&tried)
                );
                tried
            }
            JoinOutcome::Nobody(_, tried) => tried,
        };
        // Add jitter, so that many joining nodes do not retry in lockstep.
        let pause = JOIN_AGAIN + Duration::from_millis(rand::random::<u64>() % 700);
        if began.elapsed() + pause >= patience {
            let tried = named(&tried);
            return Err(wrong(format!("join: no member answered within {} s; tried {tried}", patience.as_secs())));
        }
        let _ = tokio::time::timeout(pause, async {
            loop {
                let _ = swarm.select_next_some().await;
            }
        })
        .await;
    }
}

/// Probes all addresses concurrently and yields them in order of completion, each with its error if
/// the probe failed.
pub(super) fn probe(addresses: Vec<Multiaddr>) -> impl futures::Stream<Item = (Multiaddr, Option<String>)> + Unpin {
    let probes = addresses.into_iter().map(|address| async move {
        let why = match address::socket(&address) {
            // A relay address cannot be probed. Yield it after a delay, so that direct addresses
            // come first.
            None => {
                tokio::time::sleep(RELAYS_LATER).await;
                None
            }
            Some(socket) => match tokio::time::timeout(ANSWER_TIME, tokio::net::TcpStream::connect(socket)).await {
                Ok(Ok(_)) => None,
                Ok(Err(error)) => Some(error.kind().to_string()),
                Err(_) => Some(format!("no answer within {} s", ANSWER_TIME.as_secs())),
            },
        };
        (address, why)
    });
    probes.map(Box::pin).collect::<futures::stream::FuturesUnordered<_>>()
}

async fn ask_round(swarm: &mut Swarm<Behaviour>, token: &Token, public: [u8; 32], name: &str) -> JoinOutcome {
    let control = swarm.behaviour().streams.new_control();
    let mut probes = probe(address::resolve(&token.addresses).await);
    let mut contact = Contact::None;
    let mut tried = Vec::new();
    let mut refusals: Vec<String> = Vec::new();
    while let Some((address, why)) = probes.next().await {
        if let Some(why) = why {
            tried.push((address, why));
            continue;
        }
        if let Err(error) = swarm.dial(DialOpts::unknown_peer_id().address(address.clone()).build()) {
            tried.push((address, causes(&error)));
            continue;
        }
        let began = Instant::now();
        let peer = loop {
            tokio::select! {
                event = swarm.select_next_some() => match event {
                    SwarmEvent::ConnectionEstablished { peer_id, endpoint, .. } if endpoint.is_dialer() => break Ok(peer_id),
                    SwarmEvent::OutgoingConnectionError { error: DialError::LocalPeerId { .. }, .. } => break Err(None),
                    SwarmEvent::OutgoingConnectionError { error, .. } => break Err(Some(causes(&error))),
                    _ => {}
                },
                () = tokio::time::sleep_until((began + JOIN_TIME).into()) => {
                    break Err(Some("it accepts connections but does not respond".to_owned()));
                }
            }
        };
        let is_late = || began.elapsed() >= Duration::from_millis(HELLO_MS);
        // Nothing has probed the address of a relay, so its timeout is no sign of a member.
        if matches!(peer, Err(Some(_))) && is_late() && !address::is_circuit(&address) {
            contact = Contact::Busy;
        } else if peer != Err(None) {
            contact = contact.max(Contact::Listens);
        }
        let peer = match peer {
            Ok(peer) => peer,
            Err(why) => {
                // `why` is `None` if the address turned out to be this node's own. This can happen
                // because a join token may contain loopback addresses.
                tried.push((address, why.unwrap_or_else(|| "that is this host".to_owned())));
                continue;
            }
        };
        let asking = admit::join(control.clone(), peer, public, token, name, rand::random());
        tokio::pin!(asking);
        let answer = loop {
            tokio::select! {
                answer = &mut asking => break answer,
                _ = swarm.select_next_some() => {}
            }
        };
        let _ = swarm.disconnect_peer_id(peer);
        match answer {
            Ok(chain) => {
                let mut bootstrap = token.addresses.clone();
                bootstrap.insert(0, address.to_string());
                return JoinOutcome::Granted(ClusterFile {
                    format: CLUSTER_FORMAT,
                    cluster: token.cluster(),
                    root_hash: hex::encode(token.root_hash),
                    chain: chain.iter().map(hex::encode).collect(),
                    bootstrap,
                    away: BTreeMap::new(),
                    epoch: 0,
                    other: serde_json::Map::new(),
                });
            }
            Err((true, reason)) if !is_of_one_member(&reason) => return JoinOutcome::Refused(Error::Token { reason }),
            Err((true, reason)) if !refusals.contains(&reason) => refusals.push(reason),
            Err((true, _)) => {}
            Err((false, reason)) => {
                if reason == admit::LATE || is_late() {
                    contact = Contact::Busy;
                }
                tried.push((address, reason));
            }
        }
    }
    if refusals.is_empty() {
        return JoinOutcome::Nobody(contact, tried);
    }
    JoinOutcome::Refused(Error::Token { reason: refusals.join("; ") })
}

async fn task(
    config: Config,
    folder: Folder,
    cluster: ClusterFile,
    keypair: ed25519::Keypair,
    (swarm, admitted): (Swarm<Behaviour>, Admitted),
    listening: BTreeSet<Multiaddr>,
) -> Result<(Task, Inbox), Error> {
    let path = folder.table();
    let disk = |reason: String| Error::Disk { step: "open", path: path.display().to_string(), reason };
    let (progress, stored) = latest::channel(Progress::default());
    let open = {
        let path = path.clone();
        let progress = progress.clone();
        let last_epoch = cluster.epoch;
        move || {
            let (store, mut found) = Store::open(&path, move |it| Progress::record(&progress, it))?;
            found.epoch = found.epoch.max(last_epoch);
            store.keep_epoch(found.epoch + 1)?;
            Ok::<_, StoreError>((store, found))
        }
    };
    let (store, found) = tokio::task::spawn_blocking(open)
        .await
        .map_err(|error| disk(error.to_string()))?
        .map_err(|error| disk(error.to_string()))?;
    let epoch = found.epoch + 1;
    // Wait until the incremented epoch (restart counter) is on disk before contacting peers.
    // Otherwise a crash could make this node use the same epoch twice.
    let mut epoch_kept = stored.clone();
    let kept = epoch_kept.wait_for(|progress| progress.epoch >= epoch || progress.failed.is_some()).await;
    if let Some(why) = kept.map_err(|error| disk(error.to_string()))?.failed.clone() {
        return Err(disk(why));
    }
    let chain: Option<Vec<Vec<u8>>> = cluster.chain.iter().map(|text| hex::decode(text).ok()).collect();
    let chain = chain.ok_or_else(|| wrong("cluster.json holds a certificate that cannot be read"))?;
    let public = keypair.public().to_bytes();
    let leaf = chain.first().and_then(|bytes| Certificate::from_bytes(bytes).ok());
    if leaf.is_none_or(|leaf| leaf.subject != public) {
        return Err(wrong(
            "cluster.json and identity.key belong to different nodes; restore the right one or leave and join again",
        ));
    }
    let site = if config.site.is_empty() { DEFAULT_SITE.to_owned() } else { config.site };
    if site.len() > crate::table::row::SITE_MAX || config.name.len() > 256 {
        return Err(wrong("the name or the site is too long (256 and 64 bytes)"));
    }
    // Also ask the swarm for its current listen addresses, because `NewListenAddr` events were
    // discarded while this node was joining.
    let listening: BTreeSet<Multiaddr> = swarm.listeners().cloned().chain(listening).collect();
    let clock = Clock::new();
    let facts = Facts {
        name: config.name,
        // Mark this node's name as newly chosen on every start. If two nodes have the same name,
        // the marked node renames itself. So if another node took the name while this node was
        // down, the other node keeps it.
        name_is_new: true,
        is_incomplete: false,
        horizon: Default::default(),
        site,
        key: hex::encode(public),
        addresses: address::advertised(&config.advertise, &listening, &address::Bridges::here()),
        labels: config.labels,
        instance: rand::random(),
        version: config.version,
        level: config.level,
        other: serde_json::Map::new(),
    };
    let setup = Setup {
        id: NodeId::of_key(&public),
        cluster: cluster.cluster,
        chain,
        facts,
        epoch,
        verify: verify_ed25519,
        seed: rand::random(),
    };
    let away = cluster.away.clone();
    let mut node = Node::new(setup, found.rows, clock.now());
    node.set_damage(clock.now(), found.damage);
    let mut control = swarm.behaviour().streams.new_control();
    let (events, event_inbox) = mpsc::channel(super::EVENTS_MAX);
    let (beats, beat_inbox) = mpsc::channel(super::BEATS_MAX);
    let (messages, message_inbox) = mpsc::channel(super::EVENTS_MAX);
    let mut limiters = Vec::new();
    let mut acceptors = Supervisor::default();
    for lane in wire::LANES {
        let messages = if lane == wire::Lane::Member { &beats } else { &messages };
        let senders = (messages.clone(), events.clone());
        limiters.push(lanes::listen(&mut control, lane, admitted.clone(), senders, &mut acceptors).map_err(wrong)?);
    }
    admit::listen(&mut control, events.clone(), rand::random, &mut acceptors).map_err(wrong)?;
    // Build the mesh task. Peers that connected before the task existed, for example while this
    // node was joining, never received our `Hello` handshake. The end of this function disconnects
    // them, so that they reconnect and do the handshake.
    let mut task = Task {
        project_of: Box::new(|_, _| None),
        control,
        node,
        store: Some(store),
        progress,
        storage: super::storage::Storage::new(found.damage),
        store_status: Default::default(),
        backlog: None,
        epoch_awaited: None,
        folder,
        bootstrap: cluster.bootstrap.clone(),
        cluster,
        keypair,
        clock,
        peers: BTreeMap::new(),
        lanes: lanes::Lanes::default(),
        limiters,
        connections: BTreeMap::new(),
        events,
        admitted,
        certified: Sum::default(),
        writes: BTreeMap::new(),
        watchers: watch::Watchers::default(),
        advertise: config.advertise,
        listening,
        bootstrap_at: Instant::now(),
        circuits: relays::Circuits::default(),
        absent: absent::Absent::new(config.forget_after, away, Instant::now()),
        remembered_at: Instant::now(),
        holes: [0; 2],
        acceptors,
        restores: super::backup::Restores::default(),
        expelled: None,
        swarm,
    };
    task.remember();
    let advertised = task.advertise.iter().filter_map(|text| address::parse(text).ok());
    for address in task.listening.iter().cloned().chain(advertised).collect::<Vec<_>>() {
        task.announce_to_relayed(&address);
    }
    let connected: Vec<_> = task.swarm.connected_peers().copied().collect();
    for peer in connected {
        if node_of(&peer).is_some() {
            let _ = task.swarm.disconnect_peer_id(peer);
        }
    }
    let inbox = Inbox { events: event_inbox, beats: beat_inbox, messages: message_inbox, progress: stored };
    Ok((task, inbox))
}
