//! Sample service and instance records for this crate's unit tests.

use serde_json::json;
use service::{InstanceRow, Phase, Slot};

/// Returns an instance record for the first replica of the service `web`.
pub(crate) fn row(id: &str, node: &str, phase: Phase) -> InstanceRow {
    let row = json!({
        "v": 1, "id": id, "node": node, "service": "web", "service_id": "sid", "slot": Slot::Number(0), "revision": "r1",
        "generation": 1, "image": "a", "phase": phase, "created_ms": 0, "changed_ms": 0, "reserved": {},
    });
    serde_json::from_value(row).expect("it is a row")
}
