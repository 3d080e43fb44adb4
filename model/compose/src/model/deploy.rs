//! The `deploy` section of a service.

use super::{Bytes, Cpus, Nanos};
use crate::read::{Item, Merge, Origin, Reader, forms, keywords, merge_keys, sections};
use std::collections::BTreeMap;
use yaml::Node;

sections! {
    /// The replicas, placement, resources and updates of a service.
    pub struct Deploy {
        mode: String,
        replicas: Option<u32>,
        labels: BTreeMap<String, String> = forms::labels,
        update_config: Option<UpdateConfig>,
        rollback_config: Option<UpdateConfig>,
        resources: Resources,
        restart_policy: Option<RestartPolicy>,
        placement: Placement,
        endpoint_mode: String,
    }

    /// The settings of a rolling update or a rollback.
    pub struct UpdateConfig {
        parallelism: Option<u32>,
        delay: Nanos,
        failure_action: String,
        monitor: Nanos,
        max_failure_ratio: f32,
        order: Option<UpdateOrder>,
    }

    /// The limits and reservations of each replica.
    pub struct Resources {
        limits: Option<Limits>,
        reservations: Option<Reservations>,
    }

    /// The most that one replica may use.
    pub struct Limits {
        cpus: Cpus,
        memory: Bytes,
        pids: i64,
    }

    /// The resources that a node sets aside for one replica.
    pub struct Reservations {
        cpus: Cpus,
        memory: Bytes,
        devices: Vec<DeviceRequest>,
        generic_resources: Vec<GenericResource>,
    }

    /// A request for devices such as GPUs.
    pub struct DeviceRequest = device_request {
        capabilities: Vec<String>,
        driver: String,
        /// The number of devices, or -1 for all. It is 0 if `device_ids` names the devices.
        count: i64 = count,
        device_ids: Vec<String>,
        options: BTreeMap<String, String> = forms::labels,
    }

    /// A request for a user-defined resource of a Swarm node.
    pub struct GenericResource {
        discrete_resource_spec: Option<DiscreteResource>,
    }

    /// The name and amount of a user-defined resource.
    pub struct DiscreteResource {
        kind: String,
        value: i64,
    }

    /// The policy for restarting replicas that exit.
    pub struct RestartPolicy {
        condition: String,
        delay: Option<Nanos>,
        max_attempts: Option<u32>,
        window: Option<Nanos>,
    }

    /// The rules for choosing nodes.
    pub struct Placement {
        constraints: Vec<String>,
        preferences: Vec<Preference>,
        max_replicas_per_node: u32,
    }

    /// A property of nodes over whose values the replicas are spread.
    pub struct Preference {
        spread: String,
    }
}

keywords! {
    /// The order in which an update stops the old replica and starts the new one.
    pub enum UpdateOrder {
        StopFirst = "stop-first",
        StartFirst = "start-first",
    }
}

impl Item for DeviceRequest {}
impl Item for GenericResource {}
impl Item for Preference {}

/// Reads `gpus`: the word `all`, or a list of requests.
pub(super) fn gpus(requests: &mut Vec<DeviceRequest>, node: &Node, reader: &mut Reader<'_>) {
    match node.text() {
        Some("all") => {
            *requests = vec![DeviceRequest { count: -1, origin: Origin::at(&node.place), ..Default::default() }]
        }
        _ => requests.merge(node, reader),
    }
}

fn device_request(request: &mut DeviceRequest, node: &Node, reader: &mut Reader<'_>) {
    merge_keys(request, node, reader);
    match (request.origin.has("count"), request.origin.has("device_ids")) {
        (true, true) => reader.fail(&node.place, "count and device_ids exclude each other"),
        (false, false) => request.count = -1,
        _ => {}
    }
}

fn count(count: &mut i64, node: &Node, reader: &mut Reader<'_>) {
    *count = if node.text().is_some_and(|text| text.eq_ignore_ascii_case("all")) { -1 } else { reader.read(node) };
}
