//! Captures several trees at one moment, with a short freeze of their writers.
//!
//! The files that the consumer lacks are staged while the writers run. Under the freeze, the trees
//! are listed again, and only the files that have changed since are brought up to date.

use crate::entry::{Entry, Kind, Stamp};
use crate::error::Error;
use crate::staging::{self, Copier, CopyError, Staging};
use crate::tree::{self, Tree};
use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The number of freezes after which a disturbed capture fails.
const ATTEMPTS: u32 = 4;
/// The pause before another freeze, multiplied by the number of attempts so far.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// Rounds of staging before a freeze. Each round handles the changes made during the previous one.
const ROUNDS_MAX: usize = 3;
/// After a round as short as this, another one would gain nothing.
const SHORT_ROUND: Duration = Duration::from_millis(250);

/// Stops and resumes all writers of the trees.
pub trait Freezer {
    /// Returns the longest time for which a freeze may last.
    fn limit(&self) -> Duration;
    /// Returns once no writer runs. After an error, nothing is frozen.
    fn freeze(&mut self) -> Result<(), Error>;
    /// Resumes the writers. Fails with [`Error::Disturbed`] if one may have run since `freeze`.
    fn thaw(&mut self) -> Result<(), Error>;
}

/// The freezer for trees that no process writes.
#[derive(Debug, Clone, Copy)]
pub struct NoWriters;

impl Freezer for NoWriters {
    fn limit(&self) -> Duration {
        Duration::MAX
    }

    fn freeze(&mut self) -> Result<(), Error> {
        Ok(())
    }

    fn thaw(&mut self) -> Result<(), Error> {
        Ok(())
    }
}

/// The way in which the files of a moment were staged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Method {
    /// The consumer had every file.
    Unchanged,
    Reflink,
    /// At least one file was copied.
    Copy,
}

impl std::fmt::Display for Method {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str(match self {
            Self::Unchanged => "unchanged",
            Self::Reflink => "reflink",
            Self::Copy => "copy",
        })
    }
}

/// The place of a captured file's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    /// The entry is not a regular file.
    None,
    /// The consumer has the content.
    Known,
    /// The content is in this file, as long as the [`Moment`] lives. Hard links share the file.
    Staged(PathBuf),
}

/// One entry of a moment. The consumer keeps `entry.stamp` with the content.
#[derive(Debug, Clone)]
pub struct Captured {
    pub entry: Entry,
    pub content: Content,
}

/// The state of several trees at one moment. Dropping it removes the staged files.
#[derive(Debug)]
pub struct Moment {
    /// The entries of each tree, in the order of [`Tree::list`].
    pub roots: Vec<Vec<Captured>>,
    /// The moment holds every write that had returned by this time, in Unix milliseconds.
    pub began_ms: u64,
    pub frozen_for: Duration,
    pub method: Method,
    _staging: Staging,
}

/// Captures `roots` at one moment, and stages files in a new folder below `staging`.
///
/// `has` gets the index of a root and a regular file. It returns true if the consumer holds content
/// whose stamp [covers](Stamp::covers) the entry. It also runs during the freeze, so it must be
/// fast.
pub fn capture(
    roots: &[Tree],
    staging: &Path,
    has: impl Fn(usize, &Entry) -> bool,
    freezer: &mut dyn Freezer,
) -> Result<Moment, Error> {
    capture_within(roots, staging, has, freezer, &|| true)
}

/// Like [`capture`], and asks `has_space` before it stages a file or a block.
pub fn capture_within(
    roots: &[Tree],
    staging: &Path,
    has: impl Fn(usize, &Entry) -> bool,
    freezer: &mut dyn Freezer,
    has_space: &dyn Fn() -> bool,
) -> Result<Moment, Error> {
    staging::sweep(staging);
    let check_space = || if has_space() { Ok(()) } else { Err(Error::Full { path: staging.to_owned() }) };
    let mut stager = Stager {
        roots,
        has: &has,
        check_space: &check_space,
        staging: Staging::new(staging),
        copier: Copier::new(),
        files: HashMap::new(),
        stale: Vec::new(),
    };
    let mut attempt = 1;
    loop {
        stager.prepare()?;
        match stager.under_freeze(freezer) {
            Ok((roots, began_ms, frozen_for)) => return Ok(stager.finish(roots, began_ms, frozen_for)),
            Err(Error::Disturbed { reason }) if attempt < ATTEMPTS => tracing::debug!("capturing again: {reason}"),
            Err(error) => return Err(error),
        }
        std::thread::sleep(RETRY_PAUSE * attempt);
        attempt += 1;
    }
}

#[derive(Debug, Clone, Copy)]
struct StagedFile {
    number: u64,
    stamp: Stamp,
    is_reflink: bool,
}

struct Stager<'a> {
    roots: &'a [Tree],
    has: &'a dyn Fn(usize, &Entry) -> bool,
    check_space: &'a dyn Fn() -> Result<(), Error>,
    staging: Staging,
    copier: Copier,
    /// The staged files by file system and inode, so that they survive a rename.
    files: HashMap<(u64, u64), StagedFile>,
    /// Replaced files. Removing them takes time, and so waits for the end of the freeze.
    stale: Vec<u64>,
}

impl Stager<'_> {
    fn prepare(&mut self) -> Result<(), Error> {
        for _ in 0..ROUNDS_MAX {
            let began = Instant::now();
            self.live_round()?;
            if began.elapsed() < SHORT_ROUND {
                break;
            }
        }
        Ok(())
    }

    fn live_round(&mut self) -> Result<(), Error> {
        let mut seen = HashSet::new();
        for (index, tree) in self.roots.iter().enumerate() {
            for entry in tree.list()? {
                let is_wanted = entry.kind == Kind::File && !(self.has)(index, &entry) && seen.insert(entry.identity());
                if is_wanted
                    && !self.is_current(&entry)
                    && let Some(opened) = tree.open(&entry)?
                {
                    self.stage(tree, &entry, &opened.file, opened.stamp, &|| Ok(()))?;
                }
            }
        }
        self.keep_only(&seen);
        Ok(())
    }

    fn is_current(&self, entry: &Entry) -> bool {
        self.files.get(&entry.identity()).is_some_and(|staged| staged.stamp.covers(entry))
    }

    /// Returns the entries, the start of the freeze and its length.
    fn under_freeze(&mut self, freezer: &mut dyn Freezer) -> Result<(Vec<Vec<Captured>>, u64, Duration), Error> {
        freezer.freeze()?;
        let began_ms = kernel::time::now_ms();
        let began = Instant::now();
        let limit = freezer.limit();
        let check = || if began.elapsed() < limit { Ok(()) } else { Err(Error::TooSlow { limit }) };
        let roots = self.frozen_round(&check);
        // The freezer's error comes first, because it explains why files have changed.
        freezer.thaw()?;
        Ok((roots?, began_ms, began.elapsed()))
    }

    fn frozen_round(&mut self, check: &dyn Fn() -> Result<(), Error>) -> Result<Vec<Vec<Captured>>, Error> {
        let mut roots = Vec::new();
        let mut done = HashSet::new();
        for (index, tree) in self.roots.iter().enumerate() {
            let mut captured = Vec::new();
            for mut entry in tree.list_while(check)? {
                let content = if entry.kind != Kind::File {
                    Content::None
                } else if (self.has)(index, &entry) {
                    entry.stamp.is_settled = true;
                    Content::Known
                } else {
                    if done.insert(entry.identity()) && !self.is_current(&entry) {
                        check()?;
                        self.stage_frozen(tree, &entry, check)?;
                    }
                    let staged =
                        self.files.get(&entry.identity()).filter(|staged| staged.stamp.same_metadata(&entry.stamp));
                    let staged = staged.ok_or_else(|| changed(tree, &entry))?;
                    entry.stamp = staged.stamp;
                    Content::Staged(self.staging.path(staged.number))
                };
                captured.push(Captured { entry, content });
            }
            roots.push(captured);
        }
        Ok(roots)
    }

    /// Stages a file without waiting for write-back, so its stamp is not settled.
    fn stage_frozen(&mut self, tree: &Tree, entry: &Entry, check: &dyn Fn() -> Result<(), Error>) -> Result<(), Error> {
        let file = tree.open_file(entry)?.ok_or_else(|| changed(tree, entry))?;
        self.stage(tree, entry, &file, entry.stamp, check)?;
        let after = tree::stamp(&file).map_err(tree.failed("read", &entry.path))?;
        if after.same_metadata(&entry.stamp) { Ok(()) } else { Err(changed(tree, entry)) }
    }

    fn stage(
        &mut self,
        tree: &Tree,
        entry: &Entry,
        from: &File,
        stamp: Stamp,
        check: &dyn Fn() -> Result<(), Error>,
    ) -> Result<(), Error> {
        let check_space = self.check_space;
        check_space()?;
        let check = || check().and_then(|()| check_space());
        let (number, to, is_reflink) = match self.files.remove(&entry.identity()) {
            Some(copy) if !copy.is_reflink => (copy.number, self.staging.open(copy.number)?, false),
            former => {
                self.stale.extend(former.map(|former| former.number));
                let (number, to) = self.staging.create()?;
                let is_reflink = rustix::fs::ioctl_ficlone(&to, from).is_ok();
                (number, to, is_reflink)
            }
        };
        if !is_reflink {
            self.copier.update(from, &to, stamp.size, &check).map_err(|error| match error {
                CopyError::Read(source) => tree.failed("read", &entry.path)(source),
                CopyError::Write(source) => self.staging.failed(source),
                CopyError::Stopped(error) => error,
            })?;
        }
        self.files.insert(entry.identity(), StagedFile { number, stamp, is_reflink });
        Ok(())
    }

    fn keep_only(&mut self, wanted: &HashSet<(u64, u64)>) {
        let unwanted = self.files.extract_if(|identity, _| !wanted.contains(identity));
        for number in unwanted.map(|(_, file)| file.number).chain(self.stale.drain(..)) {
            // A file that stays is removed with its folder.
            let _ = std::fs::remove_file(self.staging.path(number));
        }
    }

    fn finish(mut self, roots: Vec<Vec<Captured>>, began_ms: u64, frozen_for: Duration) -> Moment {
        let staged = roots.iter().flatten().filter(|captured| matches!(captured.content, Content::Staged(_)));
        self.keep_only(&staged.map(|captured| captured.entry.identity()).collect());
        let method = match self.files.values().all(|file| file.is_reflink) {
            _ if self.files.is_empty() => Method::Unchanged,
            true => Method::Reflink,
            false => Method::Copy,
        };
        Moment { roots, began_ms, frozen_for, method, _staging: self.staging }
    }
}

fn changed(tree: &Tree, entry: &Entry) -> Error {
    let path = tree.path().join(entry.relative_path());
    Error::Disturbed {
        reason: format!("a process outside of the volume's containers keeps writing {}", path.display()),
    }
}
