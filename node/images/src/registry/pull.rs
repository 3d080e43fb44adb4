//! Fetches the image of a service from the members' stores. The mesh authenticates the node, so it
//! needs no password, and neither the route nor its certificate.

use super::content::{ATTEMPTS, unheld};
use super::handle::MeshRegistry;
use super::protocol::{IsPrivate, IsStored, READS, Resolve};
use crate::blobs::Holders;
use crate::{Availability, local_repository};
use base::peers::PeerCall;
use base::poll::Attempts;
use cluster::hosted::{self, Hosted};
use futures::future::BoxFuture;
use host::error::HostError;
use host::traits::Images;
use kernel::sync::locked;
use oci::{Digest, Reference};
use p2p::NodeId;
use serve::limiter::Party;
use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The number of members that a worker asks even if that takes longer than [`ASK_FOR`].
const ASKED_MIN: usize = 3;
/// The time for which a worker keeps asking. A member refuses until it knows the assignment.
const ASK_FOR: Duration = Duration::from_secs(5);
/// The pause after all members have refused.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// The reader of one image's blobs.
struct Source {
    registry: MeshRegistry,
    repository: String,
    /// True if this node has a store of its own.
    is_member: bool,
    party: Party,
    holders: Mutex<HashMap<Digest, NodeId>>,
}

impl Source {
    /// Finds a holder in this repository only, so that a manifest cannot name foreign blobs.
    async fn holder(&self, digest: Digest) -> io::Result<NodeId> {
        let Self { registry, repository, is_member, party: _, holders } = self;
        if let Some(known) = locked(holders).get(&digest) {
            return Ok(*known);
        }
        let me = registry.mesh.id();
        let holder = if *is_member && registry.sizes(me, repository, &[digest], true).await? != [None] {
            me
        } else {
            registry.locate(repository, digest).await?.ok_or_else(|| unheld(&digest))?.0
        };
        locked(holders).insert(digest, holder);
        Ok(holder)
    }

    async fn read(&self, digest: Digest, range: Range<u64>) -> Result<Vec<u8>, HostError> {
        let mesh = &self.registry.mesh;
        let holder = self.holder(digest).await.map_err(HostError::of)?;
        if holder != mesh.id() {
            return Ok(Holders::new(mesh, READS, vec![holder])
                .for_party(self.party.clone())
                .read(digest, range)
                .await?);
        }
        let part = self.registry.part(digest, range.start, range.end - range.start).await.map_err(HostError::of)?;
        if part.is_empty() { Err(HostError::of(io::Error::from(io::ErrorKind::UnexpectedEof))) } else { Ok(part) }
    }
}

impl MeshRegistry {
    /// Fetches `image` into the host's store. Returns `None` if it belongs to another registry.
    pub async fn pull(
        &self,
        images: &Arc<dyn Images>,
        image: &str,
        project: Option<&str>,
    ) -> Option<Result<(), HostError>> {
        let is_member = self.mesh.role(self.mesh.id()).await.ok()?.is_trusted();
        let Hosted { repository, target } = match is_member {
            true => hosted::find(&self.mesh, image).await.ok()??,
            false => self.ask_a_member(Resolve { image: image.to_owned() }).await??,
        };
        let Some(target) = target.and_then(|target| serde_json::to_string(&target).ok()) else {
            let cause = format!("the mesh's registry has no image {image}; see: shoal registry tags {repository}");
            return Some(Err(HostError::of(io::Error::other(cause))));
        };
        let party = base::request_slots::current_party();
        let source = Source { registry: self.clone(), repository, is_member, party, holders: Mutex::default() };
        let images = Arc::clone(images);
        let image = image.to_owned();
        let project = project.map(str::to_owned);
        let fetch = move || {
            let read =
                |digest, range| -> BoxFuture<'_, Result<Vec<u8>, HostError>> { Box::pin(source.read(digest, range)) };
            let mut outcome = images.fetch(&image, &target, &read, project.as_deref());
            for _ in 1..ATTEMPTS {
                if matches!(outcome, Err(HostError::Holder(_))) {
                    locked(&source.holders).clear();
                    outcome = images.fetch(&image, &target, &read, project.as_deref());
                }
            }
            outcome
        };
        Some(host::blocking(fetch).await)
    }

    /// Returns whether the members can serve `image`, or `None` if it belongs to another registry.
    pub async fn serves(&self, image: &str) -> Option<Availability> {
        let answer = match self.mesh.role(self.mesh.id()).await {
            Ok(role) if role.is_trusted() => self.availability(image).await.ok(),
            _ => self.ask_a_member(IsStored { image: image.to_owned() }).await,
        };
        answer.unwrap_or(Some(Availability::Unknown))
    }

    /// Returns whether `image` has no digest, and is in a repository of the mesh outside `project`.
    /// Returns `None` on a worker that gets no answer.
    pub async fn is_foreign_tag(&self, project: &str, image: &str) -> Option<bool> {
        let Some(tag) = crate::pin::unpinned(image) else { return Some(false) };
        let path = tag.repository();
        if access::rights::owns(project, local_repository(&tag).unwrap_or(path)) {
            return Some(false);
        }
        let is_member = self.mesh.role(self.mesh.id()).await.ok()?.is_trusted();
        if is_member {
            return Some(self.is_private_name(image).await);
        }
        self.ask_a_member(IsPrivate { image: image.to_owned() }).await
    }

    /// Returns true if `image` is in this registry, or is a local image that a project owns.
    pub(super) async fn is_private_name(&self, image: &str) -> bool {
        let Ok(image) = image.parse::<Reference>() else { return false };
        if self.repository_of(&image).is_some() {
            return true;
        }
        let name = local_repository(&image);
        name.is_some() && base::party::of_name(&self.mesh, name).await != Party::Operators
    }

    /// Sends `read` to a member, because a worker has no rows of the registry.
    async fn ask_a_member<C: PeerCall>(&self, read: C) -> Option<C::Reply> {
        first_answer(&self.live_members().await.ok()?, |member| self.ask(member, &read)).await
    }
}

/// Asks the members in turn until one answers, or [`ASK_FOR`] has passed.
async fn first_answer<M: Copy + Sync, T, F>(members: &[M], ask: impl Fn(M) -> F) -> Option<T>
where
    F: Future<Output = io::Result<T>>,
{
    let start = Instant::now();
    let mut rounds = Attempts::within(ASK_FOR, ASK_AGAIN);
    let mut attempts = 0;
    while !members.is_empty() && rounds.next().await {
        for member in members {
            if attempts >= ASKED_MIN.min(members.len()) && start.elapsed() >= ASK_FOR {
                return None;
            }
            if let Ok(answer) = ask(*member).await {
                return Some(answer);
            }
            attempts += 1;
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_worker_asks_until_a_member_knows_its_assignment() {
        let rounds = std::cell::Cell::new(0);
        let ask = |member: u8| {
            rounds.set(rounds.get() + u8::from(member == 1));
            let knows = member == 4 && rounds.get() == 2;
            std::future::ready(if knows { Ok(member) } else { Err(io::Error::other("denied")) })
        };
        assert_eq!(first_answer(&[1, 2, 3, 4], ask).await, Some(4));
        assert_eq!(first_answer(&[], ask).await, None);
    }
}
