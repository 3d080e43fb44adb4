//! Prints the results of a search. On a terminal, a log line cannot send control sequences.

use super::context::{Groups, Row};
use crate::error::Error;
use observe::logs::{Answer, Batch, Histogram, Line, Query, without_sequences};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The colours of `grep` for its line numbers, file names and matches.
const TIME_COLOR: &str = "32";
const ORIGIN_COLOR: &str = "35";
const MATCH_COLOR: &str = "1;31";
/// The width of the longest bar of a histogram, which then fits 80 columns.
const BAR_COLUMNS: u64 = 45;
/// Time for which a warning is not repeated while following.
const WARNING_PAUSE: Duration = Duration::from_secs(60);
/// Number of warnings that are remembered for that purpose.
const WARNINGS_MAX: usize = 256;

/// The form of a printed line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// `TIME web.2@NODE | TEXT`, with `-` instead of `|` for context.
    Search {
        with_node: bool,
    },
    /// The lines of `service logs`.
    Service {
        timestamps: bool,
        raw: bool,
    },
    Json,
}

/// Prints lines to stdout and warnings to stderr.
pub(crate) struct Printer {
    layout: Layout,
    query: Query,
    /// Present if matches have context.
    groups: Option<Groups>,
    is_terminal: bool,
    has_color: bool,
    /// The recent warnings with the times at which they were printed.
    warned: Vec<(String, Instant)>,
}

impl Printer {
    /// Creates a printer that highlights the matches of `query`.
    pub(crate) fn new(layout: Layout, query: Query) -> Self {
        let is_terminal = std::io::stdout().is_terminal();
        let has_color = is_terminal && std::env::var_os("NO_COLOR").is_none_or(|set| set.is_empty());
        Self { layout, query, groups: None, is_terminal, has_color, warned: Vec::new() }
    }

    pub(super) fn grouping(self, groups: Option<Groups>) -> Self {
        Self { groups, ..self }
    }

    /// Prints matches, which are sorted oldest first. In text, `--` separates groups of context.
    pub(super) fn lines<'a>(&mut self, lines: impl Iterator<Item = &'a Line>) -> Result<(), Error> {
        let Some(groups) = &mut self.groups else {
            return self.rows(lines.map(|line| Row { line: line.clone(), is_context: false }));
        };
        for group in groups.arrange(lines) {
            if group.is_separate && self.layout != Layout::Json {
                println!("--");
            }
            self.rows(group.rows.into_iter())?;
        }
        Ok(())
    }

    fn rows(&self, rows: impl Iterator<Item = Row>) -> Result<(), Error> {
        for row in rows.take_while(|_| !crate::output::closed()) {
            println!("{}", self.row(&row)?);
        }
        Ok(())
    }

    pub(super) fn batch(&mut self, batch: &Batch) -> Result<(), Error> {
        self.lines(batch.lines.iter())?;
        batch.warnings.iter().for_each(|warning| self.warn(warning));
        Ok(())
    }

    /// Prints the histogram of an answer, or else its count.
    pub(super) fn summary(&mut self, answer: &Answer) -> Result<(), Error> {
        match &answer.histogram {
            None => println!("{}", answer.total.unwrap_or(0)),
            Some(histogram) if self.layout == Layout::Json => println!("{}", serde_json::to_string(histogram)?),
            Some(histogram) => print!("{}", bars(histogram)),
        }
        self.warn_of(answer);
        Ok(())
    }

    /// Names the nodes that did not answer or did not search everything.
    pub(super) fn warn_of(&mut self, answer: &Answer) {
        answer.warnings.iter().for_each(|warning| self.warn(warning));
        answer
            .truncated
            .iter()
            .for_each(|truncation| self.warn(&format!("{}: {}", truncation.node, truncation.reason)));
    }

    fn warn(&mut self, warning: &str) {
        self.warned.retain(|(_, at)| at.elapsed() < WARNING_PAUSE);
        if self.warned.iter().all(|(earlier, _)| earlier != warning) {
            eprintln!("shoal: {}", harmless(warning));
            self.warned.truncate(WARNINGS_MAX);
            self.warned.push((warning.to_owned(), Instant::now()));
        }
    }

    /// Formats a row. Each line of a stack trace gets the prefix.
    fn row(&self, row: &Row) -> Result<String, Error> {
        let Row { line, is_context } = row;
        let (time, origin) = match self.layout {
            Layout::Json => return Ok(self.paint(&serde_json::to_string(row)?, None)),
            Layout::Search { with_node } => {
                let time = line.time.get(..23).map(|milliseconds| format!("{milliseconds}Z"));
                (time, Some(if with_node { format!("{}@{}", line.origin(), line.node) } else { line.origin() }))
            }
            Layout::Service { timestamps, raw } => {
                (timestamps.then(|| line.time.clone()), (!raw).then(|| format!("{}@{}", line.name, line.node)))
            }
        };
        let mut prefix = time.map_or(String::new(), |time| self.paint(&time, Some(TIME_COLOR)) + " ");
        let mark = if *is_context { " - " } else { " | " };
        prefix.extend(origin.map(|origin| self.paint(&origin, Some(ORIGIN_COLOR)) + mark));
        let parts = line.text.split('\n').map(|part| format!("{prefix}{}", self.highlighted(part)));
        let mut out = parts.collect::<Vec<_>>().join("\n");
        out.extend((line.cut_bytes > 0).then(|| format!(" [{} more bytes]", line.cut_bytes)));
        Ok(out)
    }

    fn highlighted(&self, text: &str) -> String {
        let text = if self.is_terminal { without_sequences(text) } else { text.into() };
        let mut out = String::new();
        let mut at = 0;
        for found in if self.has_color { self.query.highlights(&text) } else { Vec::new() } {
            out += &self.paint(&text[at..found.start], None);
            at = found.end;
            out += &self.paint(&text[found], Some(MATCH_COLOR));
        }
        out + &self.paint(&text[at..], None)
    }

    fn paint(&self, text: &str, color: Option<&str>) -> String {
        let text = if self.is_terminal { harmless(text) } else { text.to_owned() };
        match color.filter(|_| self.has_color) {
            Some(color) => format!("\x1b[{color}m{text}\x1b[0m"),
            None => text,
        }
    }
}

/// Replaces control characters, and those that reverse the text's direction, by JSON's escapes.
fn harmless(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for next in text.chars() {
        if (next.is_control() && next != '\t') || matches!(next, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            out += &format!("\\u{:04x}", u32::from(next));
        } else {
            out.push(next);
        }
    }
    out
}

/// Draws one row for each bucket: its start, its count and a bar.
fn bars(histogram: &Histogram) -> String {
    let largest = histogram.counts.iter().copied().max().unwrap_or(0).max(1);
    let width = largest.to_string().len();
    let row = |(start_ms, count): (i64, u64)| {
        let time = text::time::rfc3339(u64::try_from(start_ms).unwrap_or(0).saturating_mul(1_000_000).max(1));
        let bar = "█".repeat(usize::try_from(count.saturating_mul(BAR_COLUMNS).div_ceil(largest)).unwrap_or(0));
        format!("{}Z {count:>width$} {bar}", &time[..19]).trim_end().to_owned() + "\n"
    };
    histogram.buckets().map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use observe::logs::Case;

    #[test]
    fn a_terminal_gets_highlights_and_no_control_character_of_the_line() {
        let line = Line {
            time: "2026-01-02T03:04:05.678000000Z".into(),
            name: "db\u{9b}".into(),
            text: "\x1b[1;33mdisk\x1b[m full\x1b[2J\x1bc\r".into(),
            ..Line::default()
        };
        let print = |layout, is_terminal| {
            let query = Query::parse("disk", Case::Smart).unwrap();
            let printer = Printer { is_terminal, has_color: is_terminal, ..Printer::new(layout, query) };
            printer.row(&Row { line: line.clone(), is_context: false }).unwrap()
        };
        assert_eq!(
            print(Layout::Search { with_node: false }, true).replace('\x1b', "^"),
            r"^[32m2026-01-02T03:04:05.678Z^[0m ^[35mdb\u009b^[0m | ^[1;31mdisk^[0m full\u001bc\u000d"
        );
        assert_eq!(print(Layout::Service { timestamps: false, raw: true }, false), line.text);
        let json = print(Layout::Json, true);
        assert!(json.is_ascii() && serde_json::from_str::<Line>(&json).unwrap() == line);
    }

    #[test]
    fn a_histogram_has_a_bar_for_every_bucket_with_lines() {
        let text = bars(&Histogram { start_ms: 60_000, step_ms: 60_000, counts: vec![1, 0, 100] });
        let full = format!("1970-01-01T00:03:00Z 100 {}", "█".repeat(45));
        assert!(text.lines().eq(["1970-01-01T00:01:00Z   1 █", "1970-01-01T00:02:00Z   0", &full]), "{text}");
    }
}
