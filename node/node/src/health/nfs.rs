//! Watches the servers of the NFS volumes that are mounted on this host.

use super::brief;
use engine::host::volume::Volumes;
use scheduler::condition::report::Symptom;
use std::time::Duration;
use tokio::sync::watch;

/// The pause between two checks.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// Keeps `symptoms` current. This is a task of its own, because an absent server delays a check.
pub(super) async fn follow(volumes: Option<Volumes>, symptoms: watch::Sender<Vec<Symptom>>) {
    loop {
        let volumes = volumes.clone();
        let check = move || {
            let absent = volumes.iter().flat_map(Volumes::absent_servers);
            absent.map(|(server, names)| Symptom::VolumeServer { server, volumes: brief(&names.join(", ")) }).collect()
        };
        symptoms.send_replace(crate::spawn_blocking(check).await.unwrap_or_default());
        tokio::time::sleep(CHECK_EVERY).await;
    }
}
