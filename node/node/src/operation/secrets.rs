//! Operations for secrets and configs.

use super::context::{Call, Context, Operation, durability_name};
use super::services;
use crate::secrets::{Edit, Record, SecretError, Secrets};
use base64::Engine as _;
use client::request::{self, SecretUpdate, ServiceUpdate};
use client::view::{Done, FileChange, FileCreate, FileUpdate, FileView};
use client::{Binary, Problem, ProblemKind};
use scheduler::core::Core;
use service::{FileKind, FileRef, RolloutState, STACK_LABEL, ServiceRow, ServiceSpec};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum number of attempts to update a service that other requests change at the same time.
const ATTEMPTS_MAX: usize = 3;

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
    ($kind:ident: $list:ident, $get:ident, $create:ident, $update:ident, $remove:ident) => {
        impl Operation for request::$list {
            async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<FileView>, Problem> {
                list(context, FileKind::$kind).await
            }
        }

        impl Operation for request::$get {
            async fn run(self, context: &Arc<Context>, _: &Call) -> Result<FileView, Problem> {
                get(context, FileKind::$kind, &self.name).await
            }
        }

        impl Operation for request::$create {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<FileChange, Problem> {
                create(context, call, FileKind::$kind, self.body, self.dry_run).await
            }
        }

        impl Operation for request::$update {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<FileChange, Problem> {
                let Self { name, generation, dry_run, skip_stack, body } = self;
                let request = SecretUpdate { name, generation, dry_run, skip_stack, body };
                update(context, call, FileKind::$kind, request).await
            }
        }

        impl Operation for request::$remove {
            async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
                remove(context, call, FileKind::$kind, &self.name, self.dry_run).await
            }
        }
    };
}

file_operations!(Secret: SecretList, SecretGet, SecretCreate, SecretUpdate, SecretRemove);
file_operations!(Config: ConfigList, ConfigGet, ConfigCreate, ConfigUpdate, ConfigRemove);

pub(super) async fn list(context: &Context, kind: FileKind) -> Result<Vec<FileView>, Problem> {
    let records = store(context).list(kind).await?;
    let consumers = consumers(context).await?;
    Ok(records.into_iter().map(|record| view(context, kind, record, &consumers)).collect())
}

async fn get(context: &Context, kind: FileKind, name: &str) -> Result<FileView, Problem> {
    let record = store(context).find(kind, name).await?;
    Ok(view(context, kind, record, &consumers(context).await?))
}

/// Returns the value of a config. Secrets have no such endpoint.
impl Operation for request::ConfigData {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Binary, Problem> {
        let record = store(context).find(FileKind::Config, &self.name).await?;
        let value = store(context).value(FileKind::Config, &record.name, &record.version).await?;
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
    store(context).check_access().await?;
    if store(context).get(kind, &name).await?.is_some() {
        return Err(SecretError::Exists { kind, name }.into());
    }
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
    let file = view(context, kind, record, &[]);
    let change = FileChange {
        file,
        changed: true,
        updated_services: Vec::new(),
        failures: Vec::new(),
        warnings: Vec::new(),
        durability,
    };
    Ok(change)
}

pub(super) async fn update(
    context: &Arc<Context>,
    call: &Call,
    kind: FileKind,
    update: SecretUpdate,
) -> Result<FileChange, Problem> {
    let SecretUpdate { name, generation, dry_run, skip_stack, body: FileUpdate { labels, data } } = update;
    let given = data.as_deref().map(decode).transpose()?;
    store(context).check_access().await?;
    let before = store(context).find(kind, &name).await?;
    if generation.is_some_and(|wanted| wanted != before.generation) {
        return Err(Problem::conflict(format!("{kind} {} was changed by another request; try again", before.name)));
    }
    // Store the given value only if it differs from the current one. If the current value cannot be
    // decrypted, treat it as different, so that the update replaces it.
    let value = match &given {
        Some(new) if store(context).value(kind, &before.name, &before.version).await.is_ok_and(|old| old == *new) => {
            None
        }
        other => other.as_deref(),
    };
    if let Some(value) = value {
        super::confine::check_file_users(context, call, kind, &before.name).await?;
        check_templates(context, kind, &before.name, value, skip_stack.as_ref()).await?;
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
    // Update the services that use this secret or config even if its value is unchanged. An earlier
    // request may have stored the value and been interrupted before it updated them.
    let Updates { updated_services, failures, warnings } = if given.is_some() {
        update_services(context, call, kind, &record, skip_stack.as_ref(), dry_run).await?
    } else {
        Default::default()
    };
    let consumers = consumers(context).await?;
    if value.is_some() && !dry_run {
        // Delete old versions of the value that no service uses. Keep the version that was just
        // replaced, because another node may have created a service with it that we have not seen
        // yet.
        let mut needed = versions_in_specs(&consumers);
        needed.extend(context.query(|core, _| versions_in_releases(core)).await?);
        needed.extend([record.version.clone(), before.version.clone()]);
        store(context).prune(kind, &record.name, &needed, edit.now_ms).await;
    }
    let file = view(context, kind, record, &consumers);
    Ok(FileChange { file, changed, updated_services, failures, warnings, durability })
}

pub(super) async fn remove(
    context: &Context,
    call: &Call,
    kind: FileKind,
    name: &str,
    dry_run: bool,
) -> Result<Done, Problem> {
    let record = store(context).find(kind, name).await?;
    let consumers = consumers(context).await?;
    let FileView { name, services, .. } = view(context, kind, record, &consumers);
    if let Some(consumer) = consumers.iter().find(|consumer| consumer.backs_up_with(kind, &name)) {
        return Err(Problem::conflict(format!(
            "{kind} {name} holds the credentials for the backups of {0}; run `shoal service update \
             --backup-credentials OTHER {0}`, or end its backups with `shoal service update --no-backup {0}`",
            consumer.row.spec.name
        )));
    }
    if !services.is_empty() {
        return Err(Problem::conflict(format!(
            "{kind} {name} is in use by these services: {}; remove them, or run `shoal service update --{kind}-rm {name} \
             SERVICE` and wait until the update is complete",
            services.join(", ")
        )));
    }
    let durability = match dry_run {
        true => None,
        false => Some(durability_name(store(context).remove(kind, &name, &call.actor).await?)),
    };
    Ok(Done { subject: name, durability, count: None })
}

fn store(context: &Context) -> &Secrets {
    context.worker.secrets()
}

fn decode(data: &str) -> Result<Vec<u8>, Problem> {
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
    let (record, durability) = store(context).write(edit, &call.actor).await?;
    Ok((record, Some(durability_name(durability))))
}

/// Fails if a service outside the stack `skipped` would get `value` as a template that is invalid.
async fn check_templates(
    context: &Context,
    kind: FileKind,
    name: &str,
    value: &[u8],
    skipped: Option<&String>,
) -> Result<(), Problem> {
    for Consumer { row: ServiceRow { spec, .. }, .. } in consumers(context).await? {
        let is_skipped = skipped.is_some() && spec.labels.get(STACK_LABEL) == skipped;
        for file in spec.template.files.iter().filter(|file| !is_skipped && file.refers_to(kind, name)) {
            super::templates::check(&spec.name, file, value).await?;
        }
    }
    Ok(())
}

/// The results of [`update_services`], as [`FileChange`] reports them.
#[derive(Default)]
struct Updates {
    updated_services: Vec<String>,
    failures: Vec<String>,
    warnings: Vec<String>,
}

/// Starts a rolling update of each service that uses an outdated version of the secret or config
/// `record`.
async fn update_services(
    context: &Arc<Context>,
    call: &Call,
    kind: FileKind,
    record: &Record,
    skipped: Option<&String>,
    dry_run: bool,
) -> Result<Updates, Problem> {
    let is_outdated = |file: &FileRef| file.refers_to(kind, &record.name) && file.version != record.version;

    let mut updates = Updates::default();
    for Consumer { row: ServiceRow { spec, .. }, .. } in consumers(context).await? {
        if !spec.template.files.iter().any(is_outdated)
            || spec.is_one_off()
            || (skipped.is_some() && spec.labels.get(STACK_LABEL) == skipped)
        {
            continue;
        }
        let done = if dry_run { Ok(Vec::new()) } else { update_service(context, call, &spec.name, kind, record).await };
        match done {
            Ok(warnings) => {
                updates.updated_services.push(spec.name);
                updates.warnings.extend(warnings);
            }
            Err(problem) => {
                let detail = if call.rights.sees(&spec.name) { &problem.detail } else { "ask an operator" };
                updates.failures.push(format!("failed to update service {}: {detail}", call.shown(&spec.name)));
            }
        }
    }
    Ok(updates)
}

/// Updates one service to the current version of the secret or config `record`.
/// Returns the warnings about the update.
async fn update_service(
    context: &Arc<Context>,
    call: &Call,
    service: &str,
    kind: FileKind,
    record: &Record,
) -> Result<Vec<String>, Problem> {
    let mut attempts = 1;
    loop {
        let ServiceRow { mut spec, generation, .. } = services::view::find(context, service).await?.service;
        for file in spec.template.files.iter_mut().filter(|file| file.refers_to(kind, &record.name)) {
            file.version.clone_from(&record.version);
        }
        let request = ServiceUpdate {
            name: service.to_owned(),
            generation: Some(generation),
            dry_run: false,
            resolve: None,
            body: spec,
        };
        match request.run(context, call).await {
            Err(problem) if problem.kind == ProblemKind::Conflict && attempts < ATTEMPTS_MAX => attempts += 1,
            done => return done.map(|view| view.warnings),
        }
    }
}

/// Returns the versions that services use or can be rolled back to.
fn versions_in_specs(consumers: &[Consumer]) -> BTreeSet<String> {
    let files = consumers.iter().flat_map(|consumer| consumer.row.specs()).flat_map(|spec| &spec.template.files);
    files.map(|file| file.version.clone()).collect()
}

/// Returns the versions that stacks are about to use or can be rolled back to.
fn versions_in_releases(core: &Core) -> BTreeSet<String> {
    let releases = core.stacks().flat_map(|stack| stack.releases());
    releases.flat_map(|release| release.definition.versions.iter().cloned()).collect()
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
    let has_key = store(context).can_decrypt(&record);
    let Record { v: _, id, name, labels, generation, version, keys: _, templated, created_ms, updated_ms, extra: _ } =
        record;
    let using = consumers.iter().filter(|consumer| consumer.mounts(kind, &name) || consumer.backs_up_with(kind, &name));
    let services = using.map(|consumer| consumer.row.spec.name.clone()).collect();
    FileView { id, name, labels, generation, version, created_ms, updated_ms, services, has_key, templated }
}
