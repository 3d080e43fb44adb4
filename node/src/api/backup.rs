//! Endpoints for backup and restore.
//!
//! A backup is the JSON document of [`p2p::Mesh::backup`]. With a passphrase, it also has the field
//! [`BACKUP_KEYS`], which holds the encrypted keys for secrets and configs.

use super::reply::{Body, Problem, build, json};
use super::view::{BACKUP_KEYS, BackupAsk, Done, Restored};
use super::{Call, Context, services};
use crate::journal::{self, Subject};
use crate::secrets::LockedKeys;
use hyper::Response;
use p2p::table::{Row, Table};
use scheduler::core::Core;
use serde::Deserialize;
use std::collections::BTreeSet;

type Answer = Result<Response<Body>, Problem>;

const BYTES: &str = "application/octet-stream";

/// The fields of a restore request that concern the keys. The client adds the passphrase to the
/// backup's document.
#[derive(Deserialize)]
struct KeyFields {
    secret_keys: Option<LockedKeys>,
    passphrase: Option<String>,
}

pub(super) async fn without_keys(context: &Context) -> Answer {
    Ok(build(200, BYTES, context.mesh.backup().await?))
}

pub(super) async fn with_keys(context: &Context, call: &Call) -> Answer {
    let BackupAsk { passphrase } = call.json()?;
    // Back up the tables before exporting the encryption keys. In the opposite order, a secret
    // written in between could be in the backup without its key.
    let document = context.mesh.backup().await?;
    let keys = context.worker.secrets().export_keys(passphrase).await?;
    let add_keys = move || {
        let mut document: serde_json::Value = serde_json::from_slice(&document).expect("a backup is JSON");
        document[BACKUP_KEYS] = serde_json::to_value(keys).expect("the value serializes to JSON");
        document.to_string().into_bytes()
    };
    let document = crate::spawn_blocking(add_keys).await.map_err(|_| Problem::ending())?;
    let text = format!("{} made a backup that includes the keys for secrets", call.actor.who);
    journal::note("backup", Subject::Node(&context.mesh.id().to_string()), &text);
    Ok(build(200, BYTES, document))
}

pub(super) async fn restore(context: &Context, call: &Call) -> Answer {
    let document = call.body.clone();
    let read = crate::spawn_blocking(move || (serde_json::from_slice::<KeyFields>(&document), document));
    let (fields, document) = read.await.map_err(|_| Problem::ending())?;
    let KeyFields { secret_keys, passphrase } =
        fields.map_err(|error| Problem::new(422, "refused", format!("not a backup: {error}")))?;
    // Import the encryption keys before restoring the tables. A wrong passphrase then fails the
    // request before anything has changed.
    if let Some(keys) = secret_keys {
        context.worker.secrets().import_keys(keys, passphrase).await?;
    }
    // A service that still exists gets its saved spec as an update. Writing the saved rows would
    // erase its history and lower its generation, so that old failures count against the rollout.
    let query = |core: &Core, _| -> BTreeSet<String> {
        core.services().filter(|(row, _)| !row.spec.mode.is_job()).map(|(row, _)| row.spec.name.clone()).collect()
    };
    let existing = context.handle.look(query).await.ok_or_else(Problem::ending)?;
    let mut updates = Vec::new();
    let select = |row: &Row| {
        let exists = existing.contains(row.key.id.as_str());
        if exists && row.key.table == Table::SERVICE {
            updates.push(row.clone());
        }
        !(exists && [Table::SERVICE, Table::ROLLOUT].contains(&row.key.table))
    };
    let mut count = context.mesh.restore(document, call.actor.clone(), select).await?;
    let mut warnings = Vec::new();
    let mut failures = Vec::new();
    for saved in &updates {
        match services::restore(context, call, saved).await {
            Ok(None) => {}
            Ok(Some(view)) => {
                count += 1;
                warnings.extend(view.warnings);
            }
            Err(problem) => failures.push(format!("failed to restore service {}: {}", saved.key.id, problem.detail())),
        }
    }
    let done = Done { subject: "backup".to_owned(), durability: None, count: Some(count) };
    Ok(json(200, &Restored { done, warnings, failures, waiting: waiting_volumes(context).await? }))
}

/// Describes the volumes that replicas wait for, once the scheduler has seen the restored rows.
async fn waiting_volumes(context: &Context) -> Result<Vec<String>, Problem> {
    let homes = context.mesh.rows_with(Table::VOLUME_HOME, "", true).await?.iter().filter(|row| !row.deleted).count();
    let specs = context.mesh.rows_with(Table::SERVICE, "", true).await?.iter().filter(|row| !row.deleted).count();
    services::shown(context, move |core| core.homes().count() >= homes && core.services().count() >= specs).await;
    let query = |core: &Core, _| -> Vec<String> {
        core.services().flat_map(|(row, _)| core.lost_volumes(&row.spec.name)).map(|wait| wait.to_string()).collect()
    };
    context.handle.look(query).await.ok_or_else(Problem::ending)
}
