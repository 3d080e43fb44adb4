//! Connects the repositories to their surroundings: content and changes travel to and from other
//! nodes, and events go to the audit log and the webhooks.

use super::Registry;
use crate::accounts::Project;
use crate::cluster::{Change, Event, ProjectLock};
use crate::contents::Contents;
use crate::error::{Code, Refusal};
use access::registry::EventKind;
use http::StatusCode;
use oci::Digest;
use std::io;
use std::sync::Arc;

/// The number of locks that the repositories of one project share. Each lock in use takes one of
/// the 512 streams of a link of the mesh.
const LOCKS_MAX: usize = 8;

/// The user and the repository of an event.
#[derive(Debug, Clone, Copy)]
pub(super) struct Origin<'a> {
    pub(super) user: &'a str,
    pub(super) repository: &'a str,
    pub(super) project: Option<&'a Project>,
}

pub(super) fn unavailable(action: &str) -> impl FnOnce(io::Error) -> Refusal {
    move |error| {
        Refusal::new(Code::Unknown, format!("failed to {action}: {error}")).status(StatusCode::SERVICE_UNAVAILABLE)
    }
}

impl Registry {
    /// Takes over the changes that other nodes have made to a repository.
    pub(super) async fn refresh(&self, repository: &str) -> Result<(), Refusal> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        cluster.refresh(repository).await.map_err(unavailable("read the repository from the mesh"))
    }

    /// Refreshes a repository for a change of its manifests or tags. No other node changes those
    /// while the result exists, nor the project's other images if one of its rules depends on them.
    pub(super) async fn begin_change(&self, repository: &str) -> Result<ProjectLock, Refusal> {
        let Some(cluster) = &self.cluster else { return Ok(ProjectLock::default()) };
        let name = lock_name(repository, self.project_of(repository));
        // Rules come and go, so only the first lock is sure to be the same for two changes.
        let mut lock = cluster.lock_project(&name).await.map_err(unavailable("lock the repository"))?;
        if let Some(project) = self.project_of(repository).filter(has_rules) {
            let whole = cluster.lock_project(&project.name).await.map_err(unavailable("lock the project"))?;
            lock = ProjectLock::new((whole, lock));
        }
        self.refresh(repository).await?;
        Ok(lock)
    }

    pub(super) async fn commit(&self, change: &Change) -> Result<(), Refusal> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        cluster.commit(change).await.map_err(unavailable("replicate the change"))
    }

    /// Commits deletions, and then reports each but those of blobs.
    pub(super) async fn commit_deletions(&self, origin: Origin<'_>, changes: &[Change]) -> Result<(), Refusal> {
        let outcome = match &self.cluster {
            Some(cluster) => cluster.commit_all(changes).await.map_err(unavailable("replicate the change")),
            None => Ok(()),
        };
        for change in changes {
            match change {
                Change::TagRemoved { tag, .. } => self.emit(EventKind::Delete, origin, vec![tag.clone()], None),
                Change::ManifestRemoved { digest, tags, .. } => {
                    self.emit(EventKind::Delete, origin, tags.clone(), Some(*digest));
                }
                Change::Blob { .. } | Change::BlobRemoved { .. } | Change::Manifest { .. } => {}
            }
        }
        outcome
    }

    /// Copies content that the repository lists from another node, unless this host has it.
    pub(super) async fn fetch(&self, repository: &str, digest: &Digest) -> Result<(), Refusal> {
        match &self.cluster {
            Some(cluster) if self.storage.blobs.size(digest)?.is_none() => {
                cluster.fetch(repository, *digest).await.map_err(unavailable("fetch the content from the mesh"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the size of a blob that the repository has on any node. `renews` protects the blob
    /// from garbage collection, because a client is about to name it in a manifest.
    pub(super) async fn blob_size(
        &self,
        repository: &str,
        digest: &Digest,
        renews: bool,
    ) -> Result<Option<u64>, Refusal> {
        let local = match renews {
            true => self.off(|| Ok(self.storage.renew_blob(repository, digest)?)).await?,
            false => self.storage.blob(repository, digest)?,
        };
        let Some(cluster) = self.cluster.as_ref().filter(|_| local.is_none()) else { return Ok(local) };
        let size = cluster.find_blob(repository, *digest).await.map_err(unavailable("find the blob in the mesh"))?;
        if size.is_some() {
            self.off(|| Ok(self.storage.record_blob(repository, digest)?)).await?;
        }
        Ok(size)
    }

    /// Reads a repository, after one attempt to fetch the manifests that this host lacks.
    pub(super) async fn contents(&self, repository: &str) -> Result<Contents, Refusal> {
        let read = || Ok(self.reader.read(&self.storage, repository)?);
        let contents = self.off(read).await?;
        if contents.missing.is_empty() {
            return Ok(contents);
        }
        for digest in &contents.missing {
            if let Err(refusal) = self.fetch(repository, digest).await {
                tracing::debug!(repository, %digest, "{refusal}");
            }
        }
        self.off(read).await
    }

    /// Reads a repository for a decision that needs every manifest. The caller holds its lock.
    pub(super) fn whole_contents(&self, repository: &str) -> Result<Contents, Refusal> {
        let contents = self.reader.read(&self.storage, repository)?;
        let Some(digest) = contents.missing.first() else { return Ok(contents) };
        let cause = io::Error::other(format!("{repository}@{digest} is missing or damaged: push or delete it"));
        Err(unavailable("read a manifest")(cause))
    }

    pub(super) fn emit(&self, kind: EventKind, origin: Origin<'_>, tags: Vec<String>, digest: Option<Digest>) {
        let event = Arc::new(Event {
            version: 1,
            id: access::token::secret(),
            kind,
            time: text::time::rfc3339(kernel::time::now()),
            user: origin.user.to_owned(),
            project: origin.project.map(|project| project.name.clone()),
            repository: origin.repository.to_owned(),
            tags,
            digest,
        });
        self.stats.count_event(kind);
        // Without accounts, there is no user to name.
        if let Some(cluster) = self.cluster.as_ref().filter(|_| self.guard().is_some()) {
            cluster.audit(&event);
        }
        if let Some(project) = origin.project {
            self.webhooks.send(project, &event);
        }
    }
}

/// Returns the name of the lock of a repository. All members must compute the same one.
pub fn lock_name(repository: &str, project: Option<Project>) -> String {
    let number = Digest::sha256(repository.as_bytes()).hex().bytes().map(usize::from).sum::<usize>() % LOCKS_MAX;
    format!("{}/{number}", project.map(|project| project.name).unwrap_or_default())
}

/// Returns true if a change of one repository depends on the project's other images.
fn has_rules(Project { quota_bytes, settings, .. }: &Project) -> bool {
    quota_bytes.is_some() || settings.retention.is_some() || !settings.immutable_tags.is_empty()
}
