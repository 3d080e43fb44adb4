//! Sample rows and requests.

use client::{Binary, request};
use serde_json::{from_value, json};
use service::{InstanceRow, Mode, Phase, ServiceRow, ServiceSpec, Slot};

/// Returns an instance record for the first replica of the service `web`.
pub fn row(id: &str, node: &str, phase: Phase) -> InstanceRow {
    let row = json!({
        "v": 1, "id": id, "node": node, "service": "web", "service_id": "sid", "slot": Slot::Number(0), "revision": "r1",
        "generation": 1, "image": "a", "phase": phase, "created_ms": 0, "changed_ms": 0, "reserved": {},
    });
    from_value(row).expect("it is a row")
}

/// Returns a record of the service `web`, which is confined if it has a `project`.
pub fn service_row(image: &str, project: Option<&str>) -> ServiceRow {
    let mut spec = ServiceSpec::new("web", image);
    for label in [service::PROJECT_LABEL, service::PROJECT_ID_LABEL] {
        spec.template.container.labels.extend(project.map(|name| (label.to_owned(), name.to_owned())));
    }
    let row = json!({"v": 1, "id": "sid", "generation": 1, "spec": spec, "created_ms": 0, "updated_ms": 0});
    from_value(row).expect("it is a row")
}

/// Returns the spec of the service `web`.
pub fn spec(image: &str, replicas: u32) -> ServiceSpec {
    let mut spec = ServiceSpec::new("web", image);
    spec.mode = Mode::Replicated { replicas };
    spec
}

/// Returns the request that creates a service, and asks no registry.
pub fn create(body: ServiceSpec) -> request::ServiceCreate {
    request::ServiceCreate { dry_run: false, resolve: Some(false), body }
}

/// Returns the request that updates a service, and asks no registry.
pub fn update(body: ServiceSpec) -> request::ServiceUpdate {
    request::ServiceUpdate { name: body.name.clone(), generation: None, dry_run: false, resolve: Some(false), body }
}

/// Returns the request that restores a backup file.
pub fn restore(body: Binary) -> request::Restore {
    request::Restore { dry_run: false, replace: false, all_tags: false, body }
}
