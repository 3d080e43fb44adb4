//! Watches the servers of the NFS volumes that are mounted on this host.

use super::brief;
use base::controller::{Controller, Failure, Next, RunsOn, Stage, Turn};
use engine::host::volume::Volumes;
use scheduler::condition::report::Symptom;
use std::time::Duration;

/// The pause between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Reports the absent servers. The health task does not wait for it, because they delay a check.
pub(super) struct Servers(pub(super) Volumes);

impl Controller for Servers {
    const NAME: &'static str = "NFS monitor";
    const RUNS_ON: RunsOn = RunsOn::EveryNode;
    const NEEDS: Stage = Stage::Starting;

    async fn reconcile(&mut self, turn: &Turn) -> Result<Next, Failure> {
        let volumes = self.0.clone();
        let absent = crate::spawn_blocking(move || volumes.absent_servers()).await?.into_iter();
        let symptoms =
            absent.map(|(server, names)| Symptom::VolumeServer { server, volumes: brief(&names.join(", ")) });
        turn.report(symptoms.collect());
        Ok(Next::After(CHECK_EVERY))
    }
}
