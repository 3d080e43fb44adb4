//! The output of the backup commands, which one host and a mesh share.

use super::args::Snapshots;
use crate::error::Error;
use crate::output::{Column, Format, ago};
use backup::{Event, Forgotten, Restored, Saved, SnapshotInfo, Verified};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressStyle};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use text::quantity::show_total;
use text::words::printable;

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

pub(super) fn volumes(snapshot: &SnapshotInfo) -> String {
    if snapshot.mesh {
        return "(mesh)".to_owned();
    }
    printable(&snapshot.volumes.keys().map(String::as_str).collect::<Vec<_>>().join(","))
}

pub(super) fn time(snapshot: &SnapshotInfo) -> String {
    format!("{:.0}", text::time::timestamp(snapshot.time_ms.saturating_mul(1_000_000)))
}

/// Prints the id of a new snapshot on stdout, and its description on stderr.
pub(crate) fn saved(target: &str, saved: &Saved) {
    let Saved { snapshot, frozen_ms, read_bytes: _ } = saved;
    let size = show_total(snapshot.bytes);
    let added = show_total(snapshot.added_bytes);
    eprintln!("backed up {} to {target}: {size}, {added} added, frozen for {frozen_ms} ms", volumes(snapshot));
    println!("{}", snapshot.short_id());
}

pub(crate) fn forgotten(target: &str, forgotten: &Forgotten) {
    let Forgotten { removed, kept, freed_bytes } = forgotten;
    let freed =
        freed_bytes.map_or_else(|| "a later backup frees the space".to_owned(), |bytes| show_total(bytes) + " freed");
    eprintln!("snapshots in {target}: {kept} kept, {} deleted, {freed}", removed.len());
}

/// Prints the name of a restored volume on stdout, and the snapshot's description on stderr.
pub(crate) fn restored(name: &str, restored: &Restored) {
    let Restored { snapshot, bytes, previous } = restored;
    let age = ago(snapshot.time_ms).to_lowercase();
    let host = printable(&snapshot.host);
    eprintln!(
        "restored {} from snapshot {} of {} ({age}), made on {host}",
        show_total(*bytes),
        snapshot.short_id(),
        time(snapshot)
    );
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
    println!("{target}: ok, {snapshots} snapshots, {} read{repaired}", show_total(read_bytes));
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
    let owner = snapshot.owner.as_ref().map(|owner| match owner.slot {
        Some(slot) => format!("{}.{}", owner.service, u64::from(slot) + 1),
        None => owner.service.clone(),
    });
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
