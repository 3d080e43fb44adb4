//! Reads the wanted series from rings, head files and blocks, within the limits of a query.
//!
//! Readers take no lock. Samples only move from rings and head files to blocks, and a block exists
//! before its source is deleted. So a scan that lists the blocks last misses nothing.
//!
//! The files of each project are read apart from all others. Unless a query names its projects, it
//! goes on without one that exceeds its own limits.

use super::cache::{Cache, Stamp};
use super::filter::Filter;
use super::folder::{Folder, SUMMARIES};
use super::merge::Merge;
use super::plan::{Block, Source, Tier};
use crate::metrics::QueryError;
use crate::metrics::track::{Sample, Track, Windows, time_range};
use crate::series::Millis;
use kernel::sync::locked;
use promql::Downsampled;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// This many bytes in the content of a head file count as one unit of a project's work.
const HEAD_BYTES_PER_WORK: usize = 4;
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
    /// The number of samples of one project that a query over all projects may hold.
    pub(crate) project_samples: usize,
}

impl Limits {
    /// One metric of 100 containers over 100 days is a tenth of this work.
    pub(crate) const QUERY: Self =
        Self { memory: 12 << 20, work: 100_000_000, time: Duration::from_secs(20), project_samples: usize::MAX };
}

/// The id of a project, or `None` for all series outside projects.
type Owner = Option<String>;

/// The reason why a scan ended early.
#[derive(Debug)]
pub(super) enum Stop {
    Failed(QueryError),
    /// Compaction replaced a block that the scan had listed. The scan must start again.
    Replaced(Owner),
    /// The project with this id exceeds its limits. The scan must start again without it.
    Exceeded(String),
}

impl From<QueryError> for Stop {
    fn from(error: QueryError) -> Self {
        Self::Failed(error)
    }
}

/// One pass over the store.
pub(super) struct Scan<'a> {
    pub(super) folder: &'a Folder,
    /// The head file of the host's details, which is outside `folder`.
    pub(super) details: &'a Path,
    pub(super) cache: &'a Cache,
    pub(super) wanted: Filter<'a>,
    /// The range of the query, widened so that it includes the neighbouring raw samples.
    pub(super) range: (Millis, Millis),
    pub(super) limits: Limits,
    pub(super) started: Instant,
    /// The ids of the projects that are left out, or `None` if the query needs all that it names.
    pub(super) omitted: Option<&'a BTreeSet<String>>,
    pub(super) warnings: Vec<String>,
}

/// The pieces of one owner, and the resources that they have used.
#[derive(Default)]
struct Part {
    pieces: Vec<(Span, Piece)>,
    /// The bytes of its recent samples.
    memory: usize,
    work: usize,
    time: Duration,
}

/// The times of the first and the last sample.
type Span = (Millis, Millis);

/// Takes a track, and whether it may come from a downsampled block. Returns the number of samples
/// that count for [`Limits::project_samples`].
pub(super) type Visit<'a> = &'a mut dyn FnMut(&Track, bool) -> Result<usize, QueryError>;

enum Piece {
    Block(Block),
    Recent(Vec<Track>),
}

impl Scan<'_> {
    /// Passes the wanted tracks to `visit`, in order of time within a series. `rings` has the
    /// wanted samples of the rings. Returns warnings.
    pub(super) fn run(mut self, rings: Windows, visit: Visit<'_>) -> Result<Vec<String>, Stop> {
        self.check(0, 0)?;
        let mut parts = self.read_heads(rings)?;
        self.list_blocks(&mut parts)?;
        let recent_memory: usize = parts.values().map(|part| part.memory).sum();
        let mut work = 0;
        // Old blocks without an owner may hold the start of a project's series, so they come first.
        for (owner, mut part) in parts {
            let project = owner.as_deref().filter(|_| self.omitted.is_some());
            let began = Instant::now();
            let mut samples = 0;
            work = if project.is_some() { part.work } else { work };
            part.pieces.sort_by_key(|(range, piece)| (*range, matches!(piece, Piece::Recent(_))));
            let mut pieces = part.pieces.into_iter().peekable();
            while let Some(((_, mut end), piece)) = pieces.next() {
                let check = |merge: &Merge<'_>, samples| match project {
                    Some(id) => {
                        self.check_project(id, merge.memory(), work + merge.work, samples, part.time + began.elapsed())
                    }
                    None => Ok(self.check(recent_memory + merge.memory(), work + merge.work)?),
                };
                // Pieces that overlap in time are read side by side.
                let mut merge = Merge::new(self.wanted);
                let mut is_downsampled = false;
                let mut next = Some(piece);
                while let Some(piece) = next {
                    match piece {
                        Piece::Block(block) => {
                            is_downsampled |= block.tier != Tier::Raw;
                            merge.add_block(self.folder.0.join(&block.name), Some(self.cache));
                        }
                        Piece::Recent(tracks) => merge.add_tracks(tracks),
                    }
                    check(&merge, samples)?;
                    next = pieces.next_if(|((first, _), _)| *first <= end).map(|((_, last), piece)| {
                        end = end.max(last);
                        piece
                    });
                }
                while let Some(track) = merge.next() {
                    samples += visit(&track, is_downsampled)?;
                    check(&merge, samples)?;
                }
                work += merge.work;
                for (path, error) in merge.failures {
                    if error.kind() == io::ErrorKind::NotFound {
                        return Err(Stop::Replaced(owner));
                    }
                    self.warn(&path, &error);
                }
            }
        }
        // After the deadline, the filter has refused every series.
        self.check(0, 0)?;
        Ok(self.warnings)
    }

    /// Fails if a project has exceeded a limit alone, or has used more time than is left.
    fn check_project(&self, id: &str, memory: usize, work: usize, samples: usize, time: Duration) -> Result<(), Stop> {
        let is_within = self.check(memory, work).is_ok()
            && samples <= self.limits.project_samples
            && self.started.elapsed() + time <= self.limits.time;
        if is_within { Ok(()) } else { Err(Stop::Exceeded(id.to_owned())) }
    }

    /// Applies [`Self::check_project`] to the recent samples in the part of `source`.
    fn check_recent(&self, source: &Source, part: &Part) -> Result<(), Stop> {
        let Some(id) = source.project().filter(|_| self.omitted.is_some()) else { return Ok(()) };
        self.check_project(id, 0, part.work, part.memory / size_of::<Sample>(), part.time)
    }

    /// Fails if the scan has exceeded a limit.
    fn check(&self, memory: usize, work: usize) -> Result<(), QueryError> {
        let Limits { memory: max_memory, work: max_work, time, project_samples: _ } = self.limits;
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

    /// Returns the wanted samples of `rings` and of the head files.
    fn read_heads(&mut self, mut rings: Windows) -> Result<BTreeMap<Owner, Part>, Stop> {
        let mut memory = rings.bytes();
        let mut parts = BTreeMap::new();
        for (source, tracks) in rings.take().flat_map(|tracks| Source::Sampled.split(tracks)) {
            let part = part_of(&mut parts, &source);
            part.memory += tracks.iter().map(Track::memory).sum::<usize>();
            part.pieces.push((time_range(&tracks), Piece::Recent(tracks)));
            self.check_recent(&source, part)?;
        }
        self.check(memory, 0)?;
        let mut recent = BTreeMap::new();
        let heads = self.folder.heads().map_err(|error| unreadable(&self.folder.0, &error))?;
        for path in heads.into_iter().chain([self.details.to_owned()]) {
            let is_summaries = path.file_stem().is_some_and(|name| name == SUMMARIES);
            let source = if is_summaries { Source::Summaries } else { Source::of(&path) };
            if !self.reads(&source) {
                continue;
            }
            let part = part_of(&mut parts, &source);
            let windows = recent.entry(source.clone()).or_insert_with(|| Windows::new(Tier::Raw.window()));
            let before = windows.bytes();
            let began = Instant::now();
            match self.read_head(&path, windows) {
                Ok(bytes) => part.work += bytes / HEAD_BYTES_PER_WORK,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => self.warn(&path, &error),
            }
            part.time += began.elapsed();
            part.memory += windows.bytes() - before;
            memory += windows.bytes() - before;
            self.check_recent(&source, part)?;
            self.check(memory, 0)?;
        }
        for (source, mut windows) in recent {
            let groups = windows.take().flat_map(|tracks| source.split(tracks));
            for (source, tracks) in groups.filter(|(source, _)| self.reads(source)) {
                part_of(&mut parts, &source).pieces.push((time_range(&tracks), Piece::Recent(tracks)));
            }
        }
        Ok(parts)
    }

    /// Adds the wanted samples of a head file, and returns the bytes of its whole content. The
    /// samples before a damaged record are added too.
    fn read_head(&self, path: &Path, recent: &mut Windows) -> io::Result<usize> {
        let stamp = Stamp::of(&fs::metadata(path)?);
        let mut heads = locked(&self.cache.heads);
        if let Some(content) = heads.get(path, stamp, self.started).cloned() {
            // Regular expressions must not make other queries wait for the lock.
            drop(heads);
            content.select(self.wanted, self.range, recent);
            return Ok(content.memory);
        }
        let mut content = heads.take(path).and_then(Arc::into_inner).unwrap_or_default();
        // A slow disk must not make other queries wait for the lock.
        drop(heads);
        let updated = content.update(&File::open(path)?);
        content.select(self.wanted, self.range, recent);
        let memory = content.memory;
        updated?;
        locked(&self.cache.heads).put(path, stamp, Arc::new(content), memory, self.started);
        Ok(memory)
    }

    fn reads(&self, source: &Source) -> bool {
        let is_wanted = |id| (self.wanted.project)(id) && self.omitted.is_none_or(|omitted| !omitted.contains(id));
        source.project().is_none_or(is_wanted)
            && (!source.is_scraped() || (self.wanted.programs)(source.project().unwrap_or_default()))
            && (*source != Source::Summaries || self.wanted.reads_summaries)
    }

    /// Adds the blocks in the range to the parts of their owners.
    fn list_blocks(&self, parts: &mut BTreeMap<Owner, Part>) -> Result<(), QueryError> {
        let (since, until) = self.range;
        let mut blocks = self.folder.blocks_without_sizes().map_err(|error| unreadable(&self.folder.0, &error))?;
        blocks.retain(|block| {
            let margin = if block.tier == Tier::Raw { 0 } else { Downsampled::margin(block.tier.resolution()) };
            block.last >= since - margin && block.first <= until + margin && self.reads(&block.source)
        });
        for block in blocks {
            part_of(parts, &block.source).pieces.push(((block.first, block.last), Piece::Block(block)));
        }
        Ok(())
    }

    fn warn(&mut self, path: &Path, error: &io::Error) {
        if self.warnings.len() < MAX_WARNINGS {
            self.warnings.push(format!("some samples are missing: failed to read {}: {error}", path.display()));
        }
    }
}

fn part_of<'a>(parts: &'a mut BTreeMap<Owner, Part>, source: &Source) -> &'a mut Part {
    parts.entry(source.project().map(str::to_owned)).or_default()
}

pub(super) fn unreadable(path: &Path, cause: &dyn std::error::Error) -> QueryError {
    QueryError::Unreadable { path: path.display().to_string(), cause: cause.to_string() }
}
