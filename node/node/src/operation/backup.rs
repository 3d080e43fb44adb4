//! Operations for backup and restore.
//!
//! A backup is the JSON document of [`p2p::Mesh::backup`]. With a passphrase, it also has the field
//! [`BACKUP_KEYS`], which holds the encrypted keys for secrets and configs. If the mesh has
//! consistent keys, they are in the field `consistent_keys`.

use super::context::{Call, Context, Operation};
use super::{lock_group, services};
use crate::journal::{self, Subject};
use crate::secrets::LockedKeys;
use client::view::{BACKUP_KEYS, BackupAsk, Done, Restored};
use client::{Binary, Problem, request};
use p2p::table::{Body as RowBody, Row, Table};
use scheduler::conflict::{LostVersion, settled};
use scheduler::core::Core;
use serde::Deserialize;
use service::stack::{ReleaseState, StackRow};
use service::{Ms, ServiceRow};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The fields of a restore request that concern the keys. The client adds the passphrase to the
/// backup's document.
#[derive(Deserialize)]
struct KeyFields {
    cluster: Option<p2p::ClusterId>,
    secret_keys: Option<LockedKeys>,
    passphrase: Option<String>,
    #[serde(default)]
    consistent_keys: Vec<lock_group::SavedKey>,
}

impl Operation for request::Backup {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Binary, Problem> {
        context.audit(call, "download a backup").await?;
        Ok(Binary(lock_group::add_to_backup(context, context.mesh.backup().await?).await?))
    }
}

impl Operation for request::BackupWithKeys {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Binary, Problem> {
        context.audit(call, "download a backup with the keys for secrets").await?;
        let BackupAsk { passphrase } = self.body;
        // Back up the tables before exporting the encryption keys. In the opposite order, a secret
        // written in between could be in the backup without its key.
        let document = lock_group::add_to_backup(context, context.mesh.backup().await?).await?;
        let keys = context.worker.secrets().export_keys(passphrase).await?;
        let add_keys = move || {
            let mut document: serde_json::Value = serde_json::from_slice(&document).expect("a backup is JSON");
            document[BACKUP_KEYS] = serde_json::to_value(keys).expect("the value serializes to JSON");
            document.to_string().into_bytes()
        };
        let document = crate::spawn_blocking(add_keys).await.map_err(|_| Problem::ending())?;
        let text = format!("{} made a backup that includes the keys for secrets", call.actor.who);
        journal::note("backup", Subject::Node(&context.mesh.id().to_string()), &text);
        Ok(Binary(document))
    }
}

impl Operation for request::Restore {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Restored, Problem> {
        let mut restored = restore_document(context, call, self.body.0, |_| true).await?;
        restored.warnings.extend(unreadable_own_secrets(context).await?);
        Ok(Restored { waiting: waiting_volumes(context).await?, ..restored })
    }
}

/// Returns a warning if this node cannot decrypt secrets that `secret ls` does not list.
async fn unreadable_own_secrets(context: &Context) -> Result<Option<String>, Problem> {
    let secrets = context.worker.secrets();
    let records = secrets.list_internal("").await?.into_iter().filter(|record| !secrets.can_decrypt(record));
    let names: Vec<String> = records.map(|record| record.name).collect();
    Ok((!names.is_empty()).then(|| {
        format!(
            "this node has no key for the mesh's own secrets {}; restore a backup that has the keys, with its \
             passphrase. Until then, earlier repositories open only with --key-file",
            names.join(", ")
        )
    }))
}

/// Restores the wanted rows of a backup, and its missing consistent keys.
pub(super) async fn restore_document(
    context: &Context,
    call: &Call,
    document: Vec<u8>,
    is_wanted: impl Fn(&Row) -> bool + Send + Sync,
) -> Result<Restored, Problem> {
    let read = crate::spawn_blocking(move || (serde_json::from_slice::<KeyFields>(&document), document));
    let (fields, document) = read.await.map_err(|_| Problem::ending())?;
    let KeyFields { cluster, secret_keys, passphrase, consistent_keys } =
        fields.map_err(|error| Problem::refused(format!("not a backup: {error}")))?;
    let consistent_keys = crate::spawn_blocking(|| lock_group::restoring(consistent_keys));
    let consistent_keys = consistent_keys.await.map_err(|_| Problem::ending())??;
    // Import the encryption keys before restoring the tables. A wrong passphrase then fails the
    // request before anything has changed.
    if let Some(keys) = secret_keys {
        context.worker.secrets().import_keys(keys, passphrase).await?;
    }
    // A service that still exists gets its saved spec as an update. Writing the saved rows
    // would erase its history and lower its generation, so that old failures count against the
    // rollout. A scheduled job would lose the record of its runs since the backup.
    let query = |core: &Core, _| -> BTreeSet<String> {
        core.services().filter(|(row, _)| !row.spec.runs_once()).map(|(row, _)| row.spec.name.clone()).collect()
    };
    let existing = context.query(query).await?;
    let query = |core: &Core, _| -> Vec<LostVersion> { core.lost_versions().cloned().collect() };
    let lost = context.query(query).await?;
    let accounts = super::users::current(&context.fleet).await?;
    // The accounts of the same mesh are newer, and the backup would undo their revocations.
    let is_newer = cluster == Some(context.mesh.cluster()) && !accounts.is_empty();
    let mut warnings = Vec::new();
    let mut updates = Vec::new();
    let select = |row: &mut Row| {
        let is_one_off = |saved: ServiceRow| saved.spec.is_one_off();
        if !is_wanted(row) || (row.key.table == Table::SERVICE && row.body.parse().is_ok_and(is_one_off)) {
            return false;
        }
        let is_account = row.key.table == Table::ACCOUNT;
        if is_account && is_newer {
            let warning =
                format!("the rows of the table {} were not restored: those of this mesh are newer", Table::ACCOUNT);
            if !warnings.contains(&warning) {
                warnings.push(warning);
            }
            return false;
        }
        if is_account {
            return crate::accounts::is_restored(&accounts, &row.key.id);
        }
        let exists = existing.contains(row.key.id.as_str());
        if exists && row.key.table == Table::SERVICE {
            updates.push(row.clone());
        } else if row.key.table == Table::SERVICE {
            supersede(&mut row.body, &lost);
        } else if row.key.table == Table::STACK {
            end_release(&mut row.body, context.clock.unix_ms());
        }
        !(exists && [Table::SERVICE, Table::SCALE, Table::ROLLOUT].contains(&row.key.table))
    };
    let mut count = context.mesh.restore(document, call.actor.clone(), select).await?;
    let mut failures = Vec::new();
    match lock_group::restore(context, consistent_keys).await {
        Ok(written) => count += written,
        Err(problem) => failures.push(format!("failed to restore the consistent keys: {}", problem.detail)),
    }
    for saved in &updates {
        match services::restore(context, call, saved).await {
            Ok(None) => {}
            Ok(Some(view)) => {
                count += 1;
                warnings.extend(view.warnings);
            }
            Err(problem) => failures.push(format!("failed to restore service {}: {}", saved.key.id, problem.detail)),
        }
    }
    let done = Done { subject: "backup".to_owned(), durability: None, count: Some(count) };
    Ok(Restored { done, warnings, failures, waiting: Vec::new() })
}

/// Marks the open conflicts of a saved service as settled, as an update does. Otherwise a version
/// that lost one of them could replace the restored service.
fn supersede(saved: &mut RowBody, lost: &[LostVersion]) {
    let Some(mut row) = saved.parse::<ServiceRow>().ok().filter(|row| row.accept().is_ok()) else { return };
    let edits = settled(lost.iter().filter(|version| version.service == row.spec.name));
    if !edits.is_subset(&row.settled) {
        row.settled = edits;
        *saved = RowBody::json(&row).expect("the value serializes to JSON");
    }
}

/// Ends a release that was running when the backup was made. Otherwise it would run its migration,
/// prune or roll back while the data is still being restored.
fn end_release(saved: &mut RowBody, now: Ms) {
    let Some(mut row) = saved.parse::<StackRow>().ok().filter(|row| row.v == 1 && row.is_running()) else { return };
    row.end(ReleaseState::Failed, "it was restored from a backup that was made before its end".to_owned(), now);
    *saved = RowBody::json(&row).expect("the value serializes to JSON");
}

/// Describes the volumes that replicas wait for, once the scheduler has seen the restored rows.
async fn waiting_volumes(context: &Context) -> Result<Vec<String>, Problem> {
    let homes = context.mesh.rows_with(Table::VOLUME_HOME, "", true).await?.iter().filter(|row| !row.deleted).count();
    let specs = context.mesh.rows_with(Table::SERVICE, "", true).await?.iter().filter(|row| !row.deleted).count();
    context.wait_until(move |core| core.homes().count() >= homes && core.services().count() >= specs).await;
    let query = |core: &Core, _| -> Vec<String> {
        core.services().flat_map(|(row, _)| core.lost_volumes(&row.spec.name)).map(|wait| wait.to_string()).collect()
    };
    context.query(query).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::conflict::settle;

    fn version(generation: u64, seen_alive: u32) -> RowBody {
        let row = serde_json::json!({
            "v": 1, "id": "sid", "generation": generation, "created_ms": 0, "updated_ms": 0,
            "spec": {"name": "web", "template": {"image": "a"}},
            "seen_alive": seen_alive,
        });
        RowBody::json(&row).unwrap()
    }

    #[test]
    fn a_restored_service_does_not_lose_to_an_earlier_conflict() {
        let row = version(2, 3).parse().ok();
        let lost = [LostVersion { id: "c".into(), service: "web".into(), row, writer: "n".into(), at_ms: 1 }];
        let loses = |saved: &RowBody| settle(&saved.parse::<ServiceRow>().unwrap(), lost.iter(), 3).is_some();
        let mut saved = version(1, 1);
        assert!(loses(&saved));
        supersede(&mut saved, &lost);
        assert!(!loses(&saved));
    }
}
