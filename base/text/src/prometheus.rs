//! Collects samples by metric and writes them in Prometheus's text format 0.0.4.

mod parse;

pub use parse::{Line, ParseError, Sample, parse};

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

/// The media type of the text that an [`Exposition`] prints.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Maximum length of a label's value in bytes. A container's labels are repeated in each of its
/// series, so a longer value is cut.
const VALUE_BYTES_MAX: usize = 512;

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
    Summary,
    #[default]
    Untyped,
}

/// A page of metrics. `to_string` returns its text, in which each metric appears once.
#[derive(Debug, Clone, Default)]
pub struct Exposition {
    families: BTreeMap<String, Family>,
}

#[derive(Debug, Clone, Default)]
struct Family {
    /// The help text, escaped.
    help: String,
    kind: Kind,
    /// The lines of the samples.
    samples: String,
}

impl Exposition {
    /// Adds a sample of a counter if `name` ends with `_total`, and of a gauge otherwise.
    pub fn add(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: f64) {
        self.add_as(if name.ends_with("_total") { Kind::Counter } else { Kind::Gauge }, name, help, labels, value);
    }

    /// Adds a sample of a metric of the given type. The names of the metric and of the labels must
    /// be valid; see [`label_name`]. Labels with an empty value are left out.
    pub fn add_as(&mut self, kind: Kind, name: &str, help: &str, labels: &[(&str, &str)], value: f64) {
        self.family(kind, name, help).push(name, labels.iter().copied(), value);
    }

    /// Adds the `_count` of a summary that has neither quantiles nor a sum.
    pub fn add_count(&mut self, name: &str, help: &str, labels: &[(&str, &str)], count: f64) {
        self.family(Kind::Summary, name, help).push(&format!("{name}_count"), labels.iter().copied(), count);
    }

    /// Adds a histogram. Each bucket has its upper bound and its own count, not the cumulative one.
    /// The last bound must be infinite.
    pub fn add_histogram(&mut self, name: &str, help: &str, labels: &[(&str, &str)], buckets: &[(f64, u64)], sum: f64) {
        let family = self.family(Kind::Histogram, name, help);
        let mut total = 0.0;
        for &(bound, count) in buckets {
            total += count as f64;
            let bound = if bound.is_finite() { bound.to_string() } else { "+Inf".to_owned() };
            family.push(&format!("{name}_bucket"), labels.iter().copied().chain([("le", bound.as_str())]), total);
        }
        family.push(&format!("{name}_sum"), labels.iter().copied(), sum);
        family.push(&format!("{name}_count"), labels.iter().copied(), total);
    }

    /// Adds the metrics of another page. Each sample gets the labels `extra`, which replace its own
    /// labels of the same names.
    ///
    /// # Errors
    /// [`ParseError`] if a line is invalid. Nothing is added then.
    pub fn merge(&mut self, text: &str, extra: &[(&str, &str)]) -> Result<(), ParseError> {
        parse(text).try_for_each(|line| line.map(drop))?;
        for line in parse(text).flatten() {
            match line {
                Line::Help { name, text } => {
                    let family = self.family(Kind::Untyped, name, "");
                    // An odd backslash would make the whole page invalid.
                    if family.help.is_empty() {
                        family.help = text.replace('\\', "\\\\");
                    }
                }
                Line::Type { name, kind } => {
                    let family = self.family(Kind::Untyped, name, "");
                    if family.samples.is_empty() {
                        family.kind = Kind::ALL.into_iter().find(|known| known.as_str() == kind).unwrap_or_default();
                    }
                }
                Line::Sample(sample) => {
                    let own = sample.labels.iter().map(|(name, value)| (name.as_str(), value.as_str()));
                    let own = own.filter(|(name, _)| extra.iter().all(|(other, _)| other != name));
                    let family = self.family(Kind::Untyped, self.family_of(sample.name), "");
                    family.push(sample.name, own.chain(extra.iter().copied()), sample.value);
                }
            }
        }
        Ok(())
    }

    /// Returns the name of the histogram or summary that the sample `name` is part of, or `name`.
    fn family_of<'a>(&self, name: &'a str) -> &'a str {
        let has_parts = |family: &Family| matches!(family.kind, Kind::Histogram | Kind::Summary);
        let base = ["_bucket", "_sum", "_count"].into_iter().find_map(|suffix| name.strip_suffix(suffix));
        base.filter(|base| self.families.get(*base).is_some_and(has_parts)).unwrap_or(name)
    }

    fn family(&mut self, kind: Kind, name: &str, help: &str) -> &mut Family {
        self.families.entry(name.to_owned()).or_insert_with(|| {
            let help = help.replace('\\', "\\\\").replace('\n', "\\n");
            Family { help, kind, samples: String::new() }
        })
    }
}

impl fmt::Display for Exposition {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, family) in self.families.iter().filter(|(_, family)| !family.samples.is_empty()) {
            if !family.help.is_empty() {
                writeln!(out, "# HELP {name} {}", family.help)?;
            }
            write!(out, "# TYPE {name} {}\n{}", family.kind.as_str(), family.samples)?;
        }
        Ok(())
    }
}

impl Kind {
    const ALL: [Self; 5] = [Self::Counter, Self::Gauge, Self::Histogram, Self::Summary, Self::Untyped];

    fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
            Self::Summary => "summary",
            Self::Untyped => "untyped",
        }
    }
}

impl Family {
    fn push<'a>(&mut self, name: &str, labels: impl Iterator<Item = (&'a str, &'a str)>, value: f64) {
        let out = &mut self.samples;
        out.push_str(name);
        let mut separator = '{';
        for (name, value) in labels.filter(|(_, value)| !value.is_empty()) {
            out.push(std::mem::replace(&mut separator, ','));
            out.extend([name, "=\""]);
            for (_, c) in value.char_indices().take_while(|(at, c)| at + c.len_utf8() <= VALUE_BYTES_MAX) {
                match c {
                    '\\' | '"' => out.extend(['\\', c]),
                    '\n' => out.push_str("\\n"),
                    // The format has no escape sequence for the other control characters.
                    _ if c.is_control() => out.push(' '),
                    _ => out.push(c),
                }
            }
            out.push('"');
        }
        if separator == ',' {
            out.push('}');
        }
        let _ = match value {
            f64::INFINITY => writeln!(out, " +Inf"),
            f64::NEG_INFINITY => writeln!(out, " -Inf"),
            _ if value != 0.0 && !(1e-9..1e20).contains(&value.abs()) => writeln!(out, " {value:e}"),
            _ => writeln!(out, " {value}"),
        };
    }
}

/// Replaces each character that the name of a label cannot contain with `_`. The caller puts a
/// prefix before the result, because a name cannot start with a digit.
pub fn label_name(text: &str) -> String {
    text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_pages_describe_each_metric_once() {
        let text = "# HELP t Time.\n# TYPE t histogram\nt_bucket{le=\"+Inf\",node=\"x\"} 2\nt_count 2\nu_count -Inf\n";
        let mut page = Exposition::default();
        page.add("a_total", "One\nline.", &[("empty", "")], 1e300);
        page.merge(text, &[("node", "n1")]).unwrap();
        page.merge("# TYPE t gauge\nt_count NaN", &[("node", "n2")]).unwrap();
        assert_eq!(page.merge("b 1\n?", &[]).map_err(|error| error.line), Err(2));
        insta::assert_snapshot!(page, @r#"
        # HELP a_total One\nline.
        # TYPE a_total counter
        a_total 1e300
        # HELP t Time.
        # TYPE t histogram
        t_bucket{le="+Inf",node="n1"} 2
        t_count{node="n1"} 2
        t_count{node="n2"} NaN
        # TYPE u_count untyped
        u_count{node="n1"} -Inf
        "#);
    }

    #[test]
    fn a_long_value_is_cut_between_characters() {
        let mut page = Exposition::default();
        page.add("a", "", &[("l", &"€".repeat(VALUE_BYTES_MAX))], 1.0);
        assert!(page.to_string().ends_with(&format!("l=\"{}\"}} 1\n", "€".repeat(VALUE_BYTES_MAX / 3))));
    }

    proptest::proptest! {
        #[test]
        fn a_written_sample_is_parsed_back(label in "[a\"\\\\\n{}, #é]{1,20}", value in proptest::num::f64::NORMAL) {
            let mut page = Exposition::default();
            page.add("a", "", &[("l", &label)], value);
            let text = page.to_string();
            let labels = [("l".to_owned(), label)].into();
            let expected = Line::Sample(Sample { name: "a", labels, value });
            assert_eq!(parse(&text).skip(1).collect::<Vec<_>>(), [Ok(expected)]);
        }
    }
}
