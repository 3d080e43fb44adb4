//! Operations for backup and restore.
//!
//! A backup is the JSON document of [`p2p::Mesh::backup`]. With a passphrase, it also has the field
//! [`BACKUP_KEYS`], which holds the encrypted keys for secrets and configs. If the mesh has
//! consistent keys, they are in the field `consistent_keys`. A file also has a [`CHECKSUM`].

mod accounts;
mod jobs;
mod newer;

pub(super) use accounts::Robots;

use crate::Context;
use ::services::operations::{quotas, services, stacks};
use access::directory::Directory;
use base::journal::{self, Subject};
use base::tables::shared::{ACCOUNTS, ROLLOUTS, SERVICES, STACKS, VOLUME_HOMES};
use client::view::{BACKUP_IS_INCOMPLETE, BACKUP_KEYS, BACKUP_KEYS_MAY_EXPIRE, BackupAsk, Done, Restored};
use client::{Binary, Problem, request};
use members::operations::lock_group;
use newer::Present;
use operation::{Call, Operation};
use p2p::backup::Tables;
use p2p::table::{Key, Row, Table};
use scheduler::conflict::{LostVersion, settled};
use scheduler::core::Core;
use secrets::{LockedKeys, Record};
use serde::Deserialize;
use serde_json::{Map, Value};
use service::stack::{FileVersion, ReleaseState, StackRow};
use service::{FileKind, Ms, Node, RolloutRow, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The field with the hash of the other fields. The backups of earlier builds lack it.
const CHECKSUM: &str = "checksum";
/// The fields that the hash leaves out. A client may remove the keys, whose encryption detects
/// damage, and adds the passphrase.
const UNHASHED: [&str; 3] = [CHECKSUM, BACKUP_KEYS, "passphrase"];

/// The fields of a backup beside its rows.
#[derive(Deserialize)]
struct Fields {
    secret_keys: Option<LockedKeys>,
    passphrase: Option<String>,
    #[serde(default)]
    consistent_keys: Vec<lock_group::SavedKey>,
}

/// A backup that has passed all checks.
pub(super) struct Saved {
    pub(super) tables: Tables,
    pub(super) consistent_keys: Vec<locks::Command>,
    secret_keys: Option<LockedKeys>,
    passphrase: Option<String>,
}

/// The part of a backup that a restore writes.
pub(super) struct Selection {
    pub(super) rows: Vec<Row>,
    pub(super) secrets: SecretVersions,
    /// One line for each part that is left out or changed.
    pub(super) warnings: Vec<String>,
}

/// The versions of secrets that decide which values the restored services get.
pub(super) struct SecretVersions {
    /// The versions that were current in the backup, whether or not the restore writes them.
    saved: BTreeSet<String>,
    /// The stacks whose release was running, each with a version that it was giving to services.
    pending: BTreeSet<(String, String)>,
    /// The saved versions that came from a deploy or whose rotation was rolled back. A service
    /// that lacks one is not meant to have it.
    settled: BTreeSet<String>,
    /// The values that services get in place of the saved ones.
    rotated: Vec<FileVersion>,
}

impl SecretVersions {
    fn of(rows: &[Row]) -> Self {
        let secrets = rows.iter().filter(|row| row.key.table == Table::SECRET);
        let saved: BTreeSet<String> = secrets.filter_map(Record::parse).map(|it| it.version).collect();
        let stacks: Vec<StackRow> = rows.iter().filter_map(|row| STACKS.parse(row).ok()).collect();
        let mut pending = BTreeSet::new();
        for row in stacks.iter().filter(|row| row.is_running()) {
            pending.extend(row.rotated_since(row.current.number).map(|file| (row.name.clone(), file.version.clone())));
        }
        let is_settled = |version: &&String| {
            stacks
                .iter()
                .any(|row| row.names_version(version) && row.rotations.iter().all(|it| it.file.version != **version))
        };
        Self { settled: saved.iter().filter(is_settled).cloned().collect(), saved, pending, rotated: Vec::new() }
    }
}

fn checksum(document: &Map<String, Value>) -> Value {
    let hashed: BTreeMap<_, _> = document.iter().filter(|(name, _)| !UNHASHED.contains(&name.as_str())).collect();
    let mut hasher = blake3::Hasher::new();
    serde_json::to_writer(std::io::BufWriter::new(&mut hasher), &hashed).expect("the value serializes to JSON");
    hasher.finalize().to_hex().as_str().into()
}

/// Completes a backup: adds a field for each flag that is set, then the checksum, then the keys.
fn seal(document: &[u8], keys: Option<LockedKeys>, flags: &[(&str, bool)]) -> Vec<u8> {
    let mut document: Map<String, Value> = serde_json::from_slice(document).expect("a backup is JSON");
    document
        .extend(flags.iter().filter(|(_, is_set)| *is_set).map(|(name, _)| ((*name).to_owned(), Value::Bool(true))));
    let sum = checksum(&document);
    document.insert(CHECKSUM.to_owned(), sum);
    document.extend(keys.map(|keys| (BACKUP_KEYS.to_owned(), serde_json::json!(keys))));
    Value::Object(document).to_string().into_bytes()
}

impl Saved {
    pub(super) async fn read(document: Vec<u8>) -> Result<Self, Problem> {
        host::spawn_blocking(move || Self::parse(&document)).await.map_err(|_| Problem::ending())?
    }

    fn parse(document: &[u8]) -> Result<Self, Problem> {
        let invalid = |error: serde_json::Error| Problem::refused(format!("not a backup: {error}"));
        let fields: Map<String, Value> = serde_json::from_slice(document).map_err(invalid)?;
        if fields.get(CHECKSUM).is_some_and(|sum| *sum != checksum(&fields)) {
            return Err(Problem::refused(format!(
                "the backup is damaged: its content differs from its checksum; use another copy, or remove its field \
                 `{CHECKSUM}` if you have edited it"
            )));
        }
        let Fields { secret_keys, passphrase, consistent_keys } =
            serde_json::from_value(Value::Object(fields)).map_err(invalid)?;
        let consistent_keys = lock_group::restoring(consistent_keys)?;
        Ok(Self { tables: p2p::backup::read(document)?, consistent_keys, secret_keys, passphrase })
    }
}

impl Operation<Context> for request::Backup {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Binary, Problem> {
        context.audit(call, "download a backup").await?;
        let is_incomplete = context.mesh.store_status().await?.is_incomplete;
        let document = lock_group::add_to_backup(&context.members, context.mesh.backup().await?).await?;
        let are_kept = context.secrets().keep_keys().await?;
        let flags = [(BACKUP_IS_INCOMPLETE, is_incomplete), (BACKUP_KEYS_MAY_EXPIRE, !are_kept)];
        host::spawn_blocking(move || Binary(seal(&document, None, &flags))).await.map_err(|_| Problem::ending())
    }
}

impl Operation<Context> for request::BackupWithKeys {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Binary, Problem> {
        context.audit(call, "download a backup with the keys for secrets").await?;
        let BackupAsk { passphrase } = self.body;
        let flags = [(BACKUP_IS_INCOMPLETE, context.mesh.store_status().await?.is_incomplete)];
        // Back up the tables before exporting the encryption keys. In the opposite order, a secret
        // written in between could be in the backup without its key.
        let document = lock_group::add_to_backup(&context.members, context.mesh.backup().await?).await?;
        let keys = context.secrets().export_keys(passphrase).await?;
        let sealed = host::spawn_blocking(move || seal(&document, Some(keys), &flags));
        let document = sealed.await.map_err(|_| Problem::ending())?;
        let text = format!("{} made a backup that includes the keys for secrets", call.actor.who);
        journal::note("backup", Subject::Node(&context.mesh.id().to_string()), &text);
        Ok(Binary(document))
    }
}

impl Operation<Context> for request::Restore {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Restored, Problem> {
        let Self { dry_run, replace, all_tags, body } = self;
        let Saved { tables, consistent_keys, secret_keys, passphrase } = Saved::read(body.0).await?;
        let secrets = context.secrets();
        let keys = match secret_keys {
            Some(keys) => secrets.unlock_keys(keys, passphrase).await?,
            None => Vec::new(),
        };
        let is_same_mesh = tables.cluster == context.mesh.cluster();
        let wanted = tables.rows.iter().map(|row| row.key.clone()).collect();
        let repositories = images::registry::saved::manifests(&tables.rows).into_keys().collect();
        let Selection { mut rows, secrets: versions, mut warnings } =
            select_rows(context, tables, wanted, Robots::LeftOut, replace).await?;
        if !all_tags {
            warnings.extend(leave_out_absent_images(context, &mut rows, is_same_mesh).await?);
        }
        if !dry_run && !keys.is_empty() {
            secrets.add_keys(keys).await?;
        }
        let mut restored = write_rows(context, call, rows, consistent_keys, &versions, dry_run).await?;
        warnings.append(&mut restored.warnings);
        if !dry_run {
            warnings.extend(complete_registry(context, repositories).await);
            warnings.extend(unreadable_own_secrets(context).await?);
            restored.waiting = waiting_volumes(context).await?;
        }
        Ok(Restored { warnings, ..restored })
    }
}

/// Removes the rows of the registry's images that no live member has, and returns a warning for
/// each of their repositories.
///
/// In another mesh, the manifest is enough. A host that has it was a member, and the other former
/// members would delete the blobs that they bring if the rows were missing.
async fn leave_out_absent_images(
    context: &Context,
    rows: &mut Vec<Row>,
    is_same_mesh: bool,
) -> Result<Vec<String>, Problem> {
    let mut warnings = Vec::new();
    for (repository, manifests) in images::registry::saved::manifests(rows) {
        let absent = context.images.registry.absent(&repository, manifests, is_same_mesh).await;
        let absent =
            absent.map_err(|error| Problem::failed(format!("failed to find the images of {repository}: {error}")))?;
        if !absent.is_empty() {
            images::registry::saved::remove_images(rows, &repository, &absent);
            warnings.push(format!(
                "{} images of registry repository {repository} are not restored, because no live member has them; push \
                 them again. If other hosts have them, repeat the command with --all-tags before those join or start",
                absent.len()
            ));
        }
    }
    Ok(warnings)
}

/// Lets the registry serve its restored rows. Returns a line for each repository that lacks content
/// or copies.
pub(super) async fn complete_registry(context: &Context, repositories: Vec<String>) -> Vec<String> {
    let mut lines = Vec::new();
    for repository in repositories {
        if let Err(error) = context.images.registry.complete(&repository).await {
            lines.push(format!("registry repository {repository} is incomplete, so its pulls may fail: {error}"));
        }
    }
    lines
}

/// Returns a warning if this node cannot decrypt secrets that `secret ls` does not list.
async fn unreadable_own_secrets(context: &Context) -> Result<Option<String>, Problem> {
    let secrets = context.secrets();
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

/// Selects the rows to write for the `wanted` keys, and changes nothing. With `replace`, saved
/// secrets replace newer ones.
pub(super) async fn select_rows(
    context: &Context,
    tables: Tables,
    mut wanted: BTreeSet<Key>,
    robots: Robots,
    replace: bool,
) -> Result<Selection, Problem> {
    let Tables { cluster, mut rows, left_out } = tables;
    let is_same_mesh = cluster == context.mesh.cluster();
    let lost = left_out.iter().filter(|_| !is_same_mesh);
    let mut warnings: Vec<String> = lost.map(|text| format!("the backup lacks {text}")).collect();
    let current = operation::accounts::current(&context.fleet).await?;
    let saved = accounts_in(&rows);
    let earlier = Directory::from_rows(saved.clone());
    wanted.retain(|key| key.table != Table::ACCOUNT);
    if !is_same_mesh || current.is_empty() {
        let ids = accounts::select(saved, &current, robots, context.clock.unix_ms(), &mut warnings);
        wanted.extend(ids.into_iter().map(|id| ACCOUNTS.key(&id)));
    } else if !saved.is_empty() {
        // The backup would undo their revocations.
        warnings
            .push(format!("the rows of the table {} were not restored: those of this mesh are newer", Table::ACCOUNT));
    }
    let present = Present { rows: present_rows(context, &rows).await?, is_same_mesh };
    // A loss that a whole table lacks was acknowledged.
    let knows_losses = is_same_mesh && !context.mesh.store_status().await?.is_incomplete;
    for Row { key, body, .. } in &rows {
        let stays = present.rows.get(key).is_some_and(|own| own.body == *body || key.table == Table::VOLUME_HOME);
        if stays || (key.table == Table::LOSS && (knows_losses || context.mesh.was_deleted(key.clone()).await?)) {
            wanted.remove(key);
        }
    }
    present.keep_releases(&rows, &mut wanted);
    let staying = present.keep_secrets(&rows, &mut wanted, replace, &mut warnings);
    let mut secrets = SecretVersions::of(&rows);
    let results = hold_jobs(context, &mut rows, &mut wanted, &mut warnings).await?;
    quotas::check_restore(&context.services, &rows, &wanted).await?;
    rows.retain(|row| wanted.contains(&row.key));
    for row in &mut rows {
        present.keep_versions(row, &staying, &mut secrets);
        if let Ok(saved) = SERVICES.parse(row) {
            warnings.extend(services::admission::check_new_single(&context.services, &saved.spec).await?);
        }
    }
    warnings.extend(orphans(&rows, &present, &current));
    warnings.extend(accounts::new_owner_warning(rows.iter().map(|row| &row.key), &earlier, &current));
    rows.extend(results);
    Ok(Selection { rows, secrets, warnings })
}

fn accounts_in(rows: &[Row]) -> access::directory::Rows {
    let accounts = rows.iter().filter(|row| row.key.table == Table::ACCOUNT);
    accounts.map(|row| (row.key.id.clone(), ACCOUNTS.parse(row).unwrap_or_default())).collect()
}

/// Warns of each service in `rows` whose project is neither in `rows` nor in `current`, or has a
/// safeguard that the service contradicts.
fn orphans(rows: &[Row], present: &Present, current: &Directory) -> Vec<String> {
    let mut merged = current.rows().clone();
    merged.extend(accounts_in(rows));
    let after = Directory::from_rows(merged);
    let warning = |row: &Row| {
        let mut spec = SERVICES.parse(row).ok()?.spec;
        if let Some(own) = present.rows.get(&row.key).and_then(|own| SERVICES.parse(own).ok()) {
            spec.take_project(&own.spec);
        }
        accounts::orphan_warning(&spec, &after).or_else(|| {
            let refusal = operation::confine::check_safeguards_in(&after, &spec).err()?;
            Some(format!("{refusal}; until then, no replica of its saved spec can start"))
        })
    };
    rows.iter().filter_map(warning).collect()
}

/// Returns the rows that the mesh has in the tables of `saved`.
async fn present_rows(context: &Context, saved: &[Row]) -> Result<BTreeMap<Key, Row>, Problem> {
    let tables: BTreeSet<Table> = saved.iter().map(|row| row.key.table).collect();
    let mut present = BTreeMap::new();
    for table in tables {
        let rows = context.mesh.rows_with(table, "", true).await?;
        present.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
    }
    Ok(present)
}

/// Keeps jobs from running again. Removes one-off tasks from `wanted`, and returns the rows that
/// replace the saved results of the jobs without a schedule. If such a job exists, its row in
/// `rows` becomes an update of it.
async fn hold_jobs(
    context: &Context,
    rows: &mut [Row],
    wanted: &mut BTreeSet<Key>,
    warnings: &mut Vec<String>,
) -> Result<Vec<Row>, Problem> {
    let query = |core: &Core, _| -> Vec<Node> { core.nodes().filter(|it| !core.is_gone(&it.id)).cloned().collect() };
    let nodes = context.query(query).await?;
    let query = |core: &Core, _| -> BTreeMap<String, jobs::Existing> {
        let jobs = core.services().map(|(row, _)| row).filter(|row| row.spec.runs_once());
        jobs.map(|row| (row.spec.name.clone(), jobs::Existing::of(core, row))).collect()
    };
    let existing = context.query(query).await?;
    let mut saved_results: BTreeMap<Key, RolloutRow> =
        rows.iter().filter_map(|row| Some((row.key.clone(), ROLLOUTS.parse(row).ok()?))).collect();
    let now = context.clock.unix_ms();
    let mut results = Vec::new();
    for row in rows {
        let Ok(saved) = SERVICES.parse(row) else { continue };
        let key = ROLLOUTS.key(&row.key.id);
        if saved.spec.is_one_off() {
            wanted.remove(&row.key);
            wanted.remove(&key);
            continue;
        }
        let Some(job) = saved.accept().ok().filter(|_| saved.spec.runs_once()) else { continue };
        if !wanted.contains(&row.key) {
            if ROLLOUTS.exists(&context.mesh, &row.key.id).await? {
                // The saved results would let the tasks that have ended since run again.
                wanted.remove(&key);
            }
            continue;
        }
        wanted.remove(&key);
        let (held, warning) = jobs::hold(&(saved.clone(), job), saved_results.remove(&key), &nodes, now);
        let held = match existing.get(&row.key.id) {
            Some(job) => {
                let updated = job.update(saved, &held, now);
                match &updated {
                    Some(updated) => row.body = SERVICES.body(updated),
                    None => drop(wanted.remove(&row.key)),
                }
                job.merge_results(updated.as_ref(), held)
            }
            None => Some(held),
        };
        if let Some(held) = held {
            warnings.extend(warning);
            results.push(Row { key, body: ROLLOUTS.body(&held), ..row.clone() });
        }
    }
    Ok(results)
}

/// Writes rows of a [`Selection`], and the consistent keys that are missing. A dry run only lists
/// them, and checks the updates of services.
pub(super) async fn write_rows(
    context: &Arc<Context>,
    call: &Call,
    mut rows: Vec<Row>,
    consistent_keys: Vec<locks::Command>,
    versions: &SecretVersions,
    dry_run: bool,
) -> Result<Restored, Problem> {
    // A service that still exists gets its saved spec as an update. Writing the saved rows
    // would erase its history and lower its generation, so that old failures count against the
    // rollout. A scheduled job would lose the record of its runs since the backup. The row of any
    // other job is such an update already; see `hold_jobs`.
    let query = |core: &Core, _| -> BTreeSet<String> {
        core.services().filter(|(row, _)| !row.spec.runs_once()).map(|(row, _)| row.spec.name.clone()).collect()
    };
    let existing = context.query(query).await?;
    let query = |core: &Core, _| -> Vec<LostVersion> { core.lost_versions().cloned().collect() };
    let lost = context.query(query).await?;
    let stacks = context.query(|core, _| BTreeSet::from_iter(core.stacks().map(|row| row.name.clone()))).await?;
    let mut warnings = Vec::new();
    let mut updates = Vec::new();
    rows.retain_mut(|row| {
        let exists = existing.contains(row.key.id.as_str());
        if exists && row.key.table == Table::SERVICE {
            updates.push(row.clone());
        } else if row.key.table == Table::SERVICE {
            supersede(row, &lost);
            mark_as_direct(row, &stacks, context.clock.unix_ms());
        } else if row.key.table == Table::STACK {
            end_release(row, context.clock.unix_ms());
        }
        !(exists && [Table::SERVICE, Table::SCALE, Table::ROLLOUT].contains(&row.key.table))
    });
    let of_table = |table: Table| rows.iter().filter(move |row| row.key.table == table);
    let with_history: BTreeSet<String> = of_table(Table::STACK).map(|row| row.key.id.clone()).collect();
    let with_quota: BTreeSet<String> = of_table(Table::QUOTA).map(|row| row.key.id.clone()).collect();
    let mut changed: Vec<ServiceSpec> = rows.iter().filter_map(|row| Some(SERVICES.parse(row).ok()?.spec)).collect();
    let mut count = rows.len();
    let mut planned = Vec::new();
    let mut failures = Vec::new();
    if dry_run {
        planned.extend(rows.iter().map(|row| row.key.to_string()));
        let keys = consistent_keys.len();
        planned.extend((keys > 0).then(|| format!("the missing ones of {keys} consistent keys")));
    } else {
        count = context.mesh.restore(rows, call.actor.clone()).await?;
        match lock_group::restore(&context.members, consistent_keys).await {
            Ok(written) => count += written,
            Err(problem) => failures.push(format!("failed to restore the consistent keys: {}", problem.detail)),
        }
    }
    let exempt = call.ignoring_quotas();
    for saved in &updates {
        // The present quota does not count for a service that returns together with its own. A
        // project must not be able to make a restore fail.
        let is_exempt = |ServiceRow { spec, .. }| {
            spec.stack().is_some_and(|stack| with_quota.contains(stack)) || context.fleet.owner_id(&spec.name).is_some()
        };
        let call = if SERVICES.parse(saved).is_ok_and(is_exempt) { &exempt } else { call };
        match services::restore(&context.services, call, saved, dry_run).await {
            Ok(None) => {}
            Ok(Some(view)) => {
                count += 1;
                planned.extend(dry_run.then(|| saved.key.to_string()));
                changed.push(view.service.spec);
                warnings.extend(view.warnings);
            }
            Err(problem) => failures.push(format!("failed to restore service {}: {}", saved.key.id, problem.detail)),
        }
    }
    if !dry_run {
        for (stack, names) in by_stack(&changed) {
            // A history from the backup describes its services, unless they have got other values.
            if !with_history.contains(&stack) || !versions.rotated.is_empty() {
                warnings.extend(stacks::record_restore(&context.services, &stack, &names, &versions.rotated).await);
            }
        }
        warnings.extend(Box::pin(follow_secrets(context, call, &changed, versions)).await?);
    }
    let done = Done { subject: "backup".to_owned(), durability: None, count: Some(count) };
    Ok(Restored { done, planned, warnings, failures, waiting: Vec::new() })
}

/// Gives the restored services the current value of each secret that they lack, as after a rotation
/// at the same moment. A service that lacked a value in the backup gets only a warning, because it
/// may not work with that value, unless a release was about to give it that value.
async fn follow_secrets(
    context: &Arc<Context>,
    call: &Call,
    specs: &[ServiceSpec],
    versions: &SecretVersions,
) -> Result<Vec<String>, Problem> {
    let mut warnings = Vec::new();
    for record in context.secrets().list(FileKind::Secret).await? {
        let file = record.state(FileKind::Secret).file;
        let name = &file.name;
        let is_due = |spec: &&ServiceSpec| {
            let is_pending = |stack: &str| versions.pending.contains(&(stack.to_owned(), file.version.clone()));
            !versions.saved.contains(&file.version) || spec.stack().is_some_and(is_pending)
        };
        let lacking = specs.iter().filter(|spec| !spec.runs_once() && file.is_lacking_in(spec));
        let (due, lacking): (Vec<_>, Vec<_>) = lacking.partition(is_due);
        if !due.is_empty() {
            warnings.extend(stacks::update_only(&context.services, call, &file, &due).await?);
        }
        for spec in lacking {
            warnings.push(format!(
                "service {} does not use the current value of secret {name}; to change that: shoal secret update {name} FILE",
                spec.name
            ));
        }
    }
    Ok(warnings)
}

/// Returns the names of the services in each stack.
fn by_stack(specs: &[ServiceSpec]) -> BTreeMap<String, BTreeSet<String>> {
    let mut all: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (stack, spec) in specs.iter().filter_map(|spec| Some((spec.stack()?, spec))) {
        all.entry(stack.to_owned()).or_default().insert(spec.name.clone());
    }
    all
}

/// Marks the open conflicts of a saved service as settled, as an update does. Otherwise a version
/// that lost one of them could replace the restored service.
fn supersede(saved: &mut Row, lost: &[LostVersion]) {
    let Some(mut row) = SERVICES.parse(saved).ok().filter(|row| row.accept().is_ok()) else { return };
    let edits = settled(lost.iter().filter(|version| version.service == row.spec.name));
    if !edits.is_subset(&row.settled) {
        row.settled = edits;
        saved.body = SERVICES.body(&row);
    }
}

/// Ends a release that was running when the backup was made. Otherwise it would run its migration,
/// prune or roll back while the data is still being restored.
fn end_release(saved: &mut Row, now: Ms) {
    let Some(mut row) = STACKS.parse(saved).ok().filter(StackRow::is_running) else { return };
    row.end(ReleaseState::Failed, "it was restored from a backup that was made before its end".to_owned(), now);
    saved.body = STACKS.body(&row);
}

/// Describes the volumes that replicas wait for, once the scheduler has seen the restored rows.
async fn waiting_volumes(context: &Context) -> Result<Vec<String>, Problem> {
    let homes = VOLUME_HOMES.list(&context.mesh).await?.len();
    let specs = SERVICES.list(&context.mesh).await?.len();
    context.wait_until(move |core| core.homes().count() >= homes && core.services().count() >= specs).await;
    let query = |core: &Core, _| -> Vec<String> {
        core.services().flat_map(|(row, _)| core.lost_volumes(&row.spec.name)).map(|wait| wait.to_string()).collect()
    };
    context.query(query).await
}

/// Counts the return of a saved service as a direct change, if it returns to one of `stacks`.
fn mark_as_direct(saved: &mut Row, stacks: &BTreeSet<String>, now: service::Ms) {
    let Some(mut row) = SERVICES.parse(saved).ok().filter(|row| row.accept().is_ok()) else { return };
    if row.spec.stack().is_some_and(|stack| stacks.contains(stack)) {
        row.direct_changes.settings_ms = Some(now);
        saved.body = SERVICES.body(&row);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use p2p::table::{Body, Version};
    use scheduler::conflict::settle;

    fn version(generation: u64, seen_alive: u32) -> Row {
        let row = serde_json::json!({
            "v": 1, "id": "sid", "generation": generation, "created_ms": 0, "updated_ms": 0,
            "spec": {"name": "web", "template": {"image": "a"}},
            "seen_alive": seen_alive,
        });
        let writer = p2p::NodeId(1);
        let version = Version::Shared { generation, time_ms: 1, writer, id: 1, ancestors: vec![], writers: vec![] };
        Row { key: SERVICES.key("web"), version, deleted: false, body: Body(row.to_string().into_bytes()) }
    }

    #[test]
    fn a_damaged_file_is_refused_and_an_earlier_one_needs_no_checksum() {
        let plain = serde_json::json!({
            "format": 1, "cluster": p2p::ClusterId(7), "rows": [],
            "consistent_keys": [{"key": "colour", "value": "Ymx1ZQ==", "flags": 0}],
        });
        let plain = plain.to_string();
        let sealed = String::from_utf8(seal(plain.as_bytes(), None, &[(BACKUP_KEYS_MAY_EXPIRE, false)])).unwrap();
        let warned = String::from_utf8(seal(plain.as_bytes(), None, &[(BACKUP_KEYS_MAY_EXPIRE, true)])).unwrap();
        assert!(warned.contains(BACKUP_KEYS_MAY_EXPIRE) && !sealed.contains(BACKUP_KEYS_MAY_EXPIRE));
        assert!(Saved::parse(warned.as_bytes()).is_ok());
        let refusal = |text: &str| Saved::parse(text.as_bytes()).err().map(|problem| problem.detail);
        let with_passphrase = sealed.replacen('{', r#"{"passphrase": "words","#, 1);
        assert_eq!([&plain, &sealed, &with_passphrase].map(|text| refusal(text)), [None, None, None]);
        for (before, after) in [("colour", "colous"), ("consistent_keys", "consistent_keyz")] {
            assert!(refusal(&sealed.replace(before, after)).unwrap().contains("damaged"));
        }
    }

    #[test]
    fn a_restored_service_does_not_lose_to_an_earlier_conflict() {
        let row = SERVICES.parse(&version(2, 3)).ok();
        let lost = [LostVersion {
            id: "c".into(),
            service: "web".into(),
            row: row.map(Box::new),
            writer: "n".into(),
            at_ms: 1,
        }];
        let loses = |saved: &Row| settle(&SERVICES.parse(saved).unwrap(), lost.iter(), 3).is_some();
        let mut saved = version(1, 1);
        assert!(loses(&saved));
        supersede(&mut saved, &lost);
        assert!(!loses(&saved));
    }
}
