//! The section `x-mesh.backup` of a service.

use super::Nanos;
use crate::read::{Merge, Reader, forms, sections};
use yaml::Node;

sections! {
    /// The schedule, targets and retention of backups. The short form is the schedule alone.
    pub struct Backup = forms::first_key_or_all {
        schedule: String,
        time_zone: String,
        keep: Option<BackupKeep>,
        to: Vec<String> = targets,
        /// The key of a secret of the file.
        credentials: String,
        before: Vec<String> = hook,
        after: Vec<String> = hook,
        verify: Option<Nanos>,
        /// Keys of volumes, or their mount points.
        volumes: Vec<String> = forms::one_or_many,
    }

    /// The numbers of snapshots to keep.
    pub struct BackupKeep {
        last: u32,
        hourly: u32,
        daily: u32,
        weekly: u32,
        monthly: u32,
        yearly: u32,
    }
}

/// Reads one or more targets, which replace those of earlier files. A path that starts with `.` or
/// `~` becomes absolute.
fn targets(targets: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    targets.clear();
    for node in forms::items(node) {
        let mut target = String::new();
        match node.text().is_some_and(|text| text.starts_with(['.', '~'])) {
            true => forms::path(&mut target, node, reader),
            false => target.merge(node, reader),
        }
        targets.push(target);
    }
}

/// Reads a list of arguments, or a string for the container's shell.
fn hook(command: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    *command = match node.text() {
        Some("") => Vec::new(),
        Some(script) => ::service::BackupPolicy::shell(script),
        None => reader.list(node).into_iter().filter_map(|node| reader.scalar(node)).collect(),
    };
}
