//! Makes a snapshot.
//!
//! A first pass stores the changed files of the live volumes, under a snapshot that exists only in
//! memory. The second pass stores the captured moment with that snapshot as its parent.

use crate::job::Job;
use crate::lock::{Lock, Mode, PATIENCE};
use crate::repository::{Indexed, Repository};
use crate::reuse::Reusable;
use crate::snapshots::{self, MESH, Snapshot, VOLUMES};
use crate::source::{Archived, Item, Parent, archive};
use crate::{twins, verify};
use backup::store::Kind;
use backup::{Error, ErrorKind, Filter, Hook, Owner, Phase, Request, Saved, SnapshotInfo, VolumeInfo};
use engine::EngineError;
use engine::host::container::{Engine, HeldVolumes};
use engine::roots::Roots;
use rustic_core::repofile::SnapshotFile;
use snapshot::{Captured, Content, Entry, Moment, Opened, Tree};
use std::collections::{BTreeSet, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Fewer changed bytes than this are staged, which is faster than a first pass.
const FIRST_PASS_BYTES_MIN: u64 = if cfg!(test) { 1 << 20 } else { 64 << 20 };
/// The purpose of the turn that lasts from the hook `before` to the hook `after`.
pub(crate) const HOOKS: &str = "hooks";
/// The pause between two attempts to take a turn.
const TURN_POLL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub(crate) struct Hooks<'a> {
    pub(crate) before: Option<&'a Hook>,
    pub(crate) after: Option<&'a Hook>,
}

fn other(error: impl std::error::Error) -> Error {
    Error::new(ErrorKind::Other, error.to_string())
}

pub(crate) fn volumes(
    repository: &Repository,
    request: &Request,
    roots: &Roots,
    names: &[String],
    owner: Option<Owner>,
    hooks: Hooks<'_>,
) -> Result<Saved, Error> {
    let Request { host, run, .. } = request;
    let names: Vec<_> = BTreeSet::from_iter(names).into_iter().collect();
    if names.is_empty() {
        return Err(Error::new(ErrorKind::Invalid, "no volume was named"));
    }
    let engine = Engine::open(roots).map_err(other)?;
    // A hook may put files into a volume that was emptied.
    names.iter().try_for_each(|name| check_data(&engine, name, request))?;
    let held = engine.hold_volumes(&names).map_err(crate::restore::engine_error)?;
    repository.job.limit_memory(held.share.clone());
    let definition = |volume: &engine::volume::Volume| {
        (
            volume.name.clone(),
            VolumeInfo { labels: volume.labels.clone(), options: volume.options.clone(), is_empty: false },
        )
    };
    let volumes = held.volumes.iter().map(definition).collect();
    let boot = kernel::boot::id().map(str::to_owned);
    let info = SnapshotInfo { host: host.clone(), run: run.clone(), owner, boot, volumes, ..SnapshotInfo::default() };
    let paths = names.iter().map(|name| Path::new("/").join(VOLUMES).join(name)).collect();
    // The snapshot of a running backup becomes the parent, so that no file is stored twice.
    let _turn = take_turn(&repository.job, &held, &request.target.to_string())?;
    let mut draft = Draft::begin(repository, info, paths)?;
    if !held.has_reflinks() {
        draft.first_pass(&held.trees)?;
    }
    // The `after` of a backup to another target could delete the dump that `before` has written.
    let hook_turn = hooks.before.or(hooks.after).map(|_| take_turn(&repository.job, &held, HOOKS)).transpose()?;
    repository.job.begin(Phase::Capturing, 0);
    let (moment, after) = repository.job.in_hooks(|| {
        if let Err(error) = repository.job.check() {
            return (Err(error), Ok(()));
        }
        let has_failed = || repository.job.check().is_err();
        let moment = run_hook(&engine, "before", hooks.before, &has_failed).and_then(|()| draft.capture(&held));
        (moment, run_hook(&engine, "after", hooks.after, &|| false))
    });
    drop(hook_turn);
    if held.keeps_reserve && moment.as_ref().is_ok_and(|moment| moment.method == snapshot::Method::Reflink) {
        repository.job.watch_disk(held.staging());
    }
    let saved = moment.and_then(|moment| draft.second_pass(&engine, request, moment));
    if let (Err(_), Err(error)) = (&saved, &after) {
        repository.job.warn(error.to_string());
    }
    let saved = saved?;
    after.map_err(|error| {
        Error::new(error.kind, format!("{error}; snapshot {} was saved", saved.snapshot.short_id()))
    })?;
    Ok(saved)
}

/// Waits until no other backup has one of the volumes for `purpose`. The turn ends when the files
/// are dropped. The volumes are sorted, which rules out a deadlock.
pub(crate) fn take_turn(job: &Job, held: &HeldVolumes, purpose: &str) -> Result<Vec<File>, Error> {
    let files = held.turn_files(purpose);
    for file in &files {
        while !kernel::file::try_lock(file).map_err(|error| Error::failed("lock a volume", &error))? {
            job.check()?;
            job.begin(Phase::Waiting, 0);
            std::thread::sleep(TURN_POLL);
        }
    }
    Ok(files)
}

/// Fails if a volume has lost its data. Its snapshots would push the good ones out.
fn check_data(engine: &Engine, volume: &str, request: &Request) -> Result<(), Error> {
    let found = engine.volumes().check_allowing(volume, request.may_be_empty.iter().any(|name| name == volume));
    found.loss().map_or(Ok(()), |loss| Err(Error::data_lost(volume, &request.host, &loss)))
}

fn run_hook(engine: &Engine, name: &str, hook: Option<&Hook>, is_cancelled: &dyn Fn() -> bool) -> Result<(), Error> {
    let Some(Hook { container, command }) = hook else { return Ok(()) };
    let ran = engine.run_hook(container, name, command, is_cancelled);
    ran.map_err(|error: EngineError| Error::new(ErrorKind::Hook, text::error::chain(&error)))
}

pub(crate) fn mesh(
    repository: &Repository,
    Request { host, run, .. }: &Request,
    folder: &Path,
    parent: Option<&str>,
) -> Result<Saved, Error> {
    let time_ms = kernel::time::now_ms();
    let tree = Tree::new(folder).map_err(other)?;
    let entries = tree.list().map_err(other)?;
    let info = SnapshotInfo { time_ms, host: host.clone(), run: run.clone(), mesh: true, ..SnapshotInfo::default() };
    let root = Path::new("/").join(MESH);
    let mut draft = Draft::begin(repository, info, vec![root.clone()])?;
    if parent.is_some() {
        let earlier = snapshots::find(repository, &Filter { mesh: true, ..Filter::default() }, parent)?;
        draft.parent = Arc::new(Parent::load(&repository.job, &draft.indexed, &earlier)?);
        draft.previous = Some(earlier.info.id);
    }
    let total = size(entries.iter().filter(|entry| entry.kind == snapshot::Kind::File));
    let known = Arc::clone(&draft.parent);
    let items = entries.into_iter().map(move |entry: Entry| -> Result<Item, Error> {
        let missing = || Error::new(ErrorKind::NotFound, format!("{} is missing", entry.relative_path().display()));
        if matches!(entry.kind, snapshot::Kind::Symlink { .. }) {
            // With its former stamp, the file counts as unchanged.
            let stamp = *known.stamp(&root, &entry).ok_or_else(missing)?;
            return Ok((0, Entry { kind: snapshot::Kind::File, mode: 0o600, links: 1, stamp, ..entry }, None));
        }
        let is_file = entry.kind == snapshot::Kind::File;
        let file = is_file.then(|| tree.open_file(&entry).map_err(other)?.ok_or_else(missing)).transpose()?;
        Ok((0, entry, file))
    });
    draft.finish(total, items, Duration::ZERO)
}

/// A snapshot in the making.
struct Draft<'a> {
    repository: &'a Repository,
    lock: Lock,
    indexed: Indexed,
    info: SnapshotInfo,
    /// The path of each root in the snapshot.
    paths: Vec<PathBuf>,
    parent: Arc<Parent>,
    /// Set for a project's backup. It has all data of `parent`.
    reusable: Option<Reusable>,
    /// The id of the previous snapshot in the repository.
    previous: Option<String>,
    read_bytes: u64,
}

impl<'a> Draft<'a> {
    fn begin(repository: &'a Repository, info: SnapshotInfo, paths: Vec<PathBuf>) -> Result<Self, Error> {
        let mut lock = Lock::take(repository, Mode::Shared, PATIENCE)?;
        let bad = verify::survey(repository)?.bad;
        if !bad.is_empty() {
            drop(lock);
            verify::repair(repository, &bad)?;
            repository.job.warn("the repository was damaged; `shoal backup verify` tells what is lost".to_owned());
            lock = Lock::take(repository, Mode::Shared, PATIENCE)?;
        }
        let earlier = snapshots::list(repository, &Filter { host: Some(info.host.clone()), ..Filter::default() })?;
        let indexed = repository.indexed()?;
        let shared =
            |other: &&Snapshot| info.volumes.keys().filter(|name| other.info.volumes.contains_key(*name)).count();
        let related = earlier.iter().filter(|other| shared(other) > 0);
        let previous = related.clone().max_by_key(shared).map(|other| other.info.id.clone());
        let is_own = |other: &&Snapshot| project_id(&info).is_none_or(|id| project_id(&other.info) == Some(id));
        // After a power failure, a file can have new content and its old times.
        let best = related.filter(is_own).filter(|other| other.info.boot == info.boot).max_by_key(shared);
        // Without a whole parent, all files are read.
        let parent = best.and_then(|best| Parent::load(&repository.job, &indexed, best).ok()).unwrap_or_default();
        let mut reusable = project_id(&info).map(|_| Reusable::default());
        if let Some(reusable) = &mut reusable {
            let all = snapshots::list(repository, &Filter::default())?;
            let newest =
                |name: &String| all.iter().rfind(|other| is_own(other) && other.info.volumes.contains_key(name));
            for base in info.volumes.keys().filter_map(newest).chain(best) {
                // The data of a damaged snapshot is stored again.
                let _ = reusable.add(&repository.job, &indexed, base.tree);
            }
        }
        repository.job.check()?;
        Ok(Self { repository, lock, indexed, info, paths, parent: Arc::new(parent), reusable, previous, read_bytes: 0 })
    }

    /// Stores `items`, and checks that the repository has all of them.
    fn archive(
        &mut self,
        phase: Phase,
        total: u64,
        items: impl Iterator<Item = Result<Item, Error>> + Send + 'static,
    ) -> Result<Archived, Error> {
        let job = &self.repository.job;
        job.begin(phase, total);
        if let Some(reusable) = &self.reusable {
            self.indexed = reusable.indexed(self.repository)?;
        }
        let archived = archive(&self.indexed, job, &self.paths, &self.parent, items)?;
        self.read_bytes += job.bytes();
        self.info.added_bytes += archived.file.summary.as_ref().map_or(0, |summary| summary.data_added_packed);
        loop {
            self.indexed = self.repository.indexed()?;
            match verify::check_tree(&self.indexed, archived.file.tree, &mut HashSet::new()) {
                Err(_) if twins::complete(self.repository, &self.indexed, archived.file.tree)? => {}
                checked => return checked.map(|()| archived),
            }
        }
    }

    fn first_pass(&mut self, trees: &[Tree]) -> Result<(), Error> {
        let mut entries = Vec::new();
        for (root, (tree, path)) in trees.iter().zip(&self.paths).enumerate() {
            let listed = tree.list().map_err(other)?.into_iter();
            entries.extend(listed.map(|entry| (root, self.parent.lacks(path, &entry), entry)));
        }
        let total = size(entries.iter().filter(|(_, is_new, _)| *is_new).map(|(_, _, entry)| entry));
        if total < FIRST_PASS_BYTES_MIN {
            return Ok(());
        }
        let trees = trees.to_vec();
        let items = entries.into_iter().filter_map(move |(root, is_new, entry)| {
            match if is_new { trees[root].open(&entry) } else { return Some(Ok((root, entry, None))) } {
                Ok(Some(Opened { file, stamp })) if stamp.is_settled => {
                    Some(Ok((root, Entry { stamp, ..entry }, Some(file))))
                }
                // The file has vanished, or is being written and has to be staged anyway.
                Ok(_) => None,
                Err(error) => Some(Err(other(error))),
            }
        });
        let Archived { file, .. } = self.archive(Phase::Copying, total, items)?;
        if let Some(reusable) = &mut self.reusable {
            reusable.add(&self.repository.job, &self.indexed, file.tree)?;
        }
        self.parent = Arc::new(Parent::load(
            &self.repository.job,
            &self.indexed,
            &Snapshot { info: snapshots::info(&file), tree: file.tree },
        )?);
        Ok(())
    }

    fn capture(&self, held: &HeldVolumes) -> Result<Moment, Error> {
        let job = &self.repository.job;
        job.check()?;
        // After a failure, nothing more is staged.
        let has = |root: usize, entry: &Entry| job.check().is_err() || !self.parent.lacks(&self.paths[root], entry);
        held.capture(has).map_err(other).and_then(|moment| job.check().map(|()| moment))
    }

    fn second_pass(mut self, engine: &Engine, request: &Request, mut moment: Moment) -> Result<Saved, Error> {
        for ((name, volume), root) in self.info.volumes.iter_mut().zip(&moment.roots) {
            volume.is_empty = !root.iter().any(|it| it.entry.kind == snapshot::Kind::File && it.entry.stamp.size > 0);
            // A moment with data is always stored, because the hook `after` may have deleted it.
            if volume.is_empty {
                check_data(engine, name, request)?;
            }
        }
        self.info.time_ms = moment.began_ms;
        let roots = std::mem::take(&mut moment.roots);
        let staged = roots.iter().flatten().filter(|captured| matches!(captured.content, Content::Staged(_)));
        let total = size(staged.map(|captured| &captured.entry));
        let items = roots.into_iter().enumerate().flat_map(|(root, entries)| {
            entries.into_iter().map(move |Captured { entry, content }| match content {
                Content::None | Content::Known => Ok((root, entry, None)),
                Content::Staged(path) => match File::open(&path) {
                    Ok(file) => Ok((root, entry, Some(file))),
                    Err(error) => Err(Error::failed(format!("open {}", path.display()), &error)),
                },
            })
        });
        self.finish(total, items, moment.frozen_for)
    }

    /// Stores `items`, and then writes the snapshot.
    fn finish(
        mut self,
        total: u64,
        items: impl Iterator<Item = Result<Item, Error>> + Send + 'static,
        frozen_for: Duration,
    ) -> Result<Saved, Error> {
        let Archived { file, is_complete } = self.archive(Phase::Storing, total, items)?;
        if !is_complete {
            return Err(Error::new(ErrorKind::Other, "a file has shrunk while it was read"));
        }
        let parent = self.previous.and_then(|id| id.parse().ok());
        let mut file = SnapshotFile { id: SnapshotFile::default().id, parent, parents: Vec::new(), ..file };
        snapshots::describe(&mut file, &self.info);
        file.summary.iter_mut().for_each(|summary| summary.data_added_packed = self.info.added_bytes);
        self.lock.confirm()?;
        let name = self.repository.backend.add(Kind::Snapshot, self.repository.cipher.seal_json(&file)?)?;
        // If the write stalled, a prune may have taken the lock and missed the snapshot.
        self.lock.confirm().inspect_err(|_| self.repository.backend.discard(name))?;
        Ok(Saved {
            snapshot: SnapshotInfo { id: name.1.to_string(), ..snapshots::info(&file) },
            read_bytes: self.read_bytes,
            frozen_ms: frozen_for.as_millis().try_into().unwrap_or(u64::MAX),
        })
    }
}

fn project_id(info: &SnapshotInfo) -> Option<&str> {
    info.owner.as_ref()?.project_id.as_deref()
}

fn size<'a>(files: impl Iterator<Item = &'a Entry>) -> u64 {
    files.fold(0, |sum, file| sum.saturating_add(file.stamp.size))
}
