//! Tests of evaluation, merging and downsampling.

use super::evaluate::Evaluation;
use super::track::{Key, Sample, Track};
use super::*;
use crate::series::{Labels, Millis, NAME};
use proptest::prelude::*;

/// Returns a track with one sample every ten seconds from `start`.
fn track(name: &str, id: &str, start: Millis, values: &[f64]) -> Track {
    let labels = Labels::from([(NAME.into(), name.into()), ("id".into(), id.into())]);
    let samples = (0..).zip(values).map(|(at, &value)| Sample::new(start + at * 10_000, value)).collect();
    Track { key: Key::new(&labels), resolution: 10_000, samples }
}

fn query(until: Millis, step: Millis, rate: bool, aggregate: Option<Aggregate>) -> MetricsQuery {
    MetricsQuery { step_ms: Some(step), rate, aggregate, ..MetricsQuery::new("m".parse().unwrap(), 0, until) }
}

fn part(query: &MetricsQuery, scope: &Scope, tracks: &[Track]) -> Result<MetricsPart, QueryError> {
    let mut evaluation = Evaluation::new(query, scope);
    tracks.iter().try_for_each(|track| evaluation.add(track))?;
    evaluation.finish()
}

fn points(query: &MetricsQuery, tracks: &[Track]) -> Vec<(Millis, f64)> {
    query.merge([part(query, &Scope::default(), tracks).unwrap()]).series.remove(0).samples
}

#[test]
fn a_step_holds_the_average_of_a_gauge_and_the_last_value_of_a_counter() {
    let values = [1.0, 3.0, f64::NAN, 9.0];
    assert_eq!(points(&query(39_999, 20_000, false, None), &[track("m", "a", 0, &values)]), [(0, 2.0), (20_000, 9.0)]);
    assert_eq!(points(&query(19_999, 20_000, false, None), &[track("m_total", "a", 0, &values)]), [(0, 3.0)]);
}

#[test]
fn small_steps_are_filled_but_gaps_are_not() {
    let tracks = [track("m", "a", 0, &[1.0, 2.0]), track("m", "a", 100_000, &[3.0])];
    assert_eq!(
        points(&query(200_000, 5000, false, None), &tracks),
        [(0, 1.0), (5000, 1.0), (10_000, 2.0), (100_000, 3.0)]
    );
}

#[test]
fn a_rate_continues_across_tracks_and_counter_resets() {
    let tracks = [track("m_total", "a", 0, &[100.0, 120.0]), track("m_total", "a", 20_000, &[10.0, 50.0])];
    assert_eq!(points(&query(90_000, 10_000, true, None), &tracks), [(0, 2.0), (10_000, 1.0), (20_000, 4.0)]);
}

#[test]
fn a_sum_neither_doubles_at_a_replacement_nor_drops_at_the_end() {
    let tracks =
        [track("m", "old", 0, &[5.0; 4]), track("m", "new", 30_000, &[5.0; 9]), track("m", "b", 0, &[2.0; 13])];
    let sums = points(&query(121_000, 60_000, false, Some(Aggregate::Sum)), &tracks);
    assert_eq!(sums.len(), 3);
    assert!(sums.iter().all(|(_, sum)| (sum - 7.0).abs() < 0.001), "{sums:?}");
}

#[test]
fn the_label_node_can_be_matched_and_grouped() {
    let scope = Scope { node: Some("n1".into()), ..Scope::default() };
    let selects = |text: &str| scope.selects(&text.parse().unwrap(), &["m", "node", "own"]);
    assert!(selects(r#"m{node="n1",exported_node="own"}"#) && !selects(r#"m{node="own"}"#));
    let query = MetricsQuery { by: vec![NODE.into()], ..query(0, 1000, false, Some(Aggregate::Max)) };
    let groups = part(&query, &scope, &[track("m", "a", 0, &[1.0])]).unwrap().groups;
    assert_eq!(groups[0].labels, Labels::from([(NODE.into(), "n1".into())]));
}

#[test]
fn limits_are_named_with_a_remedy() {
    let many: Vec<Track> = (0..=MAX_SERIES).map(|id| track("m", &id.to_string(), 0, &[1.0, 1.0])).collect();
    let error = |query: MetricsQuery| part(&query, &Scope::default(), &many).unwrap_err().to_string();
    assert!(error(query(0, 1000, false, None)).contains("more than 2000 series; narrow the selector"));
    assert!(error(query(10_000, 1, false, None)).contains("more than 150000 points; choose a larger step"));
    assert!(query(1 << 40, 1000, false, None).check().unwrap_err().to_string().contains("11000 points"));

    let query = query(0, 1000, false, None);
    let parts = many.chunks(1500).map(|tracks| part(&query, &Scope::default(), tracks).unwrap());
    let answer = query.merge(parts);
    assert_eq!((answer.series.len(), answer.warnings.len()), (MAX_SERIES, 1));
}

#[test]
fn downsampling_keeps_average_and_maximum() {
    let mut values = [1.0; 13];
    values[2] = 7.0;
    let coarse = [track("m", "a", 0, &values).downsample(60_000)];
    assert_eq!(coarse[0].samples.len(), 3);
    assert_eq!(points(&query(119_999, 60_000, false, None), &coarse), [(0, 2.0), (60_000, 1.0)]);
    assert_eq!(points(&query(119_999, 60_000, false, Some(Aggregate::Max)), &coarse), [(0, 7.0), (60_000, 1.0)]);
}

#[test]
fn samples_after_a_backward_jump_do_not_mix_with_earlier_ones() {
    let mut joined = track("m_total", "a", 0, &[1.0, 2.0, 3.0]);
    joined.join(track("m_total", "a", 5000, &[4.0, 5.0, 6.0]));
    assert_eq!(joined.samples.iter().map(|sample| sample.value).collect::<Vec<_>>(), [1.0, 2.0, 3.0, 6.0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn downsampling_keeps_the_increase_of_a_counter(steps in prop::collection::vec(0..30u8, 2..200)) {
        let mut value = 0.0;
        let values: Vec<f64> = steps.iter().map(|&step| { value = if step == 0 { 1.0 } else { value + f64::from(step) }; value }).collect();
        let increase = |track: &Track| -> f64 {
            let between = |a: f64, b: f64| if b < a { b } else { b - a };
            track.samples.windows(2).map(|pair| between(pair[0].value, pair[1].value)).sum()
        };
        let raw = track("m_total", "a", 0, &values);
        prop_assert_eq!(increase(&raw.clone().downsample(60_000).downsample(900_000)), increase(&raw));
    }

    #[test]
    fn nodes_with_different_clocks_give_the_answer_of_one_store(
        series in prop::collection::vec((0..90_000i64, prop::collection::vec(0.0..99.0, 1..12), -99_000..99_000i64), 1..5),
        aggregate in prop::sample::select(vec![None, Some(Aggregate::Sum), Some(Aggregate::Avg), Some(Aggregate::Max)]),
        rate: bool,
    ) {
        let query = query(150_000, 30_000, rate, aggregate);
        let mut tracks = Vec::new();
        let mut parts = Vec::new();
        for (id, (start, values, clock_offset_ms)) in series.into_iter().enumerate() {
            tracks.push(track("m", &id.to_string(), start, &values));
            let shifted = track("m", &id.to_string(), start + clock_offset_ms, &values);
            let part = part(&query, &Scope { clock_offset_ms, ..Scope::default() }, &[shifted]).unwrap();
            parts.push(serde_json::from_str(&serde_json::to_string(&part).unwrap()).unwrap());
        }
        let flat = |answer: MetricsAnswer| answer.series.into_iter().flat_map(|series| series.samples).collect::<Vec<_>>();
        let whole = flat(query.merge([part(&query, &Scope::default(), &tracks).unwrap()]));
        let merged = flat(query.merge(parts));
        prop_assert_eq!(merged.len(), whole.len());
        prop_assert!(merged.iter().zip(&whole).all(|(a, b)| a.0 == b.0 && (a.1 - b.1).abs() < 1e-9));
    }
}
