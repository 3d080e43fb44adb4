//! Encodes and parses backups of the replicated table. A backup is a JSON document that contains
//! the live rows of the tables whose [`InBackup`](crate::table::schema::InBackup) says so.

use crate::error::Error;
use crate::id::ClusterId;
use crate::table::row::Version;
use crate::table::{Row, codec};

/// Format version of a backup document.
pub(crate) const BACKUP_FORMAT: u32 = 1;

#[derive(serde::Serialize, serde::Deserialize)]
struct Backup {
    format: u32,
    cluster: ClusterId,
    rows: Vec<String>,
    #[serde(default)]
    left_out: Vec<String>,
}

/// The content of a backup.
#[derive(Debug)]
pub struct Tables {
    /// The mesh that was backed up.
    pub cluster: ClusterId,
    pub rows: Vec<Row>,
    /// One line for each table that had rows and is left out.
    pub left_out: Vec<String>,
}

pub(crate) fn refused(reason: impl Into<String>) -> Error {
    Error::Refused { key: "backup".into(), reason: reason.into() }
}

/// Builds a backup document from encoded rows.
pub(crate) fn document(cluster: ClusterId, rows: &[Vec<u8>], left_out: Vec<String>) -> Vec<u8> {
    let backup = Backup { format: BACKUP_FORMAT, cluster, rows: rows.iter().map(hex::encode).collect(), left_out };
    serde_json::to_vec(&backup).expect("plain data with text keys")
}

/// Parses and validates all rows of a backup, so that a bad one cannot cause a partial restore.
pub fn read(document: &[u8]) -> Result<Tables, Error> {
    let backup: Backup = serde_json::from_slice(document).map_err(|error| refused(format!("not a backup: {error}")))?;
    if backup.format != BACKUP_FORMAT {
        return Err(refused(format!("format {} is not known; it was written by a newer build", backup.format)));
    }
    let mut rows = Vec::with_capacity(backup.rows.len());
    for text in &backup.rows {
        let row = hex::decode(text).ok().and_then(|bytes| codec::decode(&bytes).ok());
        let row = row.ok_or_else(|| refused("the backup contains a malformed row"))?;
        if row.deleted || matches!(row.version, Version::Owned { .. }) || !row.key.table.in_backup().is_saved() {
            return Err(refused(format!("{} does not belong in a backup", row.key)));
        }
        rows.push(row);
    }
    Ok(Tables { cluster: backup.cluster, rows, left_out: backup.left_out })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::NodeId;
    use crate::table::{Body, Key, Table};

    #[test]
    fn a_backup_round_trips_and_invalid_backups_are_rejected() {
        let row = |key: Key, deleted| Row {
            key,
            version: Version::Shared {
                generation: 1,
                time_ms: 1,
                writer: NodeId(1),
                id: 2,
                ancestors: Vec::new(),
                writers: Vec::new(),
            },
            deleted,
            body: Body(b"body".to_vec()),
        };
        let good = row(Key::global(Table::KV, "a"), false);
        let of = |row: &Row| document(ClusterId(7), &[codec::encode(row)], Vec::new());
        assert_eq!(read(&of(&good)).unwrap().rows, [good]);
        for bad in [row(Key::global(Table::TOKEN, "a"), false), row(Key::global(Table::KV, "a"), true)] {
            assert!(read(&of(&bad)).unwrap_err().to_string().contains("does not belong"));
        }
        assert!(read(b"{}").unwrap_err().to_string().contains("not a backup"));
        let newer =
            String::from_utf8(document(ClusterId(7), &[], Vec::new())).unwrap().replace("\"format\":1", "\"format\":2");
        assert!(read(newer.as_bytes()).unwrap_err().to_string().contains("newer build"));
    }
}
