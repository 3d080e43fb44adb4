//! Converts the instances of services to docker's tasks.

use super::catalog::Catalog;
use super::model::{empty, time, version};
use super::service::{generic_resource, ports};
use super::spelling;
use bollard_stubs::models::{self, ContainerStatus, TaskState, TaskStatus};
use client::view::{InstanceView, ServiceView};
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
    pub fn desired_state(&self) -> TaskState {
        let is_job = self.service().is_some_and(|service| service.service.spec.mode.is_job());
        match self {
            Self::Placed(view, _) if is_job && view.instance.phase == Phase::Complete => TaskState::COMPLETE,
            Self::Placed(view, service) if !view.desired || service.is_none() => TaskState::SHUTDOWN,
            _ if is_job => TaskState::COMPLETE,
            _ => TaskState::RUNNING,
        }
    }

    /// Returns the task as `docker inspect` shows it.
    pub fn document(&self, catalog: &Catalog) -> Value {
        let spec = self.spec();
        let task = match self {
            Self::Placed(view, _) => placed(&view.instance, &spec),
            Self::Pending(service, number) => pending(service, *number),
        };
        let mut document = json!(models::Task {
            id: Some(self.id()),
            labels: empty(),
            desired_state: Some(self.desired_state()),
            job_iteration: version(spec.template.force).filter(|_| spec.mode.is_job()),
            ..task
        });
        document["Spec"] = spelling::spec(&spec, catalog)["TaskTemplate"].take();
        if let Some(row) = self.instance() {
            // Every instance is on the networks of the service's current spec.
            add_allocations(&mut document, row, self.service().map_or(&spec, |view| &view.service.spec), catalog);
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

fn placed(row: &InstanceRow, spec: &ServiceSpec) -> models::Task {
    models::Task {
        version: version(row.changed_ms),
        created_at: Some(time(row.created_ms)),
        updated_at: Some(time(row.changed_ms)),
        service_id: Some(row.service_id.clone()),
        node_id: Some(row.node.to_string()),
        slot: if let Slot::Number(number) = row.slot { Some(slot(spec, number)) } else { None },
        status: Some(status(row)),
        ..Default::default()
    }
}

/// Adds the addresses, devices and ports of an instance, which [`models::Task`] cannot hold.
fn add_allocations(document: &mut Value, row: &InstanceRow, spec: &ServiceSpec, catalog: &Catalog) {
    let addresses = [&row.addresses[..], catalog.own_addresses.get(&row.id).map_or(&[], Vec::as_slice)].concat();
    let networks = catalog.overlays_of(spec);
    document["NetworksAttachments"] = networks.iter().map(|network| catalog.attachment(network, &addresses)).collect();
    let generic: Vec<_> = row.devices.iter().filter_map(|device| reservation(device)).map(generic_resource).collect();
    if !generic.is_empty() {
        document["GenericResources"] = generic.into();
    }
    if !row.host_ports.is_empty() {
        document["Status"]["PortStatus"]["Ports"] = ports(&row.host_ports).into();
    }
}

fn pending(service: &ServiceView, number: u32) -> models::Task {
    let row = &service.service;
    models::Task {
        version: version(row.updated_ms),
        created_at: Some(time(row.updated_ms)),
        updated_at: Some(time(row.updated_ms)),
        service_id: Some(row.id.clone()),
        slot: Some(slot(&row.spec, number)),
        status: Some(TaskStatus {
            timestamp: Some(time(row.updated_ms)),
            state: Some(TaskState::PENDING),
            message: Some("pending task scheduling".into()),
            err: service.no_fit.clone(),
            container_status: None,
            port_status: empty(),
        }),
        ..Default::default()
    }
}

/// Returns docker's number for a replica. Docker counts the tasks of a job from 0, others from 1.
fn slot(spec: &ServiceSpec, number: u32) -> i64 {
    i64::from(number) + i64::from(!spec.mode.is_job())
}

fn status(row: &InstanceRow) -> TaskStatus {
    let (state, message) = match row.phase {
        Phase::Reserved => (TaskState::ASSIGNED, "scheduler assigned task to node"),
        Phase::Preparing => (TaskState::PREPARING, "preparing"),
        Phase::Starting => (TaskState::STARTING, "starting"),
        // As in docker, a task counts as running only once its health check passes.
        Phase::Running if !row.works() => (TaskState::STARTING, "starting"),
        Phase::Running | Phase::Stopping => (TaskState::RUNNING, "started"),
        Phase::Shutdown => (TaskState::SHUTDOWN, "shutdown"),
        Phase::Complete => (TaskState::COMPLETE, "finished"),
        Phase::Failed if row.container.is_none() && row.exit_code.is_none() => (TaskState::REJECTED, "preparing"),
        Phase::Failed => (TaskState::FAILED, "started"),
    };
    TaskStatus {
        timestamp: Some(time(row.changed_ms)),
        state: Some(state),
        message: Some(message.into()),
        err: (row.phase == Phase::Failed).then(|| match row.exit_code {
            Some(code) if row.message.is_empty() => format!("task: non-zero exit ({code})"),
            _ => row.message.clone(),
        }),
        container_status: row.container.clone().map(|id| ContainerStatus {
            container_id: Some(id),
            pid: Some(0),
            exit_code: Some(row.exit_code.map_or(0, i64::from)),
        }),
        port_status: empty(),
    }
}
