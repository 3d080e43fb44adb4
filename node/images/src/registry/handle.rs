//! The state that the tasks of the mesh's registry share.

use base::keyed_locks::KeyedLocks;
use base::poll::Attempts;
use cluster::Handle;
use cluster::hosted::Settings;
use host::error::brief;
use image::Store;
use image::remote::config::Loopback;
use image::repositories::Storage;
use kernel::sync::locked;
use oci::{Digest, Reference};
use p2p::membership::{Liveness, Member};
use p2p::{Mesh, NodeId};
use scheduler::condition::report::Symptom;
use serve::limiter::Limiter;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

/// Maximum number of blobs that are fetched at once. Each takes two threads.
const TRANSFERS_MAX: usize = 16;
/// Maximum number of downloads that run or wait.
const DOWNLOADS_MAX: usize = 1_024;
/// One in this many transfers and downloads is reserved for the repositories of operators.
const RESERVED_ONE_IN: usize = 8;
/// The number of threads that answer requests.
const THREADS: usize = 2;
/// The pause after which the node tries again to start them.
const RETRY_AFTER: Duration = Duration::from_secs(5);

/// A handle to this node's part of the registry.
#[derive(Debug, Clone)]
pub struct MeshRegistry(Arc<Shared>);

/// The content of a [`MeshRegistry`].
#[derive(Debug)]
pub struct Shared {
    pub(super) mesh: Mesh,
    pub(super) handle: Handle,
    pub(super) folder: PathBuf,
    disk: OnceCell<Disk>,
    threads: OnceCell<Threads>,
    /// The way in for this node's mirrors, once the server listens.
    pub loopback: Arc<OnceLock<Loopback>>,
    pub(super) settings: watch::Sender<Option<Settings>>,
    /// The request handler, once it is open. It owns a handle to this value.
    pub served: watch::Sender<Weak<::registry::Registry>>,
    /// Held while a repository's rows are written or copied to its files.
    pub(super) turns: KeyedLocks<String>,
    /// The mesh-wide locks that this node's tasks hold or wait for, and those that it has granted.
    pub(super) lock_queues: KeyedLocks<String>,
    pub(super) grants: KeyedLocks<String>,
    /// The hash and the number of the rows that each repository's files reflect.
    pub(super) applied: Mutex<HashMap<String, (Option<blake3::Hash>, usize)>>,
    /// The recent counts of deleted rows by project, each with its time.
    pub(super) deleted: tokio::sync::Mutex<HashMap<String, (Instant, usize)>>,
    /// The repositories whose files may differ from their rows.
    pub(super) outdated: Mutex<BTreeSet<String>>,
    pub(super) has_outdated: watch::Sender<()>,
    /// The running and waiting downloads. Each publishes whether it has succeeded.
    pub(super) downloads: Mutex<HashMap<Digest, watch::Receiver<Option<bool>>>>,
    pub(super) transfers: Limiter,
    /// The downloads that run or wait.
    pub(super) queued: Limiter,
    /// Held during a garbage collection.
    pub(super) collecting: tokio::sync::Mutex<()>,
    /// The current error of each action.
    symptoms: Mutex<BTreeMap<&'static str, Symptom>>,
}

/// The runtime of the request handler.
#[derive(Debug)]
struct Threads(Option<tokio::runtime::Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        // A task must not wait, and this may be one.
        self.0.take().into_iter().for_each(tokio::runtime::Runtime::shutdown_background);
    }
}

/// The registry's files on this node.
#[derive(Debug, Clone)]
pub struct Disk {
    pub(super) store: Store,
    pub storage: Storage,
}

impl Deref for MeshRegistry {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.0
    }
}

impl MeshRegistry {
    pub(super) fn new(mesh: Mesh, handle: Handle, folder: PathBuf, settings: Option<Settings>) -> Self {
        Self(Arc::new(Shared {
            mesh,
            handle,
            folder,
            disk: OnceCell::new(),
            threads: OnceCell::new(),
            loopback: Arc::default(),
            settings: watch::Sender::new(settings),
            served: watch::Sender::new(Weak::new()),
            turns: KeyedLocks::default(),
            lock_queues: KeyedLocks::default(),
            grants: KeyedLocks::default(),
            applied: Mutex::default(),
            deleted: tokio::sync::Mutex::default(),
            outdated: Mutex::default(),
            has_outdated: watch::Sender::new(()),
            downloads: Mutex::default(),
            transfers: Limiter::new(TRANSFERS_MAX, TRANSFERS_MAX / RESERVED_ONE_IN),
            queued: Limiter::new(DOWNLOADS_MAX, DOWNLOADS_MAX / RESERVED_ONE_IN),
            collecting: tokio::sync::Mutex::default(),
            symptoms: Mutex::default(),
        }))
    }

    /// Returns the repository that `image` names in the mesh's registry, or `None` if it belongs to
    /// another registry.
    pub fn repository_of(&self, image: &Reference) -> Option<String> {
        cluster::hosted::repository_of(self.settings.borrow().as_ref(), image)
    }

    /// Reads the settings from the table. Returns `None` if the registry was never enabled.
    pub async fn load_settings(&self) -> Result<Option<Settings>, p2p::mesh::Error> {
        let settings = Settings::read(&self.mesh).await?;
        self.settings.send_replace(settings.clone());
        Ok(settings)
    }

    /// Returns true if the registry has been enabled once.
    pub(super) fn is_created(&self) -> bool {
        self.settings.borrow().is_some()
    }

    /// Waits until the registry has been enabled once. Workers never get that row.
    pub async fn created(&self) {
        drop(self.settings.subscribe().wait_for(Option::is_some).await);
    }

    /// Returns the registry's files, and creates their folder at the first call.
    pub async fn disk(&self) -> io::Result<&Disk> {
        let open = async || {
            let folder = self.folder.clone();
            let open = move || -> io::Result<Disk> {
                let store = Store::open(&folder).map_err(io::Error::other)?;
                let storage = Storage::open(&folder.join("registry"), Arc::new(store.clone()))?;
                Ok(Disk { store, storage })
            };
            host::spawn_blocking(open).await?
        };
        self.disk.get_or_try_init(open).await
    }

    /// Runs `work` on a thread that may block.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Storage) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let storage = self.disk().await?.storage.clone();
        host::spawn_blocking(move || work(&storage)).await?
    }

    /// Returns the members that may hold blobs, also those that are down.
    pub async fn members(&self) -> io::Result<Vec<Member>> {
        let mut members = self.mesh.members().await?;
        members.retain(|member| member.role.is_trusted() && member.liveness != Liveness::Left);
        Ok(members)
    }

    /// Returns those [`Self::members`] that are worth asking.
    pub(super) async fn live_members(&self) -> io::Result<Vec<NodeId>> {
        let members = self.members().await?.into_iter();
        Ok(members.filter(|member| member.liveness != Liveness::Down).map(|member| member.id).collect())
    }

    /// Returns the members whose disks hang, and are not just busy. They answer, but write nothing.
    pub(super) async fn members_with_hung_disk(&self) -> Vec<NodeId> {
        let stalled = |core: &scheduler::core::Core, _| {
            core.nodes()
                .filter(|node| node.is_stalled() && node.fitness().has_failed())
                .filter_map(|node| node.id.parse().ok())
                .collect()
        };
        self.handle.query(stalled).await.unwrap_or_default()
    }

    /// Returns when `member` has been down or stalled for `patience`. A connection over a cut link
    /// stays open for many minutes.
    pub(super) async fn gone(&self, member: NodeId, check_every: Duration, patience: Duration) {
        let mut seen = Instant::now();
        let mut checks = Attempts::unlimited(check_every);
        while checks.again().await {
            let is_live = self.live_members().await.is_ok_and(|members| members.contains(&member));
            if is_live && !self.members_with_hung_disk().await.contains(&member) {
                seen = Instant::now();
            } else if seen.elapsed() >= patience {
                return;
            }
        }
    }

    /// Runs work of the request handler on threads of its own, until it ends or is dropped. The
    /// handler writes from its tasks, so a slow disk would otherwise stop the node's other work.
    pub async fn run_apart(&self, work: impl Future<Output = ()> + Send + 'static) {
        let start = || async {
            let runtime = host::runtime("registry", THREADS);
            self.report_error("start its threads", runtime.as_ref().err());
            runtime.map(|runtime| Threads(Some(runtime)))
        };
        let Threads(runtime) = self.threads.get_or_init(|| base::poll::until_ok(RETRY_AFTER, start)).await;
        let mut task = tokio::task::JoinSet::new();
        task.spawn_on(work, runtime.as_ref().expect("only the drop takes it").handle());
        task.join_all().await;
    }

    /// Sets or clears the error of `action`, such as "open its folder".
    pub fn report_error(&self, action: &'static str, error: Option<&io::Error>) {
        let symptom = |error| Symptom::Registry { error: brief(&format!("failed to {action}: {error}")) };
        let mut symptoms = locked(&self.symptoms);
        symptoms.remove(action);
        symptoms.extend(error.map(|error| (action, symptom(error))));
    }

    /// Returns the current problems, with those of the request handler.
    pub(super) fn symptoms(&self) -> Vec<Symptom> {
        let served = self.served.borrow().upgrade();
        let failures = served.as_deref().map(::registry::Registry::failures).unwrap_or_default();
        let failures = failures.into_iter().map(|failure| match failure {
            ::registry::Failure::Webhook { project, name, cause } => Symptom::RegistryProject {
                project,
                error: brief(&format!("failed to call the webhook {name}: {cause}")),
            },
            ::registry::Failure::Retention { project, cause } => {
                Symptom::RegistryProject { project, error: brief(&format!("failed to apply retention: {cause}")) }
            }
        });
        locked(&self.symptoms).values().cloned().chain(failures).collect()
    }
}
