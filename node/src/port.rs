//! The traits through which the node uses its host: [`Images`], [`Containers`], [`Volumes`] and
//! [`Network`], combined in [`Engine`].
//!
//! `containers/` implements them with the real engine, and `idle.rs` with a fake for tests. Every
//! method may block, so call them on a blocking thread.

use crate::error::{HostError, StartError};
use container::{LogConfig, Mount};
use futures::future::BoxFuture;
use ipnet::{Ipv4Net, Ipv6Net};
use oci::Digest;
use scheduler::exec::Ask;
use scheduler::mirror::{Policy, Report};
use scheduler::model::VolumeFacts;
use scheduler::port::{InstanceConfig, Inventory, LogPart, LogQuery, Observed, Traffic, VolumeSeen};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

/// The engine of this host.
pub trait Engine: Images + Containers + Volumes + Network {
    /// Returns the host's images, networks, volumes and addresses, or `None` on error. Must be
    /// cheap, because it is called every few seconds.
    fn inventory(&self) -> Option<Inventory>;
}

/// The images of this host.
pub trait Images: Send + Sync + 'static {
    /// Returns true if the image is in the host's store.
    fn has_image(&self, image: &str) -> bool;
    /// Returns the digest that an image's registry has for its tag now. Fetches no content.
    fn resolve(&self, image: &str) -> Result<Digest, HostError>;
    /// Fetches an image from its registry.
    fn pull(&self, image: &str) -> Result<(), StartError>;
    /// Returns the descriptor (JSON) that an image's name points at; `None` if the host lacks the
    /// image.
    fn holds(&self, image: &str) -> Option<String>;
    /// Returns a part of a blob, at most `bytes` long.
    fn blob(&self, digest: &str, offset: u64, bytes: u64) -> Result<Vec<u8>, HostError>;
    /// Fetches the image with descriptor `target` (JSON) using `read`, verifies it and tags it as
    /// `image`. Data received before a failure is kept for the next attempt.
    fn fetch(&self, image: &str, target: &str, read: ReadPart<'_>) -> Result<(), HostError>;
    /// Runs a mirror policy once, stopping soon after `unwanted` returns true. Blobs copied by an
    /// earlier attempt are not sent again.
    fn mirror(&self, policy: &Policy, unwanted: &(dyn Fn() -> bool + Sync)) -> Result<Report, HostError>;
}

/// The containers of this host.
pub trait Containers: Send + Sync + 'static {
    /// Returns an error for log drivers and options that this host's engine does not support.
    fn check_logging(&self, logging: &LogConfig) -> Result<(), HostError>;
    /// Creates and starts a container whose image is in the store. Returns the container's id.
    fn start(&self, instance: &InstanceConfig) -> Result<String, StartError>;
    /// Sends the stop signal, then SIGKILL after the grace. Succeeds if the container does not run.
    fn stop(&self, container: &str, grace_ms: u64) -> Result<(), HostError>;
    /// Removes a container that does not run, with its log. Succeeds if there is none.
    fn remove(&self, container: &str) -> Result<(), HostError>;
    /// Returns the containers with [`LABEL_NODE`](scheduler::port::LABEL_NODE) equal to `node`:
    /// instance id, container id and state.
    fn list(&self, node: &str) -> Result<Vec<(String, String, Observed)>, HostError>;
    /// Returns a section of a container's log.
    fn logs(&self, container: &str, log_query: &LogQuery) -> Result<LogPart, HostError>;
    /// Starts an additional process in a running container.
    fn exec(&self, container: &str, ask: &Ask) -> Result<Running, HostError>;
}

/// The volumes of this host.
pub trait Volumes: Send + Sync + 'static {
    /// Returns whether data that an instance writes to this mount stays on this host, and not in
    /// memory or on a network file system.
    fn keeps(&self, instance: &InstanceConfig, mount: &Mount) -> Result<bool, HostError>;
    /// Measures a named volume: bytes on disk, and the time of the latest change to a file. May
    /// take long.
    fn measure(&self, volume: &str) -> Result<VolumeFacts, HostError>;
    /// Returns the volumes of this host. Measures them for a few seconds at most, so the size of a
    /// large volume may be a lower bound.
    fn volumes(&self) -> Result<Vec<VolumeSeen>, HostError>;
    /// Returns whether this host has a volume.
    fn has_volume(&self, volume: &str) -> Result<bool, HostError>;
    /// Removes a volume that no container uses. Succeeds if the volume does not exist.
    fn remove_volume(&self, volume: &str) -> Result<(), HostError>;
    /// Keeps containers from starting with a volume whose content moves to the node `to`; `None`
    /// lets them start again. Returns whether a container still runs with the volume.
    fn hold_volume(&self, volume: &str, to: Option<&str>) -> Result<bool, HostError>;
    /// Returns the volumes that [`Self::hold_volume`] holds, with the nodes they move to.
    fn held_volumes(&self) -> Result<BTreeMap<String, String>, HostError>;
    /// Discards a volume that was copied from another node and never used. With a `copy` id,
    /// removes it if that copy created it. Without one, renames it if a move created it.
    fn discard_arrival(&self, volume: &str, copy: Option<&str>) -> Result<(), HostError>;
    /// Renames the old copy that stays on this host after a move, and returns the new name.
    fn retire_volume(&self, volume: &str, to: &str) -> Result<String, HostError>;
    /// Returns whether containers cannot start with a volume now, since its content is being moved,
    /// copied or imported.
    fn is_volume_busy(&self, volume: &str) -> bool;
    /// Returns the name of the node to which a volume that this host lacks has moved, and when, in
    /// milliseconds since 1970.
    fn volume_moved_to(&self, volume: &str) -> Result<Option<(String, u64)>, HostError>;
    /// Sends a volume's content over a stream to a node that creates the volume `new` from it. `id`
    /// identifies the copy: the copy may replace the result of an earlier attempt with this id, and
    /// no other content. `progress` is called with the number of bytes sent and the estimated
    /// total.
    fn send_volume(
        &self,
        volume: &str,
        new: &str,
        id: &str,
        stream: UnixStream,
        progress: &dyn Fn(u64, u64),
    ) -> Result<(), HostError>;
    /// Serves one request of the volume protocol on a stream, see [`protocol`](crate::volumes::protocol).
    fn serve_volume(&self, stream: UnixStream);
}

/// The network between the containers of the mesh, on this host.
pub trait Network: Send + Sync + 'static {
    /// Creates the network that this node's containers join, unless it exists. Takes the first
    /// subnet of `candidates` that this host can have, with its IPv6 subnet. Returns the subnet and
    /// the time of the network's creation (ms since 1970); `None` if this host can have none.
    fn claim(&self, candidates: &[(Ipv4Net, Ipv6Net)]) -> Result<Option<(Ipv4Net, u64)>, HostError>;
    /// Sets the routes to other nodes, the published ports and the names. Only differences touch
    /// the kernel.
    fn route(&self, traffic: &Traffic) -> Result<(), HostError>;
    /// Ends connections to containers that [`Self::route`] has found gone. May take long.
    fn sweep(&self) -> Result<(), HostError>;
    /// Keeps the network's resolver running, also before the first container. Cheap: called every
    /// few seconds.
    fn tend(&self) -> Result<(), HostError>;
    /// Lets the resolver exit with the last container. Called when the node process stops.
    fn rest(&self);
    /// Removes the network, its routes and its ports. Called when the node leaves the mesh.
    fn unroute(&self) -> Result<(), HostError>;
}

/// Reads bytes of a blob from a node that holds it: at least one byte, from the beginning of the
/// range.
pub type ReadPart<'a> = &'a (dyn Fn(Digest, Range<u64>) -> BoxFuture<'a, Result<Vec<u8>, HostError>> + Send + Sync);

/// A process that was started in a container. Its streams do not block.
pub struct Running {
    /// Stdin of the process; absent if it gets no input.
    pub input: Option<OwnedFd>,
    /// Stdout of the process, or its terminal.
    pub output: Option<OwnedFd>,
    /// Stderr of the process; absent with a terminal.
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
