//! Chooses between the host's single disks and interfaces, and their sums in its ring.
//!
//! Both have the same names, so a query must never get both for one time. It gets the sums only for
//! the times in which no process recorded the details.

use crate::metrics::names::{DETAIL_LABEL, host_metric};
use crate::series::Millis;
use engine::observe::{Field, HostField};
use promql::{STALE, is_stale};

/// The parts of the key of a series that every sample of the details has.
pub(super) const REFERENCE: [&str; 5] =
    ["node_scrape_collector_success", "collector", "netdev", DETAIL_LABEL.0, DETAIL_LABEL.1];

/// Returns the metrics of the sums.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    let all = HostField::ALL.iter().map(|&field| host_metric(field).name);
    all.filter(|name| name.starts_with("node_disk_") || name.starts_with("node_network_"))
}

/// Returns true for the parts of the key of a sum.
pub(super) fn is_sum(parts: &[&str]) -> bool {
    parts.len() == 1 && names().any(|name| name == parts[0])
}

/// Interrupts `sum` wherever the series [`REFERENCE`], with the samples `reference`, exists.
pub(super) fn interrupt(sum: &mut Vec<(Millis, f64)>, reference: &[(Millis, f64)]) {
    sum.retain(|&(time, _)| {
        let earlier = &reference[..reference.partition_point(|sample| sample.0 <= time)];
        earlier.last().is_none_or(|sample| is_stale(sample.1))
    });
    let Some(&(first, _)) = sum.first() else { return };
    let starts = reference.split(|sample| is_stale(sample.1)).filter_map(|run| run.first());
    sum.extend(starts.filter(|start| start.0 > first).map(|start| (start.0, STALE)));
    sum.sort_by_key(|sample| sample.0);
}
