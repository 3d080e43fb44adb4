//! Stores the series that only a node knows: the requests of its proxy, and the state of the mesh.
//!
//! `docs/reference/metrics.md` lists them. Monitors sample the containers and the host.

mod mesh;
mod requests;

pub(crate) use mesh::sends_copies;

use base::controller::{Controller, Next, RunsOn};
use cluster::Startup;
use fleet::summaries::SUMMARY_ROUTES;
use fleet::{Fleet, FleetError, NodeProcess, Work, now_ms};
use kernel::file::{self, Unsynced};
use kernel::sync::locked;
use observe::Host;
use observe::series::{Labels, Millis, NAME, Series};
use observe::store::HeadWriter;
use operation::BackupReports;
use requests::{Ledger, Targets};
use routes::Route;
use routes::control::{Answers, Request};
use routes::stats::{RouteCounts, Stats};
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tracing::debug;
use traffic::routes::Routes;
use traffic::routes::certificates::Certificates;
use traffic::routes::edge::proxy::{self, ProxyError};
use traffic::routes::edge::{Edge, State};

/// The file in the run directory with the readings of the last round.
const READINGS: &str = "route-readings.json";
/// The longest wait for the proxy. The next round gets the requests that this one has missed.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// With more routes, the list of their names could exceed the size of a request to the proxy.
const NAMED_ROUTES_MAX: usize = 500;
/// Number of series in one head file. It bounds the labels that are in memory at a time.
const HEAD_SERIES: usize = 4_000;

/// Starts recording, unless the host's settings turn sampling off.
pub fn start(node: &mut Startup, fleet: &Fleet, routes: &Routes, backups: Arc<dyn BackupReports>) {
    let settings = fleet.host().ok().and_then(|host| host.engine().observe_settings().ok());
    let Some(settings) = settings.filter(|settings| settings.enabled) else { return };
    let interval = settings.interval_ms.cast_signed().max(1);
    node.control("recorder", |controller| {
        run(controller, fleet.clone(), routes.edge.clone(), routes.certificates.clone(), backups, interval)
    });
}

async fn run(
    mut controller: Controller,
    fleet: Fleet,
    edge: Edge,
    certificates: Certificates,
    backups: Arc<dyn BackupReports>,
    interval: Millis,
) {
    let mut requests = RequestRecorder { edge, ledger: None, backlog: None, heads: Heads::named("requests") };
    let mesh_heads = Heads::named("mesh");
    let mut open = mesh::Open::default();
    // The times of the previous round and of the next one. `None` before the first pass.
    let mut times: Option<(Millis, Millis)> = None;
    controller.runs_on(RunsOn::EveryNodeByRank);
    loop {
        let turn = controller.next().await;
        if let Some(((previous, now), process)) = times.zip(fleet.process()) {
            requests.round(&fleet, process, previous.clamp(now - interval, now - 1), now).await;
            let is_writer = mesh::is_writer(&turn);
            if (open.is_in_use(now) || is_writer)
                && let Some(gauges) = mesh::gauges(process, &certificates, &*backups, &turn, now).await
            {
                mesh_heads.append(&fleet, open.samples(gauges, is_writer, now).into_iter()).await;
            }
        } else {
            requests.resume(&fleet).await;
            open = mesh::Open::load(&fleet, now_ms()).await;
        }
        // Two nodes store the series of the mesh, and their samples should have equal times.
        let ended = now_ms();
        let pause = interval - ended.rem_euclid(interval);
        times = Some((times.map_or(ended, |(_, now)| now), ended + pause));
        controller.done(Ok(Next::After(Duration::from_millis(pause.unsigned_abs()))));
    }
}

struct RequestRecorder {
    edge: Edge,
    /// `None` until it is known which requests the proxy had counted before this node started.
    ledger: Option<Ledger>,
    /// The last round of the previous process, and the proxy's counters at the start of this one.
    backlog: Option<(Millis, Vec<RouteCounts>)>,
    heads: Heads,
}

impl RequestRecorder {
    /// Continues from the readings of the previous process. It asks the proxy at once, because an
    /// upgrade is about to replace it.
    async fn resume(&mut self, fleet: &Fleet) {
        let read = |host: &Host| std::fs::read(host.engine().roots().run.join(READINGS)).map_err(FleetError::failed);
        let saved = fleet.blocking(Work::Read, read).await.ok().and_then(|bytes| Ledger::restore(&bytes));
        let (Some((mut ledger, time)), Some(folder)) = (saved, self.edge.folder()) else {
            return self.read_proxy().await;
        };
        let answer = tokio::time::timeout(ANSWER_WITHIN, changed_routes(folder, Some(&mut ledger))).await;
        self.backlog = Some((time, answer.ok().and_then(Result::ok).unwrap_or_default()));
        self.ledger = Some(ledger);
    }

    async fn round(&mut self, fleet: &Fleet, process: &NodeProcess, mut previous: Millis, now: Millis) {
        // The services of the routes are not known yet.
        if self.edge.state().is_none() {
            return;
        }
        if let Some((time, routes)) = self.backlog.take().filter(|(_, routes)| !routes.is_empty()) {
            // The series begin at the stop, so that its requests do not look like a burst.
            previous = previous.min(time.saturating_add(1));
            self.count(&routes);
        }
        if let Some(ledger) = &mut self.ledger {
            ledger.set_owners(fleet.project_ids().await);
        }
        self.read_proxy().await;
        let entries = self.ledger.as_mut().map(|ledger| ledger.take(now)).unwrap_or_default();
        self.save(fleet, now).await;
        if !entries.is_empty() {
            process.requests.add(entries.iter().take(SUMMARY_ROUTES).flat_map(|entry| entry.series(previous, now)));
            self.heads.append(fleet, entries.into_iter().flat_map(move |entry| entry.series(previous, now))).await;
        }
    }

    async fn save(&self, fleet: &Fleet, now: Millis) {
        let Some(bytes) = self.ledger.as_ref().map(|ledger| ledger.save(now)) else { return };
        let write = move |host: &Host| {
            let path = host.engine().roots().run.join(READINGS);
            let written = file::replace_private_unsynced(&path, &bytes, Unsynced::UntilReboot);
            // With older readings, the next process would count requests twice.
            written.inspect_err(|_| drop(std::fs::remove_file(&path))).map_err(FleetError::failed)
        };
        if let Err(error) = fleet.blocking(Work::Write, write).await {
            debug!("failed to write {READINGS}: {error}");
        }
    }

    fn count(&mut self, routes: &[RouteCounts]) {
        let (Some(ledger), Some(state)) = (&mut self.ledger, self.edge.state()) else { return };
        for counts in routes {
            ledger.add(counts, &targets(&state, &counts.name), now_ms());
        }
    }

    async fn read_proxy(&mut self) {
        let Some(folder) = self.edge.folder() else { return };
        let answer = tokio::time::timeout(ANSWER_WITHIN, changed_routes(folder, self.ledger.as_mut())).await;
        match (answer, &mut self.ledger) {
            (Ok(Ok(routes)), Some(_)) => self.count(&routes),
            (Ok(Ok(routes)), ledger @ None) => *ledger = Some(Ledger::after(&routes)),
            (Ok(Err(ProxyError::Connect(_))), ledger @ None) => *ledger = Some(Ledger::default()),
            (Ok(Err(_)) | Err(_), _) => {}
        }
    }
}

/// Returns the counters of at least those routes that have answered since `ledger` last saw them.
async fn changed_routes(folder: &Path, ledger: Option<&mut Ledger>) -> Result<Vec<RouteCounts>, ProxyError> {
    let answers: Vec<Answers> = proxy::ask(folder, Request::Answers).await?;
    let names = match ledger {
        Some(ledger) => ledger.changed(answers),
        None => answers.into_iter().map(|answers| answers.route).collect(),
    };
    if names.is_empty() {
        return Ok(Vec::new());
    }
    let request = if names.len() > NAMED_ROUTES_MAX { Request::Stats } else { Request::StatsOf(names) };
    let stats: Stats = proxy::ask(folder, request).await?;
    Ok(stats.routes)
}

fn targets<'a>(state: &'a State, route: &str) -> Targets<'a> {
    let Some(Route { targets, .. }) = state.plan.routes.iter().find(|known| known.name == route) else {
        return Targets::default();
    };
    let endpoints = || targets.iter().map(|target| &target.endpoint);
    let services: BTreeSet<&str> = endpoints().map(|endpoint| endpoint.service.as_str()).collect();
    if services.len() <= 1 {
        return Targets::One(services.first().copied().unwrap_or_default());
    }
    let pools = endpoints().filter_map(|endpoint| state.served.pool(endpoint));
    let backends = pools.flat_map(|pool| {
        pool.backends.iter().map(|backend| (backend.address.to_string(), pool.endpoint.service.as_str()))
    });
    Targets::Several(backends.collect())
}

/// The head files `NAME-0`, `NAME-1` and so on.
struct Heads {
    name: &'static str,
    writers: Arc<Mutex<Vec<HeadWriter>>>,
}

impl Heads {
    fn named(name: &'static str) -> Self {
        Self { name, writers: Arc::default() }
    }

    /// Stores `series`. A failure is only logged, because a full disk is a condition of its own.
    async fn append(&self, fleet: &Fleet, mut series: impl Iterator<Item = Series> + Send + 'static) {
        let name = self.name;
        let writers = Arc::clone(&self.writers);
        let write = move |host: &Host| {
            let mut writers = locked(&writers);
            for number in 0.. {
                let part: Vec<Series> = series.by_ref().take(HEAD_SERIES).collect();
                if part.is_empty() {
                    break;
                }
                if number == writers.len() {
                    writers.push(host.head_writer(&format!("{name}-{number}")));
                }
                writers[number].append(&part).map_err(FleetError::failed)?;
            }
            Ok(())
        };
        if let Err(error) = fleet.blocking(Work::Write, write).await {
            debug!("failed to store the series of the {name}: {error}");
        }
    }
}

/// Returns the labels of a series of `metric`. Labels with an empty value are left out.
fn labels<'a>(metric: &'a str, pairs: impl IntoIterator<Item = (&'a str, &'a str)>) -> Labels {
    let pairs = pairs.into_iter().chain([(NAME, metric)]).filter(|(_, value)| !value.is_empty());
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::{NAME, mesh::METRICS};

    fn metrics_in(source: &str) -> impl Iterator<Item = &str> {
        let is_name = |text: &&str| text.starts_with("shoal_") && text.chars().all(|c| c.is_alphabetic() || c == '_');
        source.split('"').filter(is_name)
    }

    #[test]
    fn the_check_of_rules_knows_every_recorded_metric() {
        for name in metrics_in(concat!(include_str!("recorder/mesh.rs"), include_str!("recorder/requests.rs"))) {
            assert!(observe::select::can_exist(name), "{name}");
        }
    }

    #[test]
    fn a_restarted_node_looks_for_every_metric_of_the_mesh() {
        let selector: promql::selector::Selector = format!("{{{NAME}=~'{METRICS}'}}").parse().unwrap();
        for name in metrics_in(include_str!("recorder/mesh.rs")) {
            assert!(selector.allows(NAME, name), "{name}");
        }
    }
}
