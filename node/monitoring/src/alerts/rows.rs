//! The rows of the table `alert`, one for each pending or firing alert.
//!
//! A key is the key of the rule followed by a hash of the alert's identity. Both sides of a
//! partition therefore write the same row for one alert, and different alerts never overwrite each
//! other.

use alerts::Fingerprint;
use alerts::rule::lifecycle::{Record, Records};
use base::tables::{self, Format, Ids, Owner, Table, require};
use p2p::Mesh;
use p2p::mesh::Error;
use std::time::Duration;

/// The most alerts of rules in the mesh, and also the most alerts of health conditions. Each takes
/// up to 10 KiB on every node.
pub(super) const ALERTS_MAX: usize = 2_000;
/// A larger row is not parsed. JSON needs up to six bytes for each byte of a valid record.
const ROW_BYTES_MAX: usize = 80 << 10;
/// A write shows in the table at once. Waiting for its confirmation only finds errors early, and
/// a dead peer must not delay the next evaluation.
const CONFIRM_WITHIN: Duration = Duration::from_millis(250);

pub(super) static ALERTS: tables::Record<Record> = tables::Record {
    table: Table::ALERT,
    ids: Ids::All,
    format: Format {
        decode: |bytes| {
            require(bytes.len() <= ROW_BYTES_MAX, "it is too large")?;
            Ok(serde_json::from_slice(bytes)?)
        },
        is_slow: true,
        ..Format::JSON
    },
    check: |_, record| require(record.is_valid(), "it has another version, or exceeds a limit"),
    owner: Owner::Mesh,
};

/// The labels that can tie an alert to a project. The first one that it has counts.
pub(super) const OBJECT_LABELS: [&str; 5] = ["service", "route", "loss", "volume", "stack"];

/// Returns the name that ties an alert to a project, or else an empty text.
pub(super) fn object(labels: &promql::series::Labels) -> &str {
    OBJECT_LABELS.into_iter().find_map(|label| labels.get(label)).map_or("", String::as_str)
}

/// Returns the alerts whose keys begin with `prefix`, each with its key.
pub(crate) async fn read(mesh: &Mesh, prefix: &str) -> Result<Vec<(String, Record)>, Error> {
    ALERTS.list_first(mesh, prefix, 2 * ALERTS_MAX).await
}

/// Returns the alerts of the rule with this key.
pub(super) async fn of_rule(mesh: &Mesh, rule: &str) -> Result<Records, Error> {
    let id = |key: &str| u64::from_str_radix(key.strip_prefix(rule)?, 16).ok().map(Fingerprint);
    Ok(read(mesh, rule).await?.into_iter().filter_map(|(key, record)| Some((id(&key)?, record))).collect())
}

/// Writes and deletes alerts of the rule with this key. Of two concurrent writes, the one with the
/// earlier start wins.
pub(super) async fn write(mesh: &Mesh, rule: &str, changes: &[(Fingerprint, Option<Record>)]) -> Result<(), Error> {
    let writes = changes.iter().map(|(id, record)| async move {
        let write = ALERTS.set(&format!("{rule}{id}"), record.as_ref());
        match record {
            // Labels can come from a worker's report. Every member would quarantine such a row.
            Some(record) if !record.is_valid() => Ok(()),
            Some(record) => write.claiming(record.alert.active_ms.unsigned_abs()).apply(mesh).await.map(drop),
            // Another node may have deleted the row first.
            None => write.begin(mesh).await.map(drop),
        }
    });
    let results = tokio::time::timeout(CONFIRM_WITHIN, futures::future::join_all(writes)).await;
    results.unwrap_or_default().into_iter().collect()
}
