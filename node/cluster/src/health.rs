//! The task that checks this host, and gives the findings to the scheduler and to all peers.
//!
//! This module only observes. [`scheduler::condition`] decides what the findings mean.

mod connections;
mod counts;
pub(crate) mod disk;
mod nfs;
mod served;

use crate::handle::Handle;
use crate::startup::Startup;
use base::Clock;
use base::controller::{Controller, Controllers, Next};
use base::symptoms::Symptoms;
use base::tables::shared::REPORTS;
use host::error::brief;
use p2p::Mesh;
use p2p::membership::{Liveness, Member};
use p2p::mesh::Status;
use p2p::table::Table;
use scheduler::condition::report::{Observation, Onsets, Report, Symptom};
use scheduler::core::{Cluster, Event};
use service::{Ms, NodeId, NodeLiveness, Path};
use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The interval between two rounds of checks.
const ROUND_EVERY: Duration = Duration::from_secs(2);
/// Each member lengthens the pause after a report of findings by this much. A fault that all nodes
/// notice then costs each of them at most ten rows a second.
const PAUSE_PER_MEMBER: Duration = Duration::from_millis(200);
/// With a larger difference between clocks, log lines and concurrent edits may be ordered wrongly.
const CLOCK_SKEW_MS_MAX: u64 = 1_000;
/// A clone withdraws within seconds, and each of its starts raises the alarm again.
const CLONE_ALARM_MS: Ms = 180_000;
/// An outdated table is replaced within seconds. Its condition lasts until an alert has been sent.
const OUTDATED_ALARM_MS: Ms = 3_600_000;
/// With less free space a pull is likely to fail. A small disk must keep a tenth free instead.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// The handles that [`follow`] needs.
struct Context {
    mesh: Mesh,
    handle: Handle,
    clock: Clock,
    symptoms: Symptoms,
    /// A folder on the file system of the data directory.
    folder: PathBuf,
}

/// Starts checking this host and its disk, and collecting the symptoms of all features.
pub async fn start(node: &mut Startup) -> Result<(), p2p::mesh::Error> {
    let folder = node.options.mesh.dir.clone();
    let disk = disk::Monitor::new(&node.mesh, &node.handle, node.clock, &folder, node.engine.roots()).await?;
    node.control("disk monitor", |controller| disk.run(controller));
    node.control("conntrack table", |controller| connections::run(controller, node.engine.clone()));
    node.control("kernel counts", |controller| counts::Counts::default().run(controller));
    if let Some(roots) = node.engine.roots() {
        node.control("NFS monitor", |controller| nfs::run(controller, engine::host::volume::Volumes::new(&roots)));
        node.symptoms.add_async(&roots, |roots| async move {
            let read = move || served::symptoms(&observe::exposition::Report::read_all(&roots));
            host::spawn_blocking(read).await.unwrap_or_default()
        });
    }
    node.symptoms.add(&node.controllers, Controllers::symptoms);
    let context = Context {
        mesh: node.mesh.clone(),
        handle: node.handle.clone(),
        clock: node.clock,
        symptoms: node.symptoms.clone(),
        folder,
    };
    node.control("health", |controller| follow(controller, context));
    Ok(())
}

/// Checks this host until the node stops.
async fn follow(mut controller: Controller, context: Context) {
    let mut onsets = Onsets::default();
    let mut publish_at = Instant::now();
    let mut versions = context.handle.version.subscribe();
    let activity = controller.activity().clone();
    loop {
        // An idle node follows the changes of the mesh too.
        let changed = async {
            let _ = versions.changed().await;
            activity.tick(ROUND_EVERY).await;
        };
        controller.next_or(changed).await;
        versions.mark_unchanged();
        if context.round(&mut onsets, &mut publish_at).await.is_none() {
            return;
        }
        let is_settled = onsets.is_empty() && publish_at <= Instant::now();
        controller.done(Ok(if is_settled { Next::Poll(ROUND_EVERY) } else { Next::Every(ROUND_EVERY) }));
    }
}

impl Context {
    /// Runs all checks once. Returns `None` if the node is shutting down.
    async fn round(&self, onsets: &mut Onsets, publish_at: &mut Instant) -> Option<()> {
        // A source finds nothing during a shutdown. The queries below then end the round.
        let mut symptoms = self.symptoms.read().await;
        let status = self.mesh.status().await.ok()?;
        let members = self.mesh.members().await.ok()?;
        let me = NodeId::new(status.id);
        let folder = self.folder.clone();
        symptoms.extend(self.handle.query(|core, _| (!core.settled()).then_some(Symptom::Unsettled)).await?);
        symptoms.extend(membership(&status, &members, self.clock.unix_ms()));
        let observed: BTreeSet<_> = self.mesh.subjects().await.ok()?.into_iter().map(NodeId::new).collect();
        symptoms.extend(self.handle.query(move |core, _| paths(core, &me, &observed)).await?);
        symptoms.extend(host::spawn_blocking(move || disk(&folder)).await.ok()?);

        let findings = onsets.update(symptoms, self.clock.now());
        let published = findings.iter().filter(|finding| finding.symptom.is_published()).cloned().collect();
        let epochs = members.iter().map(|member| (NodeId::new(member.id), member.epoch)).collect();
        self.handle.event(Event::Observation(Observation { findings, epochs })).await;
        let report = Report::new(status.epoch, published);
        if report.findings.is_empty() {
            self.publish(&report).await?;
        } else if Instant::now() >= *publish_at && self.publish(&report).await? {
            *publish_at = Instant::now() + PAUSE_PER_MEMBER * u32::try_from(members.len()).unwrap_or(0);
        }
        Some(())
    }

    /// Writes the report if it differs from the stored one, and returns true if it was written. A
    /// later round repeats a failed write.
    async fn publish(&self, report: &Report) -> Option<bool> {
        let id = self.mesh.id().to_string();
        let differs = REPORTS.get(&self.mesh, &id).await.ok()?.as_ref() != Some(report);
        Some(differs && matches!(timeout(ROUND_EVERY, REPORTS.put(&id, report).apply(&self.mesh)).await, Ok(Ok(_))))
    }
}

/// Returns the symptoms in the status of the mesh.
pub fn membership(status: &Status, members: &[Member], now: Ms) -> Vec<Symptom> {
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
    let unreadable =
        status.quarantined.iter().any(|(key, _)| !is_of_worker(key, members)).then_some(Symptom::RowsUnreadable);
    alarms.chain(clocks).chain(expelled).chain(unreadable).collect()
}

/// Returns true if the row `TABLE[@SITE]/ID` belongs to a worker, which must not be able to raise a
/// condition about other nodes.
fn is_of_worker(key: &str, members: &[Member]) -> bool {
    let table = key.split(['@', '/']).next().and_then(Table::named);
    let owner = key.split('/').nth(1).and_then(|id| id.parse::<p2p::NodeId>().ok());
    table.is_some_and(Table::is_owned) && members.iter().any(|node| Some(node.id) == owner && !node.role.is_trusted())
}

/// Returns the silent ones of the `observed` peers, and the paths to live peers that are not known
/// to work. A peer without replicas is pinged rarely, so only the others must have a result.
fn paths(cluster: &Cluster, me: &NodeId, observed: &BTreeSet<NodeId>) -> Vec<Symptom> {
    let serving: LazyCell<BTreeSet<&NodeId>, _> =
        LazyCell::new(|| cluster.instances().filter(|row| row.works()).map(|row| &row.node).collect());
    // The other nodes follow the verdicts of the observers, so their reports would add nothing.
    let silent = cluster.nodes().filter(|node| observed.contains(&node.id));
    let silent = silent.filter(|node| !matches!(node.liveness, NodeLiveness::Alive | NodeLiveness::Left));
    cluster
        .nodes()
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
