//! Rows of any table as they pass unread between a member and a worker, and their fingerprints.

use p2p::Mesh;
use p2p::table::{Body, Key, Row, Table, codec};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The content of a row.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RowCopy {
    pub table: Table,
    pub id: String,
    /// All handed tables hold JSON.
    pub body: String,
}

impl RowCopy {
    /// Creates a copy with a value that the member has prepared for the worker.
    pub fn new(table: Table, id: impl Into<String>, body: &impl Serialize) -> Self {
        Self { table, id: id.into(), body: serde_json::to_string(body).expect("the value serializes to JSON") }
    }

    /// Copies an encoded row.
    pub fn of(key: Key, body: &Body) -> Self {
        Self { table: key.table, id: key.id, body: String::from_utf8_lossy(&body.0).into_owned() }
    }

    /// Returns the key and the body that the worker stores.
    pub fn into_parts(self) -> (Key, Body) {
        (Key::global(self.table, self.id), Body(self.body.into_bytes()))
    }

    /// Returns the fingerprint that the stored row will have.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(self.table, &self.id, self.body.as_bytes())
    }
}

fn fingerprint(table: Table, id: &str, body: &[u8]) -> u64 {
    codec::checksum(&[&table.0.to_be_bytes()[..], id.as_bytes(), &[0], body].concat())
}

/// Returns the fingerprint of a row's key and content.
pub fn fingerprint_of(row: &Row) -> u64 {
    fingerprint(row.key.table, &row.key.id, &row.body.0)
}

/// Returns the fingerprint of a key alone.
pub fn key_fingerprint(table: Table, id: &str) -> u64 {
    fingerprint(table, id, &[])
}

/// Sends the rows of this worker again that differ from those that the member has `reported`.
pub async fn repair(mesh: &Mesh, reported: Vec<(Table, String, u64)>) -> Result<(), p2p::mesh::Error> {
    let mut theirs: BTreeMap<Key, u64> =
        reported.into_iter().map(|(table, id, print)| (Key::global(table, id), print)).collect();
    let mut differing = Vec::new();
    for table in Table::reported() {
        let own = mesh.rows_with(table, &mesh.id().to_string(), true).await?.into_iter();
        differing.extend(own.filter(|row| theirs.remove(&row.key) != Some(fingerprint_of(row))).map(|row| row.key));
    }
    differing.extend(theirs.into_keys());
    mesh.resend(differing).await
}
