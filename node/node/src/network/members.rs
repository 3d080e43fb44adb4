//! This host's containers on overlay networks: their requests to join, and their published rows.

use crate::error::HostError;
use crate::host::traits::Engine;
use crate::{Handle, blocking};
use container::overlay::Memberships;
use network::host::Reply;
use p2p::Mesh;
use p2p::supervisor::Spawner;
use p2p::table::{Body, Key, Table};
use scheduler::core::Core;
use scheduler::discovery::topology::Member;
use service::{MemberRow, Ms, NodeId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

/// The longest request, and the time that a container has to send it.
const REQUEST_BYTES_MAX: u64 = 256;
const REQUEST_WITHIN: Duration = Duration::from_secs(5);
/// The longest time that a container waits for its row to reach another node.
const REPLICATED_WITHIN: Duration = Duration::from_secs(1);
/// The pause after a failure of the socket.
const RETRY: Duration = Duration::from_secs(1);

/// A container that waits for its admission.
#[derive(Debug)]
pub(super) struct Join {
    pub(super) container: String,
    pub(super) reply: oneshot::Sender<Reply>,
    /// The networks as the container asked for them, once they have been read.
    pub(super) requested: Option<Memberships>,
    /// The addresses that it has been offered, and the time at which they become its own.
    pub(super) offer: Option<(Memberships, Ms)>,
}

/// Passes on the requests of containers. `None` only says that the containers have changed.
pub(super) async fn serve(engine: Arc<dyn Engine>, tasks: Spawner, joins: mpsc::Sender<Option<Join>>) {
    let open = || -> Result<_, crate::error::Cause> {
        let listener = engine.listen_for_joins()?;
        listener.set_nonblocking(true)?;
        Ok(UnixListener::from_std(listener)?)
    };
    loop {
        match open() {
            Ok(listener) => {
                while let Ok((stream, _)) = listener.accept().await {
                    tasks.spawn("network join", answer(stream, joins.clone()));
                }
            }
            Err(error) => tracing::warn!("failed to listen for containers that join networks: {error}"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn answer(mut stream: UnixStream, joins: mpsc::Sender<Option<Join>>) {
    let mut line = String::new();
    let mut reader = BufReader::new((&mut stream).take(REQUEST_BYTES_MAX));
    let _ = tokio::time::timeout(REQUEST_WITHIN, reader.read_line(&mut line)).await;
    let (reply, replied) = oneshot::channel();
    let _ = joins
        .send(line.strip_suffix('\n').map(|container| Join {
            container: container.to_owned(),
            reply,
            requested: None,
            offer: None,
        }))
        .await;
    if let Ok(reply) = replied.await {
        let _ = stream.write_all(&serde_json::to_vec(&reply).expect("the value serializes to JSON")).await;
    }
}

/// The containers of this host, by id, each with the time at which it joined.
#[derive(Debug, Clone, Default)]
pub(super) struct Local(pub(super) BTreeMap<String, (network::Member, Ms)>);

impl Local {
    /// Reads the engine's list again. `published` are this node's rows.
    pub(super) async fn reload(
        &mut self,
        engine: &Arc<dyn Engine>,
        published: &[&Member],
        now: Ms,
    ) -> Result<(), HostError> {
        let engine = Arc::clone(engine);
        let members = blocking(move || engine.members()).await?;
        let dated = members.into_iter().map(|member| {
            let id = member.attachment.container.clone();
            let stored = || published.iter().find(|own| own.container == id).map(|own| own.row.since_ms);
            let since_ms = self.0.get(&id).map(|(_, since_ms)| *since_ms).or_else(stored).unwrap_or(now);
            (id, (member, since_ms))
        });
        self.0 = dated.collect();
        Ok(())
    }

    /// Describes the containers as rows.
    pub(super) fn rows(&self, core: &Core, me: &NodeId) -> Vec<Member> {
        let instances = || core.instances().filter(|row| row.node == *me);
        let by_id: BTreeMap<&str, &str> =
            instances().filter_map(|row| Some((row.container.as_deref()?, row.id.as_str()))).collect();
        let describe = |(id, (network::Member { name, attachment }, since_ms)): (&String, &(network::Member, Ms))| {
            // A starting instance has no container id in its row yet.
            let by_name = || core.instance(name.rsplit('.').next()?).filter(|row| row.container_name() == *name);
            let instance = by_id.get(id.as_str()).copied().or_else(|| Some(&by_name()?.id));
            let row = MemberRow {
                v: 1,
                name: name.clone(),
                hostname: attachment.hostname.clone(),
                addresses: attachment.addresses.iter().map(ipnet::IpNet::addr).collect(),
                networks: attachment.memberships(),
                instance: instance.map(str::to_owned),
                since_ms: *since_ms,
            };
            Member { node: me.clone(), container: id.clone(), row }
        };
        self.0.iter().map(describe).collect()
    }

    /// Returns the host's interface and the MAC address of a container.
    pub(super) fn link(&self, container: &str) -> Option<(String, [u8; 6])> {
        let attachment = &self.0.get(container)?.0.attachment;
        Some((attachment.host_interface.clone(), attachment.mac.parse::<container::MacAddress>().ok()?.0))
    }
}

/// Writes the differences between this node's rows and `local`. Sends `replies` once another node
/// has the rows, so that a container's first connection finds its peers prepared.
pub(super) async fn publish(
    mesh: &Mesh,
    handle: &Handle,
    published: &[&Member],
    local: &[Member],
    replies: Vec<(Join, Reply)>,
) {
    let is_needed = |own: &&Member| {
        own.row.instance.is_none() || own.row.networks.values().any(|on| on.addresses().next().is_some())
    };
    let wanted: Vec<&Member> = local.iter().filter(is_needed).collect();
    let gone = published.iter().filter(|old| wanted.iter().all(|new| new.container != old.container));
    let changed = wanted.iter().filter(|new| !published.contains(new));
    let writes: Vec<_> =
        gone.map(|own| (own, None)).chain(changed.map(|own| (own, Body::json(&own.row).ok()))).collect();
    let mut pending = Vec::new();
    for (own, body) in writes {
        // The next update repeats a write that has failed.
        pending.extend(mesh.begin(Key::owned(Table::NETWORK_MEMBER, mesh.id(), &own.container), body).await.ok());
    }
    if !replies.is_empty() {
        handle.tasks.spawn("network join", async move {
            let _ = tokio::time::timeout(REPLICATED_WITHIN, futures::future::join_all(pending)).await;
            replies.into_iter().for_each(|(join, reply)| drop(join.reply.send(reply)));
        });
    }
}
