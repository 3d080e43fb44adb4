//! Manages the secrets and configs of a stack, for `stack deploy`, `stack plan` and `stack rm`.
//!
//! A deploy calls [`ensure`] or [`require`] for each secret and config, and then [`set_versions`]
//! for each service before it compares the service with the deployed one.

use crate::commands::mesh::client::{Client, encode};
use crate::commands::secret::{BASE64, check_size, list, send_create, send_remove, send_update};
use crate::error::Error;
use base64::Engine as _;
use client::view::{FileCreate, FileUpdate, FileView};
use compose::stack::StackFile;
use service::{FileKind, STACK_LABEL, ServiceSpec};
use std::fmt;

/// A secret or config that a deploy has prepared. `Display` prints its line of the plan.
#[derive(Debug, Clone)]
pub(crate) struct Prepared {
    pub(crate) kind: FileKind,
    pub(crate) name: String,
    /// The id of the current version. After a dry run with a new value, this id names a version
    /// that was never stored.
    pub(crate) version: String,
    templated: bool,
    pub(crate) outcome: Outcome,
}

/// The action that a deploy takes for one secret or config.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Create,
    Update,
    Unchanged,
}

impl fmt::Display for Prepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let action = match self.outcome {
            Outcome::Create => "create",
            Outcome::Update => "update",
            Outcome::Unchanged => "unchanged",
        };
        write!(f, "{action:9} {} {}", self.kind, self.name)
    }
}

/// Creates a secret or config of `stack`, or updates it if its value or labels differ. Adds the
/// stack's label to its own. The node compares the old and new values itself, so no hash of the
/// value has to be stored.
///
/// If the value changes, the node updates the services outside the stack at once. It skips the
/// stack's own services, which the caller updates, so that their instances are replaced only once.
///
/// An existing secret or config that does not belong to the stack is never changed. It is accepted
/// only if it has the same value.
pub(crate) fn ensure(
    client: &Client,
    stack: &str,
    file: &StackFile,
    value: &[u8],
    dry_run: bool,
) -> Result<Prepared, Error> {
    let (kind, name, templated) = (file.kind, file.name.as_str(), file.templated);
    let mut labels = file.labels.clone();
    check_size(kind, name, value)?;
    labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    let data = BASE64.encode(value);
    let prepared =
        |view: FileView, outcome| Prepared { kind, name: view.name, version: view.version, templated, outcome };
    let Some(existing) = find(client, kind, name)? else {
        let created =
            send_create(client, kind, &FileCreate { name: name.to_owned(), labels, data, templated }, dry_run)?;
        return Ok(prepared(created.file, Outcome::Create));
    };
    if existing.templated != templated {
        return Err(
            Error::new(format!("the template_driver of {kind} {name} cannot change")).hint("give it a new name")
        );
    }
    let is_ours = belongs_to(&existing, stack);
    let request = FileUpdate { labels: is_ours.then_some(labels), data: Some(data) };
    let update = |dry_run: bool| {
        send_update(client, kind, name, &request, &format!("skip_stack={}&dry_run={dry_run}", encode(stack)))
    };
    // Use a dry run to find out whether the secret or config has changed. A real request has a side
    // effect even if nothing changed: services that were rolled back to an older version of the
    // value would be updated to the current one.
    let planned = update(true)?;
    match (planned.changed, is_ours) {
        (false, _) => Ok(prepared(planned.file, Outcome::Unchanged)),
        (true, true) => Ok(prepared(if dry_run { planned.file } else { update(false)?.file }, Outcome::Update)),
        (true, false) => {
            Err(Error::new(format!("{kind} {name} exists with another value and does not belong to stack {stack}"))
                .hint(format!("mark it as `external: true`, or remove it: shoal {kind} rm {name}")))
        }
    }
}

/// Checks that an external secret or config exists.
pub(crate) fn require(client: &Client, kind: FileKind, name: &str) -> Result<Prepared, Error> {
    let Some(view) = find(client, kind, name)? else {
        let error = Error::new(format!("external {kind} {name} does not exist"));
        return Err(error.hint(format!("create it: shoal {kind} create {name} FILE")));
    };
    Ok(Prepared {
        kind,
        name: view.name,
        version: view.version,
        templated: view.templated,
        outcome: Outcome::Unchanged,
    })
}

/// Sets the version of each reference in `spec` to the prepared one.
pub(crate) fn set_versions(spec: &mut ServiceSpec, prepared: &[Prepared]) {
    for file in &mut spec.template.files {
        if let Some(found) = prepared.iter().find(|prepared| file.refers_to(prepared.kind, &prepared.name)) {
            file.version.clone_from(&found.version);
            file.templated = found.templated;
        }
    }
}

/// Returns the secrets and configs that carry the label of `stack`.
pub(crate) fn owned_by(client: &Client, stack: &str) -> Result<Vec<(FileKind, FileView)>, Error> {
    let mut owned = Vec::new();
    for kind in FileKind::ALL {
        owned.extend(
            crate::commands::secret::list_if_supported(client, kind)?
                .into_iter()
                .filter(|view| belongs_to(view, stack))
                .map(|view| (kind, view)),
        );
    }
    Ok(owned)
}

/// Removes a stack's secrets and configs, as listed by [`owned_by`], and returns an output line for
/// each. Call it after removing the stack's `services`. A secret or config that another service
/// still uses is kept, with a warning.
pub(crate) fn remove(
    client: &Client,
    owned: Vec<(FileKind, FileView)>,
    services: &[String],
    dry_run: bool,
) -> Result<Vec<String>, Error> {
    let mut lines = Vec::new();
    for (kind, FileView { name, services: mut others, .. }) in owned {
        others.retain(|service| !services.contains(service));
        if !others.is_empty() {
            eprintln!("WARNING: {kind} {name} is kept, because these services use it: {}", others.join(", "));
            continue;
        }
        if !dry_run {
            send_remove(client, kind, &name, false)?;
        }
        lines.push(format!("{kind} {name}"));
    }
    Ok(lines)
}

/// Finds a secret or config by its exact name, never by an id prefix.
fn find(client: &Client, kind: FileKind, name: &str) -> Result<Option<FileView>, Error> {
    Ok(list(client, kind)?.into_iter().find(|view| view.name == name))
}

fn belongs_to(view: &FileView, stack: &str) -> bool {
    view.labels.get(STACK_LABEL).is_some_and(|label| label == stack)
}
