//! Takes snapshots of the catalog and the keys for templates, and waits for their changes.

use access::Rights;
use base::poll::{Attempts, burst};
use base::tables::shared::KV;
use catalog::Topic;
use client::{Problem, ProblemKind};
use cluster::Handle;
use cluster::catalog::Catalogs;
use cluster::locks::{Consistency, Locks};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use host::rendered::Stored;
use p2p::Mesh;
use p2p::table::{Key, Table};
use serve::limiter::{Limiter, Party, Permit};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use templates::{Read, Snapshot, Source, keys_version};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The pause between a change and the next snapshot, which joins a burst of changes.
const JOIN_FOR: Duration = Duration::from_millis(50);
/// The time that a starting node gets to receive the rows of the other nodes.
const ROWS_WITHIN: Duration = Duration::from_secs(10);
/// Maximum number of snapshots and renderings that are computed at once.
const COMPUTATIONS_MAX: usize = 2;
/// Maximum number of snapshots that are built or wait for their rendering. Each can have 16 MiB, so
/// a project gets one.
const SNAPSHOTS_MAX: usize = 16;

/// The places from which templates read.
#[derive(Clone)]
pub(crate) struct Sources {
    catalogs: Catalogs,
    locks: Locks,
    mesh: Mesh,
    handle: Handle,
    permits: Limiter,
    snapshots: Limiter,
    /// True once this node has had all rows.
    has_rows: Arc<AtomicBool>,
}

/// The versions of the data in a snapshot.
#[derive(Default)]
struct Versions {
    topics: Vec<(Topic, u64)>,
    keys: u64,
}

impl Sources {
    pub(crate) fn new(catalogs: Catalogs, locks: Locks, mesh: Mesh, handle: Handle) -> Self {
        let permits = Limiter::new(COMPUTATIONS_MAX, 0);
        let snapshots = Limiter::new(SNAPSHOTS_MAX, 0).with_share_max(1);
        Self { catalogs, locks, mesh, handle, permits, snapshots, has_rows: Arc::default() }
    }

    /// Returns the answers to `reads` as soon as their digest is not `known`, or `None` after
    /// `wait`. Fails if a source is not ready, so that no template sees an empty list instead.
    /// `rights` limit the services in the answers. The caller checks the keys, and keeps the permit
    /// for as long as the snapshot.
    pub(crate) async fn changed(
        &self,
        reads: &Arc<BTreeSet<Read>>,
        rights: &Rights,
        known: Option<u64>,
        wait: Duration,
    ) -> Result<Option<(Snapshot, Permit)>, Problem> {
        let deadline = Instant::now() + wait;
        let sources: BTreeSet<Source> = reads.iter().map(Read::source).collect();
        loop {
            let keys = sources.contains(&Source::Keys).then(|| self.locks.watch());
            let rows = if sources.contains(&Source::Table) { Some(self.mesh_keys_signal(reads).await?) } else { None };
            let permit = self.snapshots.acquire(&party(rights)).await;
            let (snapshot, versions) = self.snapshot(reads, rights, &sources).await?;
            if Some(snapshot.digest()) != known {
                return Ok(Some((snapshot, permit)));
            }
            // Many may wait, and a snapshot can be large.
            drop((snapshot, permit));
            let mut topics: FuturesUnordered<_> =
                versions.topics.iter().map(|(topic, version)| self.catalogs.changed(topic, *version, wait)).collect();
            let change = async {
                tokio::select! {
                    Some(_) = topics.next() => {}
                    Some(()) = self.key_changed(keys, reads, versions.keys) => {}
                    Some(()) = async move { rows?.changed().await.ok() } => {}
                    else => std::future::pending().await,
                }
            };
            let in_time =
                async move { (timeout_at(deadline, change).await.is_ok() && Instant::now() < deadline).then_some(()) };
            if burst(JOIN_FOR, in_time).await.is_none() {
                return Ok(None);
            }
        }
    }

    /// Returns the signal that a mesh key in `reads` has changed.
    async fn mesh_keys_signal(&self, reads: &Arc<BTreeSet<Read>>) -> Result<watch::Receiver<()>, p2p::mesh::Error> {
        // The mesh keeps the filter for longer than the signal.
        let reads = Arc::downgrade(reads);
        let is_read =
            move |key: &Key| reads.upgrade().is_some_and(|all| all.contains(&Read::MeshKey { path: key.id.clone() }));
        self.mesh.signal(Table::KV, Box::new(is_read)).await
    }

    /// Fails if the names in a template no longer mean the data of its project.
    pub(super) async fn check_project(&self, stored: &Stored) -> Result<(), Problem> {
        let (Some(name), Some(id)) = (&stored.project, &stored.project_id) else { return Ok(()) };
        if cluster::project_policies::is_current(&self.mesh, name, id).await? {
            return Ok(());
        }
        Err(Problem::forbidden(format!("the service belongs to an earlier project {name}; create it anew")))
    }

    /// Waits until a consistent key in `reads` changes. Other writes, such as those of locks, do
    /// not cost a snapshot.
    async fn key_changed(&self, log: Option<watch::Receiver<u64>>, reads: &BTreeSet<Read>, known: u64) -> Option<()> {
        let mut log = log?;
        let mut looks = Attempts::unlimited(JOIN_FOR);
        while looks.next().await {
            log.changed().await.ok()?;
            if self.locks.read(Consistency::Stale, |state| keys_version(reads, state)).await.ok() != Some(known) {
                return Some(());
            }
        }
        None
    }

    /// Runs `work` on a blocking thread, when the caller with `rights` has its turn.
    pub(super) async fn compute<T: Send + 'static>(
        &self,
        rights: &Rights,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Problem> {
        let permit = self.permits.acquire(&party(rights)).await;
        host::spawn_blocking(move || (work(), permit).0).await.map_err(|_| Problem::ending())
    }

    async fn snapshot(
        &self,
        reads: &Arc<BTreeSet<Read>>,
        rights: &Rights,
        sources: &BTreeSet<Source>,
    ) -> Result<(Snapshot, Versions), Problem> {
        let mut snapshot = Snapshot::default();
        let mut versions = Versions::default();
        if !sources.is_empty() {
            self.until_rows_are_current().await?;
        }
        if sources.contains(&Source::Keys) {
            let add = |state: &locks::State| snapshot.add_keys(reads, state).map(|()| keys_version(reads, state));
            let read = self.locks.read(Consistency::Stale, add).await;
            versions.keys = read.map_err(cluster::locks::problem)?.map_err(Problem::refused)?;
        }
        if sources.contains(&Source::Table) {
            self.add_mesh_keys(&mut snapshot, reads).await?;
        }
        let topics =
            sources.iter().filter_map(|source| if let Source::Catalog(topic) = source { Some(topic) } else { None });
        let topics: Vec<&Topic> = topics.collect();
        if topics.is_empty() {
            return Ok((snapshot, versions));
        }
        let catalog = self.catalogs.current().await?;
        versions.topics = topics.into_iter().map(|topic| (topic.clone(), catalog.index(topic).number())).collect();
        let reads = Arc::clone(reads);
        let catalog = cluster::catalog::seen_by(catalog, rights);
        let complete = self.compute(rights, move || snapshot.add_catalog(&reads, &catalog).map(|()| snapshot)).await?;
        Ok((complete.map_err(Problem::refused)?, versions))
    }

    /// A node that lacks rows would take keys and services for missing.
    async fn until_rows_are_current(&self) -> Result<(), Problem> {
        let mut attempts = Attempts::within(ROWS_WITHIN, JOIN_FOR);
        while !self.has_rows().await? {
            if !attempts.again().await {
                let detail = "this node has not compared its table with the other nodes yet; see `shoal mesh doctor`";
                return Err(Problem::new(ProblemKind::Unavailable, "the data is not ready", detail));
            }
        }
        Ok(())
    }

    async fn has_rows(&self) -> Result<bool, Problem> {
        if !self.has_rows.load(Ordering::Relaxed)
            && self.handle.query(|core, _| core.settled()).await == Some(true)
            && !self.mesh.store_status().await?.is_incomplete
        {
            self.has_rows.store(true, Ordering::Relaxed);
        }
        Ok(self.has_rows.load(Ordering::Relaxed))
    }

    async fn add_mesh_keys(&self, snapshot: &mut Snapshot, reads: &BTreeSet<Read>) -> Result<(), Problem> {
        for read in reads {
            if let Read::MeshKey { path } = read {
                let row = KV.get(&self.mesh, path).await?;
                snapshot.add_mesh_key(path, row.as_deref()).map_err(Problem::refused)?;
            }
        }
        Ok(())
    }
}

/// The services of operators render with the rights of a reader.
fn party(rights: &Rights) -> Party {
    if rights.mesh.is_some() { Party::Operators } else { base::party::party(rights) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;

    #[tokio::test]
    async fn slow_templates_of_a_project_leave_a_thread_to_others() {
        let folder = tempfile::tempdir().unwrap();
        let mut node = testnode::bare_node(folder.path()).await;
        let locks = cluster::locks::start(&mut node).await.unwrap();
        let sources = Sources::new(node.catalog, locks, node.mesh, node.handle);
        let member =
            |name: &str| Rights { mesh: None, projects: [(name.to_owned(), access::ProjectRole::Developer)].into() };
        let shop = member("shop");
        let reads = Arc::default();
        let snapshot = |rights| sources.changed(&reads, rights, None, Duration::ZERO).now_or_never();
        let bank = member("bank");
        let held = snapshot(&shop);
        assert!(held.is_some() && snapshot(&shop).is_none() && snapshot(&bank).is_some());
        let mut slow = Vec::new();
        for _ in 0..COMPUTATIONS_MAX {
            let (finish, finished) = std::sync::mpsc::channel::<()>();
            let mut work = Box::pin(sources.compute(&shop, move || finished.recv().is_ok()));
            assert!(work.as_mut().now_or_never().is_none());
            slow.push((finish, work));
        }
        let deadline = Instant::now() + Duration::from_secs(20);
        for rights in [member("bank"), Rights::of(access::Role::Reader)] {
            timeout_at(deadline, sources.compute(&rights, || ())).await.expect("a thread is free").unwrap();
        }
        for (finish, work) in slow {
            finish.send(()).unwrap();
            assert!(timeout_at(deadline, work).await.expect("the work has its turn").unwrap());
        }
    }
}
