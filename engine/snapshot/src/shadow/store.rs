//! The folder in which a receiver keeps a shadow.
//!
//! The file `listing` and the [stored files](super::pending) are the shadow. A commit makes the
//! pending files durable and writes `next`. It then puts the files in place, and renames `next` to
//! `listing`. After a crash, these two steps are repeated.
//!
//! `trees/` is derived from the listing, so that installing a shadow needs only renames. It is
//! built anew if the marker `stale` says that an update of it has not ended.

use super::listing::{self, FileId, Node, Summary};
use super::pending::{self, Files};
use super::{At, Error, VERSION, build, exists};
use kernel::file::{absent, sync_folder};
use kernel::memory::MemoryShare;
use std::collections::HashSet;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const LISTING: &str = "listing";
const NEXT: &str = "next";
const TREES: &str = "trees";
pub(super) const STALE: &str = "stale";
/// Marks a shadow that has lost files, until the next commit.
pub(super) const INCOMPLETE: &str = "incomplete";
/// Marks a shadow whose files may belong to volumes already, and so must never change.
const INSTALLING: &str = "installing";
/// The extension of a shadow that is being removed.
const GONE: &str = "gone";
/// The time in which a transfer that was cancelled releases its shadow.
const LOCK_WITHIN: Duration = Duration::from_secs(5);
/// The wait of a caller that holds up other work meanwhile, and tries again later.
const LOCK_BRIEFLY: Duration = Duration::from_millis(250);
const LOCK_EVERY: Duration = Duration::from_millis(10);

/// A locked shadow.
#[derive(Debug)]
pub struct Shadow {
    pub(super) path: PathBuf,
    _lock: File,
    pub(super) files: Files,
    pub(super) summary: Summary,
    pub(super) nodes: Vec<Node>,
    /// The files that the present transfer has to replace.
    pub(super) damaged: HashSet<FileId>,
    pub(super) share: MemoryShare,
}

impl Shadow {
    /// Opens the shadow at `path` for a transfer of `roots` trees, or creates it. The next commit
    /// stores `about` in the summary.
    pub fn create(path: &Path, roots: usize, about: serde_json::Value) -> Result<Self, Error> {
        if exists(&path.join(INSTALLING))? {
            Self::discard(path)?;
        }
        DirBuilder::new().recursive(true).mode(0o700).create(path).at("create", path)?;
        let lock = lock(path, LOCK_WITHIN)?.ok_or(Error::Busy)?;
        if exists(&path.join(INSTALLING))? {
            return Err(Error::Busy);
        }
        let files = Files::new(path)?;
        if !exists(&path.join(LISTING))? {
            let summary = Summary { v: VERSION, about: about.clone(), roots, as_of_ms: None, is_kept: false, bytes: 0 };
            listing::save(&path.join(LISTING), &summary, &[])?;
            path.ancestors().skip(1).take(2).try_for_each(sync_folder).at("sync", path)?;
        }
        let summary = Summary { about, roots, ..Self::inspect(path)? };
        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
            files,
            summary,
            nodes: Vec::new(),
            damaged: HashSet::new(),
            share: MemoryShare::default(),
        })
    }

    /// Makes the shadow's listings count for `share`.
    #[must_use]
    pub fn within(self, share: MemoryShare) -> Self {
        Self { share, ..self }
    }

    /// With `is_kept`, the next commit makes the shadow a kept one, whatever its sender says.
    #[must_use]
    pub fn kept_if(mut self, is_kept: bool) -> Self {
        self.summary.is_kept |= is_kept;
        self
    }

    /// Opens the shadow at `path`, if there is one.
    pub fn open(path: &Path) -> Result<Option<Self>, Error> {
        let Some(lock) = lock(path, LOCK_WITHIN)? else { return Ok(None) };
        let files = Files::new(path)?;
        let summary = Self::inspect(path)?;
        Ok(Some(Self {
            path: path.to_owned(),
            _lock: lock,
            files,
            summary,
            nodes: Vec::new(),
            damaged: HashSet::new(),
            share: MemoryShare::default(),
        }))
    }

    /// Returns true if the installation of the shadow at `path` has begun. [`Self::create`]
    /// discards such a one.
    pub fn is_half_installed(path: &Path) -> Result<bool, Error> {
        exists(&path.join(INSTALLING))
    }

    /// Like [`Self::inspect`], but returns `None` if the shadow or all its files are gone, or if a
    /// transfer has missed a file and has not replaced it.
    pub fn find(path: &Path) -> Result<Option<Summary>, Error> {
        if !exists(&path.join(LISTING))? || exists(&path.join(INCOMPLETE))? && !exists(&path.join(NEXT))? {
            return Ok(None);
        }
        let summary = Self::inspect(path)?;
        Ok((summary.bytes == 0 || Files::has_any(path)?).then_some(summary))
    }

    /// Returns the space that an unfinished transfer takes in the shadow at `path`, in bytes.
    pub fn pending_bytes(path: &Path) -> u64 {
        let files = fs::read_dir(path.join("pending")).into_iter().flatten().flatten();
        files.filter_map(|file| file.metadata().ok()).map(|found| found.blocks() * 512).sum()
    }

    /// Reads the summary of the shadow at `path`, also during a transfer.
    pub fn inspect(path: &Path) -> Result<Summary, Error> {
        let next = absent(listing::load(&path.join(NEXT))).transpose();
        Ok(next.unwrap_or_else(|| listing::load(&path.join(LISTING))).at("read the shadow", path)?.0)
    }

    /// Returns true if the shadow at `path` is kept, or if its listing cannot be read.
    pub fn may_be_kept(path: &Path) -> bool {
        Self::inspect(path).map_or_else(|_| exists(&path.join(LISTING)).unwrap_or(true), |found| found.is_kept)
    }

    /// Returns the paths and summaries of the readable shadows in `folder`.
    pub fn list(folder: &Path) -> Vec<(PathBuf, Summary)> {
        Self::list_with_remains(folder).into_iter().filter(|(path, _)| path.extension().is_none()).collect()
    }

    /// Like [`Self::list`], and with the removed shadows whose files still take space.
    pub fn list_with_remains(folder: &Path) -> Vec<(PathBuf, Summary)> {
        let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|found| found.path());
        paths.filter_map(|path| Self::inspect(&path).ok().map(|summary| (path, summary))).collect()
    }

    /// Removes the shadow at `path`, if there is one.
    pub fn discard(path: &Path) -> Result<(), Error> {
        lock(path, LOCK_WITHIN)?.map_or(Ok(()), |_lock| remove(path))
    }

    /// Like [`Self::discard`], but quick at any size: it leaves the files to [`Self::sweep`].
    pub fn set_aside(path: &Path) -> Result<(), Error> {
        lock(path, LOCK_BRIEFLY)?.map_or(Ok(()), |_lock| rename_aside(path).map(drop).at("remove", path))
    }

    /// Removes from `folder` the remains of removed shadows, and the shadows that are not kept and
    /// have not changed for `idle`.
    pub fn sweep(folder: &Path, idle: Duration) -> Result<(), Error> {
        let mut result = Ok(());
        for path in fs::read_dir(folder).into_iter().flatten().flatten().map(|found| found.path()) {
            let age = fs::metadata(&path).and_then(|found| found.modified()).ok().and_then(|time| time.elapsed().ok());
            let is_abandoned =
                path.extension().is_some() || (age.is_some_and(|age| age >= idle) && !Self::may_be_kept(&path));
            if is_abandoned && let Ok(Some(_lock)) = lock(&path, Duration::ZERO) {
                // Remains keep their name, so this loop cannot meet them again after a failure.
                let removed = match path.extension() {
                    Some(_) => remove_remains(&path).at("remove", &path),
                    None => remove(&path),
                };
                result = result.and(removed);
            }
        }
        result
    }

    /// Returns the state after the last commit.
    pub fn summary(&self) -> &Summary {
        &self.summary
    }

    /// Reads the listing, and completes a commit that a crash has interrupted.
    pub(super) fn load(&mut self) -> Result<(), Error> {
        let is_interrupted = exists(&self.path.join(NEXT))?;
        let path = self.path.join(if is_interrupted { NEXT } else { LISTING });
        let mut cost = 0;
        let admit = |node: io::Result<Node>| -> Result<Node, Error> {
            let node = node.at("read", &path)?;
            cost += node.entry.cost();
            self.share.reach(cost).map_err(Error::Memory)?;
            Ok(node)
        };
        self.nodes = listing::load(&path).at("read", &path)?.1.map(admit).collect::<Result<_, _>>()?;
        if is_interrupted { self.apply(&HashSet::new()) } else { Ok(()) }
    }

    /// Switches to a checked listing. The files in `changed` have pending versions.
    pub(super) fn commit(
        &mut self,
        summary: Summary,
        nodes: Vec<Node>,
        changed: &HashSet<FileId>,
    ) -> Result<(), Error> {
        let others = |nodes: &[Node]| nodes.iter().filter(|node| node.file().is_none()).count() as u64;
        self.files.prepare(changed, others(&nodes).saturating_sub(others(&self.nodes)))?;
        // The trees come first, so that a listing which cannot be built is never committed.
        let trees = self.path.join(TREES);
        let is_stale = exists(&self.path.join(STALE))? || !trees.exists();
        self.mark(STALE)?;
        if is_stale {
            absent(fs::remove_dir_all(&trees)).and_then(|_| fs::create_dir(&trees)).at("empty", &trees)?;
        }
        let old = if is_stale { &[] } else { self.nodes.as_slice() };
        build::update(&trees, (old, &nodes), changed, |id| self.files.upcoming(id))?;
        listing::save(&self.path.join(NEXT), &summary, &nodes)?;
        (self.summary, self.nodes) = (summary, nodes);
        let patched = changed.iter().copied().filter(|id| self.files.upcoming(*id) == self.files.committed(*id));
        self.apply(&patched.collect())?;
        kernel::file::remove(&self.path.join(STALE)).at("update", &self.path)
    }

    /// Puts the committed files in place. Writing changes the attributes of the `patched` files, so
    /// they are set again.
    fn apply(&self, patched: &HashSet<FileId>) -> Result<(), Error> {
        self.files.apply(&self.nodes.iter().filter_map(Node::file).collect())?;
        let mut touched = Vec::new();
        for node in self.nodes.iter().filter(|node| node.file().is_some_and(|id| patched.contains(&id))) {
            let path = self.files.committed(node.id());
            build::set_attributes(&path, &node.entry).at("set the attributes of", node.entry.relative_path())?;
            touched.push(path);
        }
        pending::sync(&touched)?;
        kernel::file::remove(&self.path.join(INCOMPLETE)).at("update", &self.path)?;
        let renamed = fs::rename(self.path.join(NEXT), self.path.join(LISTING));
        renamed.and_then(|()| sync_folder(&self.path)).at("update", &self.path)?;
        self.files.clear()
    }

    pub(super) fn mark(&self, marker: &str) -> Result<(), Error> {
        File::create(self.path.join(marker)).and_then(|_| sync_folder(&self.path)).at("update", &self.path)
    }

    /// Hands the trees with the indexes `roots` to `place`, which must rename them, and removes the
    /// shadow. After a failure or a crash, call it again with the trees that are left.
    pub fn install(
        mut self,
        roots: &[usize],
        mut place: impl FnMut(usize, &Path) -> Result<(), Box<dyn std::error::Error + Send + Sync>>,
    ) -> Result<(), Error> {
        self.summary.as_of_ms.ok_or(Error::Incomplete)?;
        if self.nodes.is_empty() {
            self.load()?;
        }
        let trees = self.path.join(TREES);
        let tree = |root: &usize| trees.join(root.to_string());
        if exists(&self.path.join(STALE))? || !roots.iter().all(|root| tree(root).exists()) {
            self.mark(STALE)?;
            absent(fs::remove_dir_all(&trees)).and_then(|_| fs::create_dir(&trees)).at("empty", &trees)?;
            self.nodes.retain(|node| roots.contains(&node.root));
            build::update(&trees, (&[], &self.nodes), &HashSet::new(), |id| self.files.committed(id))?;
        }
        self.mark(INSTALLING)?;
        roots.iter().try_for_each(|root| place(*root, &tree(root)).map_err(Error::Caller))?;
        remove(&self.path)
    }
}

/// Locks the folder of a shadow. Returns `None` if it does not exist.
fn lock(path: &Path, within: Duration) -> Result<Option<File>, Error> {
    let began = Instant::now();
    loop {
        let Some(folder) = absent(File::open(path)).at("open", path)? else { return Ok(None) };
        let inode = |found: io::Result<fs::Metadata>| found.map(|found| found.ino()).ok();
        if folder.try_lock().is_ok() && inode(folder.metadata()) == inode(fs::metadata(path)) {
            return Ok(Some(folder));
        }
        if began.elapsed() >= within {
            return Err(Error::Busy);
        }
        std::thread::sleep(LOCK_EVERY);
    }
}

/// Removes a locked shadow. The rename ensures that a crash leaves no shadow with missing files.
fn remove(path: &Path) -> Result<(), Error> {
    rename_aside(path).and_then(|gone| remove_remains(&gone)).at("remove", path)
}

/// Deletes the folders first, because the listing tells whose files they hold.
fn remove_remains(path: &Path) -> io::Result<()> {
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    fs::remove_dir_all(path)
}

fn rename_aside(path: &Path) -> io::Result<PathBuf> {
    let gone = path.with_file_name(kernel::random::new_id()).with_extension(GONE);
    fs::rename(path, &gone)?;
    sync_folder(path.parent().unwrap_or(path))?;
    Ok(gone)
}
