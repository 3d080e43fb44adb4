//! Reads the rings of the host and of running, exited and removed containers as series.
//!
//! The file `marks.json` holds, for each ring, the time of its last sample that is in a block. It
//! is written after the block. If it is lost or out of date, samples are read twice, and
//! `Track::join` drops the copies.

use super::filter::Filter;
use super::folder::{Folder, StoreError, failed};
use crate::metrics::names::{Metric, container_labels, container_metric, host_metric};
use crate::metrics::track::{Key, Sample, Windows, interval};
use crate::series::{Labels, Millis};
use engine::observe::{ContainerField, Field, Kept, Point};
use engine::{Container, Engine, EngineError, ListCache};
use kernel::file::Unsynced;
use kernel::sync::locked;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub(super) const MARKS: &str = "marks.json";
const VERSION: u32 = 1;
/// The name of the host's ring in [`Marks`]. Other rings have their container's id.
const HOST: &str = "host";
/// The directory of a removed container may look this much older than its last sample.
const REMOVAL_MARGIN: Duration = Duration::from_secs(2);
/// The most points of rings that stay in memory between queries. They take 8 MB.
const CACHED_POINTS_MAX: usize = 24_000;

/// The time up to which each ring is in blocks.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Marks {
    version: u32,
    pub(super) rings: BTreeMap<String, Millis>,
}

impl Marks {
    pub(super) fn new() -> Self {
        Self { version: VERSION, rings: BTreeMap::new() }
    }

    pub(super) fn load(folder: &Folder) -> Self {
        let marks =
            std::fs::read(folder.0.join(MARKS)).ok().and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        marks.filter(|marks| marks.version == VERSION).unwrap_or_else(Self::new)
    }

    pub(super) fn save(&self, folder: &Folder) -> Result<(), StoreError> {
        let path = folder.0.join(MARKS);
        let bytes = serde_json::to_vec(self).map_err(std::io::Error::from);
        bytes
            .and_then(|bytes| kernel::file::replace_unsynced(&path, &bytes, Unsynced::Dispensable))
            .map_err(failed("write", &path))
    }
}

/// The owner of a ring.
pub(super) enum Ring {
    Host,
    Container(Labels),
    Removed(Labels, Box<Kept>),
}

/// The labels of an existing container, and the part of its ring that a query read last.
#[derive(Debug)]
pub(super) struct CachedRing {
    labels: Labels,
    /// The points, with the time of the ring's last change and the mark for which they were read.
    read: Mutex<Option<(Version, Arc<Unstored<ContainerField>>)>>,
}

type Version = (Option<SystemTime>, Option<Millis>);

impl CachedRing {
    pub(super) fn new(container: &Container) -> Self {
        let record = &container.record;
        let labels = container_labels(&record.id, &record.name, &record.image, &record.config.labels);
        Self { labels, read: Mutex::default() }
    }
}

/// The points of a ring that are in no block yet.
#[derive(Debug)]
struct Unstored<F> {
    points: Vec<Point<F>>,
    /// The time of the ring's last sample.
    last: Millis,
    /// The distance between the ring's samples, or 0 if it has too few.
    interval: Millis,
}

/// The samples to take from rings.
pub(super) struct Selection<'a> {
    pub(super) wanted: Filter<'a>,
    pub(super) range: (Millis, Millis),
    pub(super) marks: &'a Marks,
    /// The configured interval. A container that started earlier may have a longer one.
    pub(super) interval: Millis,
}

impl Ring {
    /// Calls `visit` for every ring. Removed containers are listed only after the others have been
    /// visited, so a container that is removed meanwhile is not missed.
    pub(super) fn each<E>(
        engine: &Engine,
        unlisted: impl FnOnce(EngineError) -> E,
        mut visit: impl FnMut(Self) -> Result<(), E>,
    ) -> Result<(), E> {
        visit(Self::Host)?;
        for container in engine.list(true, None, &engine::Filter::default()).map_err(unlisted)?.containers {
            visit(Self::of(&container))?;
        }
        engine.removed().into_iter().filter_map(Self::of_removed).try_for_each(visit)
    }

    /// Returns the host's ring, then those of the containers that exist or were removed after
    /// `since`, ordered by name. An existing container is loaded only when its turn comes.
    pub(super) fn by_name(engine: &Engine, since: Millis) -> impl Iterator<Item = Self> {
        let since = removed_after(since);
        let mut owners: Vec<_> = engine.container_names().into_iter().map(|name| (name, None)).collect();
        let removed = engine.removed_since(since).into_iter();
        owners.extend(removed.map(|kept| (kept.description.name.clone(), Some(Box::new(kept)))));
        owners.sort_by(|one, other| one.0.cmp(&other.0));
        let containers = owners.into_iter().filter_map(|(name, kept)| match kept {
            Some(kept) => Self::of_removed(*kept),
            None => Some(Self::of(&engine.load(&engine.id_of(&name).ok()??).ok()?)),
        });
        std::iter::once(Self::Host).chain(containers)
    }

    fn of(container: &Container) -> Self {
        Self::Container(CachedRing::new(container).labels)
    }

    fn of_removed(kept: Kept) -> Option<Self> {
        let about = &kept.description;
        let labels = container_labels(&about.id, &about.name, &about.image, &about.labels);
        kept.ring_file().exists().then(|| Self::Removed(labels, Box::new(kept)))
    }

    /// Returns the ring's name in [`Marks`].
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Host => HOST,
            Self::Container(labels) | Self::Removed(labels, _) => labels.get("id").map_or("", String::as_str),
        }
    }

    /// Adds the selected samples that are in no block yet. Returns the time of the last sample.
    pub(super) fn read(&self, engine: &Engine, selection: &Selection<'_>, windows: &mut Windows) -> Option<Millis> {
        let name = self.name();
        match self {
            Self::Host => selection.add(name, &Labels::new(), host_metric, || engine.host_points(), windows),
            Self::Container(labels) => {
                selection.add(name, labels, container_metric, || engine.container_points(name), windows)
            }
            Self::Removed(labels, kept) => selection.add(name, labels, container_metric, || kept.points(), windows),
        }
    }
}

impl Selection<'_> {
    /// Adds the selected samples of all rings, for a query. Stops early once `windows` takes more
    /// than `memory` bytes. As in [`Ring::each`], removed containers come last.
    pub(super) fn add_all(
        &self,
        engine: &Engine,
        cache: &ListCache<CachedRing>,
        memory: usize,
        windows: &mut Windows,
    ) -> Result<(), EngineError> {
        Ring::Host.read(engine, self, windows);
        let metrics = self.metrics(container_metric);
        if metrics.is_empty() {
            return Ok(());
        }
        let mut cached_points = 0;
        for row in engine.list_cached(cache, true, None, &engine::Filter::default(), CachedRing::new)? {
            let id = &row.container.record.id;
            let read = || {
                let version = (Engine::container_points_changed(&row.container), self.marks.rings.get(id).copied());
                let known = locked(&row.value.read).take().filter(|(known, _)| *known == version);
                let ring = match known {
                    Some((_, ring)) => ring,
                    None => Arc::new(self.unstored(id, engine.container_points(id))?),
                };
                cached_points += ring.points.len();
                *locked(&row.value.read) = (cached_points <= CACHED_POINTS_MAX).then(|| (version, Arc::clone(&ring)));
                Some(ring)
            };
            if windows.bytes() <= memory {
                self.add_metrics(&row.value.labels, &metrics, read, windows);
            }
        }
        for ring in engine.removed_since(removed_after(self.range.0)).into_iter().filter_map(Ring::of_removed) {
            if windows.bytes() <= memory {
                ring.read(engine, self, windows);
            }
        }
        Ok(())
    }

    /// Adds the selected samples of the ring `name`, which is read only if a series is wanted.
    pub(super) fn add<F: Field>(
        &self,
        name: &str,
        labels: &Labels,
        metric: fn(F) -> Metric,
        read: impl FnOnce() -> Vec<Point<F>>,
        windows: &mut Windows,
    ) -> Option<Millis> {
        self.add_metrics(labels, &self.metrics(metric), || self.unstored(name, read()).map(Arc::new), windows)
    }

    /// Returns the fields whose metrics are wanted.
    fn metrics<F: Field>(&self, metric: fn(F) -> Metric) -> Vec<(F, Metric)> {
        let all = F::ALL.iter().map(|&field| (field, metric(field)));
        all.filter(|(_, metric)| (self.wanted.metric)(metric.name)).collect()
    }

    fn add_metrics<F: Field>(
        &self,
        labels: &Labels,
        metrics: &[(F, Metric)],
        read: impl FnOnce() -> Option<Arc<Unstored<F>>>,
        windows: &mut Windows,
    ) -> Option<Millis> {
        let fields = metrics.iter().filter_map(|&(field, metric)| Some((field, metric, self.key(labels, metric)?)));
        let fields: Vec<_> = fields.collect();
        let ring = if fields.is_empty() { None } else { read() }?;
        let points = &ring.points[ring.points.partition_point(|point| time(point) < self.range.0)..];
        let points = &points[..points.partition_point(|point| time(point) <= self.range.1)];
        let mut samples = Vec::with_capacity(points.len());
        for (field, metric, key) in fields {
            let sample = |point: &Point<F>| Some(Sample::new(time(point), metric.value(point.get(field)?)));
            samples.clear();
            samples.extend(points.iter().filter_map(sample));
            windows.add(&key, ring.interval.max(self.interval), &samples);
        }
        Some(ring.last)
    }

    fn unstored<F: Field>(&self, name: &str, points: Vec<Point<F>>) -> Option<Unstored<F>> {
        let last = time(points.last()?);
        // A mark after the last sample means that the clock was set back.
        let mark = self.marks.rings.get(name).copied().filter(|&mark| mark <= last);
        let interval = interval(points.iter().map(time)).filter(|_| points.len() > 4).unwrap_or(0);
        let stored = points.partition_point(|point| Some(time(point)) <= mark);
        Some(Unstored { points: points[stored..].to_vec(), last, interval })
    }

    /// Returns the key of a series if it is wanted. Only the host's series have a metric's label.
    fn key(&self, labels: &Labels, metric: Metric) -> Option<Key> {
        let pairs = labels.iter().map(|(name, value)| (name.as_str(), value.as_str())).chain(metric.label);
        let parts: Vec<&str> = [metric.name].into_iter().chain(pairs.flat_map(<[&str; 2]>::from)).collect();
        (self.wanted.series)(&parts).then(|| Key::from_sorted(&parts))
    }
}

fn time<F>(point: &Point<F>) -> Millis {
    point.time_ms.cast_signed()
}

/// Returns a time after which each removed container with samples from `since` on was removed.
fn removed_after(since: Millis) -> SystemTime {
    UNIX_EPOCH + Duration::from_millis(since.max(0).unsigned_abs()).saturating_sub(REMOVAL_MARGIN)
}
