//! The rows of the table `alert`, one for each pending or firing alert.
//!
//! A key is the key of the rule followed by a hash of the alert's identity. Both sides of a
//! partition therefore write the same row for one alert, and different alerts never overwrite each
//! other.

use alerts::Fingerprint;
use alerts::rule::lifecycle::{Record, Records};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::{Body, Key, Row, Table};
use std::time::Duration;

/// The most alerts of rules in the mesh, and also the most alerts of health conditions. Each takes
/// up to 10 KiB on every node.
pub(super) const ALERTS_MAX: usize = 2_000;
/// A larger row is not parsed. JSON needs up to six bytes for each byte of a valid record.
const ROW_BYTES_MAX: usize = 80 << 10;
/// A write shows in the table at once. Waiting for its confirmation only finds errors early, and
/// a dead peer must not delay the next evaluation.
const CONFIRM_WITHIN: Duration = Duration::from_millis(250);

/// The labels that can tie an alert to a project. The first one that it has counts.
pub(super) const OBJECT_LABELS: [&str; 5] = ["service", "route", "loss", "volume", "stack"];

/// Returns the name that ties an alert to a project, or else an empty text.
pub(super) fn object(labels: &promql::series::Labels) -> &str {
    OBJECT_LABELS.into_iter().find_map(|label| labels.get(label)).map_or("", String::as_str)
}

/// Returns the alerts whose keys begin with `prefix`, each with its key.
pub(crate) async fn read(mesh: &Mesh, prefix: &str) -> Result<Vec<(String, Record)>, Error> {
    let rows = mesh.rows_with(Table::ALERT, prefix, true).await?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let parse = move || rows.into_iter().filter_map(record).take(2 * ALERTS_MAX).collect();
    crate::spawn_blocking(parse).await.map_err(|_| Error::Stopped)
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
        let key = Key::global(Table::ALERT, format!("{rule}{id}"));
        let Some(record) = record else {
            // Another node may have deleted the row first.
            return mesh.begin(key, None).await.map(drop);
        };
        let body = Body::json(record).expect("the value serializes to JSON");
        mesh.claim_if(key, body, record.alert.active_ms.unsigned_abs(), |_| true).await.map(drop)
    });
    let results = tokio::time::timeout(CONFIRM_WITHIN, futures::future::join_all(writes)).await;
    results.unwrap_or_default().into_iter().collect()
}

fn record(row: Row) -> Option<(String, Record)> {
    let record = (row.body.0.len() <= ROW_BYTES_MAX).then(|| row.body.parse::<Record>().ok())?;
    Some((row.key.id, record.filter(Record::is_valid)?))
}
