//! Arranges matches and their neighbouring lines in groups, as GNU grep does.

use observe::logs::{CONTEXT_MAX, Line, LineId, Neighbour, Search};
use serde::Serialize;
use std::collections::BTreeMap;

/// Maximum number of logs whose last printed line is remembered while following.
const LOGS_MAX: usize = 10_000;

/// Flags that add the neighbouring lines of each match.
#[derive(Debug, clap::Args)]
#[group(id = "surrounding", conflicts_with_all = ["count", "histogram"])]
pub(super) struct Flags {
    /// Also print the container's N lines after each match, at most 255
    #[arg(short = 'A', long, value_name = "N")]
    after_context: Option<u8>,
    /// Also print the container's N lines before each match, at most 255
    #[arg(short = 'B', long, value_name = "N")]
    before_context: Option<u8>,
    /// Also print the container's N lines before and after each match, at most 255
    #[arg(short = 'C', value_name = "N")]
    around: Option<u8>,
}

impl Flags {
    /// Adds the context to `search`. Returns `None` if no flag is given.
    pub(super) fn apply(&self, search: &mut Search) -> Option<Groups> {
        self.before_context.or(self.after_context).or(self.around)?;
        let before = self.before_context.or(self.around).unwrap_or(0).into();
        // One more line tells whether a group touches the previous one.
        search.before_context = CONTEXT_MAX.min(before + 1);
        search.after_context = self.after_context.or(self.around).unwrap_or(0).into();
        Some(Groups { before, printed: BTreeMap::new(), last_log: None })
    }
}

/// A line to print.
#[derive(Debug, Serialize)]
pub(super) struct Row {
    #[serde(flatten)]
    pub(super) line: Line,
    /// True if the line does not match.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_context: bool,
}

/// Consecutive lines of one log.
#[derive(Debug)]
pub(super) struct Group {
    /// True if `--` belongs before the group.
    pub(super) is_separate: bool,
    pub(super) rows: Vec<Row>,
}

/// The node and the container of a log.
type LogName = (String, String);

/// Joins groups that overlap or touch, so that no line is printed twice.
#[derive(Debug)]
pub(super) struct Groups {
    before: usize,
    /// The last line of each log so far.
    printed: BTreeMap<LogName, LineId>,
    /// The log of the last group so far.
    last_log: Option<LogName>,
}

impl Groups {
    /// Returns the lines to print for further matches, which are sorted oldest first.
    pub(super) fn arrange<'a>(&mut self, matches: impl Iterator<Item = &'a Line>) -> Vec<Group> {
        if self.printed.len() > LOGS_MAX {
            self.printed.clear();
        }
        let mut groups: Vec<Group> = Vec::new();
        let mut open: BTreeMap<LogName, usize> = BTreeMap::new();
        for hit in matches {
            let log = (hit.node.clone(), hit.container.clone());
            let mut rows = rows(hit);
            let last = self.printed.insert(log.clone(), rows[rows.len() - 1].line.id);
            let known = last.and_then(|last| rows.iter().position(|row| row.line.id.is_same_line(last)));
            rows.drain(..known.map_or_else(|| hit.before.len().saturating_sub(self.before), |at| at + 1));
            if let Some(at) = open.get(&log).filter(|_| known.is_some()) {
                groups[*at].rows.append(&mut rows);
            } else if !rows.is_empty() {
                let previous = self.last_log.replace(log.clone());
                let is_separate = previous.is_some_and(|previous| previous != log || known.is_none());
                open.insert(log, groups.len());
                groups.push(Group { is_separate, rows });
            }
        }
        groups
    }
}

/// Returns a match between its neighbours.
fn rows(hit: &Line) -> Vec<Row> {
    let line = Line { before: Vec::new(), after: Vec::new(), ..hit.clone() };
    let origin = Line { text: String::new(), ..line.clone() };
    let row = |neighbour: &Neighbour| {
        let Neighbour { id, time, stream, text, cut_bytes, is_match } = neighbour.clone();
        let line = observe::logs::with_fields(Line { id, time, stream, text, cut_bytes, ..origin.clone() });
        Row { line, is_context: !is_match }
    };
    let own = Row { line, is_context: false };
    hit.before.iter().map(row).chain([own]).chain(hit.after.iter().map(row)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the match `at` of a log with `length` lines, as a search with `-B1 -A1` finds it.
    fn hit(log: &str, at: u64, length: u64) -> Line {
        let neighbour = |at: u64| Neighbour {
            id: format!("0-0-0-{at:x}").parse().unwrap(),
            text: format!("{log}{at}"),
            ..Neighbour::default()
        };
        let before = (at.saturating_sub(2)..at).map(neighbour).collect();
        let after = (at + 1..length.min(at + 2)).map(neighbour).collect();
        let Neighbour { id, text, .. } = neighbour(at);
        Line { id, text, container: log.to_owned(), before, after, ..Line::default() }
    }

    #[test]
    fn groups_that_touch_are_joined_also_across_batches() {
        let flags = Flags { after_context: None, before_context: None, around: Some(1) };
        let mut groups = flags.apply(&mut Search::default()).unwrap();
        let mut print = |matches: &[Line]| {
            let words = |group: Group| {
                group
                    .is_separate
                    .then(|| "--".to_owned())
                    .into_iter()
                    .chain(group.rows.into_iter().map(|row| row.line.text))
            };
            groups.arrange(matches.iter()).into_iter().flat_map(words).collect::<Vec<_>>().join(" ")
        };
        let first = [hit("a", 0, 8), hit("b", 5, 6), hit("a", 3, 8), hit("a", 7, 8)];
        assert_eq!(print(&first), "a0 a1 a2 a3 a4 -- b4 b5 -- a6 a7");
        assert_eq!(print(&[hit("a", 7, 9)]), "a8");
        assert_eq!(print(&[hit("b", 5, 7)]), "-- b6");
    }
}
