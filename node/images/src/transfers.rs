//! Brings the image of a service to this node, from the nearest place that has it.
//!
//! The order is: the mesh's registry if the image belongs to it, the members at this site, this
//! site's copy of its registry, the members at other sites, and its registry.

mod server;

use crate::blobs::{self, FetchError, Reach};
use crate::queue::{Queues, Ticket};
use crate::registry::MeshRegistry;
use crate::sources::{Loopback as _, STREAMS, Sources, Verify};
use base::journal::{self, Subject};
use base::{peers, poll};
use cluster::hosted::Hosted;
use cluster::{Handle, Startup};
use host::blocking;
use host::error::{HostError, StartError};
use host::traits::{Engine, Images, PeerFetch};
use image::peers::Traffic;
use kernel::sync::locked;
use oci::Descriptor;
use p2p::Mesh;
use p2p::membership::Liveness;
use service::FailureKind;
use service::mirror::Progress;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use text::quantity::show_total;
use thiserror::Error;
use tokio::time::Instant;

/// The interval at which a waiting node looks at its place in a queue.
const WAIT_POLL: Duration = Duration::from_millis(20);
/// The longest wait for other nodes. It is long enough for a large image on a slow link.
const WAIT_MAX: Duration = Duration::from_secs(3600);

/// Failure to get an image from other nodes and from its registry.
#[derive(Debug, Error)]
pub enum ImageError {
    /// No peer sent the image, and it has no registry.
    #[error("{}", no_registry(peers, *is_missing))]
    NoRegistry {
        peers: FetchError,
        /// True if every node reported that it lacks the image.
        is_missing: bool,
    },
    /// Neither a peer nor the registry sent the image.
    #[error("{cause}{}", beside(peers))]
    Pull { cause: StartError, peers: FetchError },
    /// The fetch task panicked or was cancelled, or the node is shutting down.
    #[error("the image fetch was aborted")]
    Ended,
}

/// Puts the failure of a transfer last, because `service ps` shortens an error in its middle.
fn no_registry(peers: &FetchError, is_missing: bool) -> String {
    match peers {
        FetchError::NotHeld if is_missing => format!("{peers}, and the image names no registry"),
        FetchError::NotHeld => format!("the image names no registry, and {peers} (but a node is down)"),
        _ => format!("the image names no registry; {peers}"),
    }
}

fn beside(peers: &FetchError) -> String {
    if matches!(peers, FetchError::NotHeld) || peers.needs_registry() { String::new() } else { format!(" ({peers})") }
}

impl ImageError {
    /// Returns the kind of a permanent failure, or `None` if a retry may succeed. A failed transfer
    /// from a peer is never considered permanent.
    pub fn kind(&self) -> Option<FailureKind> {
        match self {
            Self::NoRegistry { is_missing, .. } => is_missing.then_some(FailureKind::MissingImage),
            Self::Pull { cause, peers: FetchError::NotHeld } => cause.kind,
            Self::Pull { cause, .. } => cause.kind.filter(|kind| *kind == FailureKind::RefusedByPolicy),
            Self::Ended => None,
        }
    }
}

/// A handle to the transfers of images to and from this node.
#[derive(Clone)]
pub struct Transfers {
    mesh: Mesh,
    handle: Handle,
    images: Arc<dyn Images>,
    pub registry: MeshRegistry,
    queues: Queues,
    /// The folder for the temporary files of deltas.
    folder: PathBuf,
    served: Arc<Mutex<server::Served>>,
    /// Held while a blob is verified.
    verifying: Arc<tokio::sync::Mutex<()>>,
}

impl std::fmt::Debug for Transfers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transfers").finish_non_exhaustive()
    }
}

impl Transfers {
    /// Starts serving the images of this host and the blobs of `registry`.
    pub async fn start(node: &mut Startup, registry: MeshRegistry) -> Result<Self, p2p::mesh::Error> {
        let transfers = Self {
            mesh: node.mesh.clone(),
            handle: node.handle.clone(),
            images: Arc::<dyn Engine>::clone(&node.engine),
            registry,
            queues: Queues::start(&node.mesh, &node.handle).await?,
            folder: node.options.mesh.dir.clone(),
            served: Arc::default(),
            verifying: Arc::default(),
        };
        blobs::serve(&node.mesh, node.handle.clone(), Arc::clone(&transfers.images)).await?;
        let checks = peers::Handlers::<Self>::default().on(|own, _, Verify { digest }| async move {
            own.verify(digest).await;
            Ok(())
        });
        checks.serve(&node.mesh, transfers.clone()).await?;
        let streams = peers::accept(&node.mesh, STREAMS).await?;
        let own = transfers.clone();
        let serve = move |peer, stream| own.clone().serve(peer, stream);
        node.defer("blobs", peers::serve_streams(streams, server::STREAMS_MAX, node.handle.tasks.clone(), serve));
        Ok(transfers)
    }

    /// Stores `image` on this host. The image of a `project` counts for its share of the disk, and
    /// must prove its content. Setting `unwanted` cancels the transfer.
    pub async fn obtain(
        &self,
        image: &str,
        project: Option<&str>,
        unwanted: &Arc<AtomicBool>,
    ) -> Result<(), ImageError> {
        let site = self.queues.join(image, Reach::Site);
        site.placed().await;
        let wanted = Arc::new(Wanted {
            image: image.to_owned(),
            project: project.map(str::to_owned),
            unwanted: Arc::clone(unwanted),
            site,
            mesh: Mutex::default(),
            began: Instant::now(),
        });
        let outcome = self.try_sources(&wanted).await;
        if outcome.is_err() && !wanted.is_cancelled() {
            wanted.tickets().for_each(|ticket| ticket.fail());
        }
        outcome
    }

    /// Describes the transfer of `image` as what an instance waits for. `progress` is that of the
    /// previous call, which was `time` ago.
    pub fn describe(&self, image: &str, progress: &mut Progress, time: Duration) -> String {
        let ticket = self.queues.ticket(image);
        *progress = progress.after(time, ticket.as_ref().map_or([0; 2], |ticket| ticket.tally.bytes()));
        match ticket.and_then(|ticket| ticket.neighbours().leader) {
            Some(leader) if progress.rate == 0 => format!("its image, which {} fetches first", leader.name),
            _ if progress.left > 0 => format!("its image: {progress}"),
            _ => "its image".to_owned(),
        }
    }

    async fn try_sources(&self, wanted: &Arc<Wanted>) -> Result<(), ImageError> {
        let image = &wanted.image;
        let is_member = self.mesh.role(self.mesh.id()).await.is_ok_and(|role| role.is_trusted());
        // A worker gets no pieces of an unfinished image.
        while !is_member && wanted.wait_for(&wanted.site, wanted.site.leader()).await {}
        if let Some(hosted) = self.registry.hosted(image).await {
            match self.fetch_hosted(wanted, hosted, is_member).await {
                Ok(()) => return Ok(()),
                // Under a policy that requires signatures, the image is pulled like any other.
                Err(HostError::Unsigned { .. }) => {}
                Err(cause) => {
                    let fetched = self.fetch(wanted, Reach::Mesh).await;
                    return fetched.map_err(|peers| ImageError::Pull { cause: cause.into(), peers });
                }
            }
        }
        if crate::names_no_registry(image) {
            self.try_members(wanted).await
        } else if self.images.is_mirrored_nearby(image) {
            self.try_site_copy(wanted).await
        } else {
            self.try_members_then_registry(wanted).await
        }
    }

    /// Gets an image that only members can have.
    async fn try_members(&self, wanted: &Arc<Wanted>) -> Result<(), ImageError> {
        if blobs::has_other_sites(&self.mesh).await && self.fetch(wanted, Reach::Site).await.is_ok() {
            return Ok(());
        }
        let Err(peers) = self.fetch(wanted, Reach::Mesh).await else { return Ok(()) };
        // An unreachable node might have the image.
        let is_missing = matches!(peers, FetchError::NotHeld) && self.all_are_here().await;
        Err(ImageError::NoRegistry { peers, is_missing })
    }

    /// Gets an image from this site's copy of its registry. Only the leader pulls it.
    async fn try_site_copy(&self, wanted: &Arc<Wanted>) -> Result<(), ImageError> {
        loop {
            // If this leader leaves during the search, the next round finds its image.
            let leader = wanted.site.leader();
            let Err(peers) = self.fetch(wanted, Reach::Site).await else { return Ok(()) };
            if peers.needs_registry() || !wanted.wait_for(&wanted.site, leader).await {
                break;
            }
        }
        let Err(cause) = self.pull(wanted).await else { return Ok(()) };
        if wanted.site.acts_alone() {
            wanted.site.fail();
        }
        self.fetch(wanted, Reach::Mesh).await.map_err(|peers| ImageError::Pull { cause, peers })
    }

    /// Gets an image of an outside registry. Only the first of the sites' leaders pulls it.
    async fn try_members_then_registry(&self, wanted: &Arc<Wanted>) -> Result<(), ImageError> {
        let has_other_sites = blobs::has_other_sites(&self.mesh).await;
        let mut is_alone = false;
        loop {
            let site_leader = wanted.site.leader();
            if has_other_sites && self.fetch(wanted, Reach::Site).await.is_ok() {
                return Ok(());
            }
            // After a leader has failed, nobody waits for the next one.
            if wanted.tickets().any(|ticket| ticket.acts_alone()) {
                wanted.site.fail();
                is_alone = true;
            }
            let lines_up = has_other_sites && site_leader.is_none() && !is_alone;
            let mesh = lines_up.then(|| self.queues.join(&wanted.image, Reach::Mesh));
            // A node that no longer leads its site must not stay in front of its new leader.
            locked(&wanted.mesh).clone_from(&mesh);
            let mesh_leader = async {
                mesh.as_ref()?.placed().await;
                Some((mesh.as_ref()?, mesh.as_ref()?.leader()))
            };
            let (mesh_leader, fetched) = tokio::join!(mesh_leader, self.fetch(wanted, Reach::Mesh));
            let Err(peers) = fetched else { return Ok(()) };
            let (ticket, leader) = mesh_leader.unwrap_or((&wanted.site, site_leader));
            if peers.needs_registry() || !wanted.wait_for(ticket, leader).await {
                return self.pull(wanted).await.map_err(|cause| ImageError::Pull { cause, peers });
            }
        }
    }

    async fn pull(&self, wanted: &Arc<Wanted>) -> Result<(), StartError> {
        let images = Arc::clone(&self.images);
        let wanted = Arc::clone(wanted);
        blocking(move || {
            images.pull(&wanted.image, wanted.project.as_deref(), &wanted.site.tally, &|| wanted.is_cancelled())
        })
        .await
    }

    /// Fetches the image from the members that have checked it and given it this name.
    async fn fetch(&self, wanted: &Arc<Wanted>, reach: Reach) -> Result<(), FetchError> {
        // Only an operator can put an image without a registry on a host.
        let is_trusted = wanted.project.is_none() || crate::names_no_registry(&wanted.image);
        let (target, holders) = blobs::locate(&self.mesh, &wanted.image, reach, is_trusted).await?;
        let target = serde_json::from_str(&target).map_err(HostError::of)?;
        Ok(self.store(wanted, target, Sources::of(&self.mesh, &holders), true).await?)
    }

    /// Fetches an image of the mesh's registry from the members' stores. The mesh authenticates the
    /// node, so it needs no password, and neither the route nor its certificate.
    async fn fetch_hosted(&self, wanted: &Arc<Wanted>, hosted: Hosted, is_member: bool) -> Result<(), HostError> {
        let Hosted { repository, target } = hosted;
        let target = target.ok_or_else(|| {
            let image = &wanted.image;
            let cause = format!("the mesh's registry has no image {image}; see: shoal registry tags {repository}");
            HostError::of(io::Error::other(cause))
        })?;
        let registry = self.registry.clone();
        let slots = base::request_slots::RequestSlots::current();
        let mut sources = Sources::of(&self.mesh, &[]);
        // Only holders in this repository count, so that a manifest cannot name foreign blobs.
        sources.locate = Box::new(move |digest| {
            let registry = registry.clone();
            let repository = repository.clone();
            Box::pin(slots.clone().hold(async move { registry.holders(&repository, digest, is_member).await }))
        });
        sources.loopback = Some(Box::new(self.clone()));
        self.store(wanted, target, sources, wanted.project.is_none()).await
    }

    async fn store(
        &self,
        wanted: &Arc<Wanted>,
        target: Descriptor,
        mut sources: Sources,
        is_checked: bool,
    ) -> Result<(), HostError> {
        if self.mesh.role(self.mesh.id()).await.is_ok_and(|role| role.is_trusted()) {
            sources.hello.image = Some(wanted.image.clone());
        }
        sources.ticket = Some(Arc::clone(&wanted.site));
        let cancelled = poll::until(WAIT_POLL, || std::future::ready(wanted.unwanted.load(Ordering::Relaxed)));
        let _turn = tokio::select! {
            turn = wanted.site.turn.lock() => turn,
            () = cancelled => return Err(HostError::Unwanted),
        };
        let images = Arc::clone(&self.images);
        let own = Arc::clone(wanted);
        let fetch = move || {
            let Wanted { image, project, .. } = &*own;
            let fetch = PeerFetch { image, target: &target, project: project.as_deref(), is_checked };
            images.fetch(&fetch, Arc::new(sources), &|| own.is_cancelled())
        };
        let traffic = blocking(fetch).await?;
        let text = summary(&wanted.image, &traffic, wanted.began.elapsed());
        if traffic.far > 0 {
            journal::note("image", Subject::Node(&self.mesh.id().to_string()), &text);
        } else if traffic.near > 0 {
            tracing::info!("{text}");
        }
        Ok(())
    }

    /// Returns whether every member of the mesh is alive.
    async fn all_are_here(&self) -> bool {
        let members = self.mesh.members().await;
        members.is_ok_and(|members| {
            members.iter().all(|member| matches!(member.liveness, Liveness::Alive | Liveness::Left))
        })
    }
}

fn summary(image: &str, traffic: &Traffic, time: Duration) -> String {
    let Traffic { near, far, saved, whole } = traffic;
    let image = image.split_once('@').map_or(image, |(name, _)| name);
    let [near, far, saved] = [near, far, saved].map(|bytes| show_total(*bytes));
    let whole = whole.as_ref().map(|reason| format!("; a layer came whole, because {reason}")).unwrap_or_default();
    format!(
        "{image} came from other nodes in {:.2} s: {near} from this site, {far} from other sites, {saved} saved by \
         deltas{whole}",
        time.as_secs_f64()
    )
}

/// An image that this node is getting.
struct Wanted {
    image: String,
    project: Option<String>,
    unwanted: Arc<AtomicBool>,
    site: Arc<Ticket>,
    /// The place among the leaders of the sites, once this node may have to ask the registry.
    mesh: Mutex<Option<Arc<Ticket>>>,
    began: Instant,
}

impl Wanted {
    fn tickets(&self) -> impl Iterator<Item = Arc<Ticket>> {
        std::iter::once(Arc::clone(&self.site)).chain(locked(&self.mesh).clone())
    }

    /// Returns true if the image is no longer needed. Each call keeps the places in the queues.
    fn is_cancelled(&self) -> bool {
        self.tickets().for_each(|ticket| ticket.renew());
        self.unwanted.load(Ordering::Relaxed)
    }

    /// Waits until `leader` no longer leads the queue of `ticket`. Returns false if there is no
    /// leader, or no reason to wait any longer.
    async fn wait_for(&self, ticket: &Ticket, leader: Option<u64>) -> bool {
        let is_over = || leader.is_none() || self.is_cancelled() || self.began.elapsed() > WAIT_MAX;
        poll::until(WAIT_POLL, || std::future::ready(is_over() || ticket.leader() != leader)).await;
        !is_over()
    }
}
