//! Converts the instances of services to docker's tasks.

use super::catalog::Catalog;
use super::service::{generic_resource, job_iteration, ports, time};
use super::spelling;
use node::api::view::{InstanceView, ServiceView};
use scheduler::generic_resource::reservation;
use serde_json::{Value, json};
use service::{InstanceRow, Phase, ServiceSpec, Slot};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// A task of docker: an instance, or a replica that fits on no node.
#[derive(Debug, Clone, Copy)]
pub enum Task<'a> {
    /// An instance. Its service is `None` if it was removed and the instance is still listed.
    Placed(&'a InstanceView, Option<&'a ServiceView>),
    /// The replica with this zero-based number, which has no instance.
    Pending(&'a ServiceView, u32),
}

impl<'a> Task<'a> {
    /// Returns the pending tasks of a service. `instances` may include those of other services.
    pub fn pending(service: &'a ServiceView, instances: &[InstanceView]) -> Vec<Self> {
        let mode = service.service.spec.mode;
        let Some(replicas) = mode.replicas().filter(|_| service.no_fit.is_some()) else { return Vec::new() };
        let own = instances.iter().filter(|view| view.instance.service_id == service.service.id);
        let is_done =
            |row: &InstanceRow| mode.is_job() && row.phase == Phase::Complete && row.revision == service.revision;
        let taken: BTreeSet<&Slot> =
            own.filter(|view| view.desired || is_done(&view.instance)).map(|view| &view.instance.slot).collect();
        let free = (0..replicas).filter(|number| !taken.contains(&Slot::Number(*number)));
        free.map(|number| Self::Pending(service, number)).collect()
    }

    /// Returns the task's id. That of a pending task is derived from its service and its number.
    pub fn id(&self) -> String {
        match self {
            Self::Placed(view, _) => view.instance.id.clone(),
            Self::Pending(service, number) => {
                format!("{:016x}{number:09x}", service::random::mix(&service.service.id, &number.to_string()))
            }
        }
    }

    /// Returns the task's full name, such as `web.1.ID`.
    pub fn name(&self) -> String {
        match self {
            Self::Placed(view, _) => format!("{}.{}", view.name, self.id()),
            Self::Pending(service, number) => {
                format!("{}.{}", Slot::Number(*number).task_name(&service.service.spec.name), self.id())
            }
        }
    }

    /// Returns the task's service, unless it was removed.
    pub fn service(&self) -> Option<&'a ServiceView> {
        match *self {
            Self::Placed(_, service) => service,
            Self::Pending(service, _) => Some(service),
        }
    }

    /// Returns the task's instance, unless it is pending.
    pub fn instance(&self) -> Option<&'a InstanceRow> {
        match *self {
            Self::Placed(view, _) => Some(&view.instance),
            Self::Pending(..) => None,
        }
    }

    /// Returns true if the task has the current template of its service.
    pub fn is_up_to_date(&self) -> bool {
        self.service().is_some_and(|service| self.instance().is_none_or(|row| row.revision == service.revision))
    }

    /// Returns docker's `DesiredState`.
    pub fn desired_state(&self) -> &'static str {
        let is_job = self.service().is_some_and(|service| service.service.spec.mode.is_job());
        match self {
            Self::Placed(view, _) if is_job && view.instance.phase == Phase::Complete => "complete",
            Self::Placed(view, service) if !view.desired || service.is_none() => "shutdown",
            _ if is_job => "complete",
            _ => "running",
        }
    }

    /// Returns the task as `docker inspect` shows it.
    pub fn document(&self, catalog: &Catalog) -> Value {
        let spec = self.spec();
        let mut document = match self {
            Self::Placed(view, _) => placed(&view.instance, &spec, catalog),
            Self::Pending(service, number) => pending(service, *number),
        };
        document["ID"] = json!(self.id());
        document["Labels"] = json!({});
        document["Spec"] = spelling::spec(&spec, catalog)["TaskTemplate"].take();
        document["DesiredState"] = json!(self.desired_state());
        if spec.mode.is_job() {
            document["JobIteration"] = job_iteration(&spec);
        }
        document
    }

    /// Returns the spec from which the task was created. A service's view has only the current and
    /// the previous spec, so an older task gets a spec with nothing but its image.
    fn spec(&self) -> Cow<'a, ServiceSpec> {
        match *self {
            Self::Pending(service, _) => Cow::Borrowed(&service.service.spec),
            Self::Placed(_, Some(service)) if self.is_up_to_date() => Cow::Borrowed(&service.service.spec),
            Self::Placed(InstanceView { instance: row, .. }, service) => {
                let previous = service.and_then(|view| view.service.previous.clone()?.accept().ok());
                match previous.filter(|previous| previous.revision == row.revision) {
                    Some(previous) => Cow::Owned(previous.spec),
                    None => Cow::Owned(ServiceSpec::new(&row.service, &row.image)),
                }
            }
        }
    }
}

fn placed(row: &InstanceRow, spec: &ServiceSpec, catalog: &Catalog) -> Value {
    let networks = catalog.overlays_of(spec);
    let mut document = json!({
        "Version": {"Index": row.changed_ms},
        "CreatedAt": time(row.created_ms),
        "UpdatedAt": time(row.changed_ms),
        "ServiceID": row.service_id,
        "NodeID": row.node,
        "Status": status(row),
        "NetworksAttachments": networks.iter().map(|network| network.attachment(&row.addresses)).collect::<Vec<_>>(),
    });
    let generic: Vec<_> = row.devices.iter().filter_map(|device| reservation(device)).map(generic_resource).collect();
    if !generic.is_empty() {
        document["GenericResources"] = generic.into();
    }
    if let Slot::Number(number) = row.slot {
        document["Slot"] = json!(slot(spec, number));
    }
    document
}

fn pending(service: &ServiceView, number: u32) -> Value {
    let row = &service.service;
    let status = json!({
        "Timestamp": time(row.updated_ms),
        "State": "pending",
        "Message": "pending task scheduling",
        "Err": service.no_fit,
        "PortStatus": {},
    });
    json!({
        "Version": {"Index": row.updated_ms},
        "CreatedAt": time(row.updated_ms),
        "UpdatedAt": time(row.updated_ms),
        "ServiceID": row.id,
        "Slot": slot(&row.spec, number),
        "Status": status,
    })
}

/// Returns docker's number for a replica. Docker counts the tasks of a job from 0, others from 1.
fn slot(spec: &ServiceSpec, number: u32) -> u64 {
    u64::from(number) + u64::from(!spec.mode.is_job())
}

fn status(row: &InstanceRow) -> Value {
    let (state, message) = match row.phase {
        Phase::Reserved => ("assigned", "scheduler assigned task to node"),
        Phase::Preparing => ("preparing", "preparing"),
        Phase::Starting => ("starting", "starting"),
        // As in docker, a task counts as running only once its health check passes.
        Phase::Running if !row.works() => ("starting", "starting"),
        Phase::Running | Phase::Stopping => ("running", "started"),
        Phase::Shutdown => ("shutdown", "shutdown"),
        Phase::Complete => ("complete", "finished"),
        Phase::Failed if row.container.is_none() && row.exit_code.is_none() => ("rejected", "preparing"),
        Phase::Failed => ("failed", "started"),
    };
    let mut status = json!({"Timestamp": time(row.changed_ms), "State": state, "Message": message, "PortStatus": {}});
    if row.phase == Phase::Failed {
        status["Err"] = match row.exit_code {
            Some(code) if row.message.is_empty() => json!(format!("task: non-zero exit ({code})")),
            _ => json!(row.message),
        };
    }
    if let Some(id) = &row.container {
        status["ContainerStatus"] = json!({"ContainerID": id, "PID": 0, "ExitCode": row.exit_code.unwrap_or(0)});
    }
    if !row.host_ports.is_empty() {
        status["PortStatus"]["Ports"] = json!(ports(&row.host_ports));
    }
    status
}
