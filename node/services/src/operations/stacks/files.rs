//! Compares the secrets and configs of a deploy with the stored ones, and stores their new values.
//!
//! A new value is a version that nothing uses until the release selects it. A deploy that is
//! refused therefore changes no secret.

use super::plan::Step;
use crate::Context;
use crate::operations::secrets;
use ::secrets::FileState;
use client::Problem;
use client::request::{SecretUpdate, StackDeploy};
use client::view::{FileCreate, FileDefinition, FileUpdate, FileView, StackAction, StackStep};
use operation::Call;
use service::stack::{FileVersion, StackRow};
use service::{Ms, STACK_LABEL, ServiceSpec};

/// The time that `secret update` has to reach a stack, after it has stored its value.
const ROTATION_MS: Ms = 30_000;

/// The secrets and configs of a deploy. It has no `Debug`, because it holds values.
#[derive(Default)]
pub(super) struct Files {
    pub(super) steps: Vec<StackStep>,
    /// Those that belong to the stack, as the release leaves them.
    pub(super) own: Vec<FileState>,
    /// The current versions of those that exist.
    pub(super) found: Vec<FileVersion>,
    /// The current versions that the deploy replaces.
    replaced: Vec<FileVersion>,
    /// The versions that are not stored yet, with their values.
    values: Vec<(FileVersion, Vec<u8>)>,
}

impl Files {
    /// Checks the secrets and configs of `stack`, and names a version in each reference of `specs`.
    /// Fails if the deploy would replace a value that is on its way to the stack's row `before`.
    pub(super) async fn plan(
        context: &Context,
        call: &Call,
        stack: &StackDeploy,
        before: Option<&StackRow>,
        specs: &mut [ServiceSpec],
    ) -> Result<Self, Problem> {
        let mut files = Self::default();
        for given in &stack.body.files {
            let kind = given.kind;
            let existing = secrets::list(context, kind).await?.into_iter().find(|view| view.name == given.name);
            let stored = existing.as_ref().map(|view| view.version.clone());
            let is_rotating = existing.as_ref().zip(before).is_some_and(|(view, row)| {
                let is_recent = context.clock.unix_ms().abs_diff(view.updated_ms) < ROTATION_MS;
                is_recent && view.generation > 1 && !row.names_version(&view.version)
            });
            files.found.extend(stored.clone().map(|version| FileVersion { kind, name: given.name.clone(), version }));
            let (action, view) = compare(context, call, &stack.name, given, existing).await?;
            let FileView { name, version, labels, templated, .. } = view;
            let references = specs.iter_mut().flat_map(|spec| &mut spec.template.files);
            for reference in references.filter(|reference| reference.refers_to(kind, &name)) {
                reference.version.clone_from(&version);
                reference.templated = templated;
            }
            files.steps.push(StackStep { kind: Some(kind), ..StackStep::new(action, name.clone()) });
            if stored.is_none() {
                let new = files
                    .steps
                    .iter()
                    .filter(|step| step.kind == Some(kind) && step.action == StackAction::Create)
                    .count();
                operation::store_shares::check_new_files(context, call, kind, &name, new).await?;
            }
            let Some(data) = given.data.as_ref().filter(|_| labels.get(STACK_LABEL) == Some(&stack.name)) else {
                continue;
            };
            let file = FileVersion { kind, name, version };
            if stored.as_ref() != Some(&file.version) {
                if is_rotating && !stack.dry_run {
                    return Err(Problem::conflict(format!(
                        "`shoal {kind} update` is giving {kind} {} a new value, which this deploy would replace; \
                         nothing was changed; put that value into the {kind}'s source, and deploy again",
                        file.name
                    )));
                }
                operation::store_shares::check_new_value(context, call, kind, &file.name).await?;
                files.values.push((file.clone(), secrets::decode(data)?));
                files.replaced.extend(stored.map(|version| FileVersion { version, ..file.clone() }));
            }
            files.own.push(FileState { file, labels, templated });
        }
        for kind in service::FileKind::ALL {
            let bytes = files.values.iter().filter(|(file, _)| file.kind == kind).map(|(_, value)| value.len()).sum();
            operation::store_shares::check_value_bytes(context, call, kind, &stack.name, bytes).await?;
        }
        // A client of the API need not declare the secrets and configs that exist.
        for spec in specs {
            for reference in &mut spec.template.files {
                if reference.version.is_empty()
                    && let Some(record) = context.secrets().get(reference.kind, &reference.source).await?
                {
                    reference.version = record.version;
                    reference.templated = record.templated;
                }
            }
        }
        Ok(files)
    }

    /// Returns the values that the deploy replaces, and that came from a rotation in `row`.
    pub(super) fn replaced_rotations(&self, row: &StackRow) -> Vec<FileVersion> {
        let is_rotated = |file: &&FileVersion| row.rotations.iter().any(|rotation| rotation.file == **file);
        self.replaced.iter().filter(is_rotated).cloned().collect()
    }

    /// Removes the secrets and configs from `step` if one of their values is not stored yet, so
    /// that a dry run can try the step.
    pub(super) fn omit_if_new(&self, step: &mut Step) {
        if let Step::Create(spec) | Step::Update(spec, _) = step
            && self.values.iter().any(|(new, _)| spec.template.files.iter().any(|it| it.version == new.version))
        {
            spec.template.files.clear();
            // The new value replaces the instances, even of a service that has no files yet.
            spec.template.force = spec.template.force.saturating_add(1);
        }
    }

    pub(super) async fn store_values(&self, context: &Context) -> Result<(), Problem> {
        for (file, value) in &self.values {
            context.secrets().write_version(file, value).await?;
        }
        Ok(())
    }

    /// Takes [`Self::store_values`] back.
    pub(super) async fn delete_values(&self, context: &Context) {
        for (file, _) in &self.values {
            context.secrets().delete_version(file).await;
        }
    }
}

/// Returns the action for one secret or config of `stack`, and its state afterwards.
///
/// A secret or config that does not belong to the stack is never changed. It is accepted if it is
/// declared as external or has the same value.
async fn compare(
    context: &Context,
    call: &Call,
    stack: &str,
    file: &FileDefinition,
    existing: Option<FileView>,
) -> Result<(StackAction, FileView), Problem> {
    let FileDefinition { kind, name, labels, data, templated } = file;
    let Some(data) = data else {
        let missing = format!("external {kind} {name} does not exist; create it: shoal {kind} create {name} FILE");
        return Ok((StackAction::Unchanged, existing.ok_or_else(|| Problem::refused(missing))?));
    };
    let mut labels = labels.clone();
    labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    let Some(existing) = existing else {
        let body = FileCreate { name: name.clone(), labels, data: data.clone(), templated: *templated };
        return Ok((StackAction::Create, secrets::create(context, call, *kind, body, true).await?.file));
    };
    if existing.templated != *templated {
        return Err(Problem::refused(format!(
            "the template_driver of {kind} {name} cannot change; give it a new name"
        )));
    }
    let is_ours = existing.labels.get(STACK_LABEL) == labels.get(STACK_LABEL);
    let body = FileUpdate { labels: is_ours.then_some(labels), data: Some(data.clone()) };
    let request = SecretUpdate { name: name.clone(), generation: None, dry_run: true, body };
    let change = secrets::update(context, call, *kind, request, Some(stack)).await?;
    if change.changed && !is_ours {
        return Err(Problem::refused(format!(
            "{kind} {name} exists with another value and does not belong to stack {stack}; mark it as \
             `external: true`, or remove it: shoal {kind} rm {name}"
        )));
    }
    Ok((if change.changed { StackAction::Update } else { StackAction::Unchanged }, change.file))
}
