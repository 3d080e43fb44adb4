//! Samples this host, and sends its most important series to two peers.
//!
//! The peers keep these summaries, so that graphs still show a node after it has died. A summary
//! has the names and labels of the original series, and the same query reads both.

use super::{Caller, ErrorKind, Fleet, FleetError, Node, Request, Work, now_ms};
use base::controller::{Controller, Failure, Next};
use kernel::sync::locked;
use observe::Host;
use observe::metrics::MESH_WIDE;
use observe::selector::Selector;
use observe::series::{Labels, Millis, NAME, Series};
use p2p::membership::Liveness;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};
use std::time::Duration;
use tracing::{debug, warn};

/// Number of peers that keep the summaries of a node.
const KEEPERS: usize = 2;
/// The sampled series of a summary: the host's ring, and four of each container of a service.
static SELECTORS: LazyLock<[Selector; 2]> = LazyLock::new(|| {
    let figures = "cpu_usage_seconds_total|memory_working_set_bytes|network_(receive|transmit)_bytes_total";
    let services = format!(r#"{{__name__=~"container_({figures})",service!=""}}"#);
    [r#"{__name__=~"(node|machine)_.+",id=""}"#, &services].map(|text| text.parse().expect("the selector is valid"))
});
/// Maximum number of sampled series in a summary. It is enough for the host and 100 containers.
const SERIES_MAX: usize = 450;
/// Number of routes whose requests a summary has too.
pub const SUMMARY_ROUTES: usize = 20;
/// Maximum number of series of these routes.
const ROUTE_SERIES_MAX: usize = 24 * SUMMARY_ROUTES;
/// Maximum number of waiting samples of one such series.
const ROUTE_SAMPLES_MAX: usize = 8;
/// Maximum size of the labels of one series.
const LABEL_BYTES_MAX: usize = 1_024;
/// A peer that is new or was unreachable gets the samples of this many intervals.
const INTERVALS_MAX: Millis = 30;
/// Maximum number of samples that a node accepts from one peer in a minute. The peer can then not
/// fill the store quickly.
const SAMPLES_PER_MINUTE_MAX: usize = 100_000;
/// Samples are accepted only if their time is this close to the present.
pub(crate) const AGE_MAX_MS: Millis = 24 * 3_600_000;
const AHEAD_MAX_MS: Millis = 10_000;

/// The samples of this node's busiest routes that wait for the next summary.
#[derive(Debug, Default)]
pub struct Requests(Mutex<BTreeMap<Labels, Vec<(Millis, f64)>>>);

impl Requests {
    /// Keeps the latest samples of `series`, within the limits of a summary.
    pub fn add(&self, series: impl Iterator<Item = Series>) {
        let mut waiting = locked(&self.0);
        for Series { labels, samples } in series {
            if waiting.len() < ROUTE_SERIES_MAX || waiting.contains_key(&labels) {
                let known = waiting.entry(labels).or_default();
                known.extend(samples);
                known.drain(..known.len().saturating_sub(ROUTE_SAMPLES_MAX));
            }
        }
    }

    fn take(&self) -> Vec<Series> {
        std::mem::take(&mut *locked(&self.0)).into_iter().map(|(labels, samples)| Series { labels, samples }).collect()
    }
}

/// Takes part in sampling the host, and sends summaries.
pub(crate) struct Sender {
    fleet: Fleet,
    /// Keeps the sampling alive. `None` before the first pass.
    sampling: Option<Box<dyn Send + Sync>>,
    interval: Millis,
    /// The time up to which each keeper has the samples, by node id.
    sent: BTreeMap<String, Millis>,
}

impl Sender {
    /// Runs the passes, and never returns.
    pub(crate) async fn run(mut self, mut controller: Controller) {
        loop {
            controller.next().await;
            controller.done(self.pass().await);
        }
    }

    async fn pass(&mut self) -> Result<Next, Failure> {
        if self.sampling.is_none() {
            let start = |host: &Host| Ok((host.engine().observe_settings()?, host.sample()?));
            let started = self.fleet.blocking(Work::Read, start).await;
            let started = started.inspect_err(|error| warn!("failed to start sampling the host: {error}"));
            let Some((settings, sampling)) = started.ok().filter(|(settings, _)| settings.enabled) else {
                return Ok(Next::OnWake);
            };
            self.interval = Millis::try_from(settings.interval_ms).unwrap_or(Millis::MAX).max(1);
            self.sampling = Some(Box::new(sampling));
        } else if let Err(error) = self.send(now_ms() - self.delay() / 2).await {
            // The queries of clients can cause this, so it is no failure of the controller.
            debug!("failed to send summaries: {error}");
        }
        let pause = self.interval - (now_ms() - self.delay()).rem_euclid(self.interval);
        Ok(Next::After(Duration::from_millis(pause.unsigned_abs())))
    }

    pub(crate) fn new(fleet: Fleet) -> Self {
        Self { fleet, sampling: None, interval: 1, sent: BTreeMap::new() }
    }

    /// Monitors sample at multiples of the interval. They get this long to write their samples.
    fn delay(&self) -> Millis {
        (self.interval / 2).min(1_000)
    }

    async fn send(&mut self, until: Millis) -> Result<(), FleetError> {
        let routes = self.fleet.process().map(|process| process.requests.take()).unwrap_or_default();
        let keepers = self.keepers().await?;
        // A time in the future is left from before the clock was set back.
        self.sent.retain(|id, sent| *sent < until && keepers.iter().any(|node| node.id == *id));
        let earliest = until.saturating_sub(self.interval.saturating_mul(INTERVALS_MAX)).max(0);
        let since = |node: &Node| self.sent.get(&node.id).map_or(earliest, |sent| earliest.max(sent + 1));
        let Some(first) = keepers.iter().map(since).min() else { return Ok(()) };
        let own = move |host: &Host| Ok(host.recent_samples(&*SELECTORS, first, until, SERIES_MAX));
        let mut series = self.fleet.blocking(Work::Read, own).await?;
        series.retain(belongs);
        let summary = |node| [after(&series, since(node)), routes.clone()].concat();
        let requests =
            keepers.iter().map(|node| (node.clone(), Keep { interval_ms: self.interval, series: summary(node) }));
        let all = self.fleet.ask_each(requests.collect()).await?;
        self.sent.extend(all.answers.into_iter().map(|(node, ())| (node.id, until)));
        for (node, error) in all.failures {
            debug!("failed to send summaries: {}", error.on(&node.name));
        }
        Ok(())
    }

    async fn keepers(&self) -> Result<Vec<Node>, FleetError> {
        let mut nodes = self.fleet.nodes(None).await?;
        let Some(me) = nodes.iter().find(|node| node.peer.is_none()).cloned() else { return Ok(Vec::new()) };
        nodes.retain(|node| node.peer.as_ref().is_some_and(|member| member.liveness == Liveness::Alive));
        Ok(me.keepers(&nodes, KEEPERS))
    }
}

/// Returns the summary that this host keeps of `node`.
pub(crate) fn read(host: &Host, node: &str, since: Millis, until: Millis) -> Result<Vec<Series>, FleetError> {
    let of = Some(node);
    let [own, services] = &*SELECTORS;
    // A host with hundreds of containers exceeds the limit of a query. Its own series still count.
    let mut containers = host.samples_of(of, services, since, until).unwrap_or_default();
    // If there are too many series, the same containers are left out each time.
    containers.sort_by(|one, other| one.labels.get("name").cmp(&other.labels.get("name")));
    Ok(host.samples_of(of, own, since, until)?.into_iter().chain(containers).filter(belongs).take(SERIES_MAX).collect())
}

/// Returns true if a summary may hold this series.
fn belongs(series: &Series) -> bool {
    let is_of_route = series.labels.get(NAME).is_some_and(|name| name.starts_with("shoal_route_"));
    series.labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() <= LABEL_BYTES_MAX
        && !series.labels.contains_key(MESH_WIDE)
        && (is_of_route || SELECTORS.iter().any(|selector| selector.matches(&series.labels)))
}

fn after(series: &[Series], since: Millis) -> Vec<Series> {
    let cut = |series: &Series| Series {
        labels: series.labels.clone(),
        samples: series.samples.iter().filter(|(time, value)| *time >= since && value.is_finite()).copied().collect(),
    };
    series.iter().map(cut).filter(|series| !series.samples.is_empty()).collect()
}

/// Asks a node to keep summary series of the caller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Keep {
    /// The caller's sampling interval. A graph ends about this long after the last sample.
    interval_ms: Millis,
    series: Vec<Series>,
}

impl Request for Keep {
    const KIND: &'static str = "summaries";
    type Answer = ();

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<(), FleetError> {
        let id = caller.peer.ok_or_else(|| FleetError::invalid("a node keeps no summaries of itself"))?.to_string();
        let name = fleet.nodes(Some(&id)).await?.remove(0).name;
        // Summaries are stored by name. This fails if the caller has taken another member's name.
        if fleet.nodes(Some(&name)).await?[0].id != id {
            return Err(FleetError::new(ErrorKind::Conflict, format!("another node is called {name}")));
        }
        let series = accepted(self.series, caller.offset_ms, now_ms());
        let samples = series.iter().map(|series| series.samples.len()).sum();
        if samples == 0 {
            return Ok(());
        }
        if !fleet.0.quota.lock().expect("the lock is not poisoned").take(id, samples, now_ms()) {
            return Err(FleetError::new(ErrorKind::Busy, "too many samples in one minute"));
        }
        fleet
            .blocking(Work::Write, move |host| {
                host.append_summaries(&name, self.interval_ms, &series).map_err(FleetError::failed)
            })
            .await
    }
}

/// Returns the valid part of a peer's summary, with times by this host's clock.
pub(crate) fn accepted(series: Vec<Series>, offset_ms: Millis, now: Millis) -> Vec<Series> {
    let checked = |mut series: Series| {
        series.samples.iter_mut().for_each(|(time, _)| *time = time.saturating_add(offset_ms));
        series.samples.retain(|(time, _)| (now - AGE_MAX_MS..=now + AHEAD_MAX_MS).contains(time));
        series.samples.sort_by_key(|(time, _)| *time);
        series.samples.dedup_by_key(|(time, _)| *time);
        series
    };
    series
        .into_iter()
        .take(SERIES_MAX + ROUTE_SERIES_MAX)
        .filter(belongs)
        .map(checked)
        .filter(|series| !series.samples.is_empty())
        .collect()
}

/// The number of samples that each peer has sent in the current minute.
#[derive(Debug, Default)]
pub(crate) struct Quota {
    minute: Millis,
    used: BTreeMap<String, usize>,
}

impl Quota {
    /// Counts `samples` for the peer `id`. Returns false if the peer has sent too many.
    fn take(&mut self, id: String, samples: usize, now: Millis) -> bool {
        if self.minute != now / 60_000 {
            *self = Self { minute: now / 60_000, used: BTreeMap::new() };
        }
        let used = self.used.entry(id).or_default();
        *used = used.saturating_add(samples);
        *used <= SAMPLES_PER_MINUTE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(labels: &[(&str, &str)], times: &[Millis]) -> Series {
        let labels = labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Series { labels, samples: times.iter().map(|time| (*time, 1.0)).collect() }
    }

    #[test]
    fn only_summary_series_of_the_present_are_accepted() {
        let now = 2 * AGE_MAX_MS;
        let load = [("__name__", "node_load1")];
        let memory = [("__name__", "container_memory_working_set_bytes"), ("service", "web")];
        let sent = vec![
            series(&load, &[now - 5, 0, now - 9, now - 5, Millis::MAX]),
            series(&memory, &[now - 5]),
            series(&memory[..1], &[now - 5]),
            series(&[load[0], (MESH_WIDE, "1")], &[now - 5]),
            series(&[("__name__", "http_requests_total")], &[now - 5]),
            series(&[load[0], ("note", &"x".repeat(LABEL_BYTES_MAX))], &[now - 5]),
        ];
        assert_eq!(accepted(sent, 5, now), [series(&load, &[now - 4, now]), series(&memory, &[now])]);
    }

    #[test]
    fn a_peer_that_sends_too_much_waits_for_the_next_minute() {
        let mut quota = Quota::default();
        let mut take = |id: &str, samples, now| quota.take(id.to_owned(), samples, now);
        assert!(take("a", SAMPLES_PER_MINUTE_MAX, 0) && !take("a", 1, 59_000));
        assert!(take("b", 1, 59_000) && take("a", 1, 60_000));
    }
}
