//! Keeps this host's newest samples across a reboot, which empties the rings.
//!
//! Before a planned reboot, the node moves the rings into blocks. After every start, it fills the
//! last gap in its samples from the summary that a peer keeps.

use super::metrics::KEEPERS_QUERIED;
use super::summaries::{self, AGE_MAX_MS};
use super::{Caller, Fleet, FleetError, Request, Work, now_ms};
use base::poll::Attempts;
use observe::Host;
use observe::selector::Selector;
use observe::series::{Millis, Series};
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tracing::{debug, warn};

/// A series that has a sample whenever the host was sampled.
const REFERENCE_SERIES: &str = "node_memory_MemTotal_bytes";
/// The longest span that a peer returns. Compaction empties the rings every 15 minutes.
const SPAN_MAX_MS: Millis = 20 * 60_000;
/// A pause of more than this many sampling intervals is a gap.
const GAP_INTERVALS: Millis = 3;
/// Delays in seconds before the attempts to ask the peers, which may be booting too.
const DELAYS: [u64; 5] = [1, 4, 15, 60, 240];
/// Maximum time for saving the samples before a reboot.
const SAVE_WITHIN: Duration = Duration::from_secs(10);

/// Moves the samples in the rings to the disk.
pub async fn save(roots: engine::Roots) {
    let saving = host::spawn_blocking(move || {
        let host = Host::open_existing(&roots);
        host.lock_compaction()?.map_or(Ok(()), |_lock| host.compact_metrics(now_ms()))
    });
    if let Ok(Ok(Err(error))) = tokio::time::timeout(SAVE_WITHIN, saving).await {
        warn!("failed to save the metrics before the reboot: {error}");
    }
}

/// Fills the last gap before the start of this node.
pub(crate) async fn run(fleet: Fleet) {
    let started = now_ms();
    let find = move |host: &Host| {
        let settings = host.engine().observe_settings()?;
        let earliest = started - AGE_MAX_MS;
        let mut times = vec![earliest, started];
        times.extend(sample_times(&host.samples(&reference(), earliest, started)?));
        Ok(last_gap(times, settings.interval_ms.cast_signed()).filter(|_| settings.enabled))
    };
    let Ok(Some(gap)) = fleet.blocking(Work::Read, find).await else { return };
    let mut attempts = Attempts::with_pauses(DELAYS.map(Duration::from_secs).into_iter());
    while attempts.again().await {
        match fill(&fleet, gap).await {
            Ok(()) => return,
            Err(error) => debug!("failed to fetch this node's summary: {error}"),
        }
    }
}

fn last_gap(mut times: Vec<Millis>, interval: Millis) -> Option<Recall> {
    times.sort_unstable();
    let gap = times.windows(2).rfind(|pair| pair[1] - pair[0] > GAP_INTERVALS.saturating_mul(interval))?;
    Some(Recall { since: gap[0] + interval / 2, until: gap[1] - interval / 2 })
}

async fn fill(fleet: &Fleet, gap: Recall) -> Result<(), FleetError> {
    let mut nodes = fleet.nodes(None).await?;
    // A worker is not trusted to write this node's history.
    nodes.retain(|node| node.peer.as_ref().is_some_and(|member| member.role.is_trusted()));
    let keepers = fleet.me().await?.keepers(&nodes, KEEPERS_QUERIED);
    let all = fleet.ask_all(keepers, &gap).await?;
    let count = |summary: &Vec<Series>| sample_times(summary).count();
    let mut summary = all.answers.into_iter().map(|(_, summary)| summary).max_by_key(count).unwrap_or_default();
    for series in &mut summary {
        series.samples.retain(|(time, _)| (gap.since..=gap.until).contains(time));
    }
    let summary = summaries::accepted(summary, 0, now_ms());
    if summary.is_empty() {
        return all.failures.into_iter().next().map_or(Ok(()), |(_, error)| Err(error));
    }
    fleet
        .blocking(Work::Write, move |host| host.head_writer("backfill").append(&summary).map_err(FleetError::failed))
        .await
}

fn reference() -> Selector {
    REFERENCE_SERIES.parse().expect("the selector is valid")
}

fn sample_times(series: &[Series]) -> impl Iterator<Item = Millis> + '_ {
    series.iter().flat_map(|series| &series.samples).map(|(time, _)| *time)
}

/// Asks a node for the end of the caller's summary between two times.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Recall {
    since: Millis,
    until: Millis,
}

impl Request for Recall {
    const KIND: &'static str = "recall-summary";
    type Answer = Vec<Series>;

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Vec<Series>, FleetError> {
        let id = caller.peer.ok_or_else(|| FleetError::invalid("a node keeps no summaries of itself"))?.to_string();
        let name = fleet.nodes(Some(&id)).await?.remove(0).name;
        let since = self.since.saturating_add(caller.offset_ms);
        let until = self.until.saturating_add(caller.offset_ms);
        let read = move |host: &Host| {
            let last = sample_times(&host.samples_of(Some(&name), &reference(), since, until)?).max();
            let Some(last) = last else { return Ok(Vec::new()) };
            summaries::read(host, &name, since.max(last - SPAN_MAX_MS), until)
        };
        let summary = fleet.blocking(Work::Metrics, read).await?;
        Ok(summaries::accepted(summary, -caller.offset_ms, now_ms() - caller.offset_ms))
    }
}
