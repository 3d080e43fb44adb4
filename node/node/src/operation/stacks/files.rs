//! Stores the secrets and configs of a stack.

use crate::operation::context::{Call, Context};
use crate::operation::secrets;
use client::Problem;
use client::request::SecretUpdate;
use client::view::{FileCreate, FileDefinition, FileUpdate, FileView, StackAction};
use service::STACK_LABEL;
use std::sync::Arc;

/// Creates a secret or config of `stack`, or updates it if its value or labels differ. After a dry
/// run with a new value, the result names a version that was never stored.
///
/// A new value updates the services outside the stack at once. The caller updates the stack's own
/// services, so that their instances are replaced only once.
///
/// A secret or config that does not belong to the stack is never changed. It is accepted if it is
/// declared as external or has the same value.
pub(super) async fn store(
    context: &Arc<Context>,
    call: &Call,
    stack: &str,
    file: &FileDefinition,
    dry_run: bool,
    warnings: &mut Vec<String>,
) -> Result<(StackAction, FileView), Problem> {
    let FileDefinition { kind, name, labels, data, templated } = file;
    let existing = secrets::list(context, *kind).await?.into_iter().find(|view| view.name == *name);
    let Some(data) = data else {
        let missing = format!("external {kind} {name} does not exist; create it: shoal {kind} create {name} FILE");
        return Ok((StackAction::Unchanged, existing.ok_or_else(|| Problem::refused(missing))?));
    };
    let mut labels = labels.clone();
    labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    let Some(existing) = existing else {
        let body = FileCreate { name: name.clone(), labels, data: data.clone(), templated: *templated };
        return Ok((StackAction::Create, secrets::create(context, call, *kind, body, dry_run).await?.file));
    };
    if existing.templated != *templated {
        return Err(Problem::refused(format!(
            "the template_driver of {kind} {name} cannot change; give it a new name"
        )));
    }
    let is_ours = existing.labels.get(STACK_LABEL) == labels.get(STACK_LABEL);
    let request = |dry_run| {
        let body = FileUpdate { labels: is_ours.then(|| labels.clone()), data: Some(data.clone()) };
        SecretUpdate { name: name.clone(), generation: None, dry_run, skip_stack: Some(stack.to_owned()), body }
    };
    // A real update has an effect even with the same value: services that were rolled back to an
    // older version would get the current one.
    let mut change = secrets::update(context, call, *kind, request(true)).await?;
    if !change.changed {
        return Ok((StackAction::Unchanged, change.file));
    }
    if !is_ours {
        return Err(Problem::refused(format!(
            "{kind} {name} exists with another value and does not belong to stack {stack}; mark it as \
             `external: true`, or remove it: shoal {kind} rm {name}"
        )));
    }
    if !dry_run {
        change = secrets::update(context, call, *kind, request(false)).await?;
    }
    warnings.extend(change.warnings);
    if !change.failures.is_empty() {
        let advice = format!("{kind} {name} has the new value; repeat the command to update the remaining services");
        return Err(Problem::failed(format!("{}; {advice}", change.failures.join("; "))));
    }
    Ok((StackAction::Update, change.file))
}
