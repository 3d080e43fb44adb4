//! `shoal service history|rollback`.

use super::list::warn;
use super::wait::{Baseline, Wait, wait_for_updates};
use crate::error::Error;
use crate::output::ago;
use crate::output::listing::{Entry, Form, Output, print_document, shown_image};
use clap::Args;
use client::{Client, request};
use service::history::RevisionSummary;

/// List the revisions of a service
#[derive(Debug, Args)]
pub(crate) struct History {
    /// Service name or ID
    service: String,
    #[command(flatten)]
    output: Output,
}

/// Roll back a service to its last healthy revision
#[derive(Debug, Args)]
pub(crate) struct Rollback {
    /// Service name or ID
    service: String,
    /// Restore this revision of `shoal service history`, even if it was not healthy
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    #[command(flatten)]
    wait: Wait,
    /// Print the restored service configuration without applying it
    #[arg(long)]
    dry_run: bool,
}

/// Lists the revisions of a service, oldest first.
pub(crate) fn history(client: &Client, history: &History) -> Result<(), Error> {
    let revisions = client.call(&request::ServiceHistory { name: history.service.clone() })?;
    let entry = |revision: &RevisionSummary| Entry {
        id: revision.number.to_string(),
        name: revision.number.to_string(),
        cells: vec![
            revision.number.to_string(),
            ago(revision.created_ms),
            shown_image(&revision.image, history.output.no_trunc),
            format!("{}{}", revision.outcome.word(), if revision.current { " (current)" } else { "" }),
            revision.restores.map_or_else(|| revision.changes.join(", "), |number| format!("rollback to {number}")),
        ],
    };
    history.output.print(&["REVISION", "CREATED", "IMAGE", "OUTCOME", "CHANGES"], &revisions, entry)
}

/// Runs `shoal service rollback`.
pub(crate) fn rollback(client: &Client, rollback: &Rollback) -> Result<(), Error> {
    let Rollback { service, to, wait, dry_run } = rollback;
    roll_back(client, service, *to, *dry_run, wait)
}

/// Rolls a service back to revision `to`, or to its last healthy one, and says which that is.
pub(super) fn roll_back(
    client: &Client,
    service: &str,
    to: Option<u64>,
    dry_run: bool,
    wait: &Wait,
) -> Result<(), Error> {
    let view = client.call(&request::ServiceRollback { name: service.to_owned(), revision: to, dry_run })?;
    let spec = &view.service.spec;
    let number = view.service.history.current.and_then(|origin| origin.restores);
    let target = number.map_or_else(|| "the previous revision".to_owned(), |number| format!("revision {number}"));
    let action = if dry_run { "would roll back" } else { "rolling back" };
    eprintln!("{}: {action} to {target} ({})", spec.name, shown_image(&spec.template.container.image, false));
    warn(&view);
    if dry_run {
        print_document(Form::Json, spec)?;
        return Ok(());
    }
    println!("{}", spec.name);
    let mut baseline = Baseline::default();
    baseline.written_ms.extend(view.written_ms().map(|time| (spec.name.clone(), time)));
    wait_for_updates(client, std::slice::from_ref(&spec.name), &baseline, wait)
}
