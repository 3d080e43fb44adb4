//! Sample service and instance records for this crate's unit tests.

use serde_json::json;
use service::{InstanceRow, Phase, ServiceRow, Slot};

/// Returns an instance record for the first replica of the service `web`.
pub(crate) fn row(id: &str, node: &str, phase: Phase) -> InstanceRow {
    let row = json!({
        "v": 1, "id": id, "node": node, "service": "web", "service_id": "sid", "slot": Slot::Number(0), "revision": "r1",
        "generation": 1, "image": "a", "phase": phase, "created_ms": 0, "changed_ms": 0, "reserved": {},
    });
    serde_json::from_value(row).expect("it is a row")
}

/// Returns a service that publishes its port 80 as 8080.
pub(crate) fn service(name: &str, id: &str) -> ServiceRow {
    let port = json!({"target": 80, "published": 8080});
    let spec = json!({"name": name, "template": {"image": "a"}, "ports": [port]});
    let row = json!({"v": 1, "id": id, "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
    serde_json::from_value(row).expect("it is a row")
}
