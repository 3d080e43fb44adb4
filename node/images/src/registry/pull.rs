//! Answers the questions of a node that needs an image of the mesh's registry. A worker has no rows
//! of the registry, and asks a member.

use super::handle::MeshRegistry;
use super::protocol::{IsPrivate, IsStored, Resolve};
use crate::{Availability, local_repository};
use base::peers::PeerCall;
use base::poll::Attempts;
use cluster::hosted::{self, Hosted};
use oci::Reference;
use serve::limiter::Party;
use std::io;
use std::time::{Duration, Instant};

/// The number of members that a worker asks even if that takes longer than [`ASK_FOR`].
const ASKED_MIN: usize = 3;
/// The time for which a worker keeps asking. A member refuses until it knows the assignment.
const ASK_FOR: Duration = Duration::from_secs(5);
/// The pause after all members have refused.
const ASK_AGAIN: Duration = Duration::from_millis(250);

impl MeshRegistry {
    /// Resolves `image`. Returns `None` if it belongs to another registry.
    pub(crate) async fn hosted(&self, image: &str) -> Option<Hosted> {
        match self.mesh.role(self.mesh.id()).await.ok()?.is_trusted() {
            true => hosted::find(&self.mesh, image).await.ok()?,
            false => self.ask_a_member(Resolve { image: image.to_owned() }).await?,
        }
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
