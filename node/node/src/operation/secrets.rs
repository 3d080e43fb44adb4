//! Endpoints for secrets and configs, and the selection of their versions in service specs.

use super::kv::word;
use super::reply::{Body, Problem, build, json};
use super::{Call, Context, services};
use crate::secrets::{Edit, Record, SecretError, Secrets};
use base64::Engine as _;
use client::view::{Done, FileChange, FileCreate, FileUpdate, FileView};
use hyper::Response;
use scheduler::core::Core;
use service::{FileKind, FileRef, RolloutState, STACK_LABEL, ServiceRow, ServiceSpec};
use std::collections::{BTreeMap, BTreeSet};

type Answer = Result<Response<Body>, Problem>;

/// Maximum number of attempts to update a service that other requests change at the same time.
const ATTEMPTS_MAX: usize = 3;

/// A service with a revision that refers to a secret or config.
struct Consumer {
    row: ServiceRow,
    /// The spec that an automatic rollback may restore, while an update is unfinished.
    fallback: Option<ServiceSpec>,
}

impl Consumer {
    /// Returns the references that the service needs now or during its unfinished update.
    fn needs(&self) -> impl Iterator<Item = &FileRef> {
        self.row.spec.template.files.iter().chain(self.fallback.iter().flat_map(|spec| &spec.template.files))
    }
}

pub(super) async fn list(context: &Context, kind: FileKind) -> Answer {
    let (records, consumers) = (store(context).list(kind).await?, consumers(context).await?);
    let views: Vec<FileView> = records.into_iter().map(|record| view(context, kind, record, &consumers)).collect();
    Ok(json(200, &views))
}

pub(super) async fn get(context: &Context, call: &Call, kind: FileKind) -> Answer {
    let record = store(context).find(kind, call.part("name")).await?;
    Ok(json(200, &view(context, kind, record, &consumers(context).await?)))
}

/// Returns the value of a config. Secrets have no such endpoint.
pub(super) async fn config_data(context: &Context, call: &Call) -> Answer {
    let record = store(context).find(FileKind::Config, call.part("name")).await?;
    let value = store(context).value(FileKind::Config, &record.name, &record.version).await?;
    Ok(build(200, "application/octet-stream", value))
}

pub(super) async fn create(context: &Context, call: &Call, kind: FileKind) -> Answer {
    let FileCreate { name, labels, data, templated } = call.json()?;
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
    let (record, durability) = apply(context, call, &edit).await?;
    let file = view(context, kind, record, &[]);
    let change = FileChange {
        file,
        changed: true,
        updated_services: Vec::new(),
        failures: Vec::new(),
        warnings: Vec::new(),
        durability,
    };
    Ok(json(if call.flag("dry_run") { 200 } else { 201 }, &change))
}

pub(super) async fn update(context: &Context, call: &Call, kind: FileKind) -> Answer {
    let FileUpdate { labels, data } = call.json()?;
    let given = data.as_deref().map(decode).transpose()?;
    store(context).check_access().await?;
    let before = store(context).find(kind, call.part("name")).await?;
    if call.number::<u64>("generation")?.is_some_and(|wanted| wanted != before.generation) {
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
    let (record, durability) = if changed { apply(context, call, &edit).await? } else { (before.clone(), None) };
    // Update the services that use this secret or config even if its value is unchanged. An earlier
    // request may have stored the value and been interrupted before it updated them.
    let Updates { updated_services, failures, warnings } =
        if given.is_some() { update_services(context, call, kind, &record).await? } else { Default::default() };
    let consumers = consumers(context).await?;
    if value.is_some() && !call.flag("dry_run") {
        // Delete old versions of the value that no service uses. Keep the version that was just
        // replaced, because another node may have created a service with it that we have not seen
        // yet.
        let mut needed = versions_in_specs(&consumers);
        needed.extend([record.version.clone(), before.version.clone()]);
        store(context).prune(kind, &record.name, &needed, edit.now_ms).await;
    }
    let file = view(context, kind, record, &consumers);
    Ok(json(200, &FileChange { file, changed, updated_services, failures, warnings, durability }))
}

pub(super) async fn remove(context: &Context, call: &Call, kind: FileKind) -> Answer {
    let record = store(context).find(kind, call.part("name")).await?;
    let FileView { name, services, .. } = view(context, kind, record, &consumers(context).await?);
    if !services.is_empty() {
        return Err(Problem::conflict(format!(
            "{kind} {name} is in use by these services: {}; remove them, or run `shoal service update --{kind}-rm {name} \
             SERVICE` and wait until the update is complete",
            services.join(", ")
        )));
    }
    let durability = match call.flag("dry_run") {
        true => None,
        false => Some(word(store(context).remove(kind, &name, &call.actor).await?)),
    };
    Ok(json(200, &Done { subject: name, durability, count: None }))
}

/// Fills in the current version where a reference has none, and checks that the other versions
/// exist. References that are also in `unchanged` are not checked.
pub(super) async fn select_versions(
    context: &Context,
    files: &mut [FileRef],
    unchanged: &[FileRef],
) -> Result<(), Problem> {
    for file in files {
        let (kind, name) = (file.kind, file.source.clone());
        let record = store(context).get(kind, &name).await?;
        file.templated = record.as_ref().map_or(file.templated, |record| record.templated);
        let text = if file.version.is_empty() {
            if let Some(record) = record {
                file.version = record.version;
                continue;
            }
            format!("no {kind} {name}; create it with `shoal {kind} create {name} FILE`")
        } else if unchanged.contains(file) || store(context).has_version(file).await? {
            continue;
        } else {
            format!("version {} of {kind} {name} no longer exists", file.version)
        };
        return Err(Problem::new(422, "refused", text));
    }
    Ok(())
}

fn store(context: &Context) -> &Secrets {
    context.worker.secrets()
}

fn decode(data: &str) -> Result<Vec<u8>, Problem> {
    base64::engine::general_purpose::STANDARD.decode(data).map_err(|_| Problem::bad_request("`data` is not base64"))
}

/// Writes a change and returns the new record and the write's durability. A dry run only validates.
async fn apply(context: &Context, call: &Call, edit: &Edit<'_>) -> Result<(Record, Option<String>), Problem> {
    if call.flag("dry_run") {
        return Ok((edit.record()?, None));
    }
    let (record, durability) = store(context).write(edit, &call.actor).await?;
    Ok((record, Some(word(durability))))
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
async fn update_services(context: &Context, call: &Call, kind: FileKind, record: &Record) -> Result<Updates, Problem> {
    let is_outdated = |file: &FileRef| file.refers_to(kind, &record.name) && file.version != record.version;
    let skipped = call.query.get("skip_stack");
    let mut updates = Updates::default();
    for Consumer { row: ServiceRow { spec, .. }, .. } in consumers(context).await? {
        if !spec.template.files.iter().any(is_outdated)
            || (skipped.is_some() && spec.labels.get(STACK_LABEL) == skipped)
        {
            continue;
        }
        let done = if call.flag("dry_run") {
            Ok(Vec::new())
        } else {
            update_service(context, call, &spec.name, kind, record).await
        };
        match done {
            Ok(warnings) => {
                updates.updated_services.push(spec.name);
                updates.warnings.extend(warnings);
            }
            Err(problem) => {
                updates.failures.push(format!("failed to update service {}: {}", spec.name, problem.detail()))
            }
        }
    }
    Ok(updates)
}

/// Updates one service to the current version of the secret or config `record`, through the handler
/// of `PUT /v1/services/{name}`. Returns the warnings about the update.
async fn update_service(
    context: &Context,
    call: &Call,
    service: &str,
    kind: FileKind,
    record: &Record,
) -> Result<Vec<String>, Problem> {
    let mut attempts = 1;
    loop {
        let ServiceRow { mut spec, generation, .. } = services::find(context, service).await?.service;
        for file in spec.template.files.iter_mut().filter(|file| file.refers_to(kind, &record.name)) {
            file.version.clone_from(&record.version);
        }
        let request = Call {
            path: BTreeMap::from([("name", service.to_owned())]),
            query: BTreeMap::from([("generation".to_owned(), generation.to_string())]),
            body: serde_json::to_vec(&spec).expect("the value serializes to JSON"),
            last_event_id: None,
            actor: call.actor.clone(),
        };
        match services::apply_update(context, &request).await {
            Err(problem) if problem.is_conflict() && attempts < ATTEMPTS_MAX => attempts += 1,
            done => return done.map(|view| view.warnings),
        }
    }
}

/// Returns the versions that services use or can be rolled back to.
fn versions_in_specs(consumers: &[Consumer]) -> BTreeSet<String> {
    let files = consumers.iter().flat_map(|consumer| consumer.row.specs()).flat_map(|spec| &spec.template.files);
    files.map(|file| file.version.clone()).collect()
}

async fn consumers(context: &Context) -> Result<Vec<Consumer>, Problem> {
    let look = |core: &Core, _| -> Vec<Consumer> {
        let consumer = |row: &ServiceRow| {
            let rollout = core.rollout(&row.spec.name).filter(|rollout| rollout.service_id == row.id);
            let is_updating = rollout.is_some_and(|rollout| rollout.state == RolloutState::Updating);
            let fallback = row.rollback_target(None).ok().filter(|_| is_updating).map(|target| target.spec);
            Consumer { row: row.clone(), fallback }
        };
        let rows = core.services().map(|(row, _)| row);
        rows.filter(|row| row.specs().any(|spec| !spec.template.files.is_empty())).map(consumer).collect()
    };
    context.handle.query(look).await.ok_or_else(Problem::ending)
}

fn view(context: &Context, kind: FileKind, record: Record, consumers: &[Consumer]) -> FileView {
    let has_key = store(context).can_decrypt(&record);
    let Record { v: _, id, name, labels, generation, version, keys: _, templated, created_ms, updated_ms, extra: _ } =
        record;
    let using = consumers.iter().filter(|consumer| consumer.needs().any(|file| file.refers_to(kind, &name)));
    let services = using.map(|consumer| consumer.row.spec.name.clone()).collect();
    FileView { id, name, labels, generation, version, created_ms, updated_ms, services, has_key, templated }
}
