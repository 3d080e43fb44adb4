//! This host's containers on overlay networks: their requests to join, and their published rows.

use base::poll::Attempts;
use base::tables::owned_id;
use base::tables::shared::MEMBERS;
use cluster::Handle;
use container::overlay::Memberships;
use futures::FutureExt as _;
use futures::future::join_all;
use host::blocking;
use host::error::HostError;
use host::traits::Engine;
use network::host::Reply;
use p2p::Mesh;
use p2p::mesh::{Durability, Written};
use p2p::supervisor::Spawner;
use scheduler::core::Core;
use scheduler::discovery::topology::Member;
use service::{MemberRow, Ms, NodeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};

/// The longest request, and the time that a container has to send it.
const REQUEST_BYTES_MAX: u64 = 256;
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// The longest time that a container waits for its row to reach another node.
const REPLICATED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum number of times that an offer is written again because other nodes have not stored it.
const OFFER_REPEATS_MAX: usize = 5;
/// The pause after a failure of the socket.
const RETRY: Duration = Duration::from_secs(1);

/// The time at which other nodes had stored a write, or the wait for them ended. Empty until then.
pub(super) type ReplicatedAt = Arc<OnceLock<Instant>>;

/// A container that waits for its admission.
#[derive(Debug)]
pub(super) struct Join {
    pub(super) container: String,
    pub(super) reply: oneshot::Sender<Reply>,
    /// The networks as the container asked for them, once they have been read.
    pub(super) requested: Option<Memberships>,
    /// The addresses that it has been offered, and the time at which other nodes knew them.
    pub(super) offer: Option<(Memberships, ReplicatedAt)>,
    /// Its entry from before the request, once that has been replaced.
    pub(super) former: Option<Local>,
}

/// A message of the engine about a container.
#[derive(Debug)]
pub(super) enum Notice {
    Join(Join),
    /// The container with this id has changed.
    Changed(String),
}

/// Passes on the messages of the engine.
pub(super) async fn serve(engine: Arc<dyn Engine>, tasks: Spawner, joins: mpsc::Sender<Notice>) {
    let open = || -> Result<_, host::error::Cause> {
        let listener = engine.listen_for_joins()?;
        listener.set_nonblocking(true)?;
        Ok(UnixListener::from_std(listener)?)
    };
    let mut attempts = Attempts::unlimited(RETRY);
    while attempts.next().await {
        match open() {
            Ok(listener) => {
                while let Ok((stream, _)) = listener.accept().await {
                    tasks.spawn("network join", answer(stream, joins.clone()));
                }
            }
            Err(error) => tracing::warn!("failed to listen for containers that join networks: {error}"),
        }
    }
}

async fn answer(mut stream: UnixStream, joins: mpsc::Sender<Notice>) {
    let mut line = String::new();
    let mut reader = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX));
    let _ = timeout(REQUEST_WITHIN, reader.read_line(&mut line)).await;
    let (reply, replied) = oneshot::channel();
    let notice = match line.strip_suffix('\n') {
        Some(container) => {
            Notice::Join(Join { container: container.to_owned(), reply, requested: None, offer: None, former: None })
        }
        None => return drop(joins.send(Notice::Changed(line)).await),
    };
    let _ = joins.send(notice).await;
    if let Ok(reply) = replied.await {
        let _ = stream.write_all(&serde_json::to_vec(&reply).expect("the value serializes to JSON")).await;
    }
}

/// A container of this host.
#[derive(Debug)]
pub(super) struct Entry {
    member: network::Member,
    /// The time at which it joined.
    since_ms: Ms,
    /// The instance that it belongs to. The scheduler can forget a removed instance first, and the
    /// container must not count as one outside services then.
    instance: Option<String>,
    /// Its description as a row, once that has been computed.
    described: Option<Arc<Member>>,
}

/// The containers of this host, by id.
#[derive(Debug, Default)]
pub(super) struct Local(BTreeMap<String, Entry>);

impl Local {
    /// Reads all containers again, or `only` some. `published` are this node's rows. Returns the
    /// entries that were replaced.
    pub(super) async fn reload(
        &mut self,
        engine: &Arc<dyn Engine>,
        only: Option<BTreeSet<String>>,
        published: &[&Member],
        now: Ms,
    ) -> Result<Self, HostError> {
        let engine = Arc::clone(engine);
        let (members, only) = blocking(move || engine.members(only.as_ref()).map(|members| (members, only))).await?;
        let before = match only {
            Some(ids) => ids.iter().filter_map(|id| self.0.remove_entry(id)).collect(),
            None => std::mem::take(&mut self.0),
        };
        for member in members {
            let id = member.attachment.container.clone();
            let stored = || published.iter().find(|own| own.container == id).map(|own| own.row.since_ms);
            let since_ms = before.get(&id).map(|entry| entry.since_ms).or_else(stored).unwrap_or(now);
            let instance = before.get(&id).and_then(|entry| entry.instance.clone());
            self.0.insert(id, Entry { member, since_ms, instance, described: None });
        }
        Ok(Self(before))
    }

    /// Removes and returns the entry of one container.
    pub(super) fn take(&mut self, container: &str) -> Self {
        Self(self.0.remove_entry(container).into_iter().collect())
    }

    /// Replaces the entry of a container with the result of an earlier [`Self::take`].
    pub(super) fn restore(&mut self, container: &str, former: Self) {
        self.0.remove(container);
        self.0.extend(former.0);
    }

    /// Dates the join of a container to `now`, here and in `rows`.
    pub(super) fn date(&mut self, container: &str, now: Ms, rows: &mut [Arc<Member>]) {
        if let Some(entry) = self.0.get_mut(container) {
            (entry.since_ms, entry.described) = (now, None);
        }
        rows.iter_mut().filter(|own| own.container == container).for_each(|own| Arc::make_mut(own).row.since_ms = now);
    }

    pub(super) fn name(&self, container: &str) -> Option<&String> {
        Some(&self.0.get(container)?.member.name)
    }

    pub(super) fn get_mut(&mut self, container: &str) -> Option<&mut network::Member> {
        let entry = self.0.get_mut(container)?;
        entry.described = None;
        Some(&mut entry.member)
    }

    /// Describes the containers as rows.
    pub(super) fn rows<'a>(&'a mut self, core: &'a Core, me: &'a NodeId) -> impl Iterator<Item = Arc<Member>> + 'a {
        self.0.values_mut().map(move |Entry { member, since_ms, instance, described }| {
            Arc::clone(described.get_or_insert_with(|| {
                *instance = instance_of(core, me, member).or_else(|| instance.take());
                Arc::new(describe(me, member, instance.clone(), *since_ms))
            }))
        })
    }
}

fn instance_of(core: &Core, me: &NodeId, network::Member { name, attachment }: &network::Member) -> Option<String> {
    // A starting instance has no container id in its row yet, and a container can be renamed.
    let by_name = name.rsplit('.').next().and_then(|id| core.instance(id)).filter(|row| row.container_name() == *name);
    let by_id =
        || core.instances().find(|row| row.node == *me && row.container.as_ref() == Some(&attachment.container));
    by_name.or_else(by_id).map(|row| row.id.clone())
}

fn describe(me: &NodeId, member: &network::Member, instance: Option<String>, since_ms: Ms) -> Member {
    let network::Member { name, attachment } = member;
    let row = MemberRow {
        v: 1,
        name: name.clone(),
        hostname: attachment.hostname.clone(),
        addresses: attachment.addresses.iter().map(ipnet::IpNet::addr).collect(),
        networks: attachment.memberships(),
        instance,
        since_ms,
    };
    let link =
        attachment.mac.parse::<container::MacAddress>().ok().map(|mac| (attachment.host_interface.clone(), mac.0));
    Member {
        node: me.clone(),
        container: attachment.container.clone(),
        row,
        link,
        project: attachment.owner_id.clone().or_else(|| attachment.confined_to.clone()),
        confirmed_ms: None,
    }
}

/// Writes the differences between this node's rows and `local`. Sends `replies` once another node
/// has the rows, so that a container's first connection finds its peers prepared, and then sets
/// `replicated_at`, if new offers wait for it. Returns true if there were differences.
pub(super) async fn publish(
    mesh: &Mesh,
    handle: &Handle,
    published: &[&Member],
    local: &[Arc<Member>],
    replies: Vec<(Join, Reply)>,
    replicated_at: Option<ReplicatedAt>,
) -> bool {
    let is_needed = |own: &&Member| {
        own.row.instance.is_none() || own.row.networks.values().any(|on| on.addresses().next().is_some())
    };
    let wanted: Vec<&Member> = local.iter().map(|own| &**own).filter(is_needed).collect();
    let gone = published.iter().filter(|old| wanted.iter().all(|new| new.container != old.container));
    let changed =
        wanted.iter().filter(|new| !published.iter().any(|old| old.container == new.container && old.row == new.row));
    let writes: Vec<_> = gone.map(|own| (own, None)).chain(changed.map(|own| (own, Some(&own.row)))).collect();
    let has_writes = !writes.is_empty();
    let mut pending = Vec::new();
    for (own, row) in writes {
        // The next update repeats a write that has failed.
        pending.extend(MEMBERS.set(&owned_id(mesh.id(), &own.container), row).begin(mesh).await.ok());
    }
    if replicated_at.is_some() || !replies.is_empty() {
        let mesh = mesh.clone();
        let written = join_all(pending.into_iter().map(|write| write.map(Result::ok))).shared();
        handle.tasks.spawn("network join", async move {
            let _ = timeout(REPLICATED_WITHIN, written.clone()).await;
            replies.into_iter().for_each(|(join, reply)| drop(join.reply.send(reply)));
            if let Some(replicated_at) = replicated_at {
                join_all(written.await.into_iter().map(|written| repeat(&mesh, written))).await;
                let _ = replicated_at.set(Instant::now());
            }
        });
    }
    has_writes
}

/// Repeats a write that other nodes have not stored in time, unless its row has changed since.
async fn repeat(mesh: &Mesh, mut written: Option<Written>) {
    for _ in 0..OFFER_REPEATS_MAX {
        let Some(Written { row, durability: Durability::Local }) = written else { return };
        if mesh.members().await.is_ok_and(|members| members.len() == 1) {
            return;
        }
        let Ok(offer) = MEMBERS.parse(&row) else { return };
        let write = MEMBERS.put(&row.key.id, &offer);
        written = write.only_if(MEMBERS.when(&row.key.id, move |stored| stored == Some(offer))).apply(mesh).await.ok();
    }
}
