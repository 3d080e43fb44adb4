//! The task that checks this host, and gives the findings to the scheduler and to all peers.
//!
//! This module only observes. [`scheduler::condition`] decides what the findings mean.

mod connections;
mod counts;
pub(crate) mod disk;
mod nfs;
mod routes;
mod served;

use crate::alerts::Alerts;
use crate::error::brief;
use crate::fleet::{Fleet, now_ms};
use crate::images::mirror;
use crate::routes::Routes;
use crate::routes::certificates::Certificates;
use crate::routes::edge::Edge;
use crate::startup::Startup;
use crate::{Clock, Handle};
use client::view::{CertificateState, CertificateView};
use p2p::Mesh;
use p2p::membership::{Liveness, Member};
use p2p::mesh::Status;
use p2p::table::{Body, Key, Table};
use scheduler::condition::report::{Observation, Onsets, Report, Symptom};
use scheduler::core::{Core, Event};
use scheduler::mirror::{Policy, State};
use service::{Ms, NodeId, NodeLiveness, Path};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

/// The interval between two rounds of checks.
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// With a larger difference between clocks, log lines and concurrent edits may be ordered wrongly.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;
/// A clone withdraws within seconds, and each of its starts raises the alarm again.
const CLONE_ALARM_MS: Ms = 180_000;
/// An outdated table is replaced within seconds. Its condition lasts until an alert has been sent.
const OUTDATED_ALARM_MS: Ms = 3_600_000;
/// With less free space a pull is likely to fail. A small disk must keep a tenth free instead.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// Returns the current symptoms of a part that this module must not import.
pub(crate) type Symptoms = Box<dyn Fn() -> Vec<Symptom> + Send + Sync>;

/// The node components that [`follow`] checks.
struct Context {
    mesh: Mesh,
    handle: Handle,
    clock: Clock,
    edge: Edge,
    certificates: Certificates,
    /// The current problems of the task that maintains container networking.
    network: watch::Receiver<Vec<Symptom>>,
    disk_shares: watch::Receiver<Vec<Symptom>>,
    connections: watch::Receiver<Vec<Symptom>>,
    counts: watch::Receiver<Vec<Symptom>>,
    nfs: watch::Receiver<Vec<Symptom>>,
    project_limits: watch::Receiver<Vec<Symptom>>,
    intake: crate::intake::Problems,
    fleet: Fleet,
    alerts: Alerts,
    locks: crate::locks::Locks,
    templates: crate::templates::Templates,
    catalog: crate::catalog::Catalogs,
    registrations: crate::registrations::Registrations,
    consul_dns: Symptoms,
    accounts: crate::accounts::Health,
    backups: crate::backups::Backups,
    registry: crate::registry::MeshRegistry,
    /// A folder on the file system of the data directory.
    folder: PathBuf,
}

/// Starts checking this host, its disk and its routes.
#[expect(clippy::too_many_arguments, reason = "each group that has findings is one")]
pub(crate) async fn start(
    node: &mut Startup,
    routes: &Routes,
    network: watch::Receiver<Vec<Symptom>>,
    intake: crate::intake::Problems,
    fleet: Fleet,
    alerts: &Alerts,
    registrations: &crate::registrations::Registrations,
    consul_dns: Symptoms,
    locks: &crate::locks::Locks,
    templates: crate::templates::Templates,
    backups: crate::backups::Backups,
    registry: crate::registry::MeshRegistry,
) -> Result<(), p2p::mesh::Error> {
    let folder = node.options.mesh.dir.clone();
    let disk = disk::Monitor::new(&node.mesh, &node.handle, node.clock, &folder, node.engine.roots()).await?;
    node.defer("disk monitor", disk.run());
    let (stopped, disk_shares) = watch::channel(Vec::new());
    let guard = crate::project_policies::guard_disks(node.engine.clone(), stopped);
    node.defer("disk shares", guard);
    let (table, connections) = watch::channel(Vec::new());
    let census = connections::follow(node.engine.clone(), table);
    node.defer("conntrack table", census);
    let (scarce, counts) = watch::channel(Vec::new());
    node.defer("kernel counts", counts::follow(scarce));
    let (servers, nfs) = watch::channel(Vec::new());
    let volumes = node.engine.roots().map(|roots| engine::host::volume::Volumes::new(&roots));
    node.defer("NFS monitor", nfs::follow(volumes, servers));
    let (failures, project_limits) = watch::channel(Vec::new());
    let limits = crate::project_policies::follow(node.mesh.clone(), node.handle.clone(), node.engine.clone(), failures);
    node.defer("project limits", limits);
    node.defer("OIDC issuers", fleet.identity().clone().retry_issuers());
    let context = Context {
        mesh: node.mesh.clone(),
        handle: node.handle.clone(),
        clock: node.clock,
        edge: routes.edge.clone(),
        certificates: routes.certificates.clone(),
        network,
        disk_shares,
        connections,
        counts,
        nfs,
        project_limits,
        intake,
        fleet,
        alerts: alerts.clone(),
        locks: locks.clone(),
        templates,
        catalog: node.catalog.clone(),
        accounts: node.accounts.clone(),
        registrations: registrations.clone(),
        consul_dns,
        backups,
        registry,
        folder,
    };
    node.defer("health", follow(context));
    Ok(())
}

/// Checks this host until the node stops.
async fn follow(context: Context) {
    let mut rounds = tokio::time::interval(ROUND_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut onsets = Onsets::default();
    let mut routes = routes::Monitor::default();
    loop {
        rounds.tick().await;
        if context.round(&mut onsets, &mut routes).await.is_none() {
            return;
        }
    }
}

impl Context {
    /// Runs all checks once. Returns `None` if the node is shutting down.
    async fn round(&self, onsets: &mut Onsets, routes: &mut routes::Monitor) -> Option<()> {
        let status = self.mesh.status().await.ok()?;
        let members = self.mesh.members().await.ok()?;
        let me = NodeId::new(status.id);
        let folder = self.folder.clone();
        let mut symptoms = routes.check(&self.edge, self.clock.now()).await;
        symptoms.extend(self.network.borrow().iter().cloned());
        symptoms.extend(self.disk_shares.borrow().iter().cloned());
        symptoms.extend(self.connections.borrow().iter().cloned());
        symptoms.extend(self.counts.borrow().iter().cloned());
        symptoms.extend(self.nfs.borrow().iter().cloned());
        symptoms.extend(self.project_limits.borrow().iter().cloned());
        symptoms.extend(self.intake.symptoms());
        symptoms.extend(self.templates.symptoms());
        symptoms.extend(crate::locks::symptoms(&self.locks, &folder).await);
        symptoms.extend(self.catalog.symptoms());
        symptoms.extend(self.registrations.symptoms());
        symptoms.extend((self.consul_dns)());
        symptoms.extend(kernel::sync::locked(&self.accounts).clone());
        symptoms.extend(crate::accounts::expiring_robots(&self.fleet.identity().directory(), now_ms().unsigned_abs()));
        let issuers = self.fleet.identity().oidc_failures().into_iter();
        symptoms.extend(issuers.map(|failure| Symptom::Oidc { issuer: failure.issuer, error: brief(&failure.cause) }));
        symptoms.extend(self.fleet.process().into_iter().flat_map(|process| process.forwarded.symptoms(now_ms())));
        symptoms.extend(self.fleet.process().and_then(consul_api));
        let served = self.fleet.process().and_then(|process| process.registry.get());
        symptoms.extend(self.registry.symptoms(served.map(|served| &**served)));
        if let Ok(roots) = self.fleet.host().map(|host| host.engine().roots().clone()) {
            let read = move || served::symptoms(&observe::exposition::Report::read_all(&roots));
            symptoms.extend(crate::spawn_blocking(read).await.ok()?);
        }
        symptoms.extend(self.handle.query(|core, _| (!core.settled()).then_some(Symptom::Unsettled)).await?);
        symptoms.extend(self.alerts.symptoms(&self.fleet));
        symptoms.extend(membership(&status, &members, self.clock.unix_ms()));
        symptoms.extend(self.handle.query(move |core, _| paths(core, &me)).await?);
        symptoms.extend(crate::spawn_blocking(move || disk(&folder)).await.ok()?);
        symptoms.extend(self.certificates.loaded().into_iter().filter_map(certificate));
        symptoms.extend(self.shared_rows(&members).await?);
        symptoms.extend(self.backups.symptoms().await?);
        symptoms.extend(crate::notifications::failures(&self.mesh).await?);

        let findings = onsets.update(symptoms, self.clock.now());
        let published = findings.iter().filter(|finding| finding.symptom.is_published()).cloned().collect();
        let epochs = members.iter().map(|member| (NodeId::new(member.id), member.epoch)).collect();
        self.handle.event(Event::Observation(Observation { findings, epochs })).await;
        self.publish(&Report::new(status.epoch, published)).await
    }

    /// Returns the symptoms of mirrors, whose rows the scheduler does not read.
    async fn shared_rows(&self, members: &[Member]) -> Option<Vec<Symptom>> {
        let policies = mirror::policies(&self.mesh).await?;
        let states = mirror::read_states(&self.mesh).await?;
        let sites = members.iter().filter(|member| member.liveness == Liveness::Alive);
        let sites = sites.map(|member| member.site.as_str()).collect();
        let mirrors = policies.iter().filter_map(|policy| failing_mirror(policy, &states, &sites));
        Some(mirrors.collect())
    }

    /// Writes the report if it differs from the stored one. The next round repeats a failed write.
    async fn publish(&self, report: &Report) -> Option<()> {
        let key = Key::owned(Table::NODE_REPORT, self.mesh.id(), "");
        let body = Body::json(report).expect("the value serializes to JSON");
        if self.mesh.get(key.clone()).await.ok()?.is_none_or(|row| row.body != body) {
            let _ = tokio::time::timeout(ROUND_EVERY, self.mesh.put(key, body)).await;
        }
        Some(())
    }
}

fn consul_api(process: &crate::fleet::NodeProcess) -> Option<Symptom> {
    let error = kernel::sync::locked(&process.consul_errors).values().next()?.clone();
    Some(Symptom::ConsulApi { error })
}

fn membership(status: &Status, members: &[Member], now: Ms) -> Vec<Symptom> {
    let alarms = status.alarms.iter().filter_map(|alarm| match alarm.kind.as_str() {
        "alone" => Some(Symptom::Alone { text: brief(&alarm.text) }),
        "outdated" if now < alarm.at_ms + OUTDATED_ALARM_MS => {
            Some(Symptom::TableOutdated { text: brief(&alarm.text) })
        }
        "cloned-key" if now < alarm.at_ms + CLONE_ALARM_MS => Some(Symptom::Cloned { text: brief(&alarm.text) }),
        _ => None,
    });
    let clocks = members
        .iter()
        .filter(|member| member.liveness == Liveness::Alive)
        .filter(|member| member.clock_offset_ms.is_some_and(|offset| offset.unsigned_abs() > CLOCK_SKEW_MS_MAX))
        .map(|member| Symptom::ClockSkew { peer: NodeId::new(member.id) });
    let expelled = status.expelled.as_deref().map(|reason| Symptom::Expelled { reason: brief(reason) });
    let unreadable = (!status.quarantined.is_empty()).then_some(Symptom::RowsUnreadable);
    alarms.chain(clocks).chain(expelled).chain(unreadable).collect()
}

/// Returns the silent peers, and the paths to live peers that are not known to work. A peer without
/// replicas is pinged rarely, so a missing result counts only for the others.
fn paths(core: &Core, me: &NodeId) -> Vec<Symptom> {
    let serving: LazyCell<BTreeSet<&NodeId>, _> =
        LazyCell::new(|| core.instances().filter(|row| row.works()).map(|row| &row.node).collect());
    let silent = core.nodes().filter(|node| !matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Left));
    core.nodes()
        .filter(|node| node.id != *me && node.liveness == NodeLiveness::Alive)
        .filter(|node| node.path.trouble().is_some() || (node.path == Path::Unknown && serving.contains(&node.id)))
        .map(|node| Symptom::Path { peer: node.id.clone(), path: node.path })
        .chain(silent.map(|node| Symptom::Unreached { peer: node.id.clone(), path: node.path }))
        .collect()
}

pub(crate) fn disk(folder: &std::path::Path) -> Option<Symptom> {
    let disk = rustix::fs::statvfs(folder).ok()?;
    let bytes = disk.f_bavail * disk.f_frsize < FREE_BYTES_MIN.min(disk.f_blocks * disk.f_frsize / 10);
    let inodes = disk.f_favail < disk.f_files / 50;
    (bytes || inodes).then_some(Symptom::DiskLow { inodes })
}

fn certificate(view: CertificateView) -> Option<Symptom> {
    let expired = (view.state == CertificateState::Expired).then_some("it has expired");
    let error = brief(view.error.as_deref().or(expired)?);
    Some(Symptom::Certificate { name: view.name, error, is_usable: view.state == CertificateState::Valid })
}

/// `sites` holds the sites that have a live node.
fn failing_mirror(policy: &Policy, states: &[(NodeId, State)], sites: &BTreeSet<&str>) -> Option<Symptom> {
    let error = match policy.site.as_deref() {
        Some(site) if !sites.contains(site) => format!("no node of {site} is alive to run it"),
        _ => {
            let runs = states.iter().map(|(_, state)| state).filter(|state| state.policy_id == policy.id);
            let last = runs.max_by_key(|state| (state.ended_ms, state.began_ms))?;
            brief(std::iter::once(&last.error).chain(&last.report.reasons).find(|error| !error.is_empty())?)
        }
    };
    Some(Symptom::Mirror { name: policy.name.clone(), error })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_mirror_that_fails_or_has_no_node_is_a_symptom() {
        let check = |site: &str, error: &str| {
            let policy =
                json!({"v": 1, "id": "p", "name": "m", "from": "a/b", "to": "c/d", "every_ms": 1000, "site": site});
            let state = json!({"v": 1, "policy_id": "p", "name": "m", "running": false, "began_ms": 0, "error": error});
            let states = [("n".into(), from_value(state).unwrap())];
            failing_mirror(&from_value(policy).unwrap(), &states, &BTreeSet::from(["a"]))
        };
        let failing = |error: &str| Some(Symptom::Mirror { name: "m".to_owned(), error: error.to_owned() });
        assert_eq!(check("a", ""), None);
        assert_eq!(check("a", "refused"), failing("refused"));
        assert_eq!(check("far", ""), failing("no node of far is alive to run it"));
    }
}
