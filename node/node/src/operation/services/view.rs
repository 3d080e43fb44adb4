//! Finds services and computes their status from the scheduler's state.

use crate::network::traffic;
use crate::operation::context::Context;
use client::Problem;
use client::view::{ServiceConflict, ServiceView};
use scheduler::conflict::LostVersion;
use scheduler::core::Core;
use scheduler::discovery::table::{self, RouteTable};
use scheduler::reconcile::{NodeEffect, wanted};
use service::random::is_id;
use service::{InstanceRow, Ms, Service, ServiceRow};
use std::collections::BTreeSet;

const GUARANTEE: &str = "available: runs the requested replicas, briefly more while duplicates stop; \
    during a network partition, each side runs up to that many";
const JOB_GUARANTEE: &str = "at least once: a task that is known to have completed is not started again; \
    a task can run twice if its node fails or the network is partitioned";

/// Finds a service by name, id or id prefix.
pub(crate) async fn find(context: &Context, wanted: &str) -> Result<ServiceView, Problem> {
    let name = wanted.to_owned();
    let cluster = context.mesh.cluster().to_string();
    let query = move |core: &Core, now: Ms| -> Vec<ServiceView> {
        if let Some((row, service)) = core.service(&name) {
            return with_addresses(core, &cluster, vec![view(core, row, service, now)]);
        }
        let by_id = core.services().filter(|(row, _)| name.len() >= 4 && is_id(&row.id, &name));
        with_addresses(core, &cluster, by_id.map(|(row, service)| view(core, row, service, now)).collect())
    };
    let mut found = context.query(query).await?;
    match found.len() {
        1 => Ok(found.remove(0)),
        0 => Err(Problem::not_found(format!("no service {wanted}; `shoal service ls` lists them"))),
        more => Err(Problem::conflict(format!("{more} services have an id that begins with {wanted}"))),
    }
}

pub(super) fn view(core: &Core, row: &ServiceRow, service: &Service, now: Ms) -> ServiceView {
    let wanted = wanted(service, core.placeable()).len();
    // If the service is scaled to 0, count instances that are still stopping as running. The user
    // may be waiting for them to exit before modifying the service's volumes.
    let lives = |instance: &InstanceRow| instance.works() || (wanted == 0 && !instance.phase.ended());
    let counts = |instance: &&InstanceRow| lives(instance) && core.standing_of(service, instance) != NodeEffect::Lost;
    let working: Vec<&InstanceRow> = core.instances_of(&row.id).filter(counts).collect();
    let current: BTreeSet<_> = working
        .iter()
        .filter(|instance| instance.revision == service.revision)
        .map(|instance| &instance.slot)
        .collect();
    let job = core.job_status(&row.spec.name);
    let rollout = core.rollout(&row.spec.name).filter(|rollout| rollout.service_id == row.id && job.is_none());
    let mut brief = row.clone();
    brief.history.omit_past();
    ServiceView {
        service: brief,
        revision: service.revision.clone(),
        running: working.len(),
        wanted,
        current: current.len(),
        finished: core.finished(&row.spec.name).iter().filter(|slot| !current.contains(slot)).count(),
        job,
        rollout: rollout.cloned(),
        rollback: core.rollback_target(row, None).ok().map(|target| target.summary()),
        no_fit: core.no_fit(&row.spec.name),
        causes: core.causes(&row.spec.name, now),
        guarantee: if job.is_some() { JOB_GUARANTEE } else { GUARANTEE }.to_owned(),
        durability: None,
        warnings: Vec::new(),
        lost_ports: core.lost_ports(row),
        conditions: Some(core.service_conditions(&row.spec.name, now)),
        virtual_addresses: Vec::new(),
        conflicts: core.conflicts(&row.spec.name).map(|version| conflict(core, version)).collect(),
    }
}

fn conflict(core: &Core, version: &LostVersion) -> ServiceConflict {
    let writer = core.nodes().find(|node| node.id == version.writer);
    ServiceConflict {
        id: version.id.clone(),
        writer: writer.map_or_else(|| version.writer.to_string(), |node| node.name().to_owned()),
        at_ms: version.row.as_ref().map_or(version.at_ms, |row| row.updated_ms),
        seen_alive: version.row.as_ref().map_or(0, |row| row.alive()),
        image: version.row.as_ref().map(|row| row.spec.template.container.image.clone()),
    }
}

/// Fills in the virtual IP addresses of the services in `views`. They are computed in one pass,
/// because each service's address depends on which addresses the other services have taken.
pub(super) fn with_addresses(core: &Core, cluster: &str, mut views: Vec<ServiceView>) -> Vec<ServiceView> {
    let mut endpoints = traffic::endpoints(core, &route_table(core), cluster);
    for view in &mut views {
        let endpoint = endpoints.remove(&view.service.spec.name).unwrap_or_default();
        let in_subnets = view.service.spec.virtual_addresses.iter().copied();
        view.virtual_addresses = endpoint.into_keys().chain(in_subnets).collect();
    }
    views
}

pub(super) fn route_table(core: &Core) -> RouteTable {
    let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
    table::build(core.services().map(|(row, _)| row), core.instances(), &nodes)
}
