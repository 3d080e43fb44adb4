//! The metrics store in `DATA/observe/metrics`.
//!
//! New samples are in rings, which monitors write, and in head files, which scrapers and the node
//! write. Compaction turns both into blocks, merges and downsamples the blocks, and deletes the
//! oldest. Queries read all three kinds of file without a lock.
//!
//! Each step writes its output before it deletes its input. A crash therefore leaves only copies,
//! which readers drop, and the store needs no write-ahead log.

mod block;
mod cache;
mod codec;
mod compact;
mod filter;
mod folder;
mod head;
mod import;
mod merge;
pub(crate) mod pack;
mod plan;
mod reader;
mod rings;
mod scan;
#[cfg(test)]
mod tests;

pub(crate) use cache::Cache;
pub(crate) use filter::Filter;
pub use folder::StoreError;
pub use head::{HeadWriter, MAX_HEAD_SERIES};
pub(crate) use scan::Limits;

use crate::Host;
use crate::metrics::evaluate::Evaluation;
use crate::metrics::names::PROJECT_ID;
use crate::metrics::track::{Key, Track, Windows, label_in, longest_pause};
use crate::metrics::{END_OF_TIME, MAX_POINTS, MAX_SERIES, SUMMARY_OF};
use crate::metrics::{MetricsAnswer, MetricsPart, MetricsQuery, QueryError, Scope};
use crate::scrape::may_select;
use crate::selector::Selector;
use crate::series::{Millis, NAME, Series};
use engine::container::record::Status;
use engine::observe::Settings;
use folder::{Folder, failed};
use plan::{Policy, Source, Tier};
use rings::{CachedRing, Marks, Ring, Selection};
use scan::{Scan, Stop, unreadable};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs::File;
use std::io::{self, BufRead};
use std::time::Instant;

/// The largest distance between the samples of summaries that a query bridges.
const SUMMARY_RESOLUTION: Millis = 60_000;
/// The most passes of one query while compaction replaces the blocks of one owner.
const SCAN_ATTEMPTS: usize = 10;
/// The most bytes of samples from rings that compaction holds before it writes a block.
const RING_BATCH_BYTES: usize = 32 << 20;

/// The right to compact metrics and archive logs. Dropping it releases the lock.
#[derive(Debug)]
pub struct CompactionLock {
    _file: File,
}

/// The result of [`Host::fold`].
#[derive(Debug, Default)]
pub(crate) struct Folded<T> {
    pub(crate) state: T,
    pub(crate) warnings: Vec<String>,
    /// The ids of the projects that were left out.
    pub(crate) omitted: BTreeSet<String>,
}

impl Host {
    /// Answers `query` from this host's samples.
    ///
    /// # Errors
    /// [`QueryError`] if the query is invalid or exceeds a limit.
    pub fn metrics(&self, query: &MetricsQuery) -> Result<MetricsAnswer, QueryError> {
        Ok(query.merge([self.metrics_part(query, &Scope::default())?]))
    }

    /// Evaluates this host's part of a query over the mesh.
    ///
    /// # Errors
    /// [`QueryError`] if the query is invalid or exceeds a limit.
    pub fn metrics_part(&self, query: &MetricsQuery, scope: &Scope) -> Result<MetricsPart, QueryError> {
        query.check()?;
        if !(-END_OF_TIME..END_OF_TIME).contains(&scope.clock_offset_ms) {
            return Err(QueryError::Invalid { reason: "the clock offset is out of range".to_owned() });
        }
        let start = || Evaluation::new(query, scope);
        let wanted = Filter {
            reads_summaries: scope.summaries,
            programs: &|id| !scope.summaries && may_select(&query.selector) && query.selector.allows(PROJECT_ID, id),
            project: &|id| !scope.summaries && query.selector.allows(PROJECT_ID, id),
            metric: &|name| query.selector.allows(NAME, name),
            series: &|parts| scope.selects(&query.selector, parts),
            ..Filter::ALL
        };
        let add = |evaluation: &mut Evaluation<'_>, track: &Track, _| evaluation.add(track).map(|()| 0);
        let Folded { state: evaluation, mut warnings, omitted } =
            self.fold(wanted, start().range(), Limits::QUERY, start, add)?;
        warnings.extend(omitted.iter().map(|id| omission_warning(id)));
        Ok(MetricsPart { warnings, ..evaluation.finish()? })
    }

    /// Returns the stored samples from `since` to `until` unchanged. Damaged blocks are skipped.
    ///
    /// # Errors
    /// [`QueryError`] if the query exceeds a limit.
    pub fn samples(&self, selector: &Selector, since: Millis, until: Millis) -> Result<Vec<Series>, QueryError> {
        self.samples_of(None, selector, since, until)
    }

    /// Like [`Self::samples`], but reads the summaries of `node` if one is given.
    ///
    /// # Errors
    /// [`QueryError`] if the query exceeds a limit.
    pub fn samples_of(
        &self,
        node: Option<&str>,
        selector: &Selector,
        since: Millis,
        until: Millis,
    ) -> Result<Vec<Series>, QueryError> {
        type Found = (BTreeMap<Key, Vec<(Millis, f64)>>, usize);
        let add = |(series, count): &mut Found, track: &Track, _| {
            let within = track.samples.iter().filter(|sample| (since..=until).contains(&sample.time));
            let samples: Vec<_> = within.map(|sample| (sample.time, sample.value)).collect();
            *count += samples.len();
            if !samples.is_empty() {
                series.entry(track.key.clone()).or_default().extend(samples);
            }
            if series.len() > MAX_SERIES || *count > MAX_POINTS {
                let exceeded = format!("returns more than {MAX_SERIES} series or {MAX_POINTS} samples");
                return Err(QueryError::Limit { exceeded, advice: "narrow the selector or shorten the range" });
            }
            Ok(0)
        };
        let scope = Scope { node: node.map(str::to_owned), clock_offset_ms: 0, summaries: node.is_some() };
        let wanted = Filter {
            reads_summaries: scope.summaries,
            programs: &|id| !scope.summaries && may_select(selector) && selector.allows(PROJECT_ID, id),
            project: &|id| !scope.summaries && selector.allows(PROJECT_ID, id),
            metric: &|name| selector.allows(NAME, name),
            series: &|parts| scope.selects(selector, parts),
            ..Filter::ALL
        };
        let range = (since.clamp(0, END_OF_TIME), until.clamp(0, END_OF_TIME));
        let Folded { state: (series, _), omitted, .. } =
            self.fold(wanted, range, Limits::QUERY, Found::default, add)?;
        if !omitted.is_empty() {
            let exceeded = "searches too many series of a project".to_owned();
            return Err(QueryError::Limit { exceeded, advice: "narrow the selector" });
        }
        let labels = |key: Key| key.labels().into_iter().filter(|(name, _)| name != SUMMARY_OF).collect();
        Ok(series.into_iter().map(|(key, samples)| Series { labels: labels(key), samples }).collect())
    }

    /// Returns up to `series_max` series with their samples between `since` and `until`: first the
    /// host's, then those of containers in the order of their names. Reads only as many rings as it
    /// needs and no other samples, so the range must be recent.
    pub fn recent_samples(
        &self,
        selectors: &[Selector],
        since: Millis,
        until: Millis,
        series_max: usize,
    ) -> Vec<Series> {
        let scope = Scope { node: None, clock_offset_ms: 0, summaries: false };
        let series = |parts: &[&str]| selectors.iter().any(|selector| scope.selects(selector, parts));
        let wanted = Filter { series: &series, ..Filter::ALL };
        let marks = Marks::new();
        let selection = Selection { wanted, range: (since, until), marks: &marks, interval: self.interval() };
        let series = Ring::by_name(self.engine(), since).flat_map(|ring| {
            let mut windows = Windows::new(Tier::Raw.window());
            ring.read(self.engine(), &selection, &mut windows);
            let mut found: BTreeMap<Key, Vec<(Millis, f64)>> = BTreeMap::new();
            for track in windows.take().flatten() {
                found.entry(track.key).or_default().extend(track.samples.iter().map(|one| (one.time, one.value)));
            }
            found.into_iter().map(|(key, samples)| Series { labels: key.labels(), samples })
        });
        series.take(series_max).collect()
    }

    /// Returns the writer of the head file `name`, for samples at the configured interval. Keep
    /// the writer between calls: it then writes labels only when they change.
    pub fn head_writer(&self, name: &str) -> HeadWriter {
        HeadWriter::new(self.store(), name, self.interval())
    }

    /// Like [`Self::head_writer`], for the series of rules that are evaluated every `interval`.
    pub fn rule_writer(&self, name: &str, interval: Millis) -> HeadWriter {
        HeadWriter::new(self.store(), name, interval)
    }

    /// Returns the writer for the series of the program in the container `id`.
    pub(crate) fn scrape_writer(&self, project_id: &str, id: &str) -> HeadWriter {
        self.head_writer(&format!("{}{id}", Source::of_program(project_id).prefix()))
    }

    /// Returns the writer for the details of the host. Alerts about a full disk need them.
    pub(crate) fn details_writer(&self, interval: Millis) -> HeadWriter {
        HeadWriter::new(self.store(), "this host", interval).volatile(self.details_file())
    }

    fn details_file(&self) -> std::path::PathBuf {
        self.engine().roots().run.join("details.head")
    }

    /// Returns the first and the last time of each block. They show in which times the host ran.
    pub(crate) fn recorded_spans(&self) -> impl Iterator<Item = (Millis, Millis)> + use<> {
        self.store().blocks().unwrap_or_default().into_iter().map(|block| (block.first, block.last))
    }

    /// Stores summary series of the node `node`, which samples every `interval`, with times by this
    /// host's clock. Only queries with [`Scope::summaries`] see them. A sample stored twice counts
    /// once.
    ///
    /// # Errors
    /// See [`HeadWriter::append`].
    pub fn append_summaries(&self, node: &str, interval: Millis, series: &[Series]) -> Result<(), StoreError> {
        if node.is_empty() {
            return Err(StoreError::Refused { name: "another node".to_owned(), reason: "it has no name".to_owned() });
        }
        let mut series = series.to_vec();
        for series in &mut series {
            series.labels.insert(SUMMARY_OF.to_owned(), node.to_owned());
        }
        HeadWriter::new(self.store(), folder::SUMMARIES, interval.clamp(1, SUMMARY_RESOLUTION)).append(&series)
    }

    /// Stores the samples of a text in the format of OpenMetrics, and returns their number. Every
    /// sample needs a timestamp. `name` stands for the text in errors.
    ///
    /// # Errors
    /// [`StoreError`] if a line is invalid or a block cannot be written. Samples before the error
    /// may have been stored.
    pub fn import_metrics(&self, name: &str, text: impl BufRead) -> Result<u64, StoreError> {
        import::import(&self.store(), name, text, self.interval())
    }

    /// Waits until no other process compacts. Returns `None` if nothing was ever recorded or the
    /// data directory has been deleted.
    ///
    /// # Errors
    /// [`StoreError`] if the directory cannot be locked.
    pub fn lock_compaction(&self) -> Result<Option<CompactionLock>, StoreError> {
        // The lock is on the directory itself, so it needs no space on a full disk.
        let path = self.engine().observe_folder();
        match File::open(&path).and_then(|file| file.lock().map(|()| CompactionLock { _file: file })) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            other => other.map(Some).map_err(failed("lock", &path)),
        }
    }

    /// Turns rings and head files into blocks, downsamples, and enforces retention and budget. The
    /// caller holds the [`CompactionLock`].
    ///
    /// # Errors
    /// The first [`StoreError`]. The other steps have run, and the store is consistent.
    pub fn compact_metrics(&self, now: Millis) -> Result<(), StoreError> {
        let folder = self.store();
        let settings = self.engine().observe_settings().map_err(refused)?;
        let policy = Policy::new(settings.metrics_retention_ms.cast_signed(), settings.metrics_budget);
        let steps = [
            compact::delete_excess(&folder, &policy, now),
            self.store_rings(&folder),
            compact::seal_heads(&folder),
            head::seal(&folder, &self.details_file()),
            compact::rewrite(&folder, &policy, now),
            compact::delete_excess(&folder, &policy, now),
        ];
        steps.into_iter().collect()
    }

    /// Returns the directory of a node's task history, which [`Self::prune_history`] keeps.
    pub fn task_history_folder(&self) -> std::path::PathBuf {
        self.engine().observe_folder().join("tasks")
    }

    /// Deletes stored metrics, archived logs and removed containers, and hides the samples that are
    /// still in rings. Waits for a running compaction. Returns the bytes freed.
    ///
    /// # Errors
    /// [`StoreError`] if a file cannot be deleted.
    pub fn prune_history(&self) -> Result<u64, StoreError> {
        let Some(_lock) = self.lock_compaction()? else { return Ok(0) };
        let engine = self.engine();
        let folder = self.store();
        let kept = engine.prune_kept().map_err(io::Error::other).map_err(failed("prune", &engine.observe_folder()))?;
        let logs = Folder(crate::logs::archive_folder(engine)).clear(|_| false)?;
        let metrics = folder.clear(|name| name == rings::MARKS)?;
        folder::delete(&self.details_file())?;
        let none = Marks::new();
        let mut marks = Marks::new();
        let selection = Selection { wanted: Filter::ALL, range: (0, 0), marks: &none, interval: self.interval() };
        Ring::each(engine, refused, |ring| {
            let last = ring.read(engine, &selection, &mut Windows::new(Tier::Raw.window()));
            marks.rings.extend(last.map(|last| (ring.name().to_owned(), last)));
            Ok(())
        })?;
        match folder.create().and_then(|()| marks.save(&folder)) {
            // The samples in the rings stay visible, which must not keep a user from freeing space.
            Err(StoreError::Io { source, .. }) if kernel::file::is_full(&source) => {}
            saved => saved?,
        }
        Ok(kept + logs + metrics)
    }

    fn store_rings(&self, folder: &Folder) -> Result<(), StoreError> {
        let before = Marks::load(folder);
        let mut after = Marks::new();
        let mut finished = Vec::new();
        let selection =
            Selection { wanted: Filter::ALL, range: (0, END_OF_TIME), marks: &before, interval: self.interval() };
        let mut windows = Windows::new(Tier::Raw.window());
        Ring::each(self.engine(), refused, |ring| {
            let last = ring.read(self.engine(), &selection, &mut windows);
            after.rings.extend(last.map(|last| (ring.name().to_owned(), last)));
            if let Ring::Removed(_, kept) = ring {
                finished.push(kept.ring_file());
            }
            if windows.bytes() > RING_BATCH_BYTES { folder.store(&Source::Sampled, &mut windows) } else { Ok(()) }
        })?;
        folder.store(&Source::Sampled, &mut windows)?;
        if after != before {
            folder.create()?;
            after.save(folder)?;
        }
        finished.iter().try_for_each(|ring| folder::delete(ring))
    }

    /// Passes the wanted tracks in and around `range` to `add`, as [`scan::Visit`] describes.
    pub(crate) fn fold<T>(
        &self,
        wanted: Filter<'_>,
        (since, until): (Millis, Millis),
        limits: Limits,
        start: impl Fn() -> T,
        add: impl Fn(&mut T, &Track, bool) -> Result<usize, QueryError>,
    ) -> Result<Folded<T>, QueryError> {
        let folder = &self.store();
        let details = &self.details_file();
        let interval = self.interval();
        let started = Instant::now();
        let cache = &self.cache;
        cache.expire(started);
        let may_omit = !wanted.names_projects();
        // Regular expressions can take minutes for the labels of one file.
        let metric = |name: &str| started.elapsed() <= limits.time && (wanted.metric)(name);
        let series = |parts: &[&str]| started.elapsed() <= limits.time && (wanted.series)(parts);
        let project = |id: &str| started.elapsed() <= limits.time && (wanted.project)(id);
        let wanted = Filter { project: &project, metric: &metric, series: &series, ..wanted };
        let margin = longest_pause(interval.max(SUMMARY_RESOLUTION));
        let range = (since - margin, until + margin);
        let mut omitted = BTreeSet::<String>::new();
        let mut attempts: BTreeMap<_, usize> = BTreeMap::new();
        loop {
            let mut rings = Windows::new(Tier::Raw.window());
            let is_read = |id: &str| id.is_empty() || (project(id) && !omitted.contains(id));
            let series = &|parts: &[&str]| series(parts) && is_read(label_in(parts, PROJECT_ID));
            let selection =
                Selection { wanted: Filter { series, ..wanted }, range, marks: &Marks::load(folder), interval };
            let unlisted = |error| unreadable(&self.engine().roots().data, &error);
            selection.add_all(self.engine(), &cache.containers, limits.memory, &mut rings).map_err(unlisted)?;
            let warnings = Vec::new();
            let scan = Scan {
                folder,
                details,
                cache,
                wanted,
                range,
                limits,
                started,
                omitted: may_omit.then_some(&omitted),
                warnings,
            };
            let mut state = start();
            match scan.run(rings, &mut |track, is_downsampled| add(&mut state, track, is_downsampled)) {
                Ok(warnings) => return Ok(Folded { state, warnings, omitted }),
                Err(Stop::Failed(error)) => return Err(error),
                Err(Stop::Exceeded(id)) => omitted.extend([id]),
                Err(Stop::Replaced(owner)) => {
                    let count = attempts.entry(owner.clone()).or_default();
                    *count += 1;
                    if *count >= SCAN_ATTEMPTS {
                        let cause = io::Error::other("compaction keeps replacing the blocks; try again");
                        omitted.insert(owner.filter(|_| may_omit).ok_or_else(|| unreadable(&folder.0, &cause))?);
                    }
                }
            }
        }
    }

    /// Returns the ids of the containers that have processes.
    pub(crate) fn running_containers(&self) -> Option<HashSet<String>> {
        let all = engine::Filter::default();
        let rows = self.engine().list_cached(&self.cache.containers, false, None, &all, CachedRing::new).ok()?;
        let running = rows.iter().filter(|row| matches!(row.container.state.status, Status::Running | Status::Paused));
        Some(running.map(|row| row.container.record.id.clone()).collect())
    }

    fn store(&self) -> Folder {
        Folder(self.engine().observe_folder().join("metrics"))
    }

    /// Returns the sampling interval. Invalid settings must not hide the stored samples.
    pub(crate) fn interval(&self) -> Millis {
        let settings: Settings = self.engine().observe_settings().unwrap_or_default();
        settings.interval_ms.cast_signed()
    }
}

/// Returns the warning of a query that has left out the project `id`.
pub fn omission_warning(id: &str) -> String {
    format!(
        "a project is left out, because it has too many series for this query; shorten the range, or give each \
         selector {PROJECT_ID}!=\"{id}\" to skip it"
    )
}

fn refused(error: engine::EngineError) -> StoreError {
    StoreError::Refused { name: "this host".to_owned(), reason: error.to_string() }
}
