//! Errors from the node's operations on the local container engine. Each error message includes the
//! full chain of causes, outermost first.

use scheduler::condition::one_line;
use scheduler::instance::InstanceError;
use service::{FailureKind, PlaceholderError};
use std::error::Error;
use std::path::PathBuf;
use text::error::chain;
use thiserror::Error;
use tokio::task::JoinError;

/// Maximum length of an error text in a finding, which keeps the published row small.
const TEXT_CHARS_MAX: usize = 400;

/// Shortens an error for a finding.
pub fn brief(text: &str) -> String {
    one_line(text, TEXT_CHARS_MAX)
}

/// A boxed error from another crate.
pub type Cause = Box<dyn Error + Send + Sync>;

/// An error from an operation on the local host.
#[derive(Debug, Error)]
pub enum HostError {
    /// The engine, its store or a registry failed.
    #[error("{}", chain(&**cause))]
    Engine { cause: Cause },
    /// The container configuration could not be built from the service.
    #[error(transparent)]
    Instance(#[from] InstanceError),
    /// The source directory of a bind mount could not be inspected.
    #[error("failed to inspect {}: {cause}", path.display())]
    Folder { path: PathBuf, cause: std::io::Error },
    /// This host already has an unrelated network with the name that the mesh needs for its service
    /// containers.
    #[error("network {name} exists but does not belong to the mesh; remove it: shoal network rm {name}")]
    ForeignNetwork { name: String },
    /// The stored spec of a project's service breaks the rules for projects.
    #[error("the service belongs to a project, but its spec is not confined ({refusal})")]
    NotConfined { refusal: confinement::Refusal },
    /// The service of a project names a volume that stands for a folder or a device of the host.
    #[error(
        "volume {name} holds a folder or a device of a host, which a project cannot mount or copy; use another name"
    )]
    HostVolume { name: String },
    /// Another container or service has a port or an address of the replica.
    #[error("{resource} is already allocated; choose another, or find its holder in the node's log")]
    Taken { resource: String },
    /// A volume has a name of a project, but stores another owner.
    #[error(
        "the project does not own volume {name}; use another name, or ask an operator to run `shoal project adopt \
         PROJECT NODE:{name}`"
    )]
    ForeignVolume { name: String },
    #[error(
        "volume {name} belongs to a project, whose members can read and change it; use another name, or accept that \
         with the container label shoal.shares-volumes=true"
    )]
    ProjectVolume { name: String },
    #[error("the project has its {max} volumes on this node; remove one with `shoal volume rm`")]
    TooManyVolumes { max: usize },
    #[error(
        "the project has used up its share of this node's nearly full disk; remove data with \
         `shoal service rm` and `shoal volume rm`, and try again some seconds later"
    )]
    DiskShare,
    #[error(
        "the project stores {} on this node, and its disk quota is {}; remove data with `shoal service rm` and `shoal \
         volume rm`, and try again some seconds later",
        text::quantity::show_memory(*used),
        text::quantity::show_memory(*quota)
    )]
    DiskQuota { used: u64, quota: u64 },
    /// Every candidate subnet for this node's containers is already in use on this host.
    #[error("no subnet is free")]
    NoSubnet,
    /// The image cannot be fetched from peers, because this host's policy requires a signature and
    /// peers do not send signatures.
    #[error("the signature policy of this host lets {image} come from its registry only")]
    Unsigned { image: String },
    /// The operation was cancelled.
    #[error("the operation was cancelled")]
    Unwanted,
    /// The engine's worker thread panicked.
    #[error("the engine's thread failed: {cause}")]
    Thread { cause: JoinError },
}

impl HostError {
    /// Wraps an error from the engine, the image store or a registry.
    pub fn of(error: impl Error + Send + Sync + 'static) -> Self {
        Self::Engine { cause: Box::new(error) }
    }
}

impl From<PlaceholderError> for HostError {
    fn from(error: PlaceholderError) -> Self {
        Self::Instance(error.into())
    }
}

impl From<image::pull::PullError> for HostError {
    fn from(error: image::pull::PullError) -> Self {
        Self::of(error)
    }
}

impl From<JoinError> for HostError {
    fn from(cause: JoinError) -> Self {
        Self::Thread { cause }
    }
}

/// Failure to fetch an image or to start a container.
#[derive(Debug, Error)]
#[error("{cause}")]
pub struct StartError {
    /// The cause of the failure if it is permanent, or `None` if a retry may succeed.
    pub kind: Option<FailureKind>,
    pub cause: HostError,
}

impl From<HostError> for StartError {
    fn from(cause: HostError) -> Self {
        Self { kind: None, cause }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_holds_all_causes() {
        #[derive(Debug, Error)]
        #[error("failed to pull a:1")]
        struct Pull {
            source: std::io::Error,
        }
        let error = HostError::of(Pull { source: std::io::Error::other("the disk is full") });
        assert_eq!(StartError::from(error).to_string(), "failed to pull a:1: the disk is full");
    }
}
