//! The output of the backup commands, which one host and a mesh share.

use super::args::Snapshots;
use crate::error::Error;
use crate::output::{Column, Format, ago};
use backup::{Event, Forgotten, Restored, SnapshotInfo, Verified};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use text::quantity::show_total;
use text::words::{counted, printable};

const COLUMNS: [Column; 8] = [
    ("ID", "ID"),
    ("Time", "TIME"),
    ("Volumes", "VOLUMES"),
    ("Owner", "OWNER"),
    ("Host", "HOST"),
    ("Size", "SIZE"),
    ("Added", "ADDED"),
    ("Target", "TARGET"),
];
const MORE: [Column; 2] = [("Age", "AGE"), ("Bytes", "BYTES")];

/// Shows the events of a request on stderr. The bar appears only on a terminal, and is erased when
/// this is dropped.
#[derive(Debug)]
pub(crate) struct Progress {
    bar: ProgressBar,
    target: String,
}

impl Progress {
    pub(crate) fn new(target: &impl ToString) -> Self {
        let style = "{prefix:9} {bar:28} {bytes:>10}/{total_bytes:<10} {bytes_per_sec:>12}";
        let style = ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::with_draw_target(Some(0), ProgressDrawTarget::stderr_with_hz(10));
        Self { bar: bar.with_style(style).with_finish(ProgressFinish::AndClear), target: target.to_string() }
    }

    /// Shows the progress that a node reports.
    pub(super) fn step(&self, name: &str, bytes: u64, total_bytes: u64) {
        if self.bar.prefix() != name {
            self.bar.reset();
            self.bar.set_prefix(name.to_owned());
        }
        self.bar.set_length(total_bytes.max(bytes));
        self.bar.set_position(bytes);
    }

    pub(crate) fn show(&mut self, event: Event) {
        match event {
            Event::Progress { phase, bytes, total_bytes } => {
                self.step(&phase.to_string(), bytes, total_bytes);
            }
            Event::Created => self.bar.suspend(|| eprintln!("created a repository in {}", self.target)),
            Event::Warning(text) => self.bar.suspend(|| eprintln!("WARNING: {}", printable(&text))),
        }
    }
}

fn volumes(snapshot: &SnapshotInfo) -> String {
    if snapshot.mesh {
        return "(mesh)".to_owned();
    }
    printable(&snapshot.volumes.keys().map(String::as_str).collect::<Vec<_>>().join(","))
}

fn time(snapshot: &SnapshotInfo) -> String {
    format!("{:.0}", text::time::timestamp(snapshot.time_ms.saturating_mul(1_000_000)))
}

/// Prints the id of a new snapshot on stdout, and its description on stderr.
pub(crate) fn saved(target: &str, snapshot: &SnapshotInfo, frozen_ms: Option<u64>) {
    let mut facts = vec![show_total(snapshot.bytes)];
    // A node does not tell the members of projects by how much a repository grew.
    if crate::commands::connection::direct_target().is_none() {
        facts.push(show_total(snapshot.added_bytes) + " added");
    }
    facts.extend(frozen_ms.map(|ms| format!("frozen for {ms} ms")));
    // One write, because a remote client gets stdout and stderr in separate streams.
    let line = format!("backed up {} to {target}: {}\n", volumes(snapshot), facts.join(", "));
    eprint!("{line}");
    println!("{}", snapshot.short_id());
}

pub(crate) fn forgotten(target: &str, forgotten: &Forgotten) {
    let Forgotten { removed, kept, freed_bytes } = forgotten;
    let freed =
        freed_bytes.map_or_else(|| "a later backup frees the space".to_owned(), |bytes| show_total(bytes) + " freed");
    eprintln!("snapshots in {target}: {kept} kept, {} deleted, {freed}", removed.len());
}

/// Describes a restored snapshot on stderr.
pub(crate) fn restored(target: &str, snapshot: &SnapshotInfo, bytes: Option<u64>) {
    let id = snapshot.short_id();
    let age = ago(snapshot.time_ms).to_lowercase();
    let host = printable(&snapshot.host);
    let size = bytes.map(|bytes| format!(": {}", show_total(bytes))).unwrap_or_default();
    eprintln!("restored snapshot {id} of {} ({age}) from {target}, made on {host}{size}", time(snapshot));
}

/// Prints the name of a volume that this host has restored on stdout, and the details on stderr.
pub(crate) fn restored_here(target: &str, name: &str, Restored { snapshot, bytes, previous }: &Restored) {
    restored(target, snapshot, Some(*bytes));
    if let Some(previous) = previous {
        eprintln!("the replaced data is now in the volume {previous}; remove it with `shoal volume rm`");
    }
    if snapshot.volumes.len() > 1 {
        eprintln!("the volumes {} belong together: use --snapshot {} for each", volumes(snapshot), snapshot.short_id());
    }
    println!("{name}");
}

pub(crate) fn verified(target: &str, verified: &Verified) {
    let Verified { snapshots, read_bytes, stored_bytes: _, repaired } = *verified;
    let repaired = if repaired == 0 { String::new() } else { format!(", {repaired} damaged files repaired") };
    println!("{target}: ok, {}, {} read{repaired}", counted(snapshots, "snapshot"), show_total(read_bytes));
}

/// Prints snapshots with the names of their targets, oldest first.
pub(crate) fn snapshots(args: &Snapshots, mut found: Vec<(String, SnapshotInfo)>) -> Result<(), Error> {
    found.sort_by_key(|(_, snapshot)| snapshot.time_ms);
    if args.quiet {
        let mut seen = BTreeSet::new();
        let ids = found.iter().map(|(_, snapshot)| snapshot.short_id());
        ids.filter(|id| seen.insert(*id)).for_each(|id| println!("{id}"));
        return Ok(());
    }
    let rows: Vec<Value> = found.iter().map(|(target, snapshot)| row(target, snapshot)).collect();
    print!("{}", Format::parse(args.format.as_deref())?.render(&rows, &COLUMNS, &MORE)?);
    Ok(())
}

fn row(target: &str, snapshot: &SnapshotInfo) -> Value {
    let owner = snapshot.owner.as_ref().map(|owner| owner.replica().unwrap_or_else(|| owner.service.clone()));
    json!({
        "ID": snapshot.short_id(),
        "Time": time(snapshot),
        "Age": ago(snapshot.time_ms),
        "Volumes": volumes(snapshot),
        "Owner": printable(&owner.unwrap_or_default()),
        "Host": printable(&snapshot.host),
        "Size": show_total(snapshot.bytes),
        "Bytes": snapshot.bytes,
        "Added": show_total(snapshot.added_bytes),
        "Target": target,
    })
}
