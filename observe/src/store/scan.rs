//! Reads the wanted series from rings, head files and blocks, within the limits of a query.
//!
//! Readers take no lock. Samples only move from rings and head files to blocks, and a block exists
//! before its source is deleted. So a scan that lists the blocks last misses nothing.

use super::cache::{Cache, Stamp};
use super::filter::Filter;
use super::folder::{Folder, SUMMARIES};
use super::merge::Merge;
use super::plan::{Block, Source, Tier};
use crate::metrics::QueryError;
use crate::metrics::names::PROJECT_ID;
use crate::metrics::track::{Track, Windows, time_range};
use crate::series::Millis;
use kernel::sync::locked;
use promql::Downsampled;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The start of the warning of a query that has left out a project's scraped series.
pub const SEARCH_ABANDONED: &str = "some samples may be missing: a project has too many scraped series to search";
/// The most warnings about single files in one answer.
const MAX_WARNINGS: usize = 5;

/// The resources that one query may use on one node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    /// The bytes of recent samples and of open blocks that are in memory at a time.
    pub(crate) memory: usize,
    /// The number of samples decoded plus the number of bytes read.
    pub(crate) work: usize,
    pub(crate) time: Duration,
    /// The time for finding a first wanted series among those of one project's programs. A query
    /// that is not limited to projects then goes on without them, and warns.
    pub(crate) search: Duration,
}

impl Limits {
    /// One metric of 100 containers over 100 days is a tenth of this work.
    pub(crate) const QUERY: Self =
        Self { memory: 12 << 20, work: 100_000_000, time: Duration::from_secs(20), search: Duration::from_secs(2) };
}

/// The reason why a scan ended early.
#[derive(Debug)]
pub(super) enum Stop {
    Failed(QueryError),
    /// Compaction replaced a block that the scan had listed. The scan must start again.
    Replaced,
}

impl From<QueryError> for Stop {
    fn from(error: QueryError) -> Self {
        Self::Failed(error)
    }
}

/// One pass over the store.
pub(super) struct Scan<'a> {
    pub(super) folder: &'a Folder,
    pub(super) cache: &'a Cache,
    pub(super) wanted: Filter<'a>,
    /// The range of the query, widened so that it includes the neighbouring raw samples.
    pub(super) range: (Millis, Millis),
    pub(super) limits: Limits,
    pub(super) started: Instant,
    /// The wanted samples of rings and head files.
    pub(super) recent: Windows,
    /// The state of the search in each project's files, by the project's id.
    pub(super) searched: BTreeMap<String, Search>,
    pub(super) warnings: Vec<String>,
}

/// The search for wanted series in the files of one project.
#[derive(Clone, Copy)]
pub(super) enum Search {
    /// None was found in this much time.
    Open(Duration),
    Found,
    Abandoned,
}

/// The times of the first and the last sample.
type Span = (Millis, Millis);

/// Takes a track, and whether it may come from a downsampled block.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&Track, bool) -> Result<(), QueryError>;

enum Piece {
    Block(Block),
    Recent(Vec<Track>),
}

impl Scan<'_> {
    /// Passes the wanted tracks to `visit`, in order of time within a series. Returns warnings.
    pub(super) fn run(mut self, visit: Visit<'_>) -> Result<Vec<String>, Stop> {
        self.read_heads()?;
        let recent_memory = self.recent.bytes();
        let mut work = 0;
        let mut pieces = self.pieces()?.into_iter().peekable();
        while let Some(((_, mut end), piece)) = pieces.next() {
            // Pieces that overlap in time are read side by side.
            let mut merge = Merge::new(self.wanted);
            let mut is_downsampled = false;
            let mut next = Some(piece);
            while let Some(piece) = next {
                match piece {
                    Piece::Block(block) => {
                        is_downsampled |= block.tier != Tier::Raw;
                        self.add_block(&block, &mut merge);
                    }
                    Piece::Recent(tracks) => merge.add_tracks(tracks),
                }
                self.check(recent_memory + merge.memory(), work + merge.work)?;
                next = pieces.next_if(|((first, _), _)| *first <= end).map(|((_, last), piece)| {
                    end = end.max(last);
                    piece
                });
            }
            while let Some(track) = merge.next() {
                visit(&track, is_downsampled)?;
                self.check(recent_memory + merge.memory(), work + merge.work)?;
            }
            work += merge.work;
            for (path, error) in merge.failures {
                if error.kind() == io::ErrorKind::NotFound {
                    return Err(Stop::Replaced);
                }
                self.warn(&path, &error);
            }
        }
        // After the deadline, the filter has refused every series.
        self.check(0, 0)?;
        Ok(self.warnings)
    }

    /// Fails if the scan has exceeded a limit.
    pub(super) fn check(&self, memory: usize, work: usize) -> Result<(), QueryError> {
        let Limits { memory: max_memory, work: max_work, time, search: _ } = self.limits;
        let advice = "narrow the selector or shorten the range";
        let (exceeded, advice) = if memory > max_memory {
            (format!("needs more than {} MiB of memory on one node", max_memory >> 20), "narrow the selector")
        } else if work > max_work {
            (format!("reads more than {max_work} samples and bytes on one node"), advice)
        } else if self.started.elapsed() > time {
            (format!("takes more than {} seconds on one node", time.as_secs()), advice)
        } else {
            return Ok(());
        };
        Err(QueryError::Limit { exceeded, advice })
    }

    fn read_heads(&mut self) -> Result<(), QueryError> {
        for path in self.folder.heads().map_err(|error| unreadable(&self.folder.0, &error))? {
            let is_summaries = path.file_stem().is_some_and(|name| name == SUMMARIES);
            let source = Source::of(&path);
            if !self.reads(&source) || (is_summaries && !self.wanted.reads_summaries) {
                continue;
            }
            self.search(&source, |scan| {
                let before = scan.recent.bytes();
                match scan.read_head(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => scan.warn(&path, &error),
                    _ => {}
                }
                scan.recent.bytes() > before
            });
            self.check(self.recent.bytes(), 0)?;
        }
        Ok(())
    }

    /// Adds the wanted samples of a head file. Those before a damaged record are added too.
    fn read_head(&mut self, path: &Path) -> io::Result<()> {
        let stamp = Stamp::of(&fs::metadata(path)?);
        let mut heads = locked(&self.cache.heads);
        if let Some(content) = heads.get(path, stamp, self.started).cloned() {
            // Regular expressions must not make other queries wait for the lock.
            drop(heads);
            content.select(self.wanted, self.range, &mut self.recent);
            return Ok(());
        }
        let mut content = heads.take(path).and_then(Arc::into_inner).unwrap_or_default();
        // A slow disk must not make other queries wait for the lock.
        drop(heads);
        let updated = content.update(&File::open(path)?);
        content.select(self.wanted, self.range, &mut self.recent);
        let memory = content.memory;
        updated.map(|()| locked(&self.cache.heads).put(path, stamp, Arc::new(content), memory, self.started))
    }

    fn add_block(&mut self, block: &Block, merge: &mut Merge<'_>) {
        let work = merge.work;
        let sources = merge.sources();
        let counts = self.search(&block.source, |scan| {
            merge.add_block(scan.folder.0.join(&block.name), Some(scan.cache));
            merge.sources() > sources
        });
        if !counts {
            merge.work = work;
        }
    }

    /// Reads a file of `source` with `read`, which returns true if it has found a wanted series.
    /// Returns true if that work counts for the query's limit. A project must not make queries fail
    /// that select none of its series, so until then only [`Limits::search`] applies to its files.
    fn search(&mut self, source: &Source, read: impl FnOnce(&mut Self) -> bool) -> bool {
        let id = match source {
            Source::Project(id) if (self.wanted.project)("") => id,
            _ => {
                read(self);
                return true;
            }
        };
        let began = Instant::now();
        // Each further project that is too large gets less time, so all together leave enough.
        let abandoned = self.searched.values().filter(|state| matches!(state, Search::Abandoned));
        let patience = abandoned.fold(self.limits.search.min(self.limits.time / 4), |time, _| time / 2);
        let next = match self.searched.get(id).copied().unwrap_or(Search::Open(Duration::ZERO)) {
            Search::Abandoned => Search::Abandoned,
            Search::Open(spent) if spent > patience => {
                self.warnings.push(format!(
                    "{SEARCH_ABANDONED}; give each selector {PROJECT_ID}=\"{id}\" to read them, or != to skip them"
                ));
                Search::Abandoned
            }
            state => match (read(self), state) {
                (false, Search::Open(spent)) => Search::Open(spent + began.elapsed()),
                _ => Search::Found,
            },
        };
        self.searched.insert(id.clone(), next);
        matches!(next, Search::Found)
    }

    fn reads(&self, source: &Source) -> bool {
        match source {
            Source::Sampled => true,
            Source::Scraped => self.wanted.reads_scraped,
            Source::Project(id) => self.wanted.reads_scraped && (self.wanted.project)(id),
        }
    }

    /// Returns the blocks and recent tracks in the range with their times, ordered by their start.
    fn pieces(&mut self) -> Result<Vec<(Span, Piece)>, QueryError> {
        let (since, until) = self.range;
        let mut blocks = self.folder.blocks_without_sizes().map_err(|error| unreadable(&self.folder.0, &error))?;
        blocks.retain(|block| {
            let margin = if block.tier == Tier::Raw { 0 } else { Downsampled::margin(block.tier.resolution()) };
            block.last >= since - margin && block.first <= until + margin && self.reads(&block.source)
        });
        let blocks = blocks.into_iter().map(|block| ((block.first, block.last), Piece::Block(block)));
        let recent = self.recent.take().map(|tracks| (time_range(&tracks), Piece::Recent(tracks)));
        let mut pieces: Vec<_> = blocks.chain(recent).collect();
        pieces.sort_by_key(|(range, _)| *range);
        Ok(pieces)
    }

    fn warn(&mut self, path: &Path, error: &io::Error) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(format!("some samples are missing: failed to read {}: {error}", path.display()));
        }
    }
}

pub(super) fn unreadable(path: &Path, cause: &dyn std::error::Error) -> QueryError {
    QueryError::Unreadable { path: path.display().to_string(), cause: cause.to_string() }
}
