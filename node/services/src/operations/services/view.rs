//! Finds services and computes their status from the scheduler's state.

use crate::Context;
use ::traffic::network::traffic;
use client::Problem;
use client::view::{ServiceConflict, ServiceView};
use operation::ownership::lookup;
use scheduler::conflict::LostVersion;
use scheduler::core::runs::ScheduleStatus;
use scheduler::core::{Cluster, Core};
use scheduler::discovery::endpoint::{self, Endpoint};
use scheduler::discovery::table::{self, RouteTable};
use scheduler::reconcile::{NodeEffect, wanted_count};
use service::subnets::Ranges;
use service::{InstanceRow, Ms, PartitionClass, Service, ServiceRow};
use std::collections::BTreeSet;

const GUARANTEE: &str = "available: runs the requested replicas, briefly more while duplicates stop; \
    during a network partition, each side runs up to that many";
const JOB_GUARANTEE: &str = "at least once: a task that is known to have completed is not started again; \
    a task can run twice if its node fails or the network is partitioned";

fn guarantee(spec: &service::ServiceSpec) -> String {
    let promise = match spec.partition.class {
        PartitionClass::Available => return if spec.mode.is_job() { JOB_GUARANTEE } else { GUARANTEE }.to_owned(),
        PartitionClass::Hold => "during a network partition, an unreachable instance is replaced only after that time",
        PartitionClass::Majority => "during a network partition, only a side with a majority starts instances",
        PartitionClass::Single => "at most one instance runs in the whole mesh, and none without a majority",
    };
    format!("{}: {promise}", spec.partition)
}

/// Returns the id of the service that [`lookup`] finds.
pub(super) async fn find_id(context: &Context, wanted: &str) -> Result<String, Problem> {
    let wanted = wanted.to_owned();
    context.query(move |core, _| Ok(lookup(core, &wanted)?.0.id.clone())).await?
}

/// Returns the view of the service that [`lookup`] finds.
pub(crate) async fn find(context: &Context, wanted: &str) -> Result<ServiceView, Problem> {
    let wanted = wanted.to_owned();
    let cluster = context.mesh.cluster().to_string();
    let query = move |core: &Core, now: Ms| {
        let (row, service) = lookup(core, &wanted)?;
        Ok(with_addresses(view(core, row, service, now), endpoint_of(core, row, &cluster)))
    };
    context.query(query).await?
}

/// Returns the views of all services.
pub(super) fn all(core: &Core, cluster: &str, now: Ms) -> Vec<ServiceView> {
    let mut endpoints = traffic::endpoints(core, &route_table(core), cluster);
    let each = |(row, service)| with_addresses(view(core, row, service, now), endpoints.remove(&row.spec.name));
    core.services().map(each).collect()
}

pub(super) fn view(core: &Core, row: &ServiceRow, service: &Service, now: Ms) -> ServiceView {
    let wanted = wanted_count(service, core.nodes());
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
        schedule: core.schedule_status(&row.spec.name, now).map(|status| ScheduleStatus { runs: Vec::new(), ..status }),
        scale: core.scale(&row.spec.name).cloned(),
        rollout: rollout.cloned(),
        rollback: core.rollback_target(row, None).ok().map(|target| target.summary()),
        last_rollback: row.history.last_rollback(),
        no_fit: core.no_fit(&row.spec.name),
        causes: core.causes(&row.spec.name, now),
        guarantee: guarantee(&row.spec),
        durability: None,
        warnings: Vec::new(),
        effects: Vec::new(),
        lost_ports: core.lost_ports(row).iter().map(access::Message::anonymous).collect(),
        conditions: core.service_conditions(&row.spec.name, now),
        virtual_addresses: Vec::new(),
        backups: Vec::new(),
        conflicts: core.conflicts(&row.spec.name).map(|version| conflict(core, version, row)).collect(),
    }
}

fn conflict(cluster: &Cluster, version: &LostVersion, stands: &ServiceRow) -> ServiceConflict {
    let writer = cluster.nodes().find(|node| node.id == version.writer);
    ServiceConflict {
        id: version.id.clone(),
        writer: writer.map_or_else(|| version.writer.to_string(), |node| node.name().to_owned()),
        at_ms: version.row.as_ref().map_or(version.at_ms, |row| row.updated_ms),
        seen_alive: version.row.as_ref().map_or(0, |row| row.seen_alive),
        is_in_effect: !version.differs_from(stands),
        image: version.row.as_ref().map(|row| row.spec.template.container.image.clone()),
    }
}

fn with_addresses(mut view: ServiceView, endpoint: Option<Endpoint>) -> ServiceView {
    let in_subnets = view.service.spec.virtual_addresses.iter().copied();
    view.virtual_addresses = endpoint.unwrap_or_default().into_keys().chain(in_subnets).collect();
    view
}

/// Returns the endpoint of one service. Of the others, only older ones with its address matter.
fn endpoint_of(core: &Core, row: &ServiceRow, cluster: &str) -> Option<Endpoint> {
    let nodes = core.nodes().map(|node| (node.id.clone(), node)).collect();
    let table = table::build(std::iter::once(row), core.instances_of(&row.id), &nodes);
    let range = core.range();
    let own = endpoint::address(&row.id, range);
    let is_rival =
        |other: &&ServiceRow| other.created_ms <= row.created_ms && endpoint::address(&other.id, range) == own;
    let rivals = core.services().map(|(other, _)| other).filter(is_rival);
    endpoint::all(rivals, &table, Ranges::new(range, cluster)).remove(&row.spec.name)
}

pub(super) fn route_table(cluster: &Cluster) -> RouteTable {
    let nodes = cluster.nodes().map(|node| (node.id.clone(), node)).collect();
    let is_closed = |service: &str, port: u16| cluster.is_former_port(service, port);
    table::build_without(cluster.services().map(|(row, _)| row), cluster.instances(), &nodes, is_closed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_service_has_the_endpoint_that_it_has_among_all() {
        for seed in 0..20 {
            testnode::churn::run(seed, |core| {
                let mut all = traffic::endpoints(core, &route_table(core), "c");
                for (row, _) in core.services() {
                    assert_eq!(endpoint_of(core, row, "c"), all.remove(&row.spec.name), "seed {seed}");
                }
            });
        }
    }
}
