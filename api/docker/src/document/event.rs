//! The document of an event.

use engine::event::Event;
use serde_json::{Value, json};

/// Returns an event as `GET /events` sends it.
pub fn event(event: &Event) -> Value {
    let Event { version: _, time, kind, action, id, attributes } = event;
    let mut attributes = attributes.clone();
    // The engine records an exit code in `destroy` for its own use. docker's event has none.
    attributes.retain(|key, _| action != "destroy" || key != "exitCode");
    let mut document = json!({
        "Type": kind,
        "Action": action,
        "Actor": {"ID": id, "Attributes": attributes},
        "scope": event.scope(),
        "time": time / 1_000_000_000,
        "timeNano": time,
    });
    // These fields date from the time when only containers and images had events. docker sends them
    // in all versions up to 1.51.
    if kind == "container" || kind == "image" {
        document["status"] = json!(action);
        document["id"] = json!(id);
    }
    if kind == "container" {
        document["from"] = json!(attributes.get("image"));
    }
    document
}
