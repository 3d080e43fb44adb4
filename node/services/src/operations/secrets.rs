//! Operations for secrets and configs. `stacks::rotation` gives a new value to their services.

use crate::Context;
use access::Message;
use base64::Engine as _;
use client::request::{self, SecretUpdate};
use client::view::{Done, FileChange, FileCreate, FileUpdate, FileView};
use client::{Binary, Problem};
use operation::context::durability_name;
use operation::{Call, Operation};
use scheduler::core::{Cluster, Core};
use secrets::{Edit, FileState, Record, SecretError};
use service::stack::FileVersion;
use service::{FileKind, FileRef, Ms, RolloutState, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A service with a revision that refers to a secret or config.
struct Consumer {
    row: ServiceRow,
    /// The spec that an automatic rollback may restore, while an update is unfinished.
    fallback: Option<ServiceSpec>,
}

impl Consumer {
    fn mounts(&self, kind: FileKind, name: &str) -> bool {
        self.needs().any(|file| file.refers_to(kind, name))
    }

    fn backs_up_with(&self, kind: FileKind, name: &str) -> bool {
        let credentials = self.row.spec.backup.as_ref().and_then(|policy| policy.credentials.as_deref());
        kind == FileKind::Secret && credentials == Some(name)
    }

    /// Returns the references that the service needs now or during its unfinished update.
    fn needs(&self) -> impl Iterator<Item = &FileRef> {
        self.row.spec.template.files.iter().chain(self.fallback.iter().flat_map(|spec| &spec.template.files))
    }
}

/// Implements the operations that secrets and configs have in common.
macro_rules! file_operations {
    ($kind:ident: $list:ident, $get:ident, $create:ident, $remove:ident) => {
        impl Operation<Context> for request::$list {
            async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<FileView>, Problem> {
                list(context, FileKind::$kind).await
            }
        }

        impl Operation<Context> for request::$get {
            async fn run(self, context: &Arc<Context>, _: &Call) -> Result<FileView, Problem> {
                get(context, FileKind::$kind, &self.name).await
            }
        }

        impl Operation<Context> for request::$create {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<FileChange, Problem> {
                create(context, call, FileKind::$kind, self.body, self.dry_run).await
            }
        }

        impl Operation<Context> for request::$remove {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
                remove(context, call, FileKind::$kind, &self.name, self.dry_run).await
            }
        }
    };
}

file_operations!(Secret: SecretList, SecretGet, SecretCreate, SecretRemove);
file_operations!(Config: ConfigList, ConfigGet, ConfigCreate, ConfigRemove);

pub(super) async fn list(context: &Context, kind: FileKind) -> Result<Vec<FileView>, Problem> {
    let records = context.secrets().list(kind).await?;
    let consumers = consumers(context).await?;
    Ok(records.into_iter().map(|record| view(context, kind, record, &consumers)).collect())
}

async fn get(context: &Context, kind: FileKind, name: &str) -> Result<FileView, Problem> {
    let record = context.secrets().find(kind, name).await?;
    Ok(view(context, kind, record, &consumers(context).await?))
}

/// Returns the value of a config. Secrets have no such endpoint.
impl Operation<Context> for request::ConfigData {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Binary, Problem> {
        let record = context.secrets().find(FileKind::Config, &self.name).await?;
        let value = context.secrets().value(FileKind::Config, &record.name, &record.version).await?;
        Ok(Binary(value))
    }
}

pub(super) async fn create(
    context: &Context,
    call: &Call,
    kind: FileKind,
    file: FileCreate,
    dry_run: bool,
) -> Result<FileChange, Problem> {
    let FileCreate { name, labels, data, templated } = file;
    let value = decode(&data)?;
    context.secrets().check_access().await?;
    if context.secrets().get(kind, &name).await?.is_some() {
        return Err(SecretError::Exists { kind, name }.into());
    }
    operation::store_shares::check_new_files(context, call, kind, &name, 1).await?;
    operation::confine::check_new_object(context, call, (kind, name.as_str()), &labels)?;
    let edit = Edit {
        kind,
        name: &name,
        before: None,
        labels,
        value: Some(&value),
        templated,
        now_ms: context.clock.unix_ms(),
    };
    let (record, durability) = apply(context, call, &edit, dry_run).await?;
    Ok(change(view(context, kind, record, &[]), true, durability))
}

/// Stores a new value or new labels, and changes no service. The templates of the stack `deployed`
/// are not checked, because its deploy replaces them.
pub async fn update(
    context: &Context,
    call: &Call,
    kind: FileKind,
    update: SecretUpdate,
    deployed: Option<&str>,
) -> Result<FileChange, Problem> {
    let SecretUpdate { name, generation, dry_run, body: FileUpdate { labels, data } } = update;
    let given = data.as_deref().map(decode).transpose()?;
    context.secrets().check_access().await?;
    let before = context.secrets().find(kind, &name).await?;
    if generation.is_some_and(|wanted| wanted != before.generation) {
        return Err(Problem::conflict(format!("{kind} {} was changed by another request; try again", before.name)));
    }
    // Store the given value only if it differs from the current one. If the current value cannot be
    // decrypted, treat it as different, so that the update replaces it.
    let value = match &given {
        Some(new)
            if context.secrets().value(kind, &before.name, &before.version).await.is_ok_and(|old| old == *new) =>
        {
            None
        }
        other => other.as_deref(),
    };
    if let Some(value) = value {
        super::confine::check_file_users(context, call, kind, &before.name).await?;
        operation::store_shares::check_new_value(context, call, kind, &before.name).await?;
        // A new value adds a release to each stack that uses it.
        let project = operation::deleted_rows::charged(&call.rights, &before.name).filter(|_| !dry_run);
        operation::store_shares::check_object(context, project, p2p::table::Table::STACK, &before.name, None).await?;
        check_templates(context, kind, &before.name, value, deployed).await?;
    }
    let labels = labels.unwrap_or_else(|| before.labels.clone());
    let changed = value.is_some() || labels != before.labels;
    let edit = Edit {
        kind,
        name: &before.name,
        before: Some(&before),
        labels,
        value,
        templated: before.templated,
        now_ms: context.clock.unix_ms(),
    };
    let (record, durability) =
        if changed { apply(context, call, &edit, dry_run).await? } else { (before.clone(), None) };
    if value.is_some() && !dry_run {
        prune(context, kind, &record, &before).await?;
    }
    Ok(change(view(context, kind, record, &consumers(context).await?), changed, durability))
}

/// Gives a secret or config the state that a release names. Returns the time of its last change.
/// The value stays if it is no longer the version that the release has `found`.
pub(super) async fn select(
    context: &Context,
    call: &Call,
    state: &FileState,
    found: Option<&FileVersion>,
) -> Result<Ms, Problem> {
    let kind = state.file.kind;
    let before = context.secrets().get(kind, &state.file.name).await?;
    let mut state = state.clone();
    if let Some(record) = before.as_ref().filter(|record| found.is_some_and(|found| found.version != record.version)) {
        state.file.version.clone_from(&record.version);
    }
    if let Some(record) = before.as_ref().filter(|record| record.state(kind) == state) {
        return Ok(record.updated_ms);
    }
    let record = context.secrets().select(&state, before.as_ref(), context.clock.unix_ms(), &call.actor).await?;
    if let Some(before) = &before {
        prune(context, kind, &record, before).await?;
    }
    Ok(record.updated_ms)
}

/// Deletes the old versions that nothing uses. The version of `before` stays, because another node
/// may have created a service with it that this node has not seen yet.
async fn prune(context: &Context, kind: FileKind, record: &Record, before: &Record) -> Result<(), Problem> {
    let mut needed = versions_in_specs(&consumers(context).await?);
    needed.extend(context.query(|core, _| versions_in_releases(core)).await?);
    needed.extend([record.version.clone(), before.version.clone()]);
    context.secrets().prune(kind, &record.name, &needed, record.updated_ms).await;
    Ok(())
}

/// Returns a change that has reached no service.
fn change(file: FileView, changed: bool, durability: Option<String>) -> FileChange {
    FileChange {
        file,
        changed,
        updated_services: Vec::new(),
        written_ms: BTreeMap::new(),
        releases: BTreeMap::new(),
        failures: Vec::new(),
        warnings: Vec::new(),
        durability,
    }
}

pub(super) async fn remove(
    context: &Context,
    call: &Call,
    kind: FileKind,
    name: &str,
    dry_run: bool,
) -> Result<Done, Problem> {
    let record = context.secrets().find(kind, name).await?;
    let consumers = consumers(context).await?;
    let FileView { name, services, .. } = view(context, kind, record, &consumers);
    if let Some(consumer) = consumers.iter().find(|consumer| consumer.backs_up_with(kind, &name)) {
        let user = &consumer.row.spec.name;
        let advice = format!(
            "{user}; run `shoal service update --backup-credentials OTHER {user}`, or end its backups with \
             `shoal service update --no-backup {user}`"
        );
        let message = Message::from(format!("{kind} {name} holds the credentials for the backups of "))
            .and(Message::about([user], advice, "another service; ask an operator"));
        return Err(Problem::naming(Problem::conflict, message));
    }
    if !services.is_empty() {
        let advice = format!(
            "; remove them, or run `shoal service update --{kind}-rm {name} SERVICE` and wait until the update is complete"
        );
        let message = Message::from(format!("{kind} {name} is in use by these services: "));
        return Err(Problem::naming(Problem::conflict, message.and(Message::services(services)).and(advice)));
    }
    let durability = match dry_run {
        true => None,
        false => Some(durability_name(context.secrets().remove(kind, &name, &call.actor).await?)),
    };
    Ok(Done { subject: name, durability, count: None })
}

pub(super) fn decode(data: &str) -> Result<Vec<u8>, Problem> {
    base64::engine::general_purpose::STANDARD.decode(data).map_err(|_| Problem::bad_request("`data` is not base64"))
}

/// Writes a change and returns the new record and the write's durability. A dry run only validates.
async fn apply(
    context: &Context,
    call: &Call,
    edit: &Edit<'_>,
    dry_run: bool,
) -> Result<(Record, Option<String>), Problem> {
    if dry_run {
        return Ok((edit.record()?, None));
    }
    let bytes = edit.value.map_or(0, <[u8]>::len);
    operation::store_shares::check_value_bytes(context, call, edit.kind, edit.name, bytes).await?;
    let (record, durability) = context.secrets().write(edit, &call.actor).await?;
    Ok((record, Some(durability_name(durability))))
}

/// Fails if a service outside the stack `skipped` would get `value` as a template that is invalid.
async fn check_templates(
    context: &Context,
    kind: FileKind,
    name: &str,
    value: &[u8],
    skipped: Option<&str>,
) -> Result<(), Problem> {
    for Consumer { row: ServiceRow { spec, .. }, .. } in consumers(context).await? {
        let is_skipped = skipped.is_some() && spec.stack() == skipped;
        for file in spec.template.files.iter().filter(|file| !is_skipped && file.refers_to(kind, name)) {
            replicas::operations::templates::check(&spec, file, value).await?;
        }
    }
    Ok(())
}

/// Returns the versions that services use or can be rolled back to.
fn versions_in_specs(consumers: &[Consumer]) -> BTreeSet<String> {
    let files = consumers.iter().flat_map(|consumer| consumer.row.specs()).flat_map(|spec| &spec.template.files);
    files.map(|file| file.version.clone()).collect()
}

/// Returns the versions that stacks are about to use or can be rolled back to.
fn versions_in_releases(cluster: &Cluster) -> BTreeSet<String> {
    cluster.stacks().flat_map(|stack| stack.definitions()).flat_map(|place| place.versions.iter().cloned()).collect()
}

async fn consumers(context: &Context) -> Result<Vec<Consumer>, Problem> {
    let query = |core: &Core, _| -> Vec<Consumer> {
        let consumer = |row: &ServiceRow| {
            let rollout = core.rollout(&row.spec.name).filter(|rollout| rollout.service_id == row.id);
            let is_updating =
                row.open_trial().is_some() || rollout.is_some_and(|rollout| rollout.state == RolloutState::Updating);
            let fallback = row.rollback_target(None).ok().filter(|_| is_updating).map(|target| target.spec);
            Consumer { row: row.clone(), fallback }
        };
        let rows = core.services().map(|(row, _)| row);
        let has_files = |spec: &ServiceSpec| !spec.template.files.is_empty() || spec.backup.is_some();
        rows.filter(|row| row.specs().any(has_files)).map(consumer).collect()
    };
    context.query(query).await
}

fn view(context: &Context, kind: FileKind, record: Record, consumers: &[Consumer]) -> FileView {
    let has_key = context.secrets().can_decrypt(&record);
    let Record { v: _, id, name, labels, generation, version, keys: _, templated, created_ms, updated_ms, extra: _ } =
        record;
    let using = consumers.iter().filter(|consumer| consumer.mounts(kind, &name) || consumer.backs_up_with(kind, &name));
    let services = using.map(|consumer| consumer.row.spec.name.clone()).collect();
    FileView { id, name, labels, generation, version, created_ms, updated_ms, services, has_key, templated }
}
