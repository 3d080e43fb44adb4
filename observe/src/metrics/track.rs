//! The form in which the store handles a series, and the rules for joining and downsampling it.

use crate::series::{Labels, Millis, NAME};
use std::collections::BTreeMap;

/// The first moment of the year 10000. Times stay below it, so sums of times cannot overflow.
pub(crate) const END_OF_TIME: Millis = 253_402_300_800_000;
/// The longest sampling interval that the settings allow.
pub(crate) const MAX_INTERVAL: Millis = 3_600_000;
/// The endings of the names of counters, by the conventions of Prometheus.
const COUNTER_SUFFIXES: [&str; 4] = ["_total", "_count", "_sum", "_bucket"];

/// The labels of a series as one string: the metric, then names and values, separated by NUL.
///
/// It takes a quarter of the memory of [`Labels`], and sorts by the metric's name first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Key(String);

impl Key {
    pub(crate) fn new(labels: &Labels) -> Self {
        let mut text = labels.get(NAME).map_or_else(String::new, |name| name.replace('\0', "\u{fffd}"));
        for (name, value) in labels.iter().filter(|(name, value)| *name != NAME && !value.is_empty()) {
            for part in [name, value] {
                text.push('\0');
                text.push_str(&part.replace('\0', "\u{fffd}"));
            }
        }
        Self(text)
    }

    /// Reverses [`Self::parts`].
    pub(crate) fn from_parts(parts: &[&str]) -> Self {
        Self(parts.join("\0"))
    }

    /// Like [`Self::from_parts`], for values that may contain NUL.
    pub(crate) fn from_sorted(parts: &[&str]) -> Self {
        let key = Self::from_parts(parts);
        if memchr::memchr_iter(0, key.0.as_bytes()).count() < parts.len() {
            return key;
        }
        Self(parts.iter().map(|part| part.replace('\0', "\u{fffd}")).collect::<Vec<_>>().join("\0"))
    }

    /// Returns the metric's name, followed by the name and the value of each other label.
    pub(crate) fn parts(&self) -> Vec<&str> {
        self.split().collect()
    }

    /// Iterates over [`Self::parts`].
    pub(crate) fn split(&self) -> impl Iterator<Item = &str> {
        let mut start = 0;
        let ends = memchr::memchr_iter(0, self.0.as_bytes()).chain([self.0.len()]);
        ends.map(move |end| &self.0[std::mem::replace(&mut start, end + 1)..end])
    }

    pub(crate) fn text(&self) -> &str {
        &self.0
    }

    pub(crate) fn labels(&self) -> Labels {
        let parts = self.parts();
        let pairs = parts[1..].chunks_exact(2).map(|pair| (pair[0], pair[1])).chain([(NAME, parts[0])]);
        pairs.filter(|(_, value)| !value.is_empty()).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    pub(crate) fn is_counter(&self) -> bool {
        let name = self.0.split('\0').next().unwrap_or_default();
        // node_exporter keeps the kernel's names for these counters.
        let is_of_kernel = name.starts_with("node_vmstat_") || name.starts_with("node_netstat_");
        (is_of_kernel && !name.ends_with("_CurrEstab") && !name.contains("_nr_"))
            || COUNTER_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
    }
}

/// Looks up `label` in the parts of a [`Key`]. An absent label has the empty value.
pub(crate) fn label_in<'a>(parts: &[&'a str], label: &str) -> &'a str {
    match parts.split_first() {
        Some((name, _)) if label == NAME => name,
        Some((_, pairs)) => pairs.chunks_exact(2).find(|pair| pair[0] == label).map_or("", |pair| pair[1]),
        None => "",
    }
}

/// A value that holds from `time` until the next sample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Sample {
    pub(crate) time: Millis,
    pub(crate) value: f64,
    /// The highest value until the next sample. It differs from `value` only after downsampling.
    pub(crate) peak: f64,
}

impl Sample {
    pub(crate) fn new(time: Millis, value: f64) -> Self {
        Self { time, value, peak: value }
    }
}

/// Samples of one series, in strictly ascending order of time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Track {
    pub(crate) key: Key,
    /// The intended distance between samples.
    pub(crate) resolution: Millis,
    pub(crate) samples: Vec<Sample>,
}

/// Returns the longest distance between two samples that is not a gap in the data. With the default
/// interval, two samples in a row may be missing.
pub(crate) fn longest_pause(resolution: Millis) -> Millis {
    resolution + resolution / 2 + 16_000
}

/// Estimates the interval at which samples with these ascending `times` were taken. The lower
/// quartile of the distances ignores gaps.
pub(crate) fn interval(times: impl Iterator<Item = Millis> + Clone) -> Option<Millis> {
    let mut distances: Vec<Millis> = times.clone().zip(times.skip(1)).map(|(a, b)| b.saturating_sub(a)).collect();
    distances.sort_unstable();
    distances.get(distances.len() / 4).map(|&distance| distance.clamp(1, MAX_INTERVAL))
}

impl Track {
    /// Returns the bytes that the track takes.
    pub(crate) fn memory(&self) -> usize {
        size_of::<Self>() + self.key.0.len() + size_of_val(self.samples.as_slice())
    }

    /// Adds the samples of another track of the same series.
    ///
    /// A sample is dropped if this track already has data for its time. That removes the copies
    /// that an interrupted compaction leaves. It also keeps the samples from before and after a
    /// backward jump of the clock apart, which would otherwise look like many counter resets.
    pub(crate) fn join(&mut self, other: Self) {
        if self.samples.last().zip(other.samples.first()).is_some_and(|(last, next)| last.time < next.time) {
            self.resolution = self.resolution.max(other.resolution);
            return self.samples.extend(other.samples);
        }
        let pause = longest_pause(self.resolution);
        let known = self.samples.len();
        for sample in other.samples {
            let kept = &self.samples[..known];
            let is_new = kept.last().is_none_or(|last| last.time < sample.time)
                || match kept.binary_search_by_key(&sample.time, |kept| kept.time) {
                    Ok(_) => false,
                    Err(next) => next == 0 || kept[next].time - kept[next - 1].time > pause,
                };
            if is_new {
                self.samples.push(sample);
                self.resolution = self.resolution.max(other.resolution);
            }
        }
        self.samples.sort_by_key(|sample| sample.time);
    }

    /// Reduces the track to about one sample in each multiple of `resolution`.
    ///
    /// A gauge keeps average and maximum. A counter keeps its last value and the samples around
    /// each reset, so its increase stays exact. Both keep the times at which data starts and ends.
    pub(crate) fn downsample(self, resolution: Millis) -> Self {
        if self.resolution >= resolution {
            return self;
        }
        let pause = longest_pause(self.resolution);
        let counter = self.key.is_counter();
        let digits = decimal_places(&self.samples);
        let mut samples = Vec::new();
        let continues = |a: &Sample, b: &Sample| b.time - a.time <= pause && !(counter && b.value < a.value);
        for run in self.samples.chunk_by(continues) {
            let buckets = run.chunk_by(|a, b| a.time / resolution == b.time / resolution);
            if counter {
                samples.push(run[0]);
                samples.extend(buckets.filter_map(<[Sample]>::last));
            } else {
                samples.extend(buckets.map(|bucket| average(bucket, digits)));
                samples.extend(run.last());
            }
        }
        samples.dedup_by_key(|sample| sample.time);
        Self { key: self.key, resolution, samples }
    }
}

/// Returns the decimal places that keep an average within 0.1 % of both the smallest value and the
/// range of `samples`. Further digits would only take space.
fn decimal_places(samples: &[Sample]) -> i32 {
    let values = || samples.iter().map(|sample| sample.value).filter(|value| value.is_finite());
    let range = values().fold(f64::MIN, f64::max) - values().fold(f64::MAX, f64::min);
    let least = values().map(f64::abs).filter(|&value| value > 0.0).fold(range, f64::min);
    (-15..300).find(|&places| least * 10f64.powi(places) >= 500.0).unwrap_or(0)
}

fn average(bucket: &[Sample], places: i32) -> Sample {
    let first = bucket[0];
    let peak = bucket.iter().map(|sample| sample.peak).fold(first.peak, f64::max);
    let finite = || bucket.iter().map(|sample| sample.value).filter(|value| value.is_finite());
    if finite().all(|value| value == first.value) {
        return Sample { peak, ..first };
    }
    let count = finite().count() as f64;
    let mean = finite().map(|value| value / count).sum::<f64>();
    let scale = 10f64.powi(places.abs());
    let value = if places < 0 { (mean / scale).round() * scale } else { (mean * scale).round() / scale };
    Sample { time: first.time, value: value.min(peak), peak }
}

/// Tracks in memory, cut at multiples of a window so that each window can become a block.
#[derive(Debug)]
pub(crate) struct Windows {
    length: Millis,
    tracks: BTreeMap<Millis, Vec<Track>>,
    bytes: usize,
}

impl Windows {
    pub(crate) fn new(length: Millis) -> Self {
        Self { length, tracks: BTreeMap::new(), bytes: 0 }
    }

    /// Adds samples in the order in which they were taken. Their times may jump in both directions.
    pub(crate) fn add(&mut self, key: &Key, resolution: Millis, samples: &[Sample]) {
        let length = self.length;
        let runs = samples.chunk_by(|a, b| a.time < b.time && a.time.div_euclid(length) == b.time.div_euclid(length));
        for run in runs.filter(|run| (0..END_OF_TIME).contains(&run[0].time)) {
            let track = Track { key: key.clone(), resolution, samples: run.to_vec() };
            self.bytes += track.memory();
            self.tracks.entry(run[0].time / length).or_default().push(track);
        }
    }

    /// Returns the memory that the tracks take.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Removes and returns the windows, oldest first. Each has one track a series, ordered by key.
    pub(crate) fn take(&mut self) -> impl Iterator<Item = Vec<Track>> + use<> {
        self.bytes = 0;
        std::mem::take(&mut self.tracks).into_values().map(|mut tracks| {
            tracks.sort_by(|a, b| a.key.cmp(&b.key));
            let mut joined: Vec<Track> = Vec::new();
            for track in tracks {
                match joined.last_mut().filter(|last| last.key == track.key) {
                    Some(last) => last.join(track),
                    None => joined.push(track),
                }
            }
            joined
        })
    }
}

/// Returns the times of the first and the last sample in `tracks`.
pub(crate) fn time_range(tracks: &[Track]) -> (Millis, Millis) {
    let first = tracks.iter().filter_map(|track| Some(track.samples.first()?.time)).min();
    let last = tracks.iter().filter_map(|track| Some(track.samples.last()?.time)).max();
    (first.unwrap_or(0), last.unwrap_or(0))
}
