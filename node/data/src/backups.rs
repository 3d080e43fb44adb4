//! Backs up the volumes of this node, and stores the backups of other nodes.
//!
//! The program `shoal-backup` does the work. This group gives it the mesh's recovery key, and
//! turns the target `mesh` into the repositories of other nodes.

mod choice;
pub(crate) mod content;
pub(crate) mod delegate;
mod handover;
mod keys;
mod loan;
mod repository;
pub(crate) mod schedule;
pub(crate) mod state;
mod store;

pub(crate) use repository::{Destination, OnEvent, Repository, quiet};
pub use store::set_store_aside;

use backup::{Action, Error, ErrorKind, Filter, Key, Outcome, Saved, SnapshotInfo};
use base::Clock;
use base::controller::Controllers;
use cluster::{Handle, Startup};
use futures::StreamExt as _;
use host::traits::{DataLoss, Engine, Volumes};
use kernel::sync::locked;
use p2p::Mesh;
use secrets::Secrets;
use service::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Display;
use std::sync::atomic::AtomicU32;
use std::sync::{Arc, Mutex};
use storage::volumes::homes::{is_data_missing, is_older};

/// Number of stores that may fail before a backup gives up. Each attempt may run the hooks.
const FAILURES_MAX: usize = 4;
/// Number of repositories that one listing reads at once. Each needs a process.
const LISTED_AT_ONCE: usize = 4;

/// A handle to the backups of the mesh; clones share it.
#[derive(Clone)]
pub struct Backups {
    mesh: Mesh,
    handle: Handle,
    clock: Clock,
    controllers: Controllers,
    secrets: Secrets,
    me: NodeId,
    /// The name of this node, which is the host of its snapshots.
    pub(crate) name: String,
    engine: Arc<dyn Engine>,
    roots: Option<engine::Roots>,
    shared: Arc<Shared>,
}

impl std::fmt::Debug for Backups {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Backups").field("name", &self.name).finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct Shared {
    limits: store::Limits,
    /// The folders that other members may use while a command runs.
    loans: Mutex<BTreeMap<loan::LoanId, std::path::PathBuf>>,
    /// Numbers the sockets of relays.
    relays: AtomicU32,
    creating_key: tokio::sync::Mutex<()>,
    /// Held from reading the statuses until writing this node's rows, so that no outcome is lost.
    writing_status: tokio::sync::Mutex<()>,
    /// The repositories that have all keys of the mesh, each with the number of those keys.
    keyed: Mutex<VecDeque<(String, usize)>>,
}

/// The result of a backup that made at least one copy.
#[derive(Debug)]
pub(crate) struct Copies {
    pub(crate) saved: Vec<(Repository, Saved)>,
    /// The number of copies that the target should have.
    pub(crate) wanted: usize,
    /// The stores that were skipped or failed, each as `NODE: cause`.
    pub(crate) failures: Vec<String>,
}

impl Copies {
    /// Describes the missing copies, if there are any.
    pub(crate) fn shortfall(&self) -> Option<String> {
        let made = self.saved.len();
        let wanted = self.wanted;
        (made < wanted).then(|| format!("the backup has only {made} of {wanted} copies: {}", self.failures.join("; ")))
    }
}

/// The snapshots of several repositories.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// Oldest first.
    pub(crate) snapshots: Vec<(Repository, SnapshotInfo)>,
    /// The folders and buckets that hold no repository.
    pub(crate) absent: Vec<String>,
    /// One line for each file of a snapshot that was left out.
    pub(crate) corrupt: Vec<String>,
    /// The nodes and repositories that could not be read, each with the reason.
    pub(crate) silent: BTreeMap<String, String>,
}

/// The results of one action on all repositories of a target.
#[derive(Debug)]
pub(crate) struct Each<T> {
    pub(crate) results: Vec<(Repository, Result<T, Error>)>,
    /// The members that may have a repository but did not answer, each with the reason.
    pub(crate) silent: BTreeMap<String, String>,
}

fn failed(step: impl Display, cause: impl Display) -> Error {
    Error::new(ErrorKind::Other, format!("failed to {step}: {cause}"))
}

/// Returns true if another repository may succeed where one failed with `error`.
pub(crate) fn blames_repository(error: &Error) -> bool {
    use ErrorKind as Kind;
    match error.kind {
        Kind::WrongKey | Kind::NoRepository | Kind::Vanished | Kind::Full | Kind::Damaged | Kind::Unreachable => true,
        Kind::Denied | Kind::Busy | Kind::NotFound | Kind::Invalid | Kind::Other => true,
        Kind::Exists | Kind::InUse | Kind::DataLost | Kind::Hook | Kind::Cancelled => false,
    }
}

impl Backups {
    /// Returns the directories of this node's engine.
    pub(crate) fn roots(&self) -> Result<&engine::Roots, Error> {
        self.roots.as_ref().ok_or_else(|| Error::new(ErrorKind::Invalid, "the engine of this node has no volumes"))
    }

    /// Returns the key of the backups that this host makes without the node.
    fn host_key(&self) -> Option<Key> {
        backup::host::Host::new(&engine::Engine::open_existing(self.roots.as_ref()?)).own_key().ok()?
    }

    /// Returns the name of a container of this host whose own policy has no later backup. Fails if
    /// the repository of such a policy is unreadable, because it may be the one with `snapshot`.
    pub(crate) async fn container_needing(&self, snapshot: SnapshotInfo) -> Result<Option<String>, Error> {
        let roots = self.roots()?.clone();
        let find = move || backup::host::Host::new(&engine::Engine::open_existing(&roots)).container_needing(&snapshot);
        host::spawn_blocking(find).await.map_err(|error| failed("read the policies of containers", error))?
    }

    /// Runs `Action::BackUp` or `Action::BackUpMesh` on this node, once for each copy. Fails if no
    /// copy was made.
    pub(crate) async fn back_up(&self, to: &Destination, action: Action, on_event: &OnEvent) -> Result<Copies, Error> {
        if let Action::BackUp { volumes, .. } = &action {
            for volume in volumes {
                self.refuse_older(volume).await?;
            }
        }
        let run = hex::encode(rand::random::<[u8; 8]>());
        if let Some(repository) = self.direct(to) {
            let saved = vec![self.save(repository, action, &run, on_event).await?];
            return Ok(Copies { saved, wanted: 1, failures: Vec::new() });
        }
        let (stores, wanted) = self.stores().await?;
        let mut copies = Copies { saved: Vec::new(), wanted, failures: Vec::new() };
        let mut errors = Vec::new();
        for node in &stores {
            if let Some(obstacle) = node.obstacle() {
                copies.failures.push(format!("{}: {obstacle}", node.name));
                continue;
            }
            let copy = async { self.save(self.store_of(node, to).await?.0, action.clone(), &run, on_event).await };
            match copy.await {
                Ok(saved) => copies.saved.push(saved),
                Err(error) if copies.saved.is_empty() && !blames_repository(&error) => return Err(error),
                Err(error) => {
                    copies.failures.push(format!("{}: {error}", node.name));
                    errors.push(error);
                }
            }
            if copies.saved.len() == wanted || errors.len() == FAILURES_MAX || !errors.iter().all(blames_repository) {
                break;
            }
        }
        if copies.saved.is_empty() {
            let kind = errors.first().map_or(ErrorKind::Unreachable, |error| error.kind);
            return Err(Error::new(kind, format!("no node took the backup: {}", copies.failures.join("; "))));
        }
        Ok(copies)
    }

    /// Fails if a volume is older than its standby. `shoal-backup` finds the other losses of data.
    async fn refuse_older(&self, volume: &str) -> Result<(), Error> {
        let name = volume.to_owned();
        let me = self.me.clone();
        let newest = self.handle.query(move |core, _| {
            let homes = core.homes().filter(|row| row.volume == name && row.home() == Some(&me));
            homes.filter_map(|row| core.newest_origin(row)).max()
        });
        let newest = newest.await.flatten();
        let engine: Arc<dyn Volumes> = Arc::<dyn Engine>::clone(&self.engine);
        if is_older(&engine, volume, newest).await && matches!(is_data_missing(&engine, volume).await, Ok(false)) {
            return Err(Error::data_lost(volume, &self.name, &DataLoss::Older));
        }
        Ok(())
    }

    async fn stores(&self) -> Result<(Vec<choice::Candidate>, usize), Error> {
        let nodes = self.candidates().await?;
        let cause = match nodes.len() {
            0 | 1 => "this mesh has no other member; an operator can add one with `shoal mesh token create`".to_owned(),
            _ => format!(
                "the other members are drained, or excluded by the label {}; an operator can change that",
                choice::LABEL
            ),
        };
        match choice::choose(nodes, &self.me) {
            (_, 0) => {
                let message =
                    format!("no node can store the backup: {cause}, or set a folder or an s3: bucket as the target");
                Err(Error::new(ErrorKind::Invalid, message))
            }
            chosen => Ok(chosen),
        }
    }

    async fn save(
        &self,
        repository: Repository,
        action: Action,
        run: &str,
        on_event: &OnEvent,
    ) -> Result<(Repository, Saved), Error> {
        let saved = self.run_as(&repository, action, Some(run), on_event).await?.try_into()?;
        Ok((repository, saved))
    }

    /// Lists the snapshots in all repositories of the targets. A target without a repository has
    /// none.
    pub(crate) async fn snapshots(&self, from: &[Destination], filter: &Filter) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        let corrupt = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&corrupt);
        let on_event: OnEvent = Arc::new(move |repository, event| match event {
            backup::Event::Warning(line) if line.contains("is corrupt") => {
                locked(&shared).push(format!("{repository}: {line}"));
            }
            event => quiet()(repository, event),
        });
        let mut lists = Vec::new();
        for destination in from {
            let found = self.repositories(destination).await?;
            listing.silent.extend(found.silent);
            lists.extend(
                found.repositories.into_iter().map(|repository| self.list(repository, filter.clone(), &on_event)),
            );
        }
        let lists: Vec<_> = futures::stream::iter(lists).buffered(LISTED_AT_ONCE).collect().await;
        for (repository, list) in lists {
            match list {
                Ok(list) => listing.snapshots.extend(list.into_iter().map(|snapshot| (repository.clone(), snapshot))),
                Err(error) if error.kind == ErrorKind::NoRepository => {
                    listing.absent.push(repository.shown_name().to_owned())
                }
                Err(error) => drop(listing.silent.insert(repository.shown_name().to_owned(), error.message)),
            }
        }
        listing.corrupt = std::mem::take(&mut *locked(&corrupt));
        listing.snapshots.sort_by_key(|(_, snapshot)| snapshot.time_ms);
        Ok(listing)
    }

    pub(crate) async fn list(
        &self,
        repository: Repository,
        filter: Filter,
        on_event: &OnEvent,
    ) -> (Repository, Result<Vec<SnapshotInfo>, Error>) {
        let list = self.run(&repository, Action::List { filter }, on_event).await.and_then(Vec::try_from);
        (repository, list)
    }

    /// Returns the time of the last loss of one of these volumes that nobody has acknowledged, or
    /// 0. The retention leaves the earlier snapshots alone, because they may hold the lost data.
    pub(crate) async fn last_loss_ms(&self, volumes: BTreeSet<String>) -> u64 {
        let last = self.handle.query(move |core, _| {
            let losses = core.losses().filter(|loss| volumes.iter().any(|volume| loss.concerns(volume)));
            losses.map(|loss| loss.at_ms).max().unwrap_or(0)
        });
        last.await.unwrap_or(u64::MAX)
    }

    /// Runs an action on each repository of a target.
    pub(crate) async fn on_each<T: TryFrom<Outcome, Error = Error>>(
        &self,
        destination: &Destination,
        action: Action,
        on_event: &OnEvent,
    ) -> Result<Each<T>, Error> {
        let found = self.repositories(destination).await?;
        let mut results = Vec::new();
        for repository in found.repositories {
            let result = self.run(&repository, action.clone(), on_event).await.and_then(T::try_from);
            results.push((repository, result));
        }
        Ok(Each { results, silent: found.silent })
    }
}

/// Starts serving this node's repository to the other members.
pub async fn start(node: &mut Startup, secrets: Secrets) -> Result<Backups, p2p::mesh::Error> {
    let backups = Backups {
        mesh: node.mesh.clone(),
        handle: node.handle.clone(),
        clock: node.clock,
        controllers: node.controllers.clone(),
        secrets,
        me: node.me.clone(),
        name: node.options.mesh.name.clone(),
        engine: Arc::clone(&node.engine),
        roots: node.engine.roots(),
        shared: Arc::default(),
    };
    backups.roots.iter().for_each(state::sweep);
    backups.serve(&mut node.tasks).await?;
    backups.serve_delegates(&mut node.tasks).await?;
    node.control("backup handover", |controller| handover::run(controller, backups.clone()));
    node.symptoms.add_async(&backups, |backups| async move { backups.symptoms().await.unwrap_or_default() });
    Ok(backups)
}
