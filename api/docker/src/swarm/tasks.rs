//! `/tasks`, except for logs.

use super::filters::Filters;
use super::services;
use crate::context::Context;
use crate::document::catalog::Catalog;
use crate::document::task::Task;
use crate::error::ApiError;
use crate::mesh_node::{connect, find_node, find_service};
use crate::request::Request;
use crate::response::Response;
use client::Client;
use client::request::{Instances, Rows, ServiceList};
use client::view::{InstanceView, ServiceView};
use container::overlay::Membership;
use service::MemberRow;
use std::collections::BTreeMap;

/// The values that docker accepts for the filter `desired-state`.
const STATES: &[&str] = &[
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

/// Instances and their services, as the node listed them.
pub(super) struct Snapshot {
    instances: Vec<InstanceView>,
    /// The services by id.
    services: BTreeMap<String, ServiceView>,
}

impl Snapshot {
    /// Fetches the services with the given names or ids, or all services if there are none.
    pub(super) fn fetch(client: &Client, names: &[String]) -> Result<Self, ApiError> {
        let by_id = |view: ServiceView| (view.service.id.clone(), view);
        if names.is_empty() {
            let instances = client.call(&Instances::default())?;
            let services = client.call(&ServiceList)?;
            return Ok(Self { instances, services: services.into_iter().map(by_id).collect() });
        }
        let services = names.iter().map(|name| find_service(client, name).map(by_id));
        let services: BTreeMap<String, ServiceView> = services.collect::<Result<_, _>>()?;
        let mut instances = Vec::new();
        for id in services.keys() {
            instances.extend(client.call(&Instances { service: Some(id.clone()), node: None })?);
        }
        Ok(Self { instances, services })
    }

    fn tasks(&self) -> impl Iterator<Item = Task<'_>> {
        let placed = self.instances.iter().map(|view| Task::Placed(view, self.services.get(&view.instance.service_id)));
        placed.chain(self.services.values().flat_map(|service| Task::pending(service, &self.instances)))
    }

    /// Finds a task by its full name, its id or a prefix of its id.
    pub(super) fn find(&self, wanted: &str) -> Result<Task<'_>, ApiError> {
        let found: Vec<Task> =
            self.tasks().filter(|task| task.id().starts_with(wanted) || task.name() == wanted).collect();
        match found[..] {
            [task] => Ok(task),
            [] => Err(ApiError::not_found(format!("task {wanted} not found"))),
            _ => Err(ApiError::bad_request(format!("task {wanted} is ambiguous ({} matches found)", found.len()))),
        }
    }
}

/// Fetches the catalog of services, with the instances' addresses in the networks' own subnets.
fn catalog(context: &Context, client: &Client) -> Result<Catalog, ApiError> {
    let mut catalog = services::catalog(context, client)?;
    if catalog.overlays.networks.iter().any(|overlay| !overlay.subnets.is_empty()) {
        let rows = client.call(&Rows { table: "network-member".to_owned(), prefix: None, watch: false })?;
        let members = rows.into_iter().filter_map(|row| serde_json::from_value::<MemberRow>(row.body?).ok());
        let addresses =
            |row: MemberRow| Some((row.instance?, row.networks.values().flat_map(Membership::addresses).collect()));
        catalog.own_addresses = members.filter_map(addresses).collect();
    }
    Ok(catalog)
}

pub(super) fn list(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let known = ["id", "name", "label", "service", "node", "desired-state", "runtime", "_up-to-date"];
    let filters = Filters::of(request, &known)?;
    filters.check("desired-state", STATES)?;
    let nodes = filters.values("node").iter().map(|name| find_node(&client, name).map(|view| view.id));
    let nodes: Vec<_> = nodes.collect::<Result<_, _>>()?;
    let snapshot = Snapshot::fetch(&client, filters.values("service"))?;
    let no_labels = BTreeMap::new();
    let matches = |task: &Task| {
        filters.id_and_name(&task.id(), &task.name())
            && filters.labels("label", task.service().map_or(&no_labels, |view| &view.service.spec.labels))
            && (nodes.is_empty() || task.instance().is_some_and(|row| nodes.contains(&row.node)))
            && filters.any("desired-state", |state| state == task.desired_state().to_string())
            && filters.any("runtime", |runtime| runtime == "container")
            // Docker's client sends this undocumented filter while it waits for a service.
            && filters.any("_up-to-date", |_| task.is_up_to_date())
    };
    let catalog = catalog(context, &client)?;
    Ok(Response::json(&snapshot.tasks().filter(matches).map(|task| task.document(&catalog)).collect::<Vec<_>>()))
}

pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let snapshot = Snapshot::fetch(&client, &[])?;
    Ok(Response::json(&snapshot.find(request.name())?.document(&catalog(context, &client)?)))
}
