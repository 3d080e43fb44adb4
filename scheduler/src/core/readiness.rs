//! Applies the results of readiness checks to the rows of local instances.
//!
//! An instance that fails a check counts as starting. Proxies, published ports, DNS answers and
//! rolling updates all wait for such an instance, and nothing restarts it.

use super::{Cluster, Core};
use container::HealthStatus;
use service::{InstanceRow, Phase};

/// The reason why a new instance is not ready before its checks have a result.
pub const NOT_CHECKED: &str = "the check has no result yet";
/// The start of the message of an instance that listens on only some of its ports.
const AWAITS_PORT: &str = "does not listen on port ";

impl Cluster {
    /// Returns true if a new instance refuses connections, although an instance of another revision
    /// has accepted them. Services that never listen on their ports may still become ready.
    pub(super) fn must_listen_first(&self, row: &InstanceRow) -> bool {
        let has_listened = |other: &InstanceRow| other.listening.as_ref().is_some_and(|open| !open.is_empty());
        !row.works()
            && self.services.get(&row.service).is_some_and(|known| row.refuses_connections(&known.service.spec))
            && self.instances_of(&row.service_id).any(|other| other.revision != row.revision && has_listened(other))
    }
}

impl Core {
    /// Records the result of an instance's checks.
    pub(super) fn readiness_changed(&mut self, id: &str, failure: Option<String>) {
        // After a restart of the node, the engine's report may still be missing. The caller repeats
        // the result until the row has it.
        let Some(of_engine) = self.duties.own.get(id).and_then(|own| own.health) else { return };
        let Some(mut row) = self.instance(id).filter(|row| row.phase == Phase::Running).cloned() else { return };
        let task = row.slot.task_name(&row.service);
        match (row.unready.as_deref(), &failure) {
            (None, Some(cause)) => {
                self.note("not-ready", &row.service, format!("{task} gets no traffic: {cause}"));
            }
            (Some(cause), None) if cause != NOT_CHECKED => {
                self.note("ready", &row.service, format!("{task} passes its check"));
            }
            _ => {}
        }
        row.unready = failure;
        row.health = health(of_engine, &row);
        self.put_if_changed(row);
    }
}

/// Names the port for which an instance waits in its message, unless it has another message.
pub(super) fn note_awaited_port(row: &mut InstanceRow, port: Option<u16>) {
    if row.message.is_empty() || awaits_port(row) {
        row.message = port.map(|port| format!("{AWAITS_PORT}{port}")).unwrap_or_default();
    }
}

/// Returns true if the message of `row` names a port for which the instance waits.
pub(super) fn awaits_port(row: &InstanceRow) -> bool {
    row.message.starts_with(AWAITS_PORT)
}

/// Returns the health for `row`, given the health that the engine reports.
pub(super) fn health(of_engine: HealthStatus, row: &InstanceRow) -> HealthStatus {
    if row.unready.is_some() && of_engine != HealthStatus::Unhealthy { HealthStatus::Starting } else { of_engine }
}
