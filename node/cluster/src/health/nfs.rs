//! Watches the servers of the NFS volumes that are mounted on this host.

use base::controller::{Controller, Next};
use engine::host::volume::Volumes;
use host::error::brief;
use scheduler::condition::report::Symptom;
use std::time::Duration;

/// The pause between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Reports the absent servers. The health task does not wait for it, because they delay a check.
pub(super) async fn run(mut controller: Controller, volumes: Volumes) {
    loop {
        let turn = controller.next().await;
        let pass = async {
            let volumes = volumes.clone();
            let absent = host::spawn_blocking(move || volumes.absent_servers()).await?.into_iter();
            let symptoms =
                absent.map(|(server, names)| Symptom::VolumeServer { server, volumes: brief(&names.join(", ")) });
            turn.report(symptoms.collect());
            Ok(Next::Poll(CHECK_EVERY))
        };
        controller.done(pass.await);
    }
}
