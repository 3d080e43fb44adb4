//! Brings the safeguards and limits of projects to this node's containers.

use crate::Handle;
use crate::error::brief;
use crate::host::traits::Engine;
use crate::startup::Startup;
use access::directory::policy::{ContainerPolicy, Policies};
use access::directory::{Directory, PortRange};
use base::controller::{Controller, Failure, Next, RunsOn, Stage, Turn};
use ipnet::IpNet;
use p2p::Mesh;
use p2p::mesh::{Change, Error};
use p2p::table::{Key, Row, Table};
use scheduler::condition::report::Symptom;
use scheduler::core::Event;
use serde::{Deserialize, Serialize};
use service::ServiceSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The key of [`PolicyRow`] in a worker's copy of the table `network`.
pub(crate) const KEY: &str = "/policies";
/// Interval at which unused cgroups are removed, and limits that were changed by hand are restored.
const REPAIR_EVERY: Duration = Duration::from_secs(3);
/// Interval at which the free space is read. A project can exceed its share for this long.
const DISK_CHECK_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PolicyRow {
    v: u32,
    pub(crate) projects: Policies,
    /// The address ranges that operators have opened, by the id of the project.
    pub(crate) egress: BTreeMap<String, BTreeSet<IpNet>>,
    /// The lost ports by the name of the project, because a worker has the labels of few services.
    #[serde(default)]
    pub(crate) former_ports: BTreeMap<String, Vec<PortRange>>,
}

/// Reads the policies from the projects, or on a worker from the row that a member has sent.
pub(crate) async fn read(mesh: &Mesh) -> Result<PolicyRow, Error> {
    if mesh.role(mesh.id()).await? == p2p::membership::Role::Worker {
        let row = mesh.get(Key::global(Table::NETWORK, KEY)).await?;
        return Ok(row.and_then(|row| row.body.parse::<PolicyRow>().ok()).filter(|own| own.v == 1).unwrap_or_default());
    }
    let rows = mesh.rows_with(Table::ACCOUNT, "project/", true).await?.into_iter();
    let rows = rows.map(|row| (row.key.id, row.body.parse::<serde_json::Value>().unwrap_or_default()));
    let directory = Directory::from_rows(rows.collect());
    let projects = directory.projects.values().map(|own| (own.id.clone(), ContainerPolicy::of(own))).collect();
    let opened = directory.projects.values().filter(|own| !own.egress.is_empty());
    let egress = opened.map(|own| (own.id.clone(), own.egress.iter().filter_map(|it| it.parse().ok()).collect()));
    let reduced = directory.projects.iter().filter(|(_, own)| !own.former_ports.is_empty());
    let former_ports = reduced.map(|(name, own)| (name.clone(), own.former_ports.clone())).collect();
    Ok(PolicyRow { v: 1, projects, egress: egress.collect(), former_ports })
}

/// Returns true if the project `name` still has this id. Its containers can outlast it.
pub(crate) async fn is_current(mesh: &Mesh, name: &str, id: &str) -> Result<bool, Error> {
    if mesh.role(mesh.id()).await? == p2p::membership::Role::Worker {
        return Ok(read(mesh).await?.projects.contains_key(id));
    }
    let row = mesh.get(Key::global(Table::ACCOUNT, format!("project/{name}"))).await?;
    Ok(row.and_then(|row| row.body.parse::<serde_json::Value>().ok()).is_some_and(|project| project["id"] == id))
}

/// Returns the policy of a service's project. An unknown project has all safeguards.
pub(crate) async fn of_service(mesh: &Mesh, spec: &ServiceSpec) -> Result<ContainerPolicy, Error> {
    let Some(id) = spec.project_id() else { return Ok(ContainerPolicy::default()) };
    Ok(read(mesh).await?.projects.remove(id).unwrap_or_default())
}

/// Starts enforcing the policies on this host.
pub(crate) fn start(node: &mut Startup) {
    node.control(DiskGuard(node.engine.clone()));
    let (failures, symptoms) = watch::channel(Vec::<Symptom>::new());
    node.symptoms.add(&symptoms, |symptoms| symptoms.borrow().clone());
    node.defer("project limits", follow(node.mesh.clone(), node.handle.clone(), node.engine.clone(), failures));
}

/// Keeps the parent cgroups and the lost ports up to date, and stores the failures in `health`.
async fn follow(mesh: Mesh, handle: Handle, engine: Arc<dyn Engine>, health: watch::Sender<Vec<Symptom>>) {
    // Each round subscribes before it reads, so it misses no change. Only a stopped mesh fails.
    while let Ok(mut accounts) = mesh.watch(Table::ACCOUNT).await
        && let Ok(mut copies) = mesh.watch(Table::NETWORK).await
        && let Ok(row) = read(&mesh).await
    {
        handle.event(Event::FormerPorts(row.former_ports.clone())).await;
        loop {
            health.send_replace(apply(Arc::clone(&engine), row.projects.clone()).await);
            tokio::select! {
                () = changed(&mut accounts, "project/") => break,
                () = changed(&mut copies, KEY) => break,
                () = tokio::time::sleep(REPAIR_EVERY) => {}
            }
        }
    }
}

/// Stops the projects that fill a disk. A measurement can take long, so [`follow`] does not wait
/// for it.
struct DiskGuard(Arc<dyn Engine>);

impl Controller for DiskGuard {
    const NAME: &'static str = "disk shares";
    const RUNS_ON: RunsOn = RunsOn::EveryNode;
    const NEEDS: Stage = Stage::Starting;
    const RETRY_MAX: Duration = DISK_CHECK_EVERY;

    async fn reconcile(&mut self, turn: &Turn) -> Result<Next, Failure> {
        let host = Arc::clone(&self.0);
        let stopped = crate::blocking(move || host.enforce_disk_shares()).await?;
        turn.report(stopped.into_iter().map(|project_id| Symptom::DiskShare { project_id }).collect());
        Ok(Next::After(DISK_CHECK_EVERY))
    }
}

/// Waits until a row below `prefix` changes, or changes may have been lost.
async fn changed(rows: &mut mpsc::Receiver<Change>, prefix: &str) {
    while let Some(Change::Row(Row { key, .. }) | Change::Gone(key)) = rows.recv().await {
        if key.id.starts_with(prefix) {
            break;
        }
    }
}

async fn apply(engine: Arc<dyn Engine>, policies: Policies) -> Vec<Symptom> {
    let host = Arc::clone(&engine);
    let reason = tokio::task::spawn_blocking(move || host.missing_user_namespace()).await.unwrap_or_default();
    let applied = crate::blocking(move || engine.limit_projects(&policies)).await;
    let limits = applied.err().map(|error| Symptom::ProjectLimits { error: brief(&error.to_string()) });
    let users = reason.map(|reason| Symptom::UserNamespace { reason: brief(&reason) });
    limits.into_iter().chain(users).collect()
}
