//! The format in which a node sends series to another.
//!
//! It is the version in one byte and three zstd frames, each after its length. The first frame has
//! the labels and the sizes of all series. The others are the streams of the store's codec, with
//! the values of each series, and with its times unless they equal those of the previous series.

use super::codec::{self, Bytes, Decoder, Encoder, MAX_VALUES, put_bytes, put_signed, put_size};
use crate::metrics::{QueryError, SampleBudget};
use crate::series::Millis;
use promql::{Downsampled, Input, LabelSet};

const VERSION: u8 = 1;
/// The furthest time from 1970 and the largest resolution that a peer may send.
const TIME_MAX: Millis = 1_000_000_000_000_000;
const RESOLUTION_MAX: Millis = 24 * 3_600_000;

/// Encodes the series of each selection.
///
/// # Errors
/// [`QueryError::Limit`] if they are too large for a frame.
pub fn pack(selections: &[Vec<Input>]) -> Result<Vec<u8>, QueryError> {
    let mut index = Vec::new();
    let mut encoder = Encoder::default();
    let mut times: Vec<Millis> = Vec::new();
    for series in selections {
        put_size(&mut index, series.len());
        for Input { labels, samples, downsampled } in series {
            put_bytes(&mut index, labels.joined().as_bytes());
            put_size(&mut index, downsampled.len());
            downsampled.iter().flat_map(|part| [part.until, part.resolution]).for_each(|n| put_signed(&mut index, n));
            put_size(&mut index, samples.len());
            let has_new_times = !samples.iter().map(|(time, _)| time).eq(&times);
            index.push(u8::from(has_new_times));
            if has_new_times {
                times = samples.iter().map(|(time, _)| *time).collect();
                times.chunks(MAX_VALUES).for_each(|column| encoder.integers(column));
            }
            for column in samples.chunks(MAX_VALUES) {
                encoder.floats(&column.iter().map(|(_, value)| *value).collect::<Vec<_>>());
            }
        }
    }
    let mut packed = vec![VERSION];
    for stream in [index, encoder.tokens, encoder.low_bits] {
        let too_large = |_| QueryError::Limit {
            exceeded: "reads more series than a node can send".to_owned(),
            advice: "narrow the selectors or shorten the range",
        };
        put_bytes(&mut packed, &codec::compress(&stream).map_err(too_large)?);
    }
    Ok(packed)
}

/// Reverses [`pack`] for `count` selections, and takes the size of the series from `budget` before
/// it decodes them. Returns `None` if the bytes are malformed or have another version.
///
/// # Errors
/// [`QueryError::Limit`] if the budget is too small.
pub fn unpack(packed: &[u8], count: usize, budget: &mut SampleBudget) -> Result<Option<Vec<Vec<Input>>>, QueryError> {
    let mut taken = Ok(());
    let selections = decode(Bytes(packed), count, &mut |label_bytes, samples| {
        taken = budget.take_series(label_bytes, samples);
        taken.is_ok()
    });
    taken.map(|()| selections)
}

fn decode(mut packed: Bytes<'_>, count: usize, fits: &mut dyn FnMut(usize, usize) -> bool) -> Option<Vec<Vec<Input>>> {
    packed.byte().filter(|version| *version == VERSION)?;
    let mut frame = || codec::decompress(packed.bytes()?);
    let [index, tokens, low_bits] = [frame()?, frame()?, frame()?];
    let mut index = Bytes(&index);
    let mut decoder = Decoder { tokens: Bytes(&tokens), low_bits: Bytes(&low_bits) };
    let is_time = |time: &Millis| (-TIME_MAX..=TIME_MAX).contains(time);
    let mut times = Vec::new();
    let mut selections = vec![Vec::new(); count];
    for series in &mut selections {
        for _ in 0..index.size()? {
            let labels = str::from_utf8(index.bytes()?).ok()?;
            let mut downsampled = Vec::new();
            for _ in 0..index.size()? {
                let until = index.signed().filter(is_time).filter(|_| fits(0, 1))?;
                let resolution = index.signed().filter(|resolution| (1..=RESOLUTION_MAX).contains(resolution))?;
                downsampled.push(Downsampled { until, resolution });
            }
            let length = index.size().filter(|length| fits(labels.len(), *length))?;
            let columns = || (0..length).step_by(MAX_VALUES).map(|start| MAX_VALUES.min(length - start));
            if index.byte()? == 1 {
                times = columns().map(|count| decoder.integers(count)).collect::<Option<Vec<_>>>()?.concat();
                (times.is_sorted_by(|a, b| a < b) && times.iter().all(is_time)).then_some(())?;
            }
            (times.len() == length && downsampled.is_sorted_by_key(|part| part.until)).then_some(())?;
            let mut samples = Vec::with_capacity(length);
            for count in columns() {
                samples.extend(times[samples.len()..].iter().copied().zip(decoder.floats(count)?));
            }
            series.push(Input { labels: LabelSet::from_joined(labels), samples, downsampled });
        }
    }
    Some(selections)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    fn series(name: &str, count: i32) -> Input {
        let samples = (0..count).map(|at| (Millis::from(at) * 10_000, f64::from(at) / 4.0)).collect();
        let downsampled = vec![Downsampled { until: 60_000, resolution: 60_000 }];
        Input { labels: LabelSet::from_joined(name), samples, downsampled }
    }

    #[test]
    fn series_survive_and_count_towards_the_budget_before_they_are_decoded() {
        let sent = vec![vec![series("a", 360), series("b", 360), series("c", 0)], vec![], vec![series("d", 1)]];
        let packed = pack(&sent).unwrap();
        assert!(packed.len() < 200, "{}", packed.len());
        assert_eq!(unpack(&packed, 3, &mut SampleBudget::new(1000)), Ok(Some(sent)));
        assert!(unpack(&packed, 3, &mut SampleBudget::new(700)).is_err());
        assert_eq!(unpack(&packed, 4, &mut SampleBudget::new(1000)), Ok(None));
    }

    #[test]
    fn times_that_do_not_ascend_are_refused() {
        let packed = pack(&[vec![Input { samples: vec![(2, 1.0), (2, 1.0)], ..Input::default() }]]).unwrap();
        assert_eq!(unpack(&packed, 1, &mut SampleBudget::new(1000)), Ok(None));
    }

    proptest! {
        #[test]
        fn no_frames_panic(frames in [vec(0..=3u8, 0..30), vec(0..=255, 0..30), vec(0..=255, 0..9)]) {
            let mut packed = vec![VERSION];
            frames.iter().for_each(|frame| put_bytes(&mut packed, &codec::compress(frame).unwrap()));
            let _ = unpack(&packed, 2, &mut SampleBudget::new(1000));
        }
    }
}
