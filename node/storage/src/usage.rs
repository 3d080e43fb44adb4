//! Lists the volumes of this host with their sizes and users.

use container::overlay::{PROJECT_ID_LABEL, PROJECT_LABEL};
use engine::volume::{MOVED, SERVICE, SUPERSEDED, Volume};
use engine::{Engine, EngineError};
use scheduler::workload::{VolumeOwner, VolumeSeen};
use std::time::{Duration, Instant};

/// Maximum total time spent measuring the sizes of volumes for one request.
pub const INSPECT_WITHIN: Duration = Duration::from_secs(3);
/// Maximum time spent measuring the size of one volume.
pub const INSPECT_EACH: Duration = Duration::from_millis(500);
/// The label of a volume that a move or a standby copy has made from a folder of a host.
pub const HOST_DATA: &str = "shoal.host-data";

/// Returns the volumes of this host.
pub fn seen(engine: &Engine) -> Result<Vec<VolumeSeen>, EngineError> {
    let volumes = engine.volumes();
    let end = Instant::now() + INSPECT_WITHIN;
    let mut all = Vec::new();
    for volume in volumes.list()? {
        let usage = volumes.usage(&volume, end.min(Instant::now() + INSPECT_EACH));
        let users = volumes.users(&volume.name)?;
        let containers: Vec<_> = users.iter().filter_map(|id| engine.load(id).ok()).collect();
        let running = containers.iter().any(|container| container.state.status.is_active());
        let ended = containers.iter().map(|container| container.state.finished.max(container.state.started)).max();
        let used = if running { kernel::time::now() } else { ended.unwrap_or(0).max(usage.changed) };
        all.push(VolumeSeen {
            owner: owner_of(&volume),
            service: volume.labels.get(SERVICE).cloned().unwrap_or_default(),
            superseded_by: volume.labels.get(SUPERSEDED).cloned(),
            moved_to: volume.labels.get(MOVED).cloned(),
            name: volume.name,
            running,
            containers: containers.len(),
            bytes: usage.bytes,
            whole: usage.whole,
            changed_ms: usage.changed / 1_000_000,
            used_ms: used / 1_000_000,
        });
    }
    Ok(all)
}

/// Returns the owner that the labels and options of a volume name.
pub fn owner_of(volume: &Volume) -> VolumeOwner {
    match (volume.labels.get(PROJECT_ID_LABEL), volume.labels.get(PROJECT_LABEL)) {
        _ if is_host_data(volume) => VolumeOwner::Host,
        (Some(id), _) => VolumeOwner::Project(id.clone()),
        (None, Some(project)) if access::rights::owns(project, &volume.name) => VolumeOwner::Offered,
        (None, _) => VolumeOwner::Operators,
    }
}

/// See [`VolumeOwner::Host`].
pub fn is_host_data(volume: &Volume) -> bool {
    let options = &volume.options;
    let is_remote = options.get("type").is_some_and(|kind| ["nfs", "nfs4", "cifs", "tmpfs"].contains(&kind.as_str()));
    let binds = options.get("o").is_some_and(|list| list.contains("bind"));
    let is_plain = options.is_empty() || (is_remote && !binds);
    !is_plain || volume.labels.contains_key(HOST_DATA)
}
