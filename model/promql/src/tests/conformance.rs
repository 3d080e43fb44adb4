//! Runs the test data of Prometheus, which `cargo xtask clients` installs from Debian's package.
//!
//! An evaluation is left out only if it calls a function that is refused by name, or if one of its
//! selectors reads a sample that is a native histogram. All others count.
//!
//! Five evaluations in `name_label_dropping.test` fail. They need the experimental feature flag
//! `promql-delayed-name-removal`, and a Prometheus without it answers them with shoal's error.

use super::{evaluate, labels};
use crate::series::Millis;
use crate::{Answer, Error, Input, LabelSet, Query, Range, STALE, Value, parse_duration};
use std::collections::BTreeMap;

/// Stands for a sample that is a native histogram.
const NATIVE: f64 = f64::from_bits(0x7ff8_0000_0000_1234);
/// The relative difference that Prometheus's own runner allows.
const TOLERANCE: f64 = 1e-6;
/// The evaluations that must be found. Fewer mean that this runner misreads the files.
const LEAST_COUNTED: usize = 800;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Passed,
    Failed,
    NativeHistogram,
    ExperimentalFunction,
}

#[test]
#[ignore = "needs the test data in SHOAL_PROMQL_TESTS; CI runs it after it has installed the clients"]
fn the_test_data_of_prometheus_passes() {
    let folder = std::env::var_os("SHOAL_PROMQL_TESTS").expect("SHOAL_PROMQL_TESTS names the folder of the data");
    let mut counts = BTreeMap::new();
    for entry in std::fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy();
        for outcome in run_file(&name, &std::fs::read_to_string(&path).unwrap()) {
            *counts.entry(outcome).or_insert(0) += 1;
        }
    }
    let [passed, failed] = [Outcome::Passed, Outcome::Failed].map(|outcome| counts.get(&outcome).copied().unwrap_or(0));
    println!("{counts:?}: {:.2} % of {}", 100.0 * passed as f64 / (passed + failed) as f64, passed + failed);
    assert!(passed + failed >= LEAST_COUNTED && passed >= 99 * failed);
}

fn run_file(name: &str, text: &str) -> Vec<Outcome> {
    let lines = text.lines().map(|line| if line.trim_start().starts_with('#') { "" } else { line.trim() });
    let lines: Vec<(usize, &str)> = (1..).zip(lines).collect();
    let is_command =
        |line: &str| ["load ", "load_with_nhcb ", "eval ", "eval_", "clear"].iter().any(|word| line.starts_with(word));
    let mut stored = Vec::new();
    let mut outcomes = Vec::new();
    for block in lines.chunk_by(|_, next| !is_command(next.1)) {
        let (number, command) = block[0];
        let body: Vec<&str> = block[1..].iter().map(|line| line.1).filter(|line| !line.is_empty()).collect();
        match command.split_once(' ').unwrap_or((command, "")) {
            ("", _) => {}
            ("clear", _) => stored.clear(),
            (word @ ("load" | "load_with_nhcb"), step) => load(&mut stored, time(step), &body, word != "load"),
            (word, rest) => outcomes.push(Case::new(word, rest, &body).run(&stored).unwrap_or_else(|reason| {
                println!("{name}:{number}: {command}\n    {reason}");
                Outcome::Failed
            })),
        }
    }
    outcomes
}

/// Adds series. With `converts`, Prometheus also stores each classic histogram as a native one.
fn load(stored: &mut Vec<Input>, step: Millis, lines: &[&str], converts: bool) {
    let mut add =
        |labels: LabelSet, samples: Vec<(Millis, f64)>| match stored.iter_mut().find(|one| one.labels == labels) {
            Some(known) => {
                known.samples.extend(samples);
                known.samples.sort_by_key(|sample| sample.0);
                known.samples.dedup_by_key(|sample| sample.0);
            }
            None => stored.push(Input { labels, samples, downsampled: Vec::new() }),
        };
    // A later line replaces an earlier one with equal labels.
    let rows: BTreeMap<_, _> = lines.iter().map(|line| row(line, 0, step)).collect();
    for (labels, samples) in rows {
        if let Some(name) = labels.name().strip_suffix("_bucket").filter(|_| converts) {
            add(
                labels.with("le", "").with("__name__", name),
                samples.iter().map(|sample| (sample.0, NATIVE)).collect(),
            );
        }
        add(labels, samples);
    }
}

/// Reads labels followed by values in the notation `1 _ stale 0+10x5`.
fn row(line: &str, start: Millis, step: Millis) -> (LabelSet, Vec<(Millis, f64)>) {
    let (labels, rest) = labels(line);
    let mut text = rest.to_owned();
    while let Some((before, rest)) = text.split_once("{{") {
        text = format!("{before}native{}", rest.split_once("}}").unwrap().1);
    }
    let times = (0..).map(|index| start + index * step);
    let samples = times.zip(text.split_whitespace().flat_map(values)).filter_map(|(time, value)| Some((time, value?)));
    (labels, samples.collect())
}

fn values(word: &str) -> Vec<Option<f64>> {
    let repeated = word.rsplit_once('x').map(|(start, count)| (start, count.parse::<usize>().unwrap()));
    let (start, count) = repeated.unwrap_or((word, 0));
    match start {
        "_" => return vec![None; count.max(1)],
        "stale" => return vec![Some(STALE)],
        _ if start.starts_with("native") => return vec![Some(NATIVE); count + 1],
        _ => {}
    }
    let parse = |at: usize| Some((start[..at].parse::<f64>().ok()?, start[at..].parse::<f64>().ok()?));
    let pair = start.match_indices(['+', '-']).find_map(|(at, _)| parse(at));
    let (first, increase) = pair.unwrap_or_else(|| (start.parse().expect(word), 0.0));
    std::iter::successors(Some(first), |value| Some(value + increase)).take(count + 1).map(Some).collect()
}

fn time(text: &str) -> Millis {
    parse_duration(text.trim()).unwrap_or_else(|| text.trim().parse::<Millis>().expect(text) * 1000)
}

type Rows = Vec<(LabelSet, Vec<(Millis, f64)>)>;

struct Case<'a> {
    query: &'a str,
    range: Range,
    /// The words after `eval_` and `expect`, such as `fail`, `ordered` or `warn msg: TEXT`.
    expectations: Vec<&'a str>,
    rows: Vec<&'a str>,
}

impl<'a> Case<'a> {
    fn new(command: &'a str, rest: &'a str, body: &[&'a str]) -> Self {
        let (range, query) = if let Some(rest) = rest.strip_prefix("instant at ") {
            let (at, query) = rest.split_once(' ').unwrap();
            (Range::instant(time(at)), query)
        } else {
            let words: Vec<&str> = rest.splitn(8, ' ').collect();
            (Range::new(time(words[2]), time(words[4]), time(words[6])).unwrap(), words[7])
        };
        let stated = body.iter().filter_map(|line| line.strip_prefix("expect "));
        let rows = body.iter().copied().filter(|line| !line.starts_with("expect")).collect();
        Self { query, range, expectations: command.strip_prefix("eval_").into_iter().chain(stated).collect(), rows }
    }

    fn expects(&self, word: &str) -> bool {
        self.expectations.iter().any(|stated| stated.split(' ').next() == Some(word))
    }

    fn run(&self, stored: &[Input]) -> Result<Outcome, String> {
        let query = self.query.parse::<Query>();
        match &query {
            Err(Error::Unsupported { reason, .. }) if reason.contains("native") => return Ok(Outcome::NativeHistogram),
            Err(Error::Unsupported { .. }) => return Ok(Outcome::ExperimentalFunction),
            Ok(query) if reads_native(query, self.range, stored) => return Ok(Outcome::NativeHistogram),
            _ => {}
        }
        let answer = query.clone().and_then(|query| evaluate(&query, stored, self.range));
        if self.expects("fail") {
            return answer.map_or(Ok(Outcome::Passed), |answer| Err(format!("expected an error, got {answer:?}")));
        }
        let Answer { value, warnings, infos } = answer.map_err(|error| error.to_string())?;
        self.check_notes("warn", &warnings)?;
        self.check_notes("info", &infos)?;
        self.compare(rows(value, self.range.start()))?;
        // Like Prometheus's runner, repeat an instant query as the middle step of a range query.
        if self.range.step().is_none() && !self.expects("ordered") && !self.query.contains("()") {
            let now = self.range.start();
            let around = Range::new(now - 60_000, now + 60_000, 60_000).unwrap();
            let answer = evaluate(&query.unwrap(), stored, around).map_err(|error| format!("as a range: {error}"))?;
            let mut rows = rows(answer.value, now);
            rows.iter_mut().for_each(|row| row.1.retain(|sample| sample.0 == now));
            rows.retain(|row| !row.1.is_empty());
            self.compare(rows).map_err(|reason| format!("as a range: {reason}"))?;
        }
        Ok(Outcome::Passed)
    }

    fn check_notes(&self, kind: &str, notes: &[String]) -> Result<(), String> {
        let is_wrong = match self.expects(kind) {
            true => notes.is_empty(),
            false => !notes.is_empty() && (kind == "warn" || self.expects("no_info")),
        };
        if is_wrong { Err(format!("expected {:?}, got {kind} {notes:?}", self.expectations)) } else { Ok(()) }
    }

    fn compare(&self, mut found: Rows) -> Result<(), String> {
        let start = self.range.start();
        let read = |line: &&str| match line.parse() {
            Ok(scalar) => (LabelSet::default(), vec![(start, scalar)]),
            Err(_) => row(line, start, self.range.step().unwrap_or(0)),
        };
        let mut expected: Rows = self.rows.iter().map(read).filter(|row| !row.1.is_empty()).collect();
        if !self.expects("ordered") {
            [&mut expected, &mut found].into_iter().for_each(|rows| rows.sort_by(|a, b| a.0.cmp(&b.0)));
        }
        let is_equal = pairwise(&expected, &found, |a, b| a.0 == b.0 && pairwise(&a.1, &b.1, is_close));
        if is_equal { Ok(()) } else { Err(format!("expected {expected:?}\n    got {found:?}")) }
    }
}

fn reads_native(query: &Query, range: Range, stored: &[Input]) -> bool {
    query.selections(range).iter().any(|selection| {
        let matching = stored.iter().filter(|one| selection.selector.matches_with(|label| one.labels.get(label)));
        let mut samples = matching.flat_map(|one| &one.samples);
        samples.any(|(time, value)| {
            (selection.since..=selection.until).contains(time) && value.to_bits() == NATIVE.to_bits()
        })
    })
}

fn rows(value: Value, time: Millis) -> Rows {
    match value {
        Value::Scalar(value) => vec![(LabelSet::default(), vec![(time, value)])],
        Value::Vector(vector) => vector.into_iter().map(|(labels, value)| (labels, vec![(time, value)])).collect(),
        Value::Matrix(rows) => rows,
        Value::String(_) => Vec::new(),
    }
}

fn pairwise<T>(a: &[T], b: &[T], is_equal: impl Fn(&T, &T) -> bool) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_equal(a, b))
}

fn is_close(&(a_time, a): &(Millis, f64), &(b_time, b): &(Millis, f64)) -> bool {
    a_time == b_time
        && (a == b || (a.is_nan() && b.is_nan()) || (a - b).abs() / (a.abs() + b.abs()).min(f64::MAX) < TOLERANCE)
}
