//! The rows of the tables `secret` and `config`.
//!
//! The row `name/NAME` holds a [`Record`]. The rows `data/NAME/VERSION/INDEX` hold one encrypted
//! version, split into parts because a value can be larger than a row. They never change and can be
//! read without the record, so a version stays usable if its record loses a write conflict.

use base::tables::{self, Format, Ids, Owner, Table, require};
use p2p::table::Row;
use serde::{Deserialize, Serialize};
use service::FileKind;
use service::stack::FileVersion;
use std::collections::{BTreeMap, BTreeSet};

/// Format version of records and parts.
pub(crate) const FORMAT: u8 = 1;
/// The marks of the keys that a backup lacks, by the id of the key.
pub(crate) static KEPT: tables::Record<Vec<u8>> = bytes_in(Table::SECRET, "kept/");
pub(crate) const KEPT_BODY: &[u8] = br#"{"v":1}"#;
/// Maximum number of encrypted bytes in one row, well below the table's limit of 256 KiB.
const PART_BYTES: usize = 192 * 1024;
/// Number of hex digits at the start of a version id that hold its creation time.
const TIME_DIGITS: usize = 12;
/// Minimum age of a version before it is deleted. A younger one may belong to a concurrent update
/// whose record has not arrived yet.
const KEEP_MS: u64 = 60_000;
/// Maximum number of key ids in a record. Older keys are fetched only when a version needs them.
const RECORD_KEYS_MAX: usize = 8;

/// The description of a secret or config. It contains nothing that is derived from the value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub v: u8,
    /// A random id, which changes if the name is removed and created again.
    pub id: String,
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// Incremented on every change of the value or the labels.
    pub generation: u64,
    /// The id of the current version.
    pub version: String,
    /// The ids of the keys that encrypt the latest versions, starting with the current one.
    pub keys: Vec<String>,
    /// True if the value is a Go template, which is rendered for each instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub templated: bool,
    pub created_ms: u64,
    pub updated_ms: u64,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    pub extra: BTreeMap<String, serde_json::Value>,
}

/// The parts of a [`Record`] that a release of its stack sets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileState {
    pub file: FileVersion,
    pub labels: BTreeMap<String, String>,
    pub templated: bool,
}

impl Record {
    /// Returns the parts that a release sets.
    pub fn state(&self, kind: FileKind) -> FileState {
        let file = FileVersion { kind, name: self.name.clone(), version: self.version.clone() };
        FileState { file, labels: self.labels.clone(), templated: self.templated }
    }

    /// Names the key that encrypts the current version.
    pub(crate) fn use_key(&mut self, id: String) {
        self.keys.retain(|other| *other != id);
        self.keys.insert(0, id);
        self.keys.truncate(RECORD_KEYS_MAX);
    }

    /// Parses a row. Returns `None` if it is malformed or has a newer format, or if the record's
    /// name does not match the row's key.
    pub fn parse(row: &Row) -> Option<Self> {
        FileKind::ALL.into_iter().find_map(|kind| records(kind).parse(row).ok())
    }
}

const fn records_in(table: Table) -> tables::Record<Record> {
    tables::Record {
        table,
        ids: Ids::Below("name/"),
        format: Format::JSON,
        check: |id, record| require(record.v == FORMAT && record.name == id, "it has another version or name"),
        owner: Owner::User,
    }
}

const fn bytes_in(table: Table, prefix: &'static str) -> tables::Record<Vec<u8>> {
    tables::Record { table, ids: Ids::Below(prefix), format: Format::BYTES, check: |_, _| Ok(()), owner: Owner::Mesh }
}

/// Returns the records of one kind, by name. They include the internal ones.
pub(crate) fn records(kind: FileKind) -> &'static tables::Record<Record> {
    match kind {
        FileKind::Secret => &const { records_in(Table::SECRET) },
        FileKind::Config => &const { records_in(Table::CONFIG) },
    }
}

/// Returns the parts of one kind, by [`part_id`].
pub(crate) fn parts(kind: FileKind) -> &'static tables::Record<Vec<u8>> {
    match kind {
        FileKind::Secret => &const { bytes_in(Table::SECRET, "data/") },
        FileKind::Config => &const { bytes_in(Table::CONFIG, "data/") },
    }
}

pub(crate) fn part_id(name: &str, version: &str, index: usize) -> String {
    format!("{name}/{version}/{index}")
}

/// Returns the associated data for encryption. It keeps a ciphertext from being accepted under
/// another name, or a secret from being read as a config.
pub(crate) fn context(kind: FileKind, name: &str, version: &str) -> String {
    format!("{kind}/{name}/{version}")
}

/// Returns the id of a new version: the time, followed by a random number.
pub(crate) fn version_id(now_ms: u64, random: u32) -> String {
    format!("{now_ms:0TIME_DIGITS$x}{random:08x}")
}

/// Splits an encrypted value into row bodies. Each starts with the format and the number of parts.
pub(crate) fn split(encrypted: &[u8]) -> Vec<Vec<u8>> {
    let parts = encrypted.chunks(PART_BYTES);
    let count = u8::try_from(parts.len()).expect("the size of a value was checked");
    parts.map(|part| [&[FORMAT, count], part].concat()).collect()
}

/// Parses a row body into the number of parts of its version and its encrypted bytes.
pub(crate) fn parse_part(body: &[u8]) -> Option<(usize, &[u8])> {
    match body {
        [FORMAT, count, bytes @ ..] => Some((usize::from(*count), bytes)),
        _ => None,
    }
}

/// Returns the version to which the part with this id belongs.
pub(crate) fn version_of(part: &str) -> Option<&str> {
    part.split('/').nth(1)
}

/// Returns true if the part with this id may be deleted: its version is old enough and not in
/// `needed`.
pub(crate) fn is_obsolete(part: &str, needed: &BTreeSet<String>, now_ms: u64) -> bool {
    let Some(version) = version_of(part) else { return false };
    let created_ms = version.get(..TIME_DIGITS).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    !needed.contains(version) && created_ms.is_some_and(|created_ms| created_ms + KEEP_MS <= now_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_value_is_split_into_rows_that_fit_the_table() {
        let value: Vec<u8> = (0..=250).cycle().take(FileKind::Config.bytes_max() + 1_024).collect();
        let bodies = split(&value);
        assert!(bodies.iter().all(|body| body.len() <= Table::CONFIG.body_max()));
        let parts: Vec<_> = bodies.iter().map(|body| parse_part(body).unwrap()).collect();
        assert!(parts.iter().all(|(count, _)| *count == bodies.len()));
        assert!(parts.iter().flat_map(|(_, bytes)| *bytes).eq(&value));
        assert_eq!(parse_part(&[FORMAT + 1, 1, 0]), None);
    }

    #[test]
    fn only_old_versions_that_nothing_needs_are_obsolete() {
        let version = version_id(5_000, 7);
        let part = part_id("a", &version, 0);
        assert!(is_obsolete(&part, &BTreeSet::new(), 5_000 + KEEP_MS));
        assert!(!is_obsolete(&part, &BTreeSet::new(), 4_999 + KEEP_MS));
        assert!(!is_obsolete(&part, &BTreeSet::from([version]), u64::MAX));
    }
}
