//! Writes the results of queries in Prometheus's JSON. An answer can have millions of numbers, so
//! it is written directly, without a tree of values, and only as far as the caller's share allows.

use crate::backend::AnswerMemory;
use client::Problem;
use observe::series::{Millis, NAME};
use promql::{Answer, LabelSet, Number, Value};
use serde::Serialize;
use serve::limiter::Party;
use std::io::Write as _;

/// Prometheus's warning if the parameter `limit` has cut a result.
const TRUNCATED: &str = "results truncated due to limit";

/// Writes the answer to a query. `time` is that of an instant query.
pub(super) fn answer(
    Answer { value, mut warnings, infos }: Answer,
    time: Millis,
    limit: usize,
    party: Party,
) -> Result<Vec<u8>, Problem> {
    let mut out = Writer::new(party);
    out.raw(r#"{"resultType":"#);
    match value {
        Value::Scalar(value) => {
            out.raw(r#""scalar","result":"#);
            out.point(time, value);
        }
        Value::String(text) => {
            out.raw(r#""string","result":["#);
            out.time(time);
            out.raw(",");
            out.value(&text);
            out.raw("]");
        }
        Value::Vector(all) => {
            out.raw(r#""vector","result":"#);
            out.array(cut(&all, limit, &mut warnings), |out, (labels, value)| {
                out.series(labels, r#","value":"#, |out| out.point(time, *value));
            });
        }
        Value::Matrix(all) => {
            out.raw(r#""matrix","result":"#);
            out.array(cut(&all, limit, &mut warnings), |out, (labels, points)| {
                let point = |out: &mut Writer, (time, value): &(Millis, f64)| out.point(*time, *value);
                out.series(labels, r#","values":"#, |out| out.array(points, point));
            });
        }
    }
    out.raw("}");
    out.finish(&warnings, &infos)
}

/// Writes a list of series or, if `are_words`, of the names that stand for labels or values.
pub(super) fn list(
    found: Vec<LabelSet>,
    are_words: bool,
    mut warnings: Vec<String>,
    limit: usize,
    party: Party,
) -> Result<Vec<u8>, Problem> {
    let mut out = Writer::new(party);
    let item = |out: &mut Writer, one: &LabelSet| if are_words { out.value(one.name()) } else { out.value(one) };
    out.array(cut(&found, limit, &mut warnings), item);
    out.finish(&warnings, &[])
}

/// Writes an object, and holds only one of its `entries` at a time.
pub(super) fn object<'a>(
    entries: impl Iterator<Item = (&'a str, serde_json::Value)>,
    warnings: &[String],
    party: Party,
) -> Result<Vec<u8>, Problem> {
    let mut out = Writer::new(party);
    out.raw("{");
    out.separated(entries, |out, (key, value)| {
        out.value(key);
        out.raw(":");
        out.value(&value);
    });
    out.raw("}");
    out.finish(warnings, &[])
}

/// Writes each sample of the metric `up` as an active target.
pub(super) fn targets(up: &[(LabelSet, f64)], warnings: &[String], party: Party) -> Result<Vec<u8>, Problem> {
    let mut out = Writer::new(party);
    out.raw(r#"{"activeTargets":"#);
    out.array(up, |out, (labels, value)| {
        out.value(&serde_json::json!({
            "labels": labels.with(NAME, ""),
            "discoveredLabels": {},
            "scrapePool": labels.get("job"),
            "health": if *value == 1.0 { "up" } else { "down" },
        }));
    });
    out.raw(r#","droppedTargets":[]}"#);
    out.finish(warnings, &[])
}

fn cut<'a, T>(all: &'a [T], limit: usize, warnings: &mut Vec<String>) -> &'a [T] {
    warnings.extend((all.len() > limit).then(|| TRUNCATED.to_owned()));
    &all[..all.len().min(limit)]
}

struct Writer {
    bytes: Vec<u8>,
    memory: AnswerMemory,
    /// Once this is set, lists get no further items.
    refusal: Option<Problem>,
}

impl Writer {
    fn new(party: Party) -> Self {
        Self { bytes: br#"{"status":"success","data":"#.to_vec(), memory: AnswerMemory::new(party), refusal: None }
    }

    fn raw(&mut self, text: &str) {
        self.bytes.extend_from_slice(text.as_bytes());
    }

    fn value(&mut self, value: &(impl Serialize + ?Sized)) {
        serde_json::to_writer(&mut self.bytes, value).expect("the value serializes to JSON");
    }

    fn array<T>(&mut self, items: &[T], write: impl Fn(&mut Self, &T)) {
        self.bytes.push(b'[');
        self.separated(items.iter(), write);
        self.bytes.push(b']');
    }

    fn separated<T>(&mut self, items: impl Iterator<Item = T>, write: impl Fn(&mut Self, T)) {
        for (index, item) in items.enumerate() {
            if let Err(refusal) = self.memory.reach(self.bytes.len()) {
                self.refusal = Some(refusal);
            }
            if self.refusal.is_some() {
                return;
            }
            self.bytes.extend((index > 0).then_some(b','));
            write(self, item);
        }
    }

    fn series(&mut self, labels: &LabelSet, key: &str, write: impl FnOnce(&mut Self)) {
        self.raw(r#"{"metric":"#);
        self.value(labels);
        self.raw(key);
        write(self);
        self.raw("}");
    }

    #[expect(clippy::cast_possible_truncation, reason = "the result is checked by converting it back")]
    fn point(&mut self, time: Millis, value: f64) {
        self.bytes.push(b'[');
        self.time(time);
        self.bytes.extend_from_slice(b",\"");
        // In this range the faster printers of serde_json give the text of `Number`.
        let is_plain = (1e-4..1e15).contains(&value.abs()) || value.to_bits() == 0;
        let whole = value as i64;
        match is_plain {
            true if whole as f64 == value => self.value(&whole),
            true => self.value(&value),
            false => write!(self.bytes, "{}", Number(value)).expect("a vector takes all bytes"),
        }
        self.bytes.extend_from_slice(b"\"]");
    }

    /// Writes seconds, with three decimals unless they are zero.
    fn time(&mut self, time: Millis) {
        self.bytes.extend((time < 0).then_some(b'-'));
        self.value(&(time.unsigned_abs() / 1000));
        let millis = time.unsigned_abs() % 1000;
        if millis > 0 {
            self.bytes.push(b'.');
            self.bytes.extend([millis / 100, millis / 10 % 10, millis % 10].map(|digit| b'0' + digit.to_le_bytes()[0]));
        }
    }

    fn finish(mut self, warnings: &[String], infos: &[String]) -> Result<Vec<u8>, Problem> {
        for (key, texts) in [(r#","warnings":"#, warnings), (r#","infos":"#, infos)] {
            if !texts.is_empty() {
                self.raw(key);
                self.value(texts);
            }
        }
        self.raw("}");
        self.refusal.map_or(Ok(self.bytes), Err)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_and_times_are_written_as_prometheus_does() {
        for value in [0.0, -0.0, 2.0, -0.1, 1e-4, 1e-7, 123_456.789, 9.99e14 + 0.5, 1e15, 1e21, f64::NAN, f64::INFINITY]
        {
            let mut out = Writer { bytes: Vec::new(), ..Writer::new(Party::named("a")) };
            out.point(-1050, value);
            assert_eq!(String::from_utf8(out.bytes).unwrap(), format!("[-1.050,\"{}\"]", Number(value)));
        }
    }

    #[test]
    fn a_limit_cuts_the_series_with_a_warning() {
        let series = |text| (LabelSet::from_joined(text), vec![(4000, 1.0), (4500, 0.5)]);
        let value = Value::Matrix(vec![series("m\0a\0\"b"), series("n")]);
        let text = answer(
            Answer { value, warnings: vec!["n5 did not answer".into()], infos: Vec::new() },
            0,
            1,
            Party::named("a"),
        )
        .unwrap();
        let expected = concat!(
            r#"{"status":"success","data":{"resultType":"matrix","result":[{"metric":{"__name__":"m","a":"\"b"},"#,
            r#""values":[[4,"1"],[4.500,"0.5"]]}]},"warnings":["n5 did not answer","results truncated due to limit"]}"#,
        );
        assert_eq!(String::from_utf8(text).unwrap(), expected);
    }

    #[test]
    fn writing_ends_at_the_share_of_the_party() {
        let megabyte = " ".repeat(1 << 20);
        let mut out = Writer::new(Party::named("project:test"));
        out.array(&[(); 200], |out, ()| out.raw(&megabyte));
        assert!(out.bytes.len() < 90 << 20);
        assert!(out.finish(&[], &[]).is_err());
    }
}
