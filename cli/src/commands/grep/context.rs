//! Fetches and prints the lines around the matches of a search.

use super::print::Printer;
use super::source::Source;
use crate::error::Error;
use observe::logs::{LIMIT_DEFAULT, Line, Search};
use std::collections::BTreeMap;
use text::time::Nanos;

/// The length of the first period in which the lines after a match are looked for.
const FIRST_PERIOD: Nanos = 1_000_000_000;
/// The factor by which that period grows if it has too few lines, or shrinks if it has too many.
const PERIOD_FACTOR: Nanos = 8;

/// Flags that add the neighbouring lines of each match.
#[derive(Debug, clap::Args)]
#[group(id = "surrounding", conflicts_with_all = ["follow", "count", "histogram"])]
pub(super) struct Context {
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

impl Context {
    pub(super) fn is_wanted(&self) -> bool {
        self.before() + self.after() > 0
    }

    fn before(&self) -> usize {
        self.before_context.or(self.around).unwrap_or(0).into()
    }

    fn after(&self) -> usize {
        self.after_context.or(self.around).unwrap_or(0).into()
    }

    /// Prints `matches`, which are sorted newest first, with their neighbours. Groups that overlap
    /// are joined, so no line is printed twice.
    pub(super) fn print(&self, source: &Source, matches: &[Line], printer: &mut Printer) -> Result<(), Error> {
        let mut groups: Vec<Vec<Line>> = Vec::new();
        let mut last_groups: BTreeMap<&str, usize> = BTreeMap::new();
        for hit in matches.iter().rev() {
            let lines = self.group(source, hit, printer)?;
            let previous = last_groups.get(hit.container.as_str()).and_then(|at| Some((*at, groups[*at].last()?.id)));
            match previous.filter(|(_, end)| lines[0].id <= *end) {
                Some((at, end)) => groups[at].extend(lines.into_iter().filter(|line| line.id > end)),
                None => {
                    last_groups.insert(&hit.container, groups.len());
                    groups.push(lines);
                }
            }
        }
        printer.groups(&groups)
    }

    /// Returns `hit` and its neighbours, oldest first.
    fn group(&self, source: &Source, hit: &Line, printer: &mut Printer) -> Result<Vec<Line>, Error> {
        let log = Search { containers: vec![hit.container.clone()], ..Search::default() };
        let earlier = Search { before: Some(hit.id), ..log.clone() };
        let answer = source.newest(&earlier, Some(&hit.node), self.before())?;
        printer.warn_of(&answer);
        let mut lines: Vec<Line> = answer.lines.into_iter().rev().chain([hit.clone()]).collect();

        // A search returns the newest lines. So step through periods that fit into one answer.
        let wanted = lines.len() + self.after();
        let mut since = hit.id.time;
        let mut period = FIRST_PERIOD;
        while lines.len() < wanted {
            let until = since.checked_add(period).filter(|until| i64::try_from(*until).is_ok());
            let later = Search { after: Some(hit.id), since: Some(since), until, ..log.clone() };
            let limit = if period == 0 { super::LINES_MAX } else { LIMIT_DEFAULT };
            let answer = source.newest(&later, Some(&hit.node), limit)?;
            printer.warn_of(&answer);
            if answer.more && period > 0 {
                period /= PERIOD_FACTOR;
                continue;
            }
            lines.extend(answer.lines.into_iter().rev());
            let Some(until) = until.filter(|_| answer.truncated.is_empty()) else { break };
            since = until + 1;
            period = period.max(1).saturating_mul(PERIOD_FACTOR);
        }
        lines.truncate(wanted);
        Ok(lines)
    }
}
