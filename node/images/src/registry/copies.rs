//! Keeps each blob on two members: it counts the copies, adds missing ones, and drops the surplus.
//!
//! A member drops its copy only if two better holders have just confirmed theirs. Free space
//! changes that order, so the members also take turns at it.

use super::content::{self, unheld};
use super::handle::MeshRegistry;
use super::placement::{Candidate, Placement};
use super::protocol::{BATCH_MAX, Keep, Space, WORK_WITHIN};
use base::controller::{Controller, Next, RunsOn, Stage, Turn};
use futures::StreamExt as _;
use futures::future::join_all;
use image::repositories::Storage;
use oci::Digest;
use oci::manifest::{Manifest, media};
use p2p::NodeId;
use p2p::membership::{Liveness, Member};
use scheduler::condition::report::Symptom;
use serve::limiter::Party;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::time::Instant;

/// The number of members that hold each blob.
const COPIES: usize = 2;
/// Maximum number of blobs that one push or one repair copies at once.
const AT_ONCE: usize = 4;
/// The interval at which the live members are compared with those of the last count.
const TICK: Duration = Duration::from_secs(2);
/// The interval of counts while copies are missing.
const RECOUNT_AFTER: Duration = Duration::from_secs(10);
/// The interval of counts without a cause. They notice files that were lost.
const COUNT_EVERY: Duration = Duration::from_secs(600);
/// The time between two counts for which blobs are copied to a second site.
const SPREAD_FOR: Duration = Duration::from_secs(60);
/// The time after which a slow copy to another site is also made within the first site.
const OTHER_SITE_WITHIN: Duration = Duration::from_secs(5);
/// The interval at which each member collects its garbage.
const COLLECT_EVERY: Duration = Duration::from_secs(3_600);

/// The action under which a failed count is reported.
const COUNT: &str = "count the copies of blobs";

/// A blob with the live members that hold it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Held {
    pub size: u64,
    pub holders: Vec<NodeId>,
    /// True if its image works without it, as with a layer that has a URL.
    is_optional: bool,
}

/// Blobs by their digests.
pub type Census = BTreeMap<Digest, Held>;

/// Adds the blobs of a manifest to `census`, without holders.
pub(super) fn add_needs(census: &mut Census, storage: &Storage, repository: &str, of: &Manifest) -> io::Result<()> {
    for child in of.children() {
        let is_index = of.index().is_some();
        if !is_index || storage.manifest(repository, &child.digest)?.is_none() {
            let is_optional = is_index || !child.urls.is_empty() || media::is_foreign_layer(&child.media_type);
            let new = Held { is_optional, ..Held::default() };
            census.entry(child.digest).or_insert(new).is_optional &= is_optional;
        }
    }
    Ok(())
}

/// Returns the blobs of a repository's manifests, and the manifests that this node lacks.
pub(super) fn needs(storage: &Storage, repository: &str) -> io::Result<Census> {
    let mut census = Census::new();
    for (descriptor, _) in storage.dated_manifests(repository)? {
        match content::manifest(storage, &descriptor)? {
            Some(manifest) => add_needs(&mut census, storage, repository, &manifest)?,
            None => drop(census.insert(descriptor.digest, Held::default())),
        }
    }
    Ok(census)
}

/// Fails unless a departing member's `answer` shows that it has none of the blobs without a holder.
/// A count takes a silent member for one that holds nothing.
fn check_lacks(answer: io::Result<Vec<Option<u64>>>) -> io::Result<()> {
    let sizes = answer.map_err(|error| io::Error::other(format!("the node does not list its blobs: {error}")))?;
    if sizes.iter().any(Option::is_some) {
        return Err(io::Error::other("the node was late to list its blobs"));
    }
    Ok(())
}

/// Counts the blobs with fewer than `wanted` copies, and those without any.
pub fn shortage(census: &Census, wanted: usize) -> (usize, usize) {
    let lost = census.values().filter(|held| held.holders.is_empty()).count();
    (census.values().filter(|held| held.holders.len() < wanted).count() - lost, lost)
}

impl MeshRegistry {
    /// Returns the number of copies that each blob needs in this mesh.
    pub async fn copies(&self) -> io::Result<usize> {
        Ok(self.members().await?.len().clamp(1, COPIES))
    }

    /// Asks the live members which of the blobs they hold. A silent one counts as holding none.
    pub(super) async fn count(&self, repository: &str, mut census: Census, renews: bool) -> io::Result<Census> {
        let members = self.live_members().await?;
        for batch in Vec::from_iter(census.keys().copied()).chunks(BATCH_MAX) {
            let mut pending = futures::stream::FuturesUnordered::new();
            for member in &members {
                pending.push(async move { (member, self.sizes(*member, repository, batch, renews).await) });
            }
            while let Some((member, sizes)) = pending.next().await {
                for (digest, size) in batch.iter().zip(sizes.unwrap_or_default()) {
                    if let Some((held, size)) = census.get_mut(digest).zip(size) {
                        held.size = size;
                        held.holders.push(*member);
                        held.holders.sort_by_key(|holder| members.iter().position(|id| id == holder));
                    }
                }
                // A push may hold the lock of its project, and needs no further answer.
                if renews && census.values().all(|held| held.holders.len() >= COPIES) {
                    break;
                }
            }
        }
        census.retain(|_, held| !held.is_optional || !held.holders.is_empty());
        Ok(census)
    }

    /// Counts the copies of all that a repository [`needs`].
    pub(super) async fn survey(&self, repository: &str) -> io::Result<Census> {
        let name = ::registry::route::name(repository).map_err(io::Error::other)?;
        self.count(repository, self.on_disk(move |storage| needs(storage, &name)).await?, false).await
    }

    /// Counts the copies in all repositories. A blob appears with its fewest holders.
    pub async fn survey_all(&self) -> io::Result<Census> {
        let mut all = Census::new();
        for repository in self.repositories().await? {
            for (digest, held) in self.survey(&repository).await? {
                if all.get(&digest).is_none_or(|other| other.holders.len() > held.holders.len()) {
                    all.insert(digest, held);
                }
            }
        }
        Ok(all)
    }

    /// Answers [`Keep`] once the content is on this node's disk.
    pub(super) async fn keep(
        &self,
        repository: Option<String>,
        digest: Digest,
        size: u64,
        holders: Vec<NodeId>,
    ) -> io::Result<()> {
        if let Some(repository) = &repository {
            let name = ::registry::route::name(repository).map_err(io::Error::other)?;
            // The link comes first, because it protects the content from garbage collection.
            self.on_disk(move |storage| storage.record_blob(&name, &digest)).await?;
        }
        self.download(repository.as_deref(), digest, size, holders).await
    }

    async fn copy_to(&self, member: NodeId, repository: Option<&str>, digest: Digest, held: &Held) -> io::Result<()> {
        let repository = repository.map(str::to_owned);
        if member == self.mesh.id() {
            return self.keep(repository, digest, held.size, held.holders.clone()).await;
        }
        let order = Keep { repository, digest, size: held.size, holders: held.holders.clone() };
        while !self.ask(member, &order).await? {
            if self.members_with_hung_disk().await.contains(&member) {
                return Err(io::Error::other("its disk hangs; see: shoal mesh doctor"));
            }
        }
        Ok(())
    }

    /// Copies content that only this node is known to hold. A blob has a `repository`.
    pub(super) async fn spread_own(&self, repository: Option<&str>, digest: Digest, size: u64) -> io::Result<()> {
        self.spread(repository, digest, Held { size, holders: vec![self.mesh.id()], is_optional: false }).await
    }

    /// Copies content to further members until enough of them hold it.
    async fn spread(&self, repository: Option<&str>, digest: Digest, mut held: Held) -> io::Result<()> {
        if held.holders.is_empty() {
            return Err(unheld(&digest));
        }
        let wanted = self.copies().await?;
        let members = self.candidates().await?;
        let placement = Placement { members: &members, digest, size: held.size };
        let mut failed = Vec::new();
        let mut cause = io::Error::other("no other member is alive; start or evict those that are down");
        while held.holders.len() < wanted {
            let Some(member) = placement.next(&held.holders, |id| !failed.contains(&id)) else {
                return Err(io::Error::other(format!("failed to store {digest} on a second member: {cause}")));
            };
            let nearer = Box::pin(async {
                let other = placement.nearer(&held.holders, member)?;
                self.copy_to(other, repository, digest, &held).await.ok().map(|()| other)
            });
            let holder = async {
                let mut copy = std::pin::pin!(self.copy_to(member.id, repository, digest, &held));
                if let Ok(copied) = tokio::time::timeout(OTHER_SITE_WITHIN, &mut copy).await {
                    return copied.map(|()| member.id);
                }
                tokio::select! {
                    copied = copy => copied.map(|()| member.id),
                    Some(other) = nearer => Ok(other),
                }
            }
            .await;
            match holder {
                Ok(holder) => held.holders.push(holder),
                Err(error) => {
                    failed.push(member.id);
                    cause = error;
                }
            }
        }
        Ok(())
    }

    /// Returns the free bytes above twice the reserve of the disk.
    pub(super) async fn spare_bytes(&self) -> io::Result<u64> {
        let disk = self.on_disk(|storage| Ok(rustix::fs::statvfs(storage.uploads())?)).await?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize).saturating_sub(2 * image::store::reserve::of(&disk)[0]))
    }

    /// Returns the live members. A silent, suspected or stalled one counts as having no space.
    async fn candidates(&self) -> io::Result<Vec<Candidate>> {
        let mut members = self.members().await?;
        members.retain(|member| member.liveness != Liveness::Down);
        let stalled = &self.members_with_hung_disk().await;
        let describe = |member: Member| async move {
            let spare = match member.is_self {
                _ if stalled.contains(&member.id) => Ok(Ok(0)),
                true => Ok(self.spare_bytes().await),
                false if member.liveness != Liveness::Alive => Ok(Ok(0)),
                false => tokio::time::timeout(WORK_WITHIN, self.ask(member.id, &Space {})).await,
            };
            Candidate { id: member.id, site: member.site, spare_bytes: spare.ok().and_then(Result::ok).unwrap_or(0) }
        };
        Ok(join_all(members.into_iter().map(describe)).await)
    }

    /// Adds the missing copies of blobs. Returns the errors.
    pub(super) async fn spread_all(&self, repository: &str, census: Census) -> io::Result<Vec<io::Error>> {
        let wanted = self.copies().await?;
        let mut copies = Vec::new();
        for (digest, held) in census.into_iter().filter(|(_, held)| held.holders.len() < wanted) {
            copies.push(self.spread(Some(repository), digest, held));
        }
        let outcomes: Vec<io::Result<()>> = futures::stream::iter(copies).buffer_unordered(AT_ONCE).collect().await;
        Ok(outcomes.into_iter().filter_map(Result::err).collect())
    }

    /// Copies the blobs of `member` until enough of the other members hold them. Fails if one of
    /// them stays on that member alone.
    pub async fn hand_over(&self, member: NodeId) -> io::Result<()> {
        for repository in self.repositories().await? {
            let mut others = self.candidates().await?;
            others.retain(|other| other.id != member);
            let mut census = self.survey(&repository).await?;
            let missing: Vec<Digest> =
                census.iter().filter(|(_, held)| held.holders.is_empty()).map(|(digest, _)| *digest).collect();
            for batch in missing.chunks(BATCH_MAX) {
                check_lacks(self.sizes(member, &repository, batch, false).await)?;
            }
            census.retain(|_, held| held.holders.contains(&member));
            for (digest, mut held) in census {
                // The site of the departing member does not count, because `others` lacks it.
                let placement = Placement { members: &others, digest, size: held.size };
                let mut tried = Vec::new();
                let mut cause = io::Error::other("no other member is alive");
                while held.holders.len() <= COPIES {
                    let Some(other) = placement.next(&held.holders, |id| !tried.contains(&id)) else { break };
                    tried.push(other.id);
                    match self.copy_to(other.id, Some(repository.as_str()), digest, &held).await {
                        Ok(()) => held.holders.push(other.id),
                        Err(error) => cause = error,
                    }
                }
                if held.holders.len() == 1 {
                    return Err(io::Error::other(format!("no other member took {digest}: {cause}")));
                }
            }
        }
        Ok(())
    }

    /// Drops this node's surplus copies and the content that no repository needs. Returns the
    /// number of the removed blobs and their bytes.
    pub(super) async fn collect(&self) -> io::Result<(usize, u64)> {
        let _turn = self.collecting.try_lock().map_err(|_| io::Error::other("a collection is running already"))?;
        for repository in self.repositories().await? {
            self.refresh(&repository).await?;
            if self.surplus(&repository).await?.is_empty() {
                continue;
            }
            let _lock = self.exclude(&Party::Operators).await?;
            let surplus = self.surplus(&repository).await?;
            let unlist = move |storage: &Storage| {
                surplus.keys().try_for_each(|digest| storage.delete_blob(&repository, digest).map(drop))
            };
            self.on_disk(unlist).await?;
        }
        let report = self.on_disk(|storage| image::gc::run_for(storage, false)).await?;
        Ok((report.blobs.len(), report.bytes))
    }

    /// Returns the blobs of a repository that this node need not hold.
    async fn surplus(&self, repository: &str) -> io::Result<Census> {
        let members = self.candidates().await?;
        let mut census = self.survey(repository).await?;
        census.retain(|digest, held| {
            Placement { members: &members, digest: *digest, size: held.size }.is_surplus(&held.holders, self.mesh.id())
        });
        Ok(census)
    }

    /// Copies blobs that are at one site only to a second one. Returns false if more may be left,
    /// because it must not delay the next count.
    async fn spread_over_sites(&self, census: &Census) -> io::Result<bool> {
        let mut members = self.candidates().await?;
        let target = |members: &[Candidate], digest: Digest, held: &Held| {
            Placement { members, digest, size: held.size }.second_site(&held.holders)
        };
        if census.iter().all(|(digest, held)| target(&members, *digest, held).is_none()) {
            return Ok(true);
        }
        let began = Instant::now();
        for repository in self.repositories().await? {
            for (digest, held) in self.survey(&repository).await? {
                let Some(member) = target(&members, digest, &held) else { continue };
                let copy = self.copy_to(member, Some(repository.as_str()), digest, &held);
                // The member goes on with its download.
                let Ok(copied) = tokio::time::timeout(SPREAD_FOR, copy).await else { return Ok(false) };
                match copied {
                    Ok(()) if began.elapsed() >= SPREAD_FOR => return Ok(false),
                    Ok(()) => members = self.candidates().await?,
                    Err(error) => {
                        tracing::warn!(%member, "failed to copy a blob of the registry to a second site: {error}");
                        members.retain(|other| other.id != member);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Counts all copies, reports a shortage and repairs it. Returns true if there was none.
    async fn restore_copies(&self, turn: &Turn) -> io::Result<bool> {
        let census = self.survey_all().await?;
        let (single, lost) = shortage(&census, self.copies().await?);
        let is_complete = single + lost == 0;
        turn.report(if is_complete { Vec::new() } else { vec![Symptom::RegistryCopies { is_unavailable: lost > 0 }] });
        for repository in if single > 0 { self.repositories().await? } else { BTreeSet::new() } {
            if let Some(error) = self.spread_all(&repository, self.survey(&repository).await?).await?.first() {
                tracing::debug!(repository, "failed to restore a copy: {error}");
            }
        }
        Ok(single == 0 && self.spread_over_sites(&census).await? && is_complete)
    }
}

/// The id, the epoch and the liveness of each member.
type Roll = Vec<(NodeId, u64, Liveness)>;

/// Restores missing copies.
pub(super) async fn repair(mut controller: Controller, registry: MeshRegistry) {
    // The members at the last count, and the time of the next one.
    let mut counted: Option<(Roll, Instant)> = None;
    controller.runs_on(RunsOn::FirstMember).needs(Stage::Settled).pass_within(super::LONG_PASS);
    controller.on(registry.settings.subscribe()).batched(TICK);
    loop {
        while let Some(turn) = controller.next_in_term().await {
            let pass = async {
                if !registry.is_created() {
                    return Ok(Next::OnWake);
                }
                let members = registry.members().await?;
                let members: Roll = members.iter().map(|member| (member.id, member.epoch, member.liveness)).collect();
                if counted.as_ref().is_none_or(|(before, due)| *before != members || Instant::now() >= *due) {
                    let outcome = registry.restore_copies(&turn).await;
                    registry.report_error(COUNT, outcome.as_ref().err());
                    let pause = if outcome.unwrap_or(false) { COUNT_EVERY } else { RECOUNT_AFTER };
                    counted = Some((members, Instant::now() + pause));
                }
                Ok(Next::After(TICK))
            };
            controller.done(pass.await);
        }
        counted = None;
        registry.report_error(COUNT, None);
    }
}

/// Collects this member's garbage.
pub(super) async fn collect_garbage(mut controller: Controller, registry: MeshRegistry) {
    // False until the first interval begins.
    let mut is_due = false;
    controller.pass_within(super::LONG_PASS);
    controller.on(registry.settings.subscribe());
    loop {
        controller.next().await;
        if is_due {
            let outcome = registry.collect().await;
            registry.report_error("collect garbage", outcome.as_ref().err());
            // A cause that lasts is reported again by the next copy.
            registry.report_error(content::COPY, None);
        }
        is_due = registry.is_created();
        controller.done(Ok(if is_due { Next::After(COLLECT_EVERY) } else { Next::OnWake }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handover_skips_a_blob_only_if_the_member_says_that_it_lacks_it() {
        assert!(check_lacks(Ok(vec![None, None])).is_ok());
        assert!(check_lacks(Ok(vec![None, Some(1)])).is_err());
        assert!(check_lacks(Err(io::ErrorKind::TimedOut.into())).is_err());
    }
}
