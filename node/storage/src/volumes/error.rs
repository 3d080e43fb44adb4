//! Errors of requests about volumes.

use super::COPIES_MAX;
use base::peers::{CallError, SILENCE_HINT};
use client::Problem;
use host::error::{Cause, HostError};
use p2p::mesh;
use thiserror::Error;

/// Failure of a request about volumes, on this node or another one.
#[derive(Debug, Error)]
pub enum VolumeError {
    #[error("project {project} has {count} volumes in all replicas; remove unused ones with `shoal volume rm`")]
    TooMany { project: String, count: usize },
    /// The node has reached its limit of concurrent copies.
    #[error("this node has {max} copies under way: try again later", max = COPIES_MAX)]
    Full,
    /// The party has no slot left for a transfer.
    #[error("your share of the node's transfers of volumes is in use: try again later")]
    Busy,
    /// The volume is being moved to another node.
    #[error("volume {volume} is on its way to {to}: copy it there")]
    Leaving { volume: String, to: String },
    /// A running container uses the volume.
    #[error("a container runs with volume {volume}: stop it first, or the copy would be inconsistent")]
    Running { volume: String },
    /// The volume cannot be discarded, because it has its home on this node, is being moved here,
    /// or stands in for a standby copy.
    #[error("cannot discard volume {volume}: this node needs its data")]
    Needed { volume: String },
    /// The volume has its home on this node, but its data is not there.
    #[error("the data of volume {volume} is missing on its node")]
    Missing { volume: String },
    /// The name of the volume has a variable of its node.
    #[error("volume {volume} would have another name on another node, so it can have no standby")]
    NamedAfterNode { volume: String },
    /// A replica must start with a new volume, but this node has old data under that name.
    #[error("volume {volume} has old data on this node: remove it, or use it with `shoal volume adopt`")]
    Stale { volume: String },
    /// The target of a move is down or has left.
    #[error("the target node is down")]
    TargetDown,
    /// The target of a move was drained after it had been chosen.
    #[error("the target node is drained, so the replica could not start there")]
    TargetDrained,
    /// The target of a move cannot get an image of the replicas.
    #[error("the target failed to fetch {image}: {cause}")]
    Image { image: String, cause: String },
    /// The record of which node owns the volume could not be written to the replicated table.
    #[error("failed to write the home of volume {volume}: {source}")]
    Home { volume: String, source: mesh::Error },
    /// This version cannot parse the record of a volume's home.
    #[error("failed to read the home of volume {key}: {source}; upgrade this node")]
    Unreadable { key: String, source: base::tables::Damage },
    /// The node could not open a dedicated port for the transfer.
    #[error("failed to open a port for the copy: {cause}")]
    Port { cause: Cause },
    /// This node is a worker, and the request is for another node.
    #[error(
        "a worker has no access to the volumes of other nodes; use a member, and `shoal volume export` for a worker's data"
    )]
    Worker,
    /// An operation on the local host failed.
    #[error(transparent)]
    Host(#[from] HostError),
    /// The mesh's table could not be read.
    #[error(transparent)]
    Mesh(#[from] mesh::Error),
    /// The node with the volume did not answer, or refused.
    #[error(transparent)]
    Call(#[from] CallError),
}

impl VolumeError {
    /// Returns true if the node with the volume did not answer.
    pub fn is_silence(&self) -> bool {
        matches!(self, Self::Call(error) if error.is_silence())
    }

    /// Returns the cause for a message that names the node itself.
    pub fn reason(&self) -> String {
        match self {
            Self::Call(error) => error.reason(),
            _ => self.to_string(),
        }
    }

    /// Like [`Self::reason`], with advice if the node did not answer.
    pub(crate) fn with_hint(&self) -> String {
        if self.is_silence() { format!("{}; {SILENCE_HINT}", self.reason()) } else { self.reason() }
    }

    /// Converts the error of a volume operation on `node`.
    pub fn on(&self, node: &str) -> Problem {
        let detail = format!("{node}: {}", self.with_hint());
        if self.is_silence() { Problem::unreachable(detail) } else { Problem::refused(detail) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_node_gives_advice_and_no_protocol_or_id() {
        let silence = mesh::Error::Call {
            peer: "00000000000000ab".parse().unwrap(),
            protocol: "/example/1".to_owned(),
            reason: "it cannot be reached".to_owned(),
        };
        assert_eq!(VolumeError::Call(silence.into()).with_hint(), format!("it cannot be reached; {SILENCE_HINT}"));
        assert_eq!(VolumeError::Busy.with_hint(), VolumeError::Busy.to_string());
    }
}
