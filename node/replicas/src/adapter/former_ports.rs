//! Stops the containers that publish a port of the host which their project has lost.

use ::engine::{Engine, EngineError};
use access::directory::policy::Policies;
use container::overlay::owner_id;
use kernel::sync::locked;
use std::sync::Mutex;

/// The time for a clean exit. The limits of all projects wait meanwhile.
const GRACE_SECONDS: i64 = 10;

#[derive(Debug, Default)]
pub(super) struct FormerPorts {
    /// The policies against which the running containers have been checked.
    checked: Mutex<Policies>,
}

impl FormerPorts {
    /// Asks for another check, because a start may have used an older policy.
    pub(super) fn recheck(&self) {
        locked(&self.checked).clear();
    }

    pub(super) fn enforce(&self, engine: &Engine, policies: &Policies) -> Result<(), EngineError> {
        let before = std::mem::replace(&mut *locked(&self.checked), policies.clone());
        if before == *policies || policies.values().all(|policy| policy.former_ports.is_empty()) {
            return Ok(());
        }
        stop_publishers(engine, policies).inspect_err(|_| self.recheck())
    }
}

fn stop_publishers(engine: &Engine, policies: &Policies) -> Result<(), EngineError> {
    for found in engine.all_or_fail()? {
        let config = &found.record.config;
        let policy = owner_id(config).and_then(|id| policies.get(&id));
        if found.state.status.is_active() && policy.and_then(|own| confinement::former_port(own, config)).is_some() {
            engine.stop(found.id(), None, Some(GRACE_SECONDS))?;
        }
    }
    Ok(())
}
