//! Enforces the storage quotas of projects.
//!
//! A project uses the bytes of its manifests and of their blobs, each counted once. The check of a
//! manifest decides, under the project's lock. The earlier checks of blobs also count the
//! unfinished pushes, and only keep a client from filling the disk without a manifest.

use super::Registry;
use super::auth::Target;
use super::changes::Origin;
use crate::cluster::Change;
use crate::contents::Sizes;
use crate::error::{Code, Refusal};
use crate::ledger::Pusher;
use access::registry::EventKind;
use oci::Digest;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::time::Instant;
use text::quantity::show_memory;

/// Unfinished pushes may take this many times the quota. Until an upload ends, it is unknown
/// whether the project already has its blob, or whether it repeats an interrupted one.
const UNFINISHED_FACTOR: u64 = 2;
/// The blobs that no manifest needs may take this many times the quota. They stay for hours, or for
/// as long as a client checks them, so pushing and deleting would otherwise fill the disk.
const GARBAGE_FACTOR: u64 = 10;
/// Maximum number of a project's repositories, and of the components of a name. The catalog and the
/// garbage collection read every folder. Concurrent pushes can exceed the first by a few.
const REPOSITORIES_MAX: usize = 1_000;
const COMPONENTS_MAX: usize = 8;

/// A push to a project that has a quota.
#[derive(Debug)]
pub(super) struct Quota {
    pub(super) pusher: Pusher,
    limit: u64,
}

impl Quota {
    pub(super) fn of(target: &Target<'_>) -> Option<Self> {
        let project = target.project.as_ref()?;
        let limit = project.quota_bytes?;
        let pusher = Pusher {
            project: project.name.clone(),
            repository: target.repository.to_owned(),
            user: target.visitor.name(),
            address: target.visitor.address,
            token: target.visitor.token,
        };
        Some(Self { pusher, limit })
    }

    fn exceeded(&self) -> Refusal {
        let message = format!(
            "the push exceeds the storage quota of project {} ({}): delete images, or have an operator raise the quota",
            self.pusher.project,
            show_memory(self.limit)
        );
        Refusal { is_over_quota: true, ..Refusal::new(Code::Denied, message) }
    }
}

impl Registry {
    /// Returns the repositories that a project owns.
    pub(super) fn repositories_of(&self, project: &str) -> Result<Vec<String>, Refusal> {
        Ok(self.storage.repositories_below(|first| access::rights::owns(project, first))?)
    }

    /// Fails if a member's push would create a repository beyond the limits. It blocks on the disk.
    pub(super) fn admit_repository(&self, target: &Target<'_>) -> Result<(), Refusal> {
        let is_limited = !target.visitor.rights.is_operator() && !self.storage.exists(target.repository);
        let Some(project) = target.project.as_ref().filter(|_| is_limited) else { return Ok(()) };
        let message = if target.repository.split('/').count() > COMPONENTS_MAX {
            format!("the name of a repository can have {COMPONENTS_MAX} components")
        } else if self.repositories_of(&project.name)?.len() >= REPOSITORIES_MAX {
            format!("project {} has {REPOSITORIES_MAX} repositories: delete some, and wait an hour", project.name)
        } else {
            return Ok(());
        };
        Err(Refusal::new(Code::Denied, message))
    }

    /// Returns the manifests of a project and their blobs. It blocks on the disk.
    pub(super) fn project_sizes(&self, project: &str) -> Result<Sizes, Refusal> {
        let mut sizes = Sizes::default();
        for repository in self.repositories_of(project)? {
            sizes.add(self.reader.read(&self.storage, &repository)?.sizes().0);
        }
        Ok(sizes)
    }

    /// Refuses new blobs while a project lists too many besides the `needed` ones.
    fn check_garbage(&self, quota: &Quota, needed: &Sizes) -> Result<(), Refusal> {
        let project = &quota.pusher.project;
        let mut garbage = Sizes::default();
        for repository in self.repositories_of(project)? {
            for digest in self.storage.listed_blobs(&repository)? {
                if !needed.0.contains_key(&digest) {
                    garbage.add(self.storage.blobs.size(&digest)?.map(|size| (digest, size)));
                }
            }
        }
        if garbage.total() <= quota.limit.saturating_mul(GARBAGE_FACTOR) {
            return Ok(());
        }
        self.has_garbage.notify_one();
        let message = format!(
            "the deleted images and abandoned pushes of project {project} take {GARBAGE_FACTOR} times its storage \
             quota: wait up to six hours, or have an operator raise the quota"
        );
        Err(Refusal { is_over_quota: true, ..Refusal::new(Code::Denied, message) })
    }

    /// Checks the length that an upload is about to reach.
    pub(super) fn admit_bytes(&self, quota: &Quota, upload: &str, length: u64) -> Result<(), Refusal> {
        let unfinished = self.ledger.receive(&quota.pusher, upload, length)?;
        if unfinished > quota.limit.saturating_mul(UNFINISHED_FACTOR) { Err(quota.exceeded()) } else { Ok(()) }
    }

    /// Reserves the space of a blob. It blocks on the disk.
    pub(super) fn admit_blob(&self, quota: &Quota, digest: Digest, size: u64) -> Result<(), Refusal> {
        let _turn = self.storage.lock_project(&quota.pusher.project)?;
        let mut sizes = self.project_sizes(&quota.pusher.project)?;
        let is_new = !sizes.0.contains_key(&digest);
        if is_new {
            self.check_garbage(quota, &sizes)?;
        }
        sizes.add(self.ledger.reserved(&quota.pusher.project).into_iter().chain([(digest, size)]));
        if is_new && sizes.total() > quota.limit {
            return Err(quota.exceeded());
        }
        self.ledger.reserve(&quota.pusher, digest, size)
    }

    /// Checks that a manifest and its children fit. Store it before the returned lock is dropped.
    pub(super) fn admit_manifest(&self, quota: &Quota, parts: &[(Digest, u64)]) -> Result<File, Refusal> {
        let turn = self.storage.lock_project(&quota.pusher.project)?;
        let mut sizes = self.project_sizes(&quota.pusher.project)?;
        let before = sizes.total();
        sizes.add(parts.iter().copied());
        // A project that is above a lowered quota may still tag the images that it has.
        if sizes.total() > quota.limit.max(before) { Err(quota.exceeded()) } else { Ok(turn) }
    }

    /// Notes that a client has found a blob of another unfinished push, and will not upload it.
    pub(super) fn share_blob(&self, target: &Target<'_>, digest: &Digest, size: u64) -> Result<(), Refusal> {
        match Quota::of(target).filter(|_| self.ledger.is_reserved(target.repository, digest)) {
            Some(quota) => self.ledger.reserve(&quota.pusher, *digest, size),
            None => Ok(()),
        }
    }

    /// Notes that a client has asked for a manifest, which it then need not push.
    pub(super) fn share_platform(&self, target: &Target<'_>, digest: Digest) {
        let may_push = target.visitor.rights.allows(access::ProjectRole::Developer, target.repository);
        if let Some(quota) = Quota::of(target).filter(|_| may_push)
            && matches!(self.storage.manifest(target.repository, &digest), Ok(Some(_)))
        {
            self.ledger.share_platform(&quota.pusher, digest);
        }
    }

    /// Has this node's part of a push taken back, because another node has refused it.
    pub fn note_refusal(&self, pusher: &Pusher) {
        self.ledger.refuse(pusher);
    }

    /// Reports a push that has exceeded its quota, and frees the space that it has reserved.
    pub(super) async fn refuse_push(&self, target: &Target<'_>) {
        let Some(Quota { pusher, .. }) = Quota::of(target) else { return };
        if self.ledger.refuse(&pusher) {
            let origin = Origin { user: &pusher.user, repository: target.repository, project: target.project.as_ref() };
            self.emit(EventKind::Quota, origin, Vec::new(), None);
            if let Some(cluster) = &self.cluster {
                cluster.announce_refusal(&pusher.project, &pusher).await;
            }
        }
    }

    /// Removes the layers of the refused pushes, and the uploads of the abandoned ones, that have
    /// been idle for long enough at `now`. The registry's upkeep does the same every second.
    pub async fn take_back_idle_pushes(&self, now: Instant) {
        for pushers in self.idle_pushes(now).into_values() {
            self.take_back_all(pushers, now).await;
        }
    }

    /// Returns the pushes of each project that have something to take back.
    pub(super) fn idle_pushes(&self, now: Instant) -> BTreeMap<String, Vec<Pusher>> {
        let mut projects: BTreeMap<String, Vec<Pusher>> = BTreeMap::new();
        for pusher in self.ledger.expire(now) {
            projects.entry(pusher.project.clone()).or_default().push(pusher);
        }
        projects
    }

    pub(super) async fn take_back_all(&self, pushers: Vec<Pusher>, now: Instant) {
        for pusher in pushers {
            self.take_back(&pusher, now).await;
        }
    }

    /// Removes the manifests of a push that nothing else names or uses.
    async fn take_back_platforms(&self, pusher: &Pusher, now: Instant) -> Result<(), Refusal> {
        let repository = pusher.repository.as_str();
        let is_platform = |digest: &Digest| {
            matches!(self.storage.manifest(repository, digest), Ok(Some(_)))
                && !self.storage.lists_blob(repository, digest)
        };
        let unclaimed = || BTreeSet::from_iter(self.ledger.peek(pusher, now).into_iter().flatten().filter(is_platform));
        if self.off(|| Ok(unclaimed().is_empty())).await? {
            return Ok(());
        }
        let in_use = self.in_use().await?;
        let lock = self.begin_change(repository).await?;
        let mut changes = Vec::new();
        let remove = || -> Result<(), Refusal> {
            let _turn = self.storage.lock_repository(repository, false)?;
            let contents = self.whole_contents(repository)?;
            let attached = contents.attachments();
            // Another push may have found a platform while this task waited for the mesh.
            let platforms = unclaimed();
            let others = contents.manifests.keys().filter(|digest| !platforms.contains(*digest));
            let tagged = contents.tags.iter().map(|tag| &tag.digest);
            let used = contents.manifests.keys().filter(|digest| in_use.has(repository, **digest));
            let kept = contents.closure(others.chain(tagged).chain(attached.keys()).chain(used).copied(), &attached);
            for digest in contents.manifests.keys().filter(|digest| !kept.contains(*digest)) {
                changes.push(self.remove_manifest(repository, &contents, *digest)?);
            }
            Ok(())
        };
        let removed = self.off(remove).await;
        let project = self.project_of(repository);
        let origin = Origin { user: &pusher.user, repository, project: project.as_ref() };
        lock.release_after(self.commit_deletions(origin, &changes)).await.and(removed)
    }

    /// Removes a push's uploads, and those of its blobs that no manifest and no other push needs.
    async fn take_back(&self, pusher: &Pusher, now: Instant) {
        let repository = pusher.repository.as_str();
        if let Err(refusal) = self.take_back_platforms(pusher, now).await {
            tracing::warn!(repository, "failed to take back the platforms of a refused push: {refusal}");
        }
        if self.ledger.peek(pusher, now).is_none() {
            return;
        }
        let (blobs, uploads) = self.ledger.take(pusher);
        let remove = || {
            uploads.iter().for_each(|id| self.uploads.remove(&self.storage, id));
            let _turn = self.storage.lock_repository(repository, false)?;
            let needed = self.whole_contents(repository)?.sizes().0;
            let mut changes = Vec::new();
            for digest in blobs.into_iter().filter(|digest| !needed.contains_key(digest)) {
                if !self.ledger.is_reserved(repository, &digest) && self.storage.delete_blob(repository, &digest)? {
                    changes.push(Change::BlobRemoved { repository: repository.to_owned(), digest });
                }
            }
            Ok(changes)
        };
        let outcome = async {
            self.refresh(repository).await?;
            self.contents(repository).await?;
            let changes = self.off(remove).await?;
            if !changes.is_empty() {
                self.has_garbage.notify_one();
            }
            self.commit_deletions(Origin { user: &pusher.user, repository, project: None }, &changes).await
        };
        if let Err(refusal) = outcome.await {
            // No manifest names the blobs, so garbage collection removes them later.
            tracing::warn!(repository, "failed to take back a refused push: {refusal}");
        }
    }
}
