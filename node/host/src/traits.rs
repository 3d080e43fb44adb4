//! The traits through which the node uses its host: [`Images`], [`Containers`], [`Volumes`],
//! [`Network`], [`Proxy`] and [`Registrator`], combined in [`Engine`].
//!
//! The crate `replicas` implements them with the real engine, and `testnode` with a fake. Every
//! method may block, so call them on a blocking thread.

use crate::error::{HostError, StartError};
use access::directory::policy::{ContainerPolicy, Policies};
pub use catalog::registrator::Settings;
use client::exec::ExecRequest;
use container::overlay::Overlay;
use container::{ContainerConfig, HostPort, Mount};
pub use engine::container::lease::Term;
pub use engine::volume::identity::{Content, DataLoss, Integrity};
use image::peers::{self, Peers};
use ipnet::{Ipv4Net, Ipv6Net};
pub use network::host::{Census, TableHealth};
pub use network::{Advice, Member};
use oci::Digest;
use routes::upstream::Endpoint;
use scheduler::core::volume_standby::Superseded;
use scheduler::discovery::traffic::Traffic;
use scheduler::workload::{InstanceConfig, Inventory, LogPart, LogQuery, Observed, VolumeOwner, VolumeSeen};
use serde::{Deserialize, Serialize};
use service::mirror::{Policy, Report};
use service::{FileRef, VolumeFacts};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
pub use wireguard::{Config as TunnelConfig, Status as TunnelStatus};

/// The name of the HTTP proxy's directory below the run directory.
pub const PROXY_FOLDER: &str = "edge";
/// The name of the directory with the tunnel's key and control socket, below the run directory.
pub const TUNNEL_FOLDER: &str = "tunnel";

/// All operations that the node needs from this host's container engine.
pub trait Engine: Images + Containers + Volumes + Network + Proxy + Registrator {
    /// Returns the host's images, networks, volumes and addresses. Must be cheap, because it is
    /// called every few seconds.
    fn inventory(&self) -> Inventory;
    /// Returns the engine's directories, or `None` if this engine keeps no metrics and logs.
    fn roots(&self) -> Option<engine::Roots>;
    /// Runs a request to `shoal-backup`, see [`backup::run`].
    fn run_backup(
        &self,
        request: backup::Request,
        cancel: &backup::Cancel,
        on_event: Box<dyn Fn(backup::Event) + Send + Sync>,
    ) -> Result<backup::Outcome, backup::Error> {
        backup::run(&request, cancel, on_event)
    }
}

/// An image that other nodes have.
#[derive(Debug)]
pub struct PeerFetch<'a> {
    /// The name under which it is stored.
    pub image: &'a str,
    pub target: &'a oci::Descriptor,
    /// The project for whose share of the disk it counts.
    pub project: Option<&'a str>,
    /// Unless the image is checked already, the peers must prove its content.
    pub is_checked: bool,
}

/// One run of a mirror policy.
pub struct MirrorRun<'a> {
    pub policy: &'a Policy,
    /// The credentials for the source and the destination. `None` stands for the host's login.
    pub logins: [Option<image::remote::auth::Credentials>; 2],
    /// For each of these sides, the way to the mesh's own registry in place of a login.
    pub own: [Option<(String, image::remote::config::Loopback)>; 2],
    pub ledger: &'a dyn image::mirror::Ledger,
    pub progress: &'a dyn image::Progress,
}

impl std::fmt::Debug for MirrorRun<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("MirrorRun").field(&self.policy.name).finish()
    }
}

/// Operations on this host's image store.
pub trait Images: Send + Sync + 'static {
    /// Returns true if the image is in the host's store.
    fn has_image(&self, image: &str) -> bool;
    /// Gives the stored image `NAME:TAG@DIGEST` the name `NAME:TAG` too, unless that exists. Users
    /// look for it there, and the tag then resolves while the registry is down. A `project` tags
    /// only in its own repositories, and only an image without a tag.
    fn add_tag(&self, _image: &str, _project: Option<&str>) -> Result<(), HostError> {
        Ok(())
    }
    /// Asks the registry for the current digest of an image tag, without downloading any layers.
    fn resolve(&self, image: &str) -> Result<Digest, HostError>;
    /// Asks the copies at this site for the digest of a tag. They may be behind the registry.
    fn resolve_nearby(&self, _image: &str) -> Option<Digest> {
        None
    }
    /// Returns the digest that a name has in the host's store, and the time at which it was set.
    fn tagged(&self, _image: &str) -> Result<Option<(Digest, u64)>, HostError> {
        Ok(None)
    }
    /// Returns the digest of the manifest that the image's registry serves without credentials.
    fn resolve_public(&self, image: &str) -> Result<Digest, HostError>;
    /// Fetches an image from its registry. The image of a `project` counts for its share of the
    /// disk, and must not get the content of other images by naming their digests. `unwanted` is
    /// polled, and cancels the pull.
    fn pull(
        &self,
        image: &str,
        project: Option<&str>,
        progress: &dyn image::Progress,
        unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), StartError>;
    /// Returns the OCI descriptor of a locally stored image as JSON, or `None` if this host does
    /// not have the image.
    fn holds(&self, image: &str) -> Option<String>;
    /// Like [`Self::holds`], but only if a host of that platform would run the same manifest.
    fn holds_for(&self, _image: &str, _platform: &oci::Platform) -> Option<String> {
        None
    }
    /// Replaces the list of the images that `image prune` keeps.
    fn protect_images(&self, images: &BTreeSet<String>) -> Result<(), HostError>;
    /// Returns the unused images of each project, as `REPOSITORY@DIGEST`.
    fn evictable_images(&self) -> Result<BTreeMap<String, BTreeSet<String>>, HostError> {
        Ok(BTreeMap::new())
    }
    /// Removes the data of failed transfers, and the given [`Self::evictable_images`].
    fn evict_images(&self, _confirmed: &BTreeSet<String>) -> Result<(), HostError> {
        Ok(())
    }
    /// Opens a blob of the host's store. Returns `None` if it is missing.
    fn blob(&self, digest: &Digest) -> Result<Option<File>, HostError>;
    /// Verifies a blob of the host's store. Returns true if it was damaged, and is now removed.
    fn remove_if_damaged(&self, _digest: &Digest) -> Result<bool, HostError> {
        Ok(false)
    }
    /// Downloads an image from `peers`, verifies it and stores it. Data received before a failure
    /// is kept for the next attempt. `unwanted` is as in [`Self::pull`].
    fn fetch(
        &self,
        fetch: &PeerFetch<'_>,
        peers: Arc<dyn Peers>,
        unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<peers::Traffic, HostError>;
    /// Copies the images that a mirror policy selects from one repository to another. `unwanted` is
    /// polled during the copy and cancels it by returning true. Blobs copied by an earlier attempt
    /// are not sent again.
    fn mirror(&self, run: &MirrorRun<'_>, unwanted: &(dyn Fn() -> bool + Sync)) -> Result<Report, HostError>;
    /// Sets this node's site and the mesh's policies, so that pulls use the copies at that site.
    fn use_mirrors(&self, _site: &str, _policies: &[Policy]) {}
    /// Returns true if a policy copies the image's repository to this node's site.
    fn is_mirrored_nearby(&self, _image: &str) -> bool {
        false
    }
}

/// Operations on this host's containers.
pub trait Containers: Send + Sync + 'static {
    /// Returns an error for a service's container configuration that no node's engine can run.
    fn check_template(&self, container: &ContainerConfig) -> Result<(), HostError>;
    /// Returns a host path that the instance needs and this host lacks, such as the source of a
    /// bind mount.
    fn missing_source(&self, instance: &InstanceConfig) -> Option<String>;
    /// Creates and starts a container whose image is in the store. Returns the container's id.
    /// `files` are the instance's secrets and configs, which must never be written to a disk.
    /// `policy` applies if the service belongs to a project.
    fn start(
        &self,
        instance: &InstanceConfig,
        files: &[FileContent],
        policy: &ContainerPolicy,
    ) -> Result<String, StartError>;
    /// Returns the reason if a container runs without the user namespace that its project requires.
    fn missing_user_namespace(&self) -> Option<String>;
    /// Fails if the project with this id has exceeded its share of a disk.
    fn check_disk_share(&self, project_id: &str) -> Result<(), HostError>;
    /// Kills the containers of the projects above their shares of a disk, and returns their ids.
    fn enforce_disk_shares(&self) -> Result<BTreeSet<String>, HostError>;
    /// Brings the parent cgroups of projects up to date, and removes those without containers.
    fn limit_projects(&self, policies: &Policies) -> Result<(), HostError>;
    /// Sends the container its stop signal, then SIGKILL after `grace_ms`. Also succeeds if the
    /// container is not running.
    fn stop(&self, container: &str, grace_ms: u64) -> Result<(), HostError>;
    /// Sends a signal to the first process of a running container. Returns false and sends nothing
    /// if a starting program has no handler for it yet.
    fn signal(&self, container: &str, signal: i32) -> Result<bool, HostError>;
    /// Removes a stopped container and its log. Also succeeds if the container does not exist.
    fn remove(&self, container: &str) -> Result<(), HostError>;
    /// Reads the containers with these `ids`, or else all. The replicas among them are those whose
    /// [`LABEL_NODE`](scheduler::workload::LABEL_NODE) label equals `node`.
    fn list(&self, node: &str, ids: Option<&[String]>) -> Result<Listing, HostError>;
    /// Calls `changed` with the ids of containers that [`Self::list`] should read again, or with
    /// `None` if any container may have changed, until it returns false. An empty list means that
    /// an image, a volume or a network has changed. Does not block.
    fn watch(&self, changed: ContainersChanged) -> Result<(), HostError>;
    /// Returns a section of a container's log.
    fn logs(&self, container: &str, log_query: &LogQuery) -> Result<LogPart, HostError>;
    /// Starts an additional process in a running container.
    fn exec(&self, container: &str, ask: &ExecRequest) -> Result<Running, HostError>;
    /// Starts a process on a terminal in the container that `ask.instance` names. The process also
    /// ends if this process dies. Its `errors` hold only the reason for a failed start.
    fn terminal(&self, ask: &ExecRequest) -> Result<Running, HostError>;
    /// Begins a lease, or extends it if it exists. Returns false if it has ended. A container whose
    /// label [`LABEL`](engine::container::lease::LABEL) is `name` runs only while the lease lasts.
    /// Each grant needs a new name. Times are those of `kernel::time::since_boot`.
    fn begin_lease(&self, name: &str, term: Term) -> Result<bool, HostError>;
    /// Moves the end of a lease to `until`. Returns false if the lease has ended, which is final.
    fn extend_lease(&self, name: &str, until: Duration) -> Result<bool, HostError>;
    /// Forgets a lease whose containers have stopped. They can never start again.
    fn end_lease(&self, name: &str) -> Result<(), HostError>;
    /// Returns the names of the leases that were begun and not forgotten.
    fn leases(&self) -> Result<Vec<String>, HostError>;
}

/// The callback of [`Containers::watch`].
pub type ContainersChanged = Box<dyn Fn(Option<Vec<String>>) -> bool + Send>;

/// The result of [`Containers::list`].
#[derive(Debug, Default)]
pub struct Listing {
    /// The instance id, container id and state of each replica.
    pub replicas: Vec<(String, String, Observed)>,
    /// The project of each confined replica, by its instance id.
    pub projects: BTreeMap<String, String>,
    /// The requested containers that no longer exist or are being removed.
    pub gone: Vec<String>,
    /// The containers that may change without an event, each with the pause before its next read.
    pub again: Vec<(String, Duration)>,
}

/// Operations on this host's volumes.
pub trait Volumes: StandbyVolumes {
    /// Returns true if the mount stores its data on this host's disk. Returns false for tmpfs and
    /// network file systems.
    fn keeps(&self, instance: &InstanceConfig, mount: &Mount) -> Result<bool, HostError>;
    /// Measures a named volume: bytes on disk, and the time of the latest change to a file. May
    /// take long.
    fn measure(&self, volume: &str) -> Result<VolumeFacts, HostError>;
    /// Returns the volumes of this host. Measures them for a few seconds at most, so the size of a
    /// large volume may be a lower bound.
    fn volumes(&self) -> Result<Vec<VolumeSeen>, HostError>;
    /// Returns whether a volume or host folder still has its data.
    fn integrity(&self, volume: &str) -> Integrity;
    /// Returns true if a volume or host folder that has its home here has lost its data.
    fn is_data_missing(&self, volume: &str) -> bool {
        self.integrity(volume).loss().is_some()
    }
    /// Names the intact volumes that lose no data if their folder is emptied. Does not block.
    fn allow_emptying(&self, volumes: BTreeSet<String>);
    /// Returns true if the last call to [`Self::allow_emptying`] named the volume. Does not block.
    fn may_be_empty(&self, volume: &str) -> bool;
    /// Records that a volume has no data yet, so that its absence is no loss. Returns false if it
    /// has lost data before, unless that `is_given_up`.
    fn expect_new_volume(&self, volume: &str, is_given_up: bool) -> Result<bool, HostError>;
    /// Takes the present content of a volume for its data. Returns false if that changes nothing.
    fn adopt_content(&self, adoption: &ContentAdoption) -> Result<bool, HostError>;
    /// Describes a volume or host folder. `copy` is the id of a planned transfer to this host.
    fn volume_status(&self, volume: &str, copy: &str) -> Result<VolumeStatus, HostError>;
    /// Returns the owner of a volume, or `None` if the volume does not exist.
    fn volume_owner(&self, volume: &str) -> Result<Option<VolumeOwner>, HostError>;
    /// Gives an existing volume to a project. Fails for a folder or a device of a host.
    fn give_volume(&self, volume: &str, project_id: &str) -> Result<(), HostError>;
    /// Returns whether this host has a volume.
    fn has_volume(&self, volume: &str) -> Result<bool, HostError>;
    /// Creates a volume without driver options, unless it exists.
    fn create_volume(&self, volume: &str, labels: &BTreeMap<String, String>) -> Result<(), HostError>;
    /// Returns the record of a volume, if it exists.
    fn volume_details(&self, volume: &str) -> Result<Option<client::view::VolumeDetails>, HostError>;
    /// Removes a volume that no container uses. Succeeds if the volume does not exist.
    fn remove_volume(&self, volume: &str) -> Result<(), HostError>;
    /// Marks a volume as moving to node `to`, so that no new container can start with it. If `to`
    /// is `None`, clears the mark. Returns true if the marked volume is still in use.
    fn hold_volume(&self, volume: &str, to: Option<&str>) -> Result<bool, HostError>;
    /// Returns the volumes marked as moving by [`Self::hold_volume`], each with its destination
    /// node.
    fn held_volumes(&self) -> Result<BTreeMap<String, String>, HostError>;
    /// Discards a volume that was received from another node and that no container has used.
    ///
    /// If `copy` is a transfer id, the volume is deleted, provided that this transfer created it.
    /// If `copy` is `None`, a volume left by an unfinished move is renamed instead of deleted.
    fn discard_arrival(&self, volume: &str, copy: Option<&str>) -> Result<(), HostError>;
    /// Renames the local copy of a volume that has moved to node `to`, so that containers no longer
    /// use it. Returns the new name.
    fn retire_volume(&self, volume: &str, to: &str) -> Result<String, HostError>;
    /// Returns true if the volume is being moved, copied or imported. No container can start with
    /// it during that time.
    fn is_volume_busy(&self, volume: &str) -> bool;
    /// If the volume was moved away from this host, returns the name of the destination node and
    /// the time of the move in ms since 1970.
    fn volume_moved_to(&self, volume: &str) -> Result<Option<(String, u64)>, HostError>;
    /// Updates a shadow of this host's volumes on the node at the other end of `stream`.
    /// `progress` gets the bytes that were compared, and the size of all changed files.
    fn send_shadow(
        &self,
        job: &ShadowJob,
        stream: UnixStream,
        progress: &dyn Fn(u64, u64),
    ) -> Result<snapshot::shadow::Sent, HostError>;
    /// Returns the shadows that this host stores.
    fn shadows(&self) -> Vec<ShadowSeen>;
    /// Returns [`ShadowSeen::as_of_ms`] of one shadow, or `None` if that is missing or may have
    /// been changed. Unlike [`Self::shadows`], it fails for one that cannot be read.
    fn shadow_moment(&self, id: &ShadowId) -> Result<Option<service::Ms>, HostError>;
    /// Turns a complete shadow into volumes, and renames other volumes of their names.
    fn install_shadow(&self, id: &ShadowId) -> Result<(), HostError>;
    /// Removes a shadow, unless it is a standby and `keep_standby` is set. Without that, the call
    /// is quick and leaves the files to [`Self::sweep_shadows`].
    fn drop_shadow(&self, id: &ShadowId, keep_standby: bool) -> Result<(), HostError>;
    /// Removes the shadows of moves and copies that were never finished.
    fn sweep_shadows(&self) -> Result<(), HostError>;
    /// Serves one request of the volume protocol on a stream; see `storage::volumes::protocol`.
    fn serve_volume(&self, stream: UnixStream);
}

/// The argument of [`Volumes::adopt_content`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContentAdoption {
    pub volume: String,
    /// True if an empty folder is never again a loss.
    pub may_be_empty: bool,
    /// The origin of the newest standby copy. The content counts as at least that new.
    pub origin: Option<service::StandbyOrigin>,
}

/// Identifies a shadow on the node that stores it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ShadowId {
    /// The node that has the volumes.
    pub source: service::NodeId,
    pub volumes: BTreeSet<String>,
    /// For `volume copy`, the name of the new volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copy_as: Option<String>,
    /// For a member's `volume copy`, the ids of the projects of the source and of the new volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owners: Option<Box<[String; 2]>>,
}

impl ShadowId {
    /// Returns the id of the shadow that standbys and moves of `volumes` share.
    #[must_use]
    pub fn new(source: service::NodeId, volumes: BTreeSet<String>) -> Self {
        Self { source, volumes, copy_as: None, owners: None }
    }
}

/// A shadow that a node stores.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShadowSeen {
    pub id: ShadowId,
    /// The time of the last complete moment, by the source's clock. `None` if there is none yet.
    pub as_of_ms: Option<service::Ms>,
    /// False if the shadow only serves a move or a copy.
    pub is_standby: bool,
    /// The size of the files, with those of an unfinished transfer.
    pub bytes: u64,
}

/// One update of a shadow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShadowJob {
    pub id: ShadowId,
    pub pass: ShadowPass,
}

/// The purpose of an update of a shadow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ShadowPass {
    /// Copies most of the data of a move while containers use the volumes.
    Live,
    /// Copies one moment of volumes that containers use, and keeps the shadow.
    Standby,
    /// Copies held volumes that no container uses, and installs them. Holds the id of each
    /// volume's transfer.
    Final(BTreeMap<String, String>),
}

/// Operations on the local volumes that have a standby copy on another node.
pub trait StandbyVolumes: Send + Sync + 'static {
    /// Returns the origin of the last copy that was begun from a volume's present folder.
    fn standby_origin(&self, volume: &str) -> Result<Option<service::StandbyOrigin>, HostError>;
    /// Stores the origin of the next copy with a volume.
    fn set_standby_origin(&self, volume: &str, origin: service::StandbyOrigin) -> Result<(), HostError>;
    /// Renames this host's old copy of a volume, if it has one. Returns false while that is in use.
    fn set_aside(&self, old: &Superseded) -> Result<bool, HostError>;
}

/// The facts that decide whether a volume can move from or to a host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeStatus {
    pub content: Content,
    /// Bytes on disk. For a volume with very many files, this is a lower bound.
    pub bytes: u64,
    /// True if the volume mounts a file system of its own, which cannot be sent.
    pub is_mount: bool,
    /// True if the host has a volume of this name that the transfer must not replace.
    pub is_taken: bool,
    /// True if the transfer has delivered the volume, and nothing has used it since.
    #[serde(default)]
    pub has_arrived: bool,
    /// The number of bytes that the host can receive; 0 if its disk cannot be written.
    pub free_bytes: u64,
}

/// Operations on this host's part of the overlay network that connects service containers.
pub trait Network: Send + Sync + 'static {
    /// Creates the local network for service containers, unless it already exists. Uses the first
    /// pair of IPv4 and IPv6 subnets in `candidates` that is free on this host.
    ///
    /// Returns the network's IPv4 subnet and creation time (ms since 1970), or `None` if the engine
    /// has no overlay networking.
    fn claim(&self, candidates: &[(Ipv4Net, Ipv6Net)]) -> Result<Option<(Ipv4Net, u64)>, HostError>;
    /// Applies the routes to other nodes, the published ports and the DNS names of services. Only
    /// changes since the previous call are written to the kernel.
    fn route(&self, traffic: &Traffic) -> Result<(), HostError>;
    /// Gives the engine the mesh's overlay networks, apart from `mesh`. `None` is for a host that
    /// has left the mesh.
    fn set_overlays(&self, overlays: Option<&[Overlay]>) -> Result<(), HostError>;
    /// Opens the socket on which containers ask to join overlay networks.
    fn listen_for_joins(&self) -> Result<UnixListener, HostError>;
    /// Returns this host's containers on overlay networks, or `only` those with these ids.
    fn members(&self, only: Option<&BTreeSet<String>>) -> Result<Vec<Member>, HostError>;
    /// Records the addresses that a container has been granted.
    fn record_member(&self, member: &Member) -> Result<(), HostError>;
    /// Returns the path of a running container's network namespace.
    fn namespace(&self, container: &str) -> Result<PathBuf, HostError>;
    /// Returns the address of `name` among the extra hosts of a running container.
    fn extra_host(&self, container: &str, name: &str) -> Result<Option<IpAddr>, HostError>;
    /// Applies the configuration of WireGuard, or removes the device if there is none.
    fn tunnel(&self, config: Option<&TunnelConfig>) -> Result<TunnelStatus, HostError>;
    /// Closes the connections to containers that no longer have a route since an earlier call to
    /// [`Self::route`]. This can be slow.
    fn sweep(&self) -> Result<(), HostError>;
    /// Keeps projects within their shares of the conntrack table. This can be slow.
    fn check_connections(&self, census: &mut Census) -> Result<TableHealth, HostError>;
    /// Ensures that the network's DNS resolver is running, even if there are no containers yet.
    /// Must be cheap, because it is called every few seconds.
    fn tend(&self) -> Result<(), HostError>;
    /// Restores the packet filters that another program has deleted. Cheap if there are none.
    fn keep_filters(&self) -> Result<(), HostError>;
    /// Repairs the other parts of the host's network, if [`Self::keep_filters`] has seen a change.
    /// Returns the repairs that fail or recur, and the probes of the network that fail.
    fn keep_network(&self) -> Vec<Advice>;
    /// Returns true if the node has seen containers on this host. Does not block.
    fn has_containers(&self) -> bool;
    /// Returns true, once, if [`Self::keep_filters`] has seen a change of the host's network.
    fn take_network_news(&self) -> bool;
    /// Returns a descriptor that is readable when [`Self::keep_filters`] may have work.
    fn filter_changes(&self) -> Option<OwnedFd>;
    /// Allows the network's DNS resolver to exit once the last container has stopped. Called when
    /// the node process shuts down.
    fn rest(&self);
    /// Removes the network, its routes and its ports. Called when the node leaves the mesh.
    fn unroute(&self) -> Result<(), HostError>;
}

/// The operations that the HTTP proxy needs from this host.
pub trait Proxy: Send + Sync + 'static {
    /// Returns the proxy's directory, or `None` if this engine runs no proxy.
    fn proxy_folder(&self) -> Option<PathBuf>;
    /// Returns the path of `shoal-edge`.
    fn proxy_program(&self) -> Result<PathBuf, HostError>;
    /// Returns the containers that run or are about to restart, except replicas that publish no
    /// port of their own.
    fn running(&self) -> Result<Vec<LocalContainer>, HostError>;
    /// Calls `changed` whenever [`Self::running`] or [`Self::requested_ports`] may have changed,
    /// until it returns false. Its argument is true if a container has changed. Does not block.
    fn watch_running(&self, changed: Box<dyn Fn(bool) -> bool + Send>);
    /// Tells starting containers which ports the proxy may open, and which it gives up on request.
    fn offer_ports(&self, all: &BTreeSet<u16>, releasable: &BTreeSet<u16>) -> Result<(), HostError>;
    /// Returns those of `ports` that a starting container has asked for.
    fn requested_ports(&self, ports: &BTreeSet<u16>) -> BTreeSet<u16>;
    /// Keeps `addresses` from new containers while the proxy `pid` outlives this process.
    fn set_backends(&self, pid: u32, addresses: &BTreeSet<std::net::IpAddr>) -> Result<(), HostError>;
    /// Keeps the `recent` backends from new containers until the newly `absent` members return.
    fn hold_backends(&self, absent: &BTreeSet<String>, recent: &BTreeSet<std::net::IpAddr>) -> Result<(), HostError>;
    /// Records the service ports that routes use. New instances must listen on them to be ready.
    fn set_routed(&self, endpoints: &BTreeSet<Endpoint>);
}

/// The operations that Registrator needs from this host.
pub trait Registrator: Send + Sync + 'static {
    /// Returns the running containers that publish a port and are not replicas.
    /// [`Proxy::watch_running`] reports their changes.
    fn plain_containers(&self) -> Result<Vec<PlainContainer>, HostError>;
    /// Returns the settings in the image of a container, unless the container cannot be read.
    fn image_settings(&self, container: &str) -> Option<Settings>;
}

/// A container outside services, with the properties that matter to Registrator.
#[derive(Debug, Clone)]
pub struct PlainContainer {
    pub id: String,
    pub name: String,
    pub image: String,
    pub settings: Settings,
    /// On the host's network, these are the exposed ports.
    pub ports: Vec<network::PublishedPort>,
    /// True if it is not paused, and passes its health check if it has one.
    pub is_ready: bool,
}

/// A container of this host, with the properties that matter to HTTP routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LocalContainer {
    pub id: String,
    pub name: String,
    pub image: String,
    /// Its own labels, and those of its image that cannot define a route.
    pub labels: BTreeMap<String, String>,
    /// True if it runs, is not paused, and passes its health check if it has one.
    pub is_ready: bool,
    /// The address at which this host reaches it.
    pub address: Option<IpAddr>,
    /// Its DNS aliases on each of its networks.
    pub networks: BTreeMap<String, Vec<String>>,
    /// The DNS names that its compose project declares, each with its service if that is known, or
    /// else with itself.
    pub declared_names: BTreeMap<String, String>,
    /// The TCP ports that it or its image exposes.
    pub exposed: BTreeSet<u16>,
    pub published: Vec<HostPort>,
}

const PROJECT_LABEL: &str = "com.docker.compose.project";
const SERVICE_LABEL: &str = "com.docker.compose.service";
/// The label that is `True` on the containers of `compose run`.
const ONE_OFF_LABEL: &str = "com.docker.compose.oneoff";

/// Returns true if `compose run` created the container. Its labels then define no routes.
pub fn is_one_off(container: &LocalContainer) -> bool {
    container.labels.get(ONE_OFF_LABEL).is_some_and(|value| value == "True")
}

/// Returns the project and the service of a container of `compose up`.
pub fn compose_service(container: &LocalContainer) -> Option<(&str, &str)> {
    let label = |key| container.labels.get(key).map(String::as_str).filter(|_| !is_one_off(container));
    label(PROJECT_LABEL).zip(label(SERVICE_LABEL))
}

/// A decrypted secret or config for a container.
pub struct FileContent {
    pub file: FileRef,
    pub bytes: Vec<u8>,
    /// The template from which `bytes` were rendered, and the time of that in ms since 1970.
    pub template: Option<(super::rendered::Stored, u64)>,
    pub charge: super::file_memory::Charge,
}

impl fmt::Debug for FileContent {
    /// Omits the value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileContent").field("file", &self.file).finish_non_exhaustive()
    }
}

/// A process started in a container by exec. Its stdio descriptors are in non-blocking mode.
pub struct Running {
    /// Stdin of the process; absent if it gets no input.
    pub input: Option<OwnedFd>,
    /// Stdout of the process, or its terminal.
    pub output: Option<OwnedFd>,
    /// Stderr of the process. On a terminal, stderr is merged into `output` instead.
    pub errors: Option<OwnedFd>,
    /// Waits for the process to exit and returns its exit code.
    pub wait: Box<dyn FnOnce() -> i32 + Send>,
    /// Terminates the process: sends SIGTERM on the first call and SIGKILL on later calls.
    pub kill: Box<dyn Fn() + Send + Sync>,
    /// Sets the size of the terminal: rows, columns.
    pub resize: Box<dyn Fn(u16, u16) + Send + Sync>,
}

impl fmt::Debug for Running {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Running").field("output", &self.output).finish_non_exhaustive()
    }
}
