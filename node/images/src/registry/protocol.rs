//! The requests between nodes about the registry.

use super::handle::MeshRegistry;
use crate::Availability;
use base::peers::{self, Channel, PeerCall};
use cluster::hosted::{Entry, Hosted};
use oci::Digest;
use p2p::NodeId;
use std::io;
use std::time::Duration;

/// The channel of the questions of a member, or of a worker about the images of its work.
const READS: Channel = Channel::among_members("registry-read").also_from_workers();
const QUESTIONS: Channel = READS.within(ANSWER_WITHIN);
/// The channel of the requests that change a member's files. They wait for reads, so the two must
/// not share a limit.
const ORDERS: Channel = Channel::among_members("registry-order").within(ANSWER_WITHIN);
/// Maximum number of digests or rows in one request.
pub(super) const BATCH_MAX: usize = 2_048;
/// The time after which a member answers an order, even if its work goes on.
pub(super) const WORK_WITHIN: Duration = Duration::from_secs(2);
/// The time after which a silent member is passed over.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

base::peer_calls! {
    /// Asks for the result of [`cluster::hosted::find`].
    pub(super) struct Resolve { image: String } -> Option<Hosted>, on QUESTIONS;
    /// Asks for the result of [`MeshRegistry::is_private_name`].
    pub(super) struct IsPrivate { image: String } -> bool, on QUESTIONS;
    /// Asks for the result of [`MeshRegistry::availability`].
    pub(super) struct IsStored { image: String } -> Option<Availability>, on QUESTIONS;
    /// Asks for the size of each digest, if the member has its content and lists it in the
    /// repository. `renews` protects those blobs from garbage collection, as a push does.
    pub(super) struct Sizes { repository: String, digests: Vec<Digest>, renews: bool }
        -> Vec<Option<u64>>, on QUESTIONS;
    /// Asks for the result of [`MeshRegistry::spare_bytes`].
    pub(super) struct Space {} -> u64, on Channel::among_members(READS.name).within(ANSWER_WITHIN);
    /// Asks to fetch content, and to list it as a blob of `repository` if one is given. The answer
    /// is `true` once it is on the disk. After `false`, the caller asks again.
    pub(super) struct Keep { repository: Option<String>, digest: Digest, size: u64, holders: Vec<NodeId> }
        -> bool, on ORDERS;
    /// Asks to wait until `row` has arrived, to apply the repository's rows, and to stop
    /// listing the blobs `unlisted`.
    pub(super) struct Apply { repository: String, row: Option<(String, Option<Entry>)>, unlisted: Vec<Digest> }
        -> bool, on ORDERS;
    /// Asks to collect garbage. The answer is the number of blobs and bytes, if it is known yet.
    pub(super) struct Collect {} -> Option<(usize, u64)>, on ORDERS;
}

impl MeshRegistry {
    /// Sends a request to another member.
    pub(super) async fn ask<C: PeerCall>(&self, peer: NodeId, call: &C) -> io::Result<C::Reply> {
        peers::call(&self.mesh, peer, call).await.map_err(io::Error::other)
    }
}
