//! The trait through which the registry reaches the host or mesh around it.

use crate::ledger::Pusher;
use access::registry::EventKind;
use futures::future::BoxFuture;
use oci::{Descriptor, Digest, Reference};
use serde::{Deserialize, Serialize};
use std::collections::HashSet;
use std::fmt::Debug;
use std::io;
use std::time::Duration;
use text::time::Nanos;

/// The time for which a lock outlasts an interrupted commit, whose rows may still be on their way.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// The surroundings of a registry. The defaults suit a registry that has all its content itself.
pub trait Cluster: Debug + Send + Sync {
    /// Returns true if [`Self::commit`] stores the tags of a push, once it has replicated them.
    fn writes_tags(&self) -> bool {
        false
    }

    /// Returns the images that run or can be rolled back to. It must fail unless the list is
    /// complete, because retention deletes the others.
    fn in_use(&self) -> BoxFuture<'_, io::Result<InUse>>;

    /// Writes an event to the audit log. It must not block for long.
    fn audit(&self, event: &Event);

    /// Applies the changes that other nodes have made to a repository. The registry calls it before
    /// it changes a manifest or tag, and before it answers that one is missing.
    fn refresh<'a>(&'a self, _repository: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Keeps the other nodes from changing the manifests and tags of a project. The name
    /// `PROJECT/NUMBER` stands for some of its repositories, and is a lock of its own.
    fn lock_project<'a>(&'a self, _project: &'a str) -> BoxFuture<'a, io::Result<ProjectLock>> {
        Box::pin(async { Ok(ProjectLock::default()) })
    }

    /// Returns the size of a blob that this host lacks, but only if it was pushed or mounted to
    /// `repository` through another node. The registry then lists it in the repository.
    fn find_blob<'a>(&'a self, _repository: &'a str, _digest: Digest) -> BoxFuture<'a, io::Result<Option<u64>>> {
        Box::pin(async { Ok(None) })
    }

    /// Copies a blob or manifest that `repository` lists into this host's store.
    fn fetch<'a>(&'a self, _repository: &'a str, _digest: Digest) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Replicates a change that this host has stored. The client's answer waits for it, and has the
    /// status 503 if it fails.
    fn commit<'a>(&'a self, _change: &'a Change) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async { Ok(()) })
    }

    /// Replicates several changes of one repository. This host has made all of them, so one failure
    /// must not hold back the others.
    fn commit_all<'a>(&'a self, changes: &'a [Change]) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move {
            let mut outcome = Ok(());
            for change in changes {
                outcome = outcome.and(self.commit(change).await);
            }
            outcome
        })
    }

    /// Has the other nodes take back their parts of a refused push to `project`.
    fn announce_refusal<'a>(&'a self, _project: &'a str, _pusher: &'a Pusher) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    /// Returns true if this host runs the scheduled retention of `project`.
    fn runs_retention(&self, _project: &str) -> bool {
        true
    }
}

/// The result of [`Cluster::lock_project`]. Dropping it releases the lock.
#[derive(Default)]
pub struct ProjectLock {
    guard: Option<Box<dyn Send>>,
    is_committing: bool,
}

impl ProjectLock {
    /// Wraps the value that holds the lock.
    pub fn new(guard: impl Send + 'static) -> Self {
        Self { guard: Some(Box::new(guard)), is_committing: false }
    }

    /// Releases the lock once the other nodes can see the effect of `commit`.
    pub(crate) async fn release_after<T>(mut self, commit: impl Future<Output = T>) -> T {
        self.is_committing = true;
        let outcome = commit.await;
        self.is_committing = false;
        drop(self);
        outcome
    }
}

impl Drop for ProjectLock {
    fn drop(&mut self) {
        if self.is_committing
            && let Some(guard) = self.guard.take()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            runtime.spawn(async move {
                tokio::time::sleep(SETTLED_AFTER).await;
                drop(guard);
            });
        }
    }
}

impl Debug for ProjectLock {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ProjectLock")
    }
}

/// A change of a repository.
#[derive(Debug, Clone, PartialEq)]
pub enum Change {
    /// A blob was uploaded or mounted.
    Blob { repository: String, digest: Digest, size: u64 },
    /// A blob was deleted, or taken back after a refused push.
    BlobRemoved { repository: String, digest: Digest },
    /// A manifest was pushed, and `tags` point to it now.
    Manifest {
        repository: String,
        descriptor: Box<Descriptor>,
        subject: Option<Digest>,
        tags: Vec<String>,
        pushed: Nanos,
    },
    /// A tag was deleted. Its manifest stays.
    TagRemoved { repository: String, tag: String },
    /// A manifest was deleted, and with it the `tags` that pointed to it.
    ManifestRemoved { repository: String, digest: Digest, subject: Option<Digest>, tags: Vec<String> },
}

impl Change {
    /// Returns the repository that has changed.
    pub fn repository(&self) -> &str {
        match self {
            Self::Blob { repository, .. }
            | Self::BlobRemoved { repository, .. }
            | Self::Manifest { repository, .. }
            | Self::TagRemoved { repository, .. }
            | Self::ManifestRemoved { repository, .. } => repository,
        }
    }
}

/// Something that a client or retention has done. Its JSON is the body of a webhook's request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The version of this format, 1.
    pub version: u32,
    /// A random text that stays the same when a delivery is repeated.
    pub id: String,
    pub kind: EventKind,
    /// The time, in the form of RFC 3339.
    pub time: String,
    pub user: String,
    pub project: Option<String>,
    pub repository: String,
    pub tags: Vec<String>,
    pub digest: Option<Digest>,
}

impl Event {
    /// Returns the image that the event is about, such as `shop/api:1.0@sha256:…`.
    pub fn image(&self) -> String {
        let tags = if self.tags.is_empty() { String::new() } else { format!(":{}", self.tags.join(",")) };
        let digest = self.digest.map(|digest| format!("@{digest}")).unwrap_or_default();
        format!("{}{tags}{digest}", self.repository)
    }
}

/// The images that retention must keep. The registry's host name plays no part, because one
/// registry can have many.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct InUse {
    /// Digests of manifests and indexes, in any repository.
    pub digests: HashSet<Digest>,
    /// Pairs of a repository and a digest. Anybody can write any digest into a reference, so it
    /// counts only for the repository that the reference names.
    pub pinned: HashSet<(String, Digest)>,
    /// Pairs of a repository and a tag.
    pub tags: HashSet<(String, String)>,
}

impl InUse {
    /// Returns true if this manifest or index of `repository` is in use.
    pub fn has(&self, repository: &str, digest: Digest) -> bool {
        self.digests.contains(&digest) || self.pinned.contains(&(repository.to_owned(), digest))
    }

    /// Adds the tag and the digest of an image's name, or an image's id.
    pub fn add(&mut self, image: &str) {
        if let Ok(digest) = image.parse() {
            self.digests.insert(digest);
        } else if let Ok(reference) = image.parse::<Reference>() {
            self.pinned.extend(reference.digest().map(|digest| (reference.repository().to_owned(), *digest)));
            let tag = reference.tag().or_else(|| reference.digest().is_none().then_some("latest"));
            self.tags.extend(tag.map(|tag| (reference.repository().to_owned(), tag.to_owned())));
        }
    }
}
