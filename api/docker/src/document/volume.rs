//! Docker's document for a volume.

use engine::host::volume::Volumes;
use engine::volume::Volume;
use serde_json::{Value, json};

/// Returns docker's inspect JSON for a volume.
pub fn inspect(volumes: &Volumes, volume: &Volume) -> Value {
    json!({
        "CreatedAt": text::time::rfc3339(volume.created),
        "Driver": volume.driver,
        "Labels": volume.labels,
        "Mountpoint": volumes.path(volume),
        "Name": volume.name,
        "Options": volume.options,
        "Scope": "local",
    })
}
