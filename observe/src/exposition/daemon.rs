//! The engine's metrics, with the names that dockerd gives its own.

use super::files::{Files, VERSION};
use crate::actions::{Actions, COUNTED};
use engine::Container;
use engine::container::record::Status;
use text::prometheus::Exposition;

pub(super) fn add(files: &Files, containers: &[Container], actions: &Actions, page: &mut Exposition) {
    let info: [(&str, &str); 6] = [
        ("architecture", std::env::consts::ARCH),
        ("graphdriver", "overlay2"),
        ("kernel", &files.kernel("osrelease")),
        ("os", &files.os_release("PRETTY_NAME")),
        ("os_type", "linux"),
        ("version", VERSION),
    ];
    page.add("engine_daemon_engine_info", "1, with the versions of shoal and the system in the labels.", &info, 1.0);
    let count = |status| containers.iter().filter(|container| container.state.status == status).count();
    let running = count(Status::Running);
    let paused = count(Status::Paused);
    for (state, count) in [("running", running), ("paused", paused), ("stopped", containers.len() - running - paused)] {
        let help = "Containers in each state.";
        page.add("engine_daemon_container_states_containers", help, &[("state", state)], count as f64);
    }
    for ((kind, _, action), count) in COUNTED.into_iter().zip(actions.counts) {
        let help = format!("Actions on {kind}s. Only their number is known.");
        page.add_count(&format!("engine_daemon_{kind}_actions_seconds"), &help, &[("action", action)], count as f64);
    }
    let all = actions.health_checks as f64;
    let failed = actions.failed_health_checks as f64;
    page.add("engine_daemon_health_checks_total", "Health checks that ran.", &[], all);
    page.add("engine_daemon_health_checks_failed_total", "Health checks that failed.", &[], failed);
}
