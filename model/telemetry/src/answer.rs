//! The answers to searching and following, and the merging of several nodes' answers.

use crate::cursor::Cursor;
use crate::histogram::Histogram;
use crate::line::Line;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Approximate maximum size of the lines of one answer. Older lines are left to the next page.
pub const ANSWER_BYTES_MAX: usize = 2 << 20;
/// A page of this size can be full, because the next line may take the rest of an answer.
const FULL_BYTES_MIN: usize = ANSWER_BYTES_MAX / 8;
/// Number of fields, and of values for each, that an answer suggests as filters.
const FIELDS_MAX: usize = 20;
const VALUES_MAX: usize = 5;
/// Longer values are messages, which are useless as filters.
const VALUE_BYTES_MAX: usize = 100;

/// The result of a search on one node or on several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "LogAnswer")]
pub struct Answer {
    /// The newest matching lines, newest first.
    pub lines: Vec<Line>,
    /// True if older lines match too. Pass the `id` of the last line as `before` to get them.
    pub more: bool,
    /// The number of matching lines, if the search asked for a count or a histogram.
    pub total: Option<u64>,
    /// The matching lines over time, if the search asked for buckets.
    pub histogram: Option<Histogram>,
    /// The most frequent JSON fields among `lines`.
    pub fields: Vec<Field>,
    /// The nodes that stopped before they had searched everything. Lines and counts are then
    /// incomplete.
    pub truncated: Vec<Truncation>,
    /// The number of bytes of logs that were read, after decompression.
    pub bytes_read: u64,
    /// The number of containers whose logs were selected.
    pub containers: u64,
    /// Logs that could not be read, and nodes that did not answer.
    pub warnings: Vec<String>,
    /// The cursor of each node by its name, if the search asked to follow.
    pub cursors: BTreeMap<String, Cursor>,
}

/// A field of JSON lines with its most frequent values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogField")]
#[schemars(extend("x-public" = true))]
pub struct Field {
    /// The key. Dots join nested keys.
    pub name: String,
    /// The number of lines that have the field.
    pub count: u64,
    /// Pairs of a value and its number of lines, most frequent first.
    pub values: Vec<(String, u64)>,
}

/// A search that one node ended early.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "LogTruncation")]
#[schemars(extend("x-public" = true))]
pub struct Truncation {
    /// The name of the node.
    pub node: String,
    /// A message that names the limit and says how to search the rest.
    pub reason: String,
    /// The node searched all lines after this time (RFC 3339), if there is such a time.
    pub complete_after: Option<String>,
}

impl Answer {
    /// Combines the answers of several nodes to a search with this `limit` and these `buckets`.
    pub fn merge(limit: usize, buckets: u32, answers: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        let mut oldest = None;
        for answer in answers {
            let Self { lines, more, total, histogram, fields: _, truncated, bytes_read, containers, warnings, cursors } =
                answer;
            // A node with more lines ends the page, or the next page would skip those lines.
            // That holds only if its own page is full, so a few lines cannot hide all others.
            let is_full = lines.len() >= limit || lines.iter().map(Line::bytes).sum::<usize>() >= FULL_BYTES_MIN;
            oldest = oldest.max(lines.iter().map(|line| line.id).min().filter(|_| more && is_full));
            all.lines.extend(lines);
            all.more |= more;
            all.total = total.map(|total| total.saturating_add(all.total.unwrap_or(0))).or(all.total);
            if let Some(histogram) = histogram {
                all.histogram.get_or_insert_default().merge(&histogram, buckets);
            }
            all.truncated.extend(truncated);
            all.bytes_read = all.bytes_read.saturating_add(bytes_read);
            all.containers = all.containers.saturating_add(containers);
            all.warnings.extend(warnings);
            all.cursors.extend(cursors);
        }
        all.lines.sort_by_key(|line| Reverse(line.id));
        let mut bytes = 0;
        let fits = |line: &&Line| {
            bytes += line.bytes();
            Some(line.id) >= oldest && bytes <= ANSWER_BYTES_MAX
        };
        let kept = all.lines.iter().take(limit).take_while(fits).count();
        all.more |= kept < all.lines.len();
        all.lines.truncate(kept);
        all.fields = frequent_fields(&all.lines);
        all
    }
}

/// Returns the most frequent fields of `lines`.
pub fn frequent_fields(lines: &[Line]) -> Vec<Field> {
    let mut seen: BTreeMap<&str, BTreeMap<&str, u64>> = BTreeMap::new();
    for (name, value) in lines.iter().flat_map(|line| &line.fields) {
        *seen.entry(name).or_default().entry(value).or_default() += 1;
    }
    let field = |(name, values): (&str, BTreeMap<&str, u64>)| {
        let count = values.values().sum();
        let mut values: Vec<_> = values.into_iter().filter(|(value, _)| value.len() <= VALUE_BYTES_MAX).collect();
        values.sort_by_key(|(_, count)| Reverse(*count));
        let values = values.into_iter().take(VALUES_MAX).map(|(value, count)| (value.to_owned(), count)).collect();
        Field { name: name.to_owned(), count, values }
    };
    let mut fields: Vec<Field> = seen.into_iter().map(field).collect();
    fields.sort_by_key(|field| Reverse(field.count));
    fields.truncate(FIELDS_MAX);
    fields
}

/// The lines that were written since a [`Cursor`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(rename = "LogBatch")]
#[schemars(extend("x-public" = true))]
pub struct Batch {
    /// The new matching lines, oldest first.
    pub lines: Vec<Line>,
    /// Messages about lines that were skipped, and about logs that could not be read.
    pub warnings: Vec<String>,
    /// The cursor of each node by its name, for the next call.
    pub cursors: BTreeMap<String, Cursor>,
}

impl Batch {
    /// Combines the batches of several nodes.
    pub fn merge(batches: impl IntoIterator<Item = Self>) -> Self {
        let mut all = Self::default();
        for Self { lines, warnings, cursors } in batches {
            all.lines.extend(lines);
            all.warnings.extend(warnings);
            all.cursors.extend(cursors);
        }
        all.lines.sort_by_key(|line| line.id);
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_page_does_not_hide_the_lines_of_other_nodes() {
        let answer = |time, more| {
            let mut line = Line::default();
            line.id.time = time;
            Answer { lines: vec![line], more, ..Answer::default() }
        };
        assert_eq!(Answer::merge(200, 0, [answer(9, true), answer(1, false)]).lines.len(), 2);
    }
}
