//! Describes the state of scheduled backups.

use super::ago;
use client::view::BackupStatus;
use std::time::Duration;
use text::quantity::{show_duration, show_total};

/// Returns the cell of a volume: its oldest last backup over all targets, and any problem.
pub(crate) fn cell(backups: &[BackupStatus]) -> String {
    let Some(last_ms) = backups.iter().map(|backup| backup.last_ms).min() else { return String::new() };
    let problem = backups.iter().find_map(problem).map(|word| format!(" ({word})"));
    // Snapshots may exist from before the policy, or from a former mesh.
    last_ms.map_or_else(|| "pending".to_owned(), ago) + &problem.unwrap_or_default()
}

fn problem(backup: &BackupStatus) -> Option<&'static str> {
    backup.error.as_ref().map(|_| "failing").or_else(|| backup.is_overdue.then_some("overdue"))
}

/// Returns one line about the last backup of a replica.
pub(crate) fn line(backup: &BackupStatus) -> String {
    let time = |ms| show_duration(Duration::from_millis(ms));
    let mut line = format!("{} to {}: {}", backup.replica, backup.target, cell(std::slice::from_ref(backup)));
    if backup.last_ms.is_some() {
        line += &format!(
            ", {} in {}, frozen for {}, copies: {}, verified: {}",
            show_total(backup.bytes),
            time(backup.duration_ms),
            time(backup.frozen_ms),
            backup.copies.len(),
            backup.verified_ms.map_or_else(|| "never".to_owned(), ago),
        );
    }
    line + &backup.error.as_ref().map(|error| format!("; {error}")).unwrap_or_default()
}
