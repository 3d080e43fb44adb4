//! Answers the queries of `shoal template`, and checks the templates of services.

use crate::Context;
use access::ProjectRole;
use base64::Engine as _;
use client::view::{FileDefinition, TemplateAnswers, TemplateQuery};
use client::{Problem, request};
use operation::{Call, Operation};
use serve::limiter::{Limiter, Party};
use service::{FileRef, ServiceSpec};
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use templates::{READS_MAX, Read, Snapshot};

/// The longest wait, which stays below the timeout of clients.
const WAIT_MS_MAX: u64 = 30_000;
/// Maximum number of templates that are checked at once. Each can take 128 MiB.
const CHECKS_MAX: usize = 3;

static CHECKS: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(CHECKS_MAX, 1));

impl Operation<Context> for request::TemplateData {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<TemplateAnswers, Problem> {
        let TemplateQuery { reads, known, wait_ms } = self.body;
        if reads.len() > READS_MAX {
            return Err(Problem::refused(format!("the templates make more than {READS_MAX} queries")));
        }
        reads.iter().try_for_each(|read| check_read(call, read))?;
        let wait = Duration::from_millis(wait_ms.min(WAIT_MS_MAX));
        let sources = &context.runner.templates().for_clients;
        let snapshot =
            sources.changed(&Arc::new(reads), &call.rights, known, wait).await?.map(|(snapshot, _)| snapshot);
        let digest = snapshot.as_ref().map(Snapshot::digest).or(known).unwrap_or_default();
        Ok(TemplateAnswers { digest, snapshot })
    }
}

/// Fails if a query can return a key that the caller does not see.
fn check_read(call: &Call, read: &Read) -> Result<(), Problem> {
    match read {
        Read::Key { path } | Read::MeshKey { path } => call.require(ProjectRole::Viewer, path),
        // Only the owner of this name owns all that begin with the prefix.
        Read::Keys { prefix } => call.require(ProjectRole::Viewer, &format!("{prefix}*")),
        Read::Service { .. } | Read::Services { .. } | Read::Nodes { .. } | Read::Node { .. } | Read::Datacenters => {
            Ok(())
        }
    }
}

/// Fails if a template of a service is invalid. The values in `given` replace stored ones.
pub async fn check_service(context: &Context, spec: &ServiceSpec, given: &[FileDefinition]) -> Result<(), Problem> {
    let secrets = context.secrets();
    for file in spec.template.files.iter().filter(|file| file.rendering.is_some()) {
        let definition = given.iter().find(|definition| file.refers_to(definition.kind, &definition.name));
        let value = match definition.and_then(|definition| definition.data.as_ref()) {
            Some(data) => base64::engine::general_purpose::STANDARD.decode(data).ok(),
            None if !file.version.is_empty() => secrets.value(file.kind, &file.source, &file.version).await.ok(),
            None => match secrets.get(file.kind, &file.source).await? {
                Some(record) => secrets.value(file.kind, &file.source, &record.version).await.ok(),
                None => None,
            },
        };
        // Other checks report a value that is missing.
        if let Some(value) = value {
            check(spec, file, &value).await?;
        }
    }
    Ok(())
}

/// Fails if `file` is a template, and `value` is not valid for it.
pub async fn check(spec: &ServiceSpec, file: &FileRef, value: &[u8]) -> Result<(), Problem> {
    let Some(rendering) = file.rendering.clone() else { return Ok(()) };
    let name = &file.source;
    let text =
        String::from_utf8(value.to_vec()).map_err(|_| Problem::refused(format!("config {name} is not UTF-8 text")))?;
    let service = &spec.name;
    let owner = service.clone();
    let party = spec.project().map_or(Party::Operators, |project| Party::Project(project.to_owned()));
    let permit = CHECKS.acquire(&party).await;
    // The thread holds the permit, because it goes on if the client disconnects.
    let checked = host::spawn_blocking(move || {
        let _permit = permit;
        templates::check_for_service(&text, &owner, &rendering)
    })
    .await;
    let refuse = |error| Problem::refused(format!("config {name}:{error} (as a template of service {service})"));
    checked.map_err(|_| Problem::ending())?.map_err(refuse)
}
