//! Brings the safeguards and limits of projects to this node's containers.

use crate::handle::Handle;
use crate::startup::Startup;
use access::directory::policy::{ContainerPolicy, Policies};
use access::directory::{Directory, PortRange};
use base::controller::{Controller, Next};
use base::tables::shared::{ACCOUNTS, PROJECTS};
use base::tables::{Format, Ids, Owner, Record, Table, require};
use host::error::brief;
use host::traits::Engine;
use ipnet::IpNet;
use p2p::Mesh;
use p2p::mesh::Error;
use scheduler::condition::report::Symptom;
use scheduler::core::Event;
use serde::{Deserialize, Serialize};
use service::ServiceSpec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The key of [`PolicyRow`] in a worker's copy of the table `network`.
pub const KEY: &str = "/policies";
/// Interval at which unused cgroups are removed, and limits that were changed by hand are restored.
const REPAIR_EVERY: Duration = Duration::from_secs(3);
/// Interval at which the free space is read. A project can exceed its share for this long.
const DISK_CHECK_EVERY: Duration = Duration::from_secs(1);
/// Both intervals until this process has seen a project. Containers can outlast their project.
const WITHOUT_PROJECTS_EVERY: Duration = Duration::from_secs(10);

static WORKER_POLICIES: Record<PolicyRow> = Record {
    table: Table::NETWORK,
    ids: Ids::Matching(|id| id == KEY),
    format: Format::JSON,
    check: |_, row| require(row.v == 1, "it has another version"),
    owner: Owner::Mesh,
};

/// The settings of projects that a node enforces.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct PolicyRow {
    v: u32,
    pub projects: Policies,
    /// The address ranges that operators have opened, by the id of the project.
    pub egress: BTreeMap<String, BTreeSet<IpNet>>,
    /// The lost ports by the name of the project, because a worker has the labels of few services.
    #[serde(default)]
    pub former_ports: BTreeMap<String, Vec<PortRange>>,
}

/// Reads the policies from the projects, or on a worker from the row that a member has sent.
pub async fn read(mesh: &Mesh) -> Result<PolicyRow, Error> {
    if mesh.role(mesh.id()).await? == p2p::membership::Role::Worker {
        return Ok(WORKER_POLICIES.get(mesh, KEY).await?.unwrap_or_default());
    }
    let directory = Directory::from_rows(ACCOUNTS.list_below(mesh, "project/").await?.into_iter().collect());
    let projects = directory.projects.values().map(|own| (own.id.clone(), ContainerPolicy::of(own))).collect();
    let opened = directory.projects.values().filter(|own| !own.egress.is_empty());
    let egress = opened.map(|own| (own.id.clone(), own.egress.iter().filter_map(|it| it.parse().ok()).collect()));
    let reduced = directory.projects.iter().filter(|(_, own)| !own.former_ports.is_empty());
    let former_ports = reduced.map(|(name, own)| (name.clone(), own.former_ports.clone())).collect();
    Ok(PolicyRow { v: 1, projects, egress: egress.collect(), former_ports })
}

/// Returns true if the project `name` still has this id. Its containers can outlast it.
pub async fn is_current(mesh: &Mesh, name: &str, id: &str) -> Result<bool, Error> {
    if mesh.role(mesh.id()).await? == p2p::membership::Role::Worker {
        return Ok(read(mesh).await?.projects.contains_key(id));
    }
    Ok(PROJECTS.get(mesh, name).await?.is_some_and(|project| project["id"] == id))
}

/// Returns the policy of a service's project. An unknown project has all safeguards.
pub async fn of_service(mesh: &Mesh, spec: &ServiceSpec) -> Result<ContainerPolicy, Error> {
    let Some(id) = spec.project_id() else { return Ok(ContainerPolicy::default()) };
    Ok(read(mesh).await?.projects.remove(id).unwrap_or_default())
}

/// Starts enforcing the policies on this host.
pub async fn start(node: &mut Startup) -> Result<(), Error> {
    let had_projects = watch::Sender::new(false);
    node.control("disk shares", |controller| guard_disk(controller, node.engine.clone(), had_projects.subscribe()));
    let mesh = node.mesh.clone();
    let changes = [PROJECTS.signal(&mesh).await?, WORKER_POLICIES.signal(&mesh).await?];
    node.control("project limits", |controller| {
        keep_limits(controller, mesh, node.handle.clone(), node.engine.clone(), changes, had_projects)
    });
    Ok(())
}

/// Keeps the parent cgroups and the lost ports up to date.
async fn keep_limits(
    mut controller: Controller,
    mesh: Mesh,
    handle: Handle,
    engine: Arc<dyn Engine>,
    mut changes: [watch::Receiver<()>; 2],
    had_projects: watch::Sender<bool>,
) {
    // The result of the last read, so that a repair wakes neither the mesh nor the scheduler.
    let mut policies: Option<Policies> = None;
    for signal in &changes {
        controller.on(signal.clone());
    }
    loop {
        let turn = controller.next().await;
        let pass = async {
            if policies.is_none() || changes.iter().any(|signal| signal.has_changed().unwrap_or(true)) {
                changes.iter_mut().for_each(watch::Receiver::mark_unchanged);
                let row = read(&mesh).await?;
                handle.event(Event::FormerPorts(row.former_ports)).await;
                had_projects.send_if_modified(|had| !row.projects.is_empty() && !std::mem::replace(had, true));
                policies = Some(row.projects);
            }
            turn.report(apply(Arc::clone(&engine), policies.clone().unwrap_or_default()).await);
            Ok(Next::Every(if *had_projects.borrow() { REPAIR_EVERY } else { WITHOUT_PROJECTS_EVERY }))
        };
        controller.done(pass.await);
    }
}

/// Stops the projects that fill a disk. A measurement can take long, so [`keep_limits`] does not
/// wait for it.
async fn guard_disk(mut controller: Controller, engine: Arc<dyn Engine>, had_projects: watch::Receiver<bool>) {
    controller.retry_max(DISK_CHECK_EVERY).on(had_projects.clone());
    loop {
        let turn = controller.next().await;
        let pass = async {
            let host = Arc::clone(&engine);
            let stopped = host::blocking(move || host.enforce_disk_shares()).await?;
            turn.report(stopped.into_iter().map(|project_id| Symptom::DiskShare { project_id }).collect());
            Ok(Next::Every(if *had_projects.borrow() { DISK_CHECK_EVERY } else { WITHOUT_PROJECTS_EVERY }))
        };
        controller.done(pass.await);
    }
}

async fn apply(engine: Arc<dyn Engine>, policies: Policies) -> Vec<Symptom> {
    let host = Arc::clone(&engine);
    let reason = tokio::task::spawn_blocking(move || host.missing_user_namespace()).await.unwrap_or_default();
    let applied = host::blocking(move || engine.limit_projects(&policies)).await;
    let limits = applied.err().map(|error| Symptom::ProjectLimits { error: brief(&error.to_string()) });
    let users = reason.map(|reason| Symptom::UserNamespace { reason: brief(&reason) });
    limits.into_iter().chain(users).collect()
}
