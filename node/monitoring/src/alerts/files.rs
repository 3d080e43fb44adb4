//! The rows of the table `alert-rules`. Each holds the text of one rule file.

use alerts::rule::{self, BUILTIN, BUILTIN_NAME, Group, Kind, Rule};
use base::tables::{Damage, Format, Ids, Owner, Record, Table, require};
use observe::logs::{Case, Query};
use p2p::table::Row;
use promql::Range;
use promql::series::Millis;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use text::hash::fnv64;

const VERSION: u32 = 1;
/// The most rule files. `alert rules create` makes one for each rule.
pub(crate) const FILES_MAX: usize = 256;
/// The longest chain of rules that [`reach`] follows. A rule may read its own series.
const CHAIN_MAX: usize = 5;

/// The rule files by name, with the built-in one.
pub(crate) type Files = BTreeMap<String, Arc<File>>;

/// The rule files, by name.
pub(crate) static RULE_FILES: Record<FileRow> = Record {
    table: Table::ALERT_RULES,
    ids: Ids::All,
    format: Format::JSON,
    check: |_, row| require(row.v == VERSION, "it has another version"),
    owner: Owner::User,
};

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct FileRow {
    v: u32,
    pub(crate) text: String,
}

impl FileRow {
    pub(crate) fn new(text: &str) -> Self {
        Self { v: VERSION, text: text.to_owned() }
    }
}

/// A parsed rule file.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) name: String,
    /// The groups, or the reason why this build cannot read them.
    pub(crate) groups: Result<Vec<Group>, String>,
    /// The hash of the text, which saves parsing it again.
    hash: Option<u64>,
}

impl File {
    /// Parses the text of a file. This may take a while.
    pub(crate) fn read(name: &str, text: &str) -> Self {
        let groups = parse(text).map_err(|error| error.to_string());
        Self { name: name.to_owned(), groups, hash: Some(fnv64(text.bytes())) }
    }

    /// Returns the groups, of which an unreadable file has none.
    pub(crate) fn groups(&self) -> &[Group] {
        self.groups.as_deref().unwrap_or_default()
    }

    /// Returns the prefix of the keys of a group's alerts. It also selects the group's evaluator.
    pub(crate) fn group_key(&self, group: &Group) -> String {
        format!("{}/{:016x}/", self.name, fnv64(group.name.bytes()))
    }

    /// Returns the prefix of the keys of a rule's alerts.
    pub(crate) fn rule_key(&self, group: &Group, rule: &Rule) -> String {
        format!("{}{:016x}/", self.group_key(group), rule.id)
    }
}

/// Parses the text of a rule file, including its log queries.
///
/// # Errors
/// Returns the first fault with its line and column.
pub fn parse(text: &str) -> Result<Vec<Group>, yaml::Error> {
    rule::parse(text, &|query| Query::parse(query, Case::Smart).map(drop).map_err(|error| error.to_string()))
}

/// Parses the rows of the table. A file that equals one of `known` is shared with it. A damaged
/// row becomes an unreadable file, so that its alerts stay.
pub(super) fn read(rows: Vec<Row>, known: &Files) -> Files {
    let rows = rows.into_iter().filter(|row| service::check_name(&row.key.id).is_ok()).take(FILES_MAX);
    let mut rows: BTreeMap<_, _> = rows.map(|row| (row.key.id.clone(), RULE_FILES.parse(&row))).collect();
    rows.entry(BUILTIN_NAME.to_owned()).or_insert_with(|| Ok(FileRow::new(BUILTIN)));
    let file = |(name, row): (String, Result<FileRow, Damage>)| match (row, known.get(&name)) {
        (Ok(row), Some(same)) if same.hash == Some(fnv64(row.text.bytes())) => Arc::clone(same),
        (Ok(row), _) => Arc::new(File::read(&name, &row.text)),
        (Err(damage), _) => Arc::new(File { name, groups: Err(damage.to_string()), hash: None }),
    };
    rows.into_iter().map(file).map(|file| (file.name.clone(), file)).collect()
}

/// Returns all rules, each with its group.
pub(super) fn rules(files: &Files) -> impl Iterator<Item = (&Group, &Rule)> {
    let groups = files.values().flat_map(|file| file.groups());
    groups.flat_map(|group| group.rules.iter().map(move |rule| (group, rule)))
}

/// Returns the age of the oldest samples on which `rule` can depend, also through recording rules.
pub(super) fn reach(files: &Files, rule: &Rule, now: Millis) -> Millis {
    let Kind::Alert(query) = &rule.kind else { return 0 };
    let mut selections = query.selections(Range::instant(now));
    let mut reach: Millis = 0;
    for _ in 0..CHAIN_MAX {
        let Some(since) = selections.iter().map(|selection| selection.since).min() else { break };
        reach = reach.saturating_add(now.saturating_sub(since));
        let names: BTreeSet<String> =
            selections.drain(..).filter_map(|one| one.selector.name().map(str::to_owned)).collect();
        for (group, source) in rules(files).filter(|(_, source)| names.contains(&source.name)) {
            if let Kind::Record(query) = &source.kind {
                selections.extend(query.selections(Range::instant(now - group.query_offset_ms)));
            }
        }
    }
    reach
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_reaches_back_through_the_rules_that_it_reads() {
        let text = "groups: [{name: g, rules: [{alert: A, expr: a > 1}, {record: a, expr: 'sum(rate(m[1h]))'}]}]";
        let files = Files::from([("f".to_owned(), Arc::new(File::read("f", text)))]);
        assert!(reach(&files, &files["f"].groups()[0].rules[0], 0) > 3_600_000);
    }
}
