//! The rows of the table `alert-rules`. Each holds the text of one rule file.

use alerts::rule::{self, BUILTIN, BUILTIN_NAME, Group, Rule};
use observe::logs::{Case, Query};
use p2p::table::{Body, Key, Row, Table};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use text::hash::fnv64;

const VERSION: u32 = 1;
/// The most rule files. `alert rules add` makes one for each rule.
pub(crate) const FILES_MAX: usize = 256;

/// The rule files by name, with the built-in one.
pub(crate) type Files = BTreeMap<String, Arc<File>>;

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct FileRow {
    v: u32,
    text: String,
}

/// A parsed rule file.
#[derive(Debug)]
pub(crate) struct File {
    pub(crate) name: String,
    /// The groups, or the reason why this build cannot read them.
    pub(crate) groups: Result<Vec<Group>, String>,
    /// The hash of the row, which saves parsing it again.
    hash: u64,
}

impl File {
    /// Parses the body of a row. This may take a while.
    pub(crate) fn read(name: &str, body: &Body) -> Self {
        let groups = text(body).and_then(|text| parse(&text).map_err(|error| error.to_string()));
        Self { name: name.to_owned(), groups, hash: hash(body) }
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

pub(crate) fn key(name: &str) -> Key {
    Key::global(Table::ALERT_RULES, name)
}

pub(crate) fn body(text: &str) -> Body {
    Body::json(&FileRow { v: VERSION, text: text.to_owned() }).expect("the value serializes to JSON")
}

/// Returns the text in a row, or the reason why this build cannot read it.
pub(crate) fn text(body: &Body) -> Result<String, String> {
    let FileRow { v, text } = body.parse().map_err(|error| error.to_string())?;
    if v == VERSION { Ok(text) } else { Err(format!("unsupported row version {v}, expected {VERSION}")) }
}

/// Parses the rows of the table. A file that equals one of `known` is shared with it.
pub(super) fn read(rows: Vec<Row>, known: &Files) -> Files {
    let rows = rows.into_iter().filter(|row| service::check_name(&row.key.id).is_ok()).take(FILES_MAX);
    let mut bodies: BTreeMap<String, Body> = rows.map(|row| (row.key.id, row.body)).collect();
    bodies.entry(BUILTIN_NAME.to_owned()).or_insert_with(|| body(BUILTIN));
    let file = |(name, body): (String, Body)| {
        let same = known.get(&name).filter(|file| file.hash == hash(&body)).cloned();
        let file = same.unwrap_or_else(|| Arc::new(File::read(&name, &body)));
        (name, file)
    };
    bodies.into_iter().map(file).collect()
}

fn hash(body: &Body) -> u64 {
    fnv64(body.0.iter().copied())
}
