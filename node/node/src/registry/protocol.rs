//! The requests between nodes about the registry. They and their answers are JSON, except for the
//! bytes of a blob.

use super::handle::MeshRegistry;
use oci::Digest;
use p2p::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io;
use std::time::Duration;

/// The protocol of a [`Read`]. An [`Order`] waits for reads, so the two must not share a limit.
pub(crate) const READS: &str = "/shoal/registry-read/1";
/// The protocol of an [`Order`].
pub(super) const ORDERS: &str = "/shoal/registry-order/1";
/// Maximum number of digests or rows in one request.
pub(super) const BATCH_MAX: usize = 2_048;
/// The time after which a member answers an order, even if its work goes on.
pub(super) const WORK_WITHIN: Duration = Duration::from_secs(2);
/// The time after which a silent member is passed over.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// A question of a member, or of a worker about the images of its work.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Read {
    /// Asks for the result of [`crate::images::hosted::find`].
    Resolve { image: String },
    /// Asks for the result of [`MeshRegistry::is_private_name`].
    Private { image: String },
    /// Asks for the result of [`MeshRegistry::availability`].
    Stored { image: String },
    /// Asks for the size of each digest, if the member has its content and lists it in the
    /// repository. `renews` protects those blobs from garbage collection, as a push does.
    Sizes { repository: String, digests: Vec<Digest>, renews: bool },
    /// Asks for the result of [`MeshRegistry::spare_bytes`].
    Space,
    /// Asks for bytes, in the form of [`crate::images::blobs::Want::Part`].
    Part { digest: Digest, offset: u64, bytes: u64 },
}

/// A request of a member that changes another one's files.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Order {
    /// Asks to fetch content, and to list it as a blob of `repository` if one is given. The answer
    /// is `true` once it is on the disk. After `false`, the caller asks again.
    Copy { repository: Option<String>, digest: Digest, size: u64, holders: Vec<NodeId> },
    /// Asks to wait until the row `id` has `body`, to apply the repository's rows, and to stop
    /// listing the blobs `unlisted`.
    Apply { repository: String, row: Option<(String, Option<String>)>, unlisted: Vec<Digest> },
    /// Asks to collect garbage. The answer is the number of blobs and bytes, if it is known yet.
    Collect,
}

impl MeshRegistry {
    /// Sends a request to another member.
    pub(super) async fn ask<T: DeserializeOwned>(
        &self,
        peer: NodeId,
        protocol: &str,
        request: &(impl Serialize + Sync),
    ) -> io::Result<T> {
        let answer = tokio::time::timeout(ANSWER_WITHIN, crate::calls::call(&self.mesh, peer, protocol, request)).await;
        answer.unwrap_or(Err(crate::calls::CallError::Late)).map_err(io::Error::other)
    }
}
