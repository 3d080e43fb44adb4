//! Imports samples with timestamps from the text format of OpenMetrics.

use super::folder::{Folder, StoreError};
use super::plan::{Source, Tier};
use crate::metrics::END_OF_TIME;
use crate::metrics::track::{Key, Sample, Windows, interval};
use crate::series::{Millis, NAME};
use std::collections::HashMap;
use std::io::{BufRead, Read};
use text::prometheus::{Line, parse};

/// The most samples in memory at a time. They take 100 MB.
const BATCH_SAMPLES: u64 = 4_000_000;
/// The longest line.
const MAX_LINE_BYTES: u64 = 64 << 10;

/// Stores the samples of `text` as blocks and returns their number. A series with a single sample
/// gets the interval `resolution`.
pub(super) fn import(
    folder: &Folder,
    name: &str,
    mut text: impl BufRead,
    resolution: Millis,
) -> Result<u64, StoreError> {
    let mut series: HashMap<Key, Vec<Sample>> = HashMap::new();
    let mut line = String::new();
    let mut count = 0u64;
    for number in 1u64.. {
        let refused =
            |reason: &str| StoreError::Refused { name: name.to_owned(), reason: format!("line {number}: {reason}") };
        line.clear();
        match text.by_ref().take(MAX_LINE_BYTES).read_line(&mut line).map_err(|error| refused(&error.to_string()))? {
            0 => break,
            length if length as u64 == MAX_LINE_BYTES => return Err(refused("the line is too long")),
            _ => {}
        }
        let Some((key, sample)) = sample(&line).map_err(refused)? else { continue };
        series.entry(key).or_default().push(sample);
        count += 1;
        if count.is_multiple_of(BATCH_SAMPLES) {
            store(folder, std::mem::take(&mut series), resolution)?;
        }
    }
    store(folder, series, resolution).map(|()| count)
}

#[expect(clippy::cast_possible_truncation, reason = "the range of the time is checked first")]
fn sample(line: &str) -> Result<Option<(Key, Sample)>, &'static str> {
    let Some(Line::Sample(mut sample)) = parse(line).next().transpose().map_err(|error| error.reason)? else {
        return Ok(None);
    };
    let time = timestamp(line).map(|seconds| (seconds * 1000.0).round());
    let time = time.filter(|time| (0.0..END_OF_TIME as f64).contains(time));
    let time = time.ok_or("expected a timestamp in seconds since 1970 after the value")?;
    sample.labels.insert(NAME.to_owned(), sample.name.to_owned());
    Ok(Some((Key::new(&sample.labels), Sample::new(time as Millis, sample.value))))
}

/// Returns the timestamp in a valid line with a sample. The parser checks it but does not keep it.
fn timestamp(line: &str) -> Option<f64> {
    let is_sample = |text: &&str| matches!(parse(text).next(), Some(Ok(Line::Sample(_))));
    let without_exemplar = line.rsplit_once(" # {").map(|(sample, _)| sample).filter(is_sample).unwrap_or(line);
    let (after_labels, position) =
        without_exemplar.rsplit_once('}').map_or((without_exemplar, 2), |(_, rest)| (rest, 1));
    after_labels.split_whitespace().nth(position)?.parse().ok()
}

fn store(folder: &Folder, series: HashMap<Key, Vec<Sample>>, resolution: Millis) -> Result<(), StoreError> {
    let mut windows = Windows::new(Tier::Raw.window());
    for (key, mut samples) in series {
        samples.sort_by_key(|sample| sample.time);
        samples.dedup_by_key(|sample| sample.time);
        windows.add(&key, interval(samples.iter().map(|sample| sample.time)).unwrap_or(resolution), &samples);
    }
    folder.store(&Source::Sampled, &mut windows)
}
