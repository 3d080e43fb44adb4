//! Restores a volume or the state of a mesh.

use crate::lock::{Lock, Mode, PATIENCE};
use crate::repository::{Indexed, Repository, damage, damaged, nodes, walk_within};
use crate::snapshots::{self, MESH, Snapshot, VOLUMES};
use crate::unpack::{Extent, unpack};
use crate::verify::check_tree;
use backup::{Error, ErrorKind, Filter, Phase, Restored};
use engine::EngineError;
use engine::host::container::Engine;
use engine::host::volume::is_of_project;
use engine::roots::Roots;
use engine::volume::Error as VolumeError;
use rustic_core::repofile::Node;
use std::collections::{BTreeMap, HashSet};
use std::path::Path;

/// The local volume that a restore creates or replaces.
#[derive(Clone, Copy)]
pub(crate) struct Destination<'a> {
    pub(crate) name: &'a str,
    pub(crate) labels: Option<&'a BTreeMap<String, String>>,
    pub(crate) replace: bool,
}

pub(crate) fn engine_error(error: impl Into<EngineError>) -> Error {
    let error = error.into();
    let kind = match &error {
        EngineError::Volume(VolumeError::NotFound { .. }) => ErrorKind::NotFound,
        EngineError::Volume(VolumeError::InUse { .. } | VolumeError::Leaving { .. }) => ErrorKind::InUse,
        EngineError::Volume(VolumeError::Running { name, container }) => {
            let message = format!("container {container} runs with volume {name}: stop the container first");
            return Error::new(ErrorKind::InUse, message);
        }
        EngineError::Volume(VolumeError::Invalid { .. }) => ErrorKind::Invalid,
        _ => ErrorKind::Other,
    };
    Error::new(kind, text::error::chain(&error))
}

pub(crate) fn volume(
    repository: &Repository,
    start: Option<&str>,
    volume: &str,
    roots: &Roots,
    Destination { name, labels, replace }: Destination<'_>,
) -> Result<Restored, Error> {
    let engine = Engine::open(roots).map_err(|error| Error::failed("open the engine", &error))?;
    let volumes = engine.volumes();
    let exists = match volumes.find(name) {
        Ok(_) if replace => true,
        Ok(_) => {
            let message = format!("volume {name} exists: restore under another name, or pass --replace");
            return Err(Error::new(ErrorKind::Exists, message));
        }
        Err(VolumeError::NotFound { .. }) => false,
        Err(error) => return Err(engine_error(error)),
    };
    let filter = Filter { volume: Some(volume.to_owned()), ..Filter::default() };
    let source = Source::open(repository, &filter, start, &[VOLUMES, volume])?;
    let existing = volumes.find(name).ok().map(|found| found.labels);
    let owners = source.snapshot.info.volumes.get(volume).map(|saved| &saved.labels).into_iter().chain(&existing);
    let keeps_reserve = owners.clone().any(is_of_project);
    repository.job.limit_memory(volumes.memory_share(labels.into_iter().chain(owners)).map_err(engine_error)?);
    let fill = |folder: &Path| {
        if keeps_reserve {
            repository.job.watch_disk(folder);
        }
        source.write(folder, Extent::Whole).map_err(|error| std::io::Error::other(repository.job.fail(error)))
    };
    let previous = if exists {
        Some(engine.replace_volume(name, fill).map_err(engine_error)?)
    } else {
        let saved = source.snapshot.info.volumes.get(name).filter(|_| name == volume).map(|saved| &saved.labels);
        volumes.create_filled(name, &labels.or(saved).cloned().unwrap_or_default(), fill).map_err(engine_error)?;
        None
    };
    Ok(Restored { snapshot: source.snapshot.info, bytes: repository.job.bytes(), previous })
}

pub(crate) fn mesh(
    repository: &Repository,
    start: Option<&str>,
    folder: &Path,
    is_shallow: bool,
) -> Result<Restored, Error> {
    let source = Source::open(repository, &Filter { mesh: true, ..Filter::default() }, start, &[MESH])?;
    if is_shallow {
        check_tree(&source.indexed, source.snapshot.tree, &mut HashSet::new())?;
    }
    let entries = std::fs::create_dir_all(folder).and_then(|()| std::fs::read_dir(folder));
    if entries.map_err(|error| Error::failed(format!("create {}", folder.display()), &error))?.next().is_some() {
        return Err(Error::new(ErrorKind::Exists, format!("{} is not empty", folder.display())));
    }
    let extent = if is_shallow { Extent::Shallow } else { Extent::Sound };
    source.write(folder, extent).inspect_err(|_| drop(std::fs::remove_dir_all(folder)))?;
    Ok(Restored { snapshot: source.snapshot.info, bytes: repository.job.bytes(), previous: None })
}

/// A directory in a snapshot.
struct Source<'a> {
    repository: &'a Repository,
    indexed: Indexed,
    snapshot: Snapshot,
    root: Node,
    _lock: Option<Lock>,
}

impl<'a> Source<'a> {
    fn open(repository: &'a Repository, filter: &Filter, start: Option<&str>, path: &[&str]) -> Result<Self, Error> {
        let lock = match Lock::take(repository, Mode::Shared, PATIENCE) {
            // A target that cannot be written must still give its data back.
            Err(error) if error.kind != ErrorKind::Busy => None,
            taken => Some(taken?),
        };
        let snapshot = snapshots::find(repository, filter, start)?;
        let mut indexed = repository.indexed()?;
        if !repository.backend.corrupt().is_empty() {
            // The headers of the packs replace a corrupt index.
            indexed = repository.reopen()?.to_indexed_checked().map_err(damaged)?;
        }
        let mut root = Node { subtree: Some(snapshot.tree), ..Node::default() };
        for name in path {
            let children = root.subtree.map(|tree| nodes(&indexed, tree)).transpose()?.unwrap_or_default();
            let child = children.into_iter().find(|node| *node.name() == **name);
            root = child.ok_or_else(|| damage(format!("snapshot {} lacks {name}", snapshot.info.short_id())))?;
        }
        Ok(Self { repository, indexed, snapshot, root, _lock: lock })
    }

    fn write(&self, folder: &Path, extent: Extent) -> Result<(), Error> {
        let mut total = 0u64;
        if let Some(tree) = self.root.subtree {
            // This also reserves the memory for unpacking, which keeps the paths of hard links.
            walk_within(&self.repository.job, &self.indexed, tree, |path, node| {
                if node.meta.links > 1 && !node.is_dir() {
                    self.repository.job.keep_memory(path.len());
                }
                total = total.saturating_add(node.meta.size);
                self.repository.job.check().map(|()| extent.enters(&self.indexed, node))
            })?;
        }
        self.repository.job.begin(Phase::Restoring, total);
        unpack(&self.indexed, &self.repository.job, &self.root, folder, extent)
    }
}
