//! Locks by which the members take turns at changes that depend on each other.
//!
//! A hash ranks the members for each name, and the best two that answer must grant its lock. Two
//! callers therefore meet even if one of those members restarts. No quorum is needed, so each side
//! of a partition has its own lock.
//!
//! The caller opens a stream and sends a party, which names the lock. It gets one byte when it has
//! the lock, and holds it until the stream ends.

use super::handle::MeshRegistry;
use crate::blobs::order;
use base::peers::{self, Channel};
use p2p::NodeId;
use serve::limiter::Party;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The channel of the streams that each hold one lock.
pub(super) const LOCKS: Channel = Channel::among_members("registry-lock");
/// Maximum number of such streams. It is far above one for each pushing project and member, because
/// a caller passes over a member that closes its stream.
pub(super) const STREAMS_MAX: usize = 65_536;
/// The number of members that grant each lock.
const GRANTORS: usize = 2;
/// The longest wait for a lock. It lets several hundred pushes of one project go first.
const GRANTED_WITHIN: Duration = Duration::from_secs(120);
/// The time after which a member that is stuck, but reports no failed disk, loses its lock.
const HELD_MAX: Duration = Duration::from_secs(600);
/// The interval at which each end of a stream checks that the other one is not down.
const CHECK_EVERY: Duration = Duration::from_millis(500);

/// A lock, which is held until the value is dropped.
#[expect(missing_debug_implementations, reason = "its guards have no common type")]
pub struct Exclusion(Vec<Box<dyn Send>>);

impl MeshRegistry {
    /// Takes the lock of a project. That of the operators protects the removal of surplus copies.
    pub async fn exclude(&self, party: &Party) -> io::Result<Exclusion> {
        let late = "other pushes or deletions have taken too long; try again";
        tokio::time::timeout(GRANTED_WITHIN, self.collect_grants(party)).await.map_err(|_| io::Error::other(late))?
    }

    async fn collect_grants(&self, party: &Party) -> io::Result<Exclusion> {
        let name = party.name();
        // This queue leaves one stream for each lock and peer.
        let first = self.lock_queues.lock(party.name()).await;
        let mut members = self.live_members().await?;
        // All callers take the grants in one order, and so cannot wait for each other.
        members.sort_by_cached_key(|member| order(&name, *member));
        let mut held = Exclusion(Vec::new());
        for member in members {
            let granted = tokio::select! {
                granted = self.add_grant(member, party, &mut held) => granted,
                () = self.gone(member, CHECK_EVERY, Duration::ZERO) => Err(io::Error::other("it is down, or its disk hangs")),
            };
            if let Err(error) = granted {
                tracing::debug!(%member, "failed to get a lock of the registry from a member: {error}");
            }
            if held.0.len() == GRANTORS {
                break;
            }
        }
        held.0.push(Box::new(first));
        Ok(held)
    }

    async fn add_grant(&self, member: NodeId, party: &Party, held: &mut Exclusion) -> io::Result<()> {
        if member == self.mesh.id() {
            let grant = self.grants.lock(party.name()).await;
            held.0.push(Box::new(grant));
        } else {
            let mut stream = peers::open(&self.mesh, LOCKS, member).await.map_err(io::Error::other)?;
            base::party::send(&mut stream, party).await?;
            stream.read_u8().await?;
            held.0.push(Box::new(stream));
        }
        Ok(())
    }

    /// Serves one stream of another member.
    pub(super) async fn serve_lock(self, peer: NodeId, stream: impl AsyncRead + AsyncWrite + Unpin) {
        tokio::select! {
            _ = tokio::time::timeout(HELD_MAX, self.grant(stream)) => {}
            () = self.gone(peer, CHECK_EVERY, Duration::ZERO) => {}
        }
    }

    async fn grant(&self, mut stream: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<u8> {
        let party = base::party::receive(&mut stream).await?;
        let _grant = self.grants.lock(party.name()).await;
        stream.write_u8(1).await?;
        stream.flush().await?;
        stream.read_u8().await
    }
}
