//! Parses Prometheus's text format 0.0.4 and the text format of OpenMetrics 1.0.

use std::collections::BTreeMap;

type Labels = BTreeMap<String, String>;

/// A line that carries information. Blank lines and other comments are skipped.
#[derive(Debug, Clone, PartialEq)]
pub enum Line<'a> {
    /// `# HELP NAME TEXT`. The text keeps its escape sequences.
    Help {
        name: &'a str,
        text: &'a str,
    },
    /// `# TYPE NAME KIND`.
    Type {
        name: &'a str,
        kind: &'a str,
    },
    Sample(Sample<'a>),
}

/// The value of one series. A timestamp or an exemplar after the value is not kept.
#[derive(Debug, Clone, PartialEq)]
pub struct Sample<'a> {
    pub name: &'a str,
    /// The labels that have a value, without the name of the metric.
    pub labels: Labels,
    pub value: f64,
}

/// A line that is not valid in either format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}")]
pub struct ParseError {
    /// The number of the line, counted from 1.
    pub line: usize,
    pub reason: &'static str,
}

/// Maximum number of labels of one sample. It bounds the memory that a single line can take.
const LABELS_MAX: usize = 128;

const BLANK: [char; 2] = [' ', '\t'];

/// Parses `text` line by line. An invalid line does not affect the lines after it.
pub fn parse(text: &str) -> impl Iterator<Item = Result<Line<'_>, ParseError>> {
    (1..).zip(text.lines()).filter_map(|(line, text)| {
        let text = text.trim_matches(BLANK);
        match text.strip_prefix('#') {
            Some(rest) => comment(rest).map(Ok),
            None if text.is_empty() => None,
            None => Some(sample(text).map(Line::Sample).map_err(|reason| ParseError { line, reason })),
        }
    })
}

fn comment(text: &str) -> Option<Line<'_>> {
    let (keyword, rest) = text.trim_start_matches(BLANK).split_once(BLANK)?;
    let (name, rest) = identifier(rest, true)?;
    match keyword {
        "HELP" => Some(Line::Help { name, text: rest }),
        "TYPE" => Some(Line::Type { name, kind: rest }),
        _ => None,
    }
}

fn sample(text: &str) -> Result<Sample<'_>, &'static str> {
    let (name, rest) = identifier(text, true).ok_or("expected the name of a metric")?;
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(inside) => labels(inside)?,
        None if name.len() + rest.len() == text.len() => return Err("expected a space and a value after the name"),
        None => (Labels::new(), rest),
    };
    let mut words = rest.split(BLANK).filter(|word| !word.is_empty()).take_while(|word| *word != "#");
    let value = words.next().and_then(|word| word.parse().ok()).ok_or("expected a number as the value")?;
    if words.next().is_some_and(|time| time.parse::<f64>().is_err()) || words.next().is_some() {
        return Err("expected at most a timestamp after the value");
    }
    Ok(Sample { name, labels, value })
}

/// Parses the labels after `{`, and returns them with the text after `}`.
fn labels(mut text: &str) -> Result<(Labels, &str), &'static str> {
    let mut labels = Labels::new();
    loop {
        if let Some(rest) = text.trim_start_matches(BLANK).strip_prefix('}') {
            labels.retain(|_, value| !value.is_empty());
            return Ok((labels, rest));
        }
        let (name, rest) = identifier(text, false).ok_or("expected the name of a label")?;
        let quoted = rest.strip_prefix('=').and_then(|rest| rest.trim_start_matches(BLANK).strip_prefix('"'));
        let (value, rest) = quoted.and_then(unquote).ok_or("expected =\"VALUE\" after the name of a label")?;
        if name == "__name__" || labels.insert(name.to_owned(), value).is_some() {
            return Err("a label occurs twice");
        }
        if labels.len() > LABELS_MAX {
            return Err("the sample has too many labels");
        }
        let rest = rest.trim_start_matches(BLANK);
        text = match rest.strip_prefix(',') {
            Some(rest) => rest,
            None if rest.starts_with('}') => rest,
            None => return Err("expected `,` or `}` after a label"),
        };
    }
}

/// Splits off a name, and drops the blanks around it. Only names of metrics may contain colons.
fn identifier(text: &str, colons: bool) -> Option<(&str, &str)> {
    let text = text.trim_start_matches(BLANK);
    let belongs = |c: char| c.is_ascii_alphanumeric() || c == '_' || (colons && c == ':');
    let (name, rest) = text.split_at(text.find(|c| !belongs(c)).unwrap_or(text.len()));
    name.starts_with(|c: char| !c.is_ascii_digit()).then(|| (name, rest.trim_start_matches(BLANK)))
}

/// Reads a label's value up to its closing quote, and returns it with the text after the quote.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => match chars.next()? {
                'n' => value.push('\n'),
                escaped @ ('"' | '\\') => value.push(escaped),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(text: &str) -> Result<Line<'_>, ParseError> {
        parse(text).next().unwrap()
    }

    #[test]
    fn timestamps_exemplars_and_blanks_do_not_change_a_sample() {
        let labels = Labels::from([("a".to_owned(), "x\"}#\n\\".to_owned())]);
        let expected = Line::Sample(Sample { name: "job:hits", labels, value: 150.0 });
        for rest in ["} 150", ",}150 1700000000000", " , b = \"\" }\t1.5e2 17.5 # {trace=\"1\"} 3", "} +150\r\n"] {
            let text = format!(r#"job:hits{{a="x\"}}#\n\\"{rest}"#);
            assert_eq!(only(&text), Ok(expected.clone()), "{text}");
        }
    }

    #[test]
    fn comments_are_skipped_unless_they_describe_a_metric() {
        let lines: Vec<_> =
            parse("# note\n\n# HELP a Two words.\n# TYPE a gauge\n# UNIT a s\n# EOF").flatten().collect();
        assert_eq!(lines, [Line::Help { name: "a", text: "Two words." }, Line::Type { name: "a", kind: "gauge" }]);
    }

    #[test]
    fn invalid_lines_are_reported_with_their_number() {
        let many: String = (0..=LABELS_MAX).map(|n| format!("l{n}=\"1\",")).collect();
        let lines = ["<html>", "a", "a-1", "1a 1", "a x", "a 1 2 3", "a{b=1} 1", "a{b=\"1} 1", "a{b=\"1\" c=\"2\"} 1"];
        let labelled = ["b=\"1\",b=\"2\"", "__name__=\"b\"", &many].map(|labels| format!("a{{{labels}}} 1"));
        for line in lines.into_iter().chain(labelled.iter().map(String::as_str)) {
            assert_eq!(only(&format!("\n{line}")).map_err(|error| error.line), Err(2), "{line}");
        }
    }

    proptest::proptest! {
        #[test]
        fn no_text_causes_a_panic(text in "[a#{}=\",\\\\ é1\n]{0,30}") {
            parse(&text).for_each(drop);
        }
    }
}
