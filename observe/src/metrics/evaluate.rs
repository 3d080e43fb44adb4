//! Evaluates a query over a stream of tracks, without keeping their samples.

use super::answer::{Group, MetricsPart, Point};
use super::query::{
    Aggregate, EXPORTED_NODE, MAX_POINTS, MAX_SERIES, MESH_WIDE, MetricsQuery, NODE, QueryError, SUMMARY_OF, Scope,
};
use super::track::{Key, Sample, Track, longest_pause};
use crate::series::{Labels, Millis, Series};
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, RandomState};

/// The most series that one query may combine. Their state takes 4 MB.
const MAX_INPUT_SERIES: usize = 25_000;

/// The state of a running query. All its times are by the asking node's clock.
pub(crate) struct Evaluation<'a> {
    scope: &'a Scope,
    hasher: RandomState,
    /// The state of each series, by a randomly keyed hash of its labels, which would be far larger.
    cursors: HashMap<u64, Cursor>,
    output: Output<'a>,
}

/// The position within one series.
struct Cursor {
    group: usize,
    counter: bool,
    resolution: Millis,
    last: Option<Sample>,
    /// The rate between the last two samples.
    rate: Option<f64>,
    /// The step that later samples may still add to.
    open: Option<Point>,
}

struct Output<'a> {
    query: &'a MetricsQuery,
    step: Millis,
    /// The start of the first step.
    start: Millis,
    groups: BTreeMap<Labels, usize>,
    points: Vec<Vec<Point>>,
    total_points: usize,
}

impl<'a> Evaluation<'a> {
    /// Starts to evaluate `query`, which has passed its check.
    pub(crate) fn new(query: &'a MetricsQuery, scope: &'a Scope) -> Self {
        let step = query.step();
        let start = query.since - query.since % step;
        let output = Output { query, step, start, groups: BTreeMap::new(), points: Vec::new(), total_points: 0 };
        Self { scope, hasher: RandomState::new(), cursors: HashMap::new(), output }
    }

    /// Returns the first and the last moment that the points describe, by this host's clock.
    pub(crate) fn range(&self) -> (Millis, Millis) {
        let offset = self.scope.clock_offset_ms;
        (self.output.start + offset, self.output.query.until + offset)
    }

    /// Adds a track of a matching series. The tracks of each series must come in order of time.
    pub(crate) fn add(&mut self, track: &Track) -> Result<(), QueryError> {
        let (since, until) = self.range();
        let pause = longest_pause(track.resolution);
        let first = track.samples.partition_point(|sample| sample.time < since - pause);
        let end = track.samples.partition_point(|sample| sample.time <= until + pause);
        let samples = &track.samples[first..end];
        let is_full = self.cursors.len() >= MAX_INPUT_SERIES;
        let cursor = match self.cursors.entry(self.hasher.hash_one(&track.key)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if samples.first().is_none_or(|sample| sample.time > until) => return Ok(()),
            Entry::Vacant(_) if is_full => {
                let exceeded = format!("matches more than {MAX_INPUT_SERIES} series on one node");
                return Err(QueryError::Limit { exceeded, advice: "narrow the selector or shorten the range" });
            }
            Entry::Vacant(new) => {
                let group = self.output.group(&track.key, self.scope)?;
                let counter = track.key.is_counter();
                new.insert(Cursor { group, counter, resolution: track.resolution, last: None, rate: None, open: None })
            }
        };
        for sample in samples {
            let sample = Sample { time: sample.time - self.scope.clock_offset_ms, ..*sample };
            cursor.advance(sample, track.resolution, &mut self.output);
        }
        self.output.check()
    }

    pub(crate) fn finish(mut self) -> Result<MetricsPart, QueryError> {
        // A fixed order keeps the rounding of sums the same from one query to the next.
        let mut cursors: Vec<Cursor> = self.cursors.into_values().collect();
        cursors.sort_by_key(|cursor| cursor.last.map(|last| (last.time, last.value.to_bits())));
        for cursor in cursors {
            cursor.finish(&mut self.output);
            self.output.check()?;
        }
        let Output { query, step, groups, mut points, .. } = self.output;
        let groups = groups.into_iter().map(|(labels, at)| Group { labels, points: std::mem::take(&mut points[at]) });
        let groups = groups.filter(|group| !group.points.is_empty());
        let mut part = MetricsPart::default();
        if query.aggregate.is_some() {
            part.groups = groups.collect();
        } else {
            let samples = |points: Vec<Point>| points.iter().map(|point| (point.time(step), point.value)).collect();
            part.series = groups.map(|Group { labels, points }| Series { labels, samples: samples(points) }).collect();
        }
        Ok(part)
    }
}

impl Cursor {
    fn advance(&mut self, sample: Sample, resolution: Millis, output: &mut Output<'_>) {
        if let Some(last) = self.last {
            let distance = sample.time - last.time;
            if distance <= 0 {
                return;
            }
            let connected = distance <= longest_pause(self.resolution.max(resolution));
            let increase = if sample.value < last.value { sample.value } else { sample.value - last.value };
            self.rate = connected.then(|| increase * 1000.0 / distance as f64);
            self.hold(last, if connected { sample.time } else { last.time + 1 }, output);
        }
        self.last = Some(sample);
        self.resolution = resolution;
    }

    /// Ends the series. If its next sample is not overdue, its last value holds to the end of the
    /// range. Otherwise sums would drop in the last step, where only some series have a sample yet.
    fn finish(mut self, output: &mut Output<'_>) {
        if let Some(last) = self.last {
            let until = output.query.until;
            if until - last.time <= self.resolution + self.resolution / 2 + 1000 {
                self.hold(last, until + 1, output);
            } else if !output.query.rate {
                self.hold(last, last.time + 1, output);
            }
        }
        self.close(output);
    }

    /// Counts the value of `sample`, or the current rate, from the time of `sample` to `end`.
    fn hold(&mut self, sample: Sample, end: Millis, output: &mut Output<'_>) {
        let is_max = output.query.aggregate == Some(Aggregate::Max);
        let value = if output.query.rate { self.rate } else { Some(if is_max { sample.peak } else { sample.value }) };
        let Some(value) = value.filter(|value| value.is_finite()) else { return };
        let mut from = sample.time.max(output.start);
        let end = end.min(output.query.until + 1);
        while from < end {
            let step_start = from - from % output.step;
            let to = end.min(step_start + output.step);
            let piece = Point { from, to, weight: (to - from) as f64, value };
            match self.open.as_mut().filter(|open| open.from >= step_start) {
                Some(open) if is_max => open.add(piece, Aggregate::Max),
                Some(open) if self.counter && !output.query.rate => *open = Point { from: open.from, ..piece },
                Some(open) => open.add(piece, Aggregate::Avg),
                None => {
                    self.close(output);
                    self.open = Some(piece);
                }
            }
            from = to;
        }
    }

    fn close(&mut self, output: &mut Output<'_>) {
        if let Some(open) = self.open.take() {
            output.add(self.group, Point { weight: (open.to - open.from) as f64, ..open });
        }
    }
}

impl Output<'_> {
    /// Returns the index of the series of the answer to which the series `key` contributes.
    fn group(&mut self, key: &Key, scope: &Scope) -> Result<usize, QueryError> {
        let mut labels = key.labels();
        labels.remove(SUMMARY_OF);
        if let Some(node) = scope.node.as_ref().filter(|_| !labels.contains_key(MESH_WIDE))
            && let Some(own) = labels.insert(NODE.to_owned(), node.clone()).filter(|own| own != node)
        {
            labels.insert(EXPORTED_NODE.to_owned(), own);
        }
        if self.query.aggregate.is_some() {
            labels.retain(|name, _| self.query.by.contains(name) || name == MESH_WIDE);
        }
        let index = *self.groups.entry(labels).or_insert(self.points.len());
        self.points.resize_with(self.groups.len(), Vec::new);
        if self.groups.len() > MAX_SERIES {
            let exceeded = format!("returns more than {MAX_SERIES} series");
            return Err(QueryError::Limit { exceeded, advice: "narrow the selector, or aggregate by fewer labels" });
        }
        Ok(index)
    }

    fn add(&mut self, group: usize, point: Point) {
        let points = &mut self.points[group];
        let time = point.time(self.step);
        let at = points.partition_point(|known| known.from < time);
        match points.get_mut(at).filter(|known| known.from < time + self.step) {
            Some(known) => known.add(point, self.query.aggregate.unwrap_or(Aggregate::Avg)),
            None => {
                points.insert(at, point);
                self.total_points += 1;
            }
        }
    }

    fn check(&self) -> Result<(), QueryError> {
        if self.total_points > MAX_POINTS {
            let exceeded = format!("returns more than {MAX_POINTS} points");
            return Err(QueryError::Limit {
                exceeded,
                advice: "choose a larger step, narrow the selector, or aggregate",
            });
        }
        Ok(())
    }
}
