//! Deploys a stack from the files of a compose project that the caller sends.

use crate::Context;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use client::request::{StackDeploy, StackUpload};
use client::view::{ProjectFiles, StackDefinition, UploadedStack};
use client::{Problem, Request as _};
use compose::Report;
use compose::stack::Upload;
use host::traits::Containers;
use operation::{Call, Operation};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of errors that a refusal lists.
const ERRORS_MAX: usize = 20;
/// The time limit of a translation. An ordinary one takes milliseconds.
const TRANSLATED_WITHIN: Duration = Duration::from_secs(10);

impl Operation<Context> for StackUpload {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<UploadedStack, Problem> {
        let Self { prune, dry_run, body } = self;
        let _upload = context.state.uploads.enter(&call.rights).await;
        // The thread holds the slot. It ends soon after `waiter`, also if the client disconnects.
        let turn = context.state.translations.enter(&call.rights).await;
        let waiter = Arc::new(());
        let report = Report::for_upload(Arc::downgrade(&waiter));
        let engine = context.engine();
        let is_limited = !call.rights.is_operator();
        let thread = host::spawn_blocking(move || (translate(body, &*engine, report, is_limited), turn).0);
        let translated = tokio::time::timeout(TRANSLATED_WITHIN, thread).await.map_err(|_| {
            let seconds = TRANSLATED_WITHIN.as_secs();
            Problem::refused(format!("failed to translate the project in {seconds} s; use `shoal stack deploy`"))
        })?;
        let Translation { name, definition, mut warnings } = translated.map_err(Problem::failed)??;
        let deploy = StackDeploy { name: name.clone(), prune, dry_run, progress: false, body: definition };
        StackDeploy::ENDPOINT.permission.check_names(&call.rights, &deploy.names())?;
        let mut change = call.restrict::<StackDeploy>(Box::pin(deploy.run(context, call)).await)?;
        warnings.append(&mut change.warnings);
        change.warnings = warnings;
        Ok(UploadedStack { name, change })
    }
}

struct Translation {
    name: String,
    definition: StackDefinition,
    warnings: Vec<String>,
}

/// Translates a project as `shoal stack deploy` does, but reads only the files that were sent.
fn translate(
    project: ProjectFiles,
    engine: &dyn Containers,
    mut report: Report,
    is_limited: bool,
) -> Result<Translation, Problem> {
    let ProjectFiles { name, files, resolve_image } = project;
    let decode = |(path, data): (String, String)| match BASE64.decode(data) {
        Ok(content) => Ok((path, content)),
        Err(_) => Err(Problem::bad_request(format!("the file {path} is not in base64"))),
    };
    let upload = Upload::new(files.into_iter().map(decode).collect::<Result<Vec<_>, _>>()?);
    let stack = upload.stack(name, &mut report).filter(|_| report.errors.is_empty());
    let mut stack = stack.ok_or_else(|| refusal(&report))?;
    let read = |subject: &str, path: &Path| {
        let failure = |error| Problem::refused(format!("failed to read {} for {subject}: {error}", path.display()));
        upload.read(path).map_err(failure)
    };
    // A few lines can refer to one large file many times.
    let mut bytes_left = client::endpoint::LARGE_BODY_BYTES_MAX;
    let mut copy = |subject: &str, path: &Path| {
        let content = read(subject, path)?;
        let too_large = || Problem::refused("the stack's secrets, configs and seccomp profiles are too large together");
        bytes_left = bytes_left.checked_sub(content.len()).ok_or_else(too_large)?;
        Ok::<_, Problem>(content.to_vec())
    };
    for spec in &mut stack.services {
        let subject = format!("service {}", spec.name);
        let container = &mut spec.template.container;
        let profile = container.seccomp_file().map(|file| copy(&subject, file.as_ref())).transpose()?;
        container.seccomp_profile = profile.map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    }
    let name = stack.name.clone();
    let definition = StackDefinition::of(stack, |kind, name, path| copy(&format!("{kind} {name}"), path))?;
    if is_limited {
        super::size::check(&definition)?;
    }
    for spec in &definition.services {
        let refusal = |error| Problem::refused(format!("service {} cannot run: {error}", spec.name));
        engine.check_template(&spec.template.container).map_err(refusal)?;
    }
    let warnings = report.warnings.iter().map(ToString::to_string).collect();
    Ok(Translation { name, definition: StackDefinition { resolve_image, ..definition }, warnings })
}

/// Lists the errors of a project, one in each line.
fn refusal(report: &Report) -> Problem {
    let mut lines: Vec<String> = report.errors.iter().take(ERRORS_MAX).map(ToString::to_string).collect();
    let more = report.errors.len() - lines.len();
    lines.extend((more > 0).then(|| format!("and {more} more")));
    Problem::refused(lines.join("\n"))
}
