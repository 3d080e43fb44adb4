//! Lists the modules of the node that keep time themselves. Repeated work belongs in a controller.

use super::{code, is_test, none, sources};
use std::collections::BTreeSet;

/// The code that provides controllers and waits, and the crates that do not build on it.
const EXEMPT: &[&str] = &["base/controller", "base/poll", "base/request_slots", "client/", "consensus/", "identity/"];

/// Each reason, with its modules as `CRATE/PATH`.
const EXCEPTIONS: &[(&str, &str)] = &[
    (
        "A blocking thread cannot await a turn.",
        "base/journal/spool replicas/adapter/cleanups replicas/adapter/network replicas/adapter/tracker",
    ),
    ("A listener pauses before it reads again.", "monitoring/intake/gelf"),
    (
        "A stream to one client, target or replica sets its own pace.",
        "fleet/logs members/workers/serve monitoring/forward/sender operation/progress \
         replicas/templates/renderer replicas/templates/sources",
    ),
    (
        "A single delay gives another node or process time to act.",
        "data/backups/keys images/registry/copies operation/context replicas/templates/check",
    ),
    (
        "The pauses between the attempts differ.",
        "fleet/backfill images/registry/pull monitoring/notifications/task secrets/lib",
    ),
    (
        "The limit of a wait depends on what happens meanwhile.",
        "images/registry/handle replicas/instances/runner/pulls",
    ),
    ("It samples the mesh for the scheduler, in order with the rows, and ends with the mesh.", "cluster/tables"),
    ("It limits the rate at which the unprivileged proxy's signals are read.", "services/operations/autoscale/wake"),
    ("Peers get a fixed time to stop sending to an instance, and do not confirm it.", "traffic/network"),
    ("It limits the rate of repairs while another program keeps deleting filters.", "traffic/network/filters"),
    ("A rival claim of an order gets a fixed time to arrive.", "traffic/routes/certificates/acme"),
];

fn has_timer(line: &str) -> bool {
    let mut calls =
        ["sleep(", "sleep_until(", "interval(", "interval_at("].into_iter().flat_map(|call| line.match_indices(call));
    calls.any(|(at, _)| !line[..at].ends_with(|last: char| last.is_alphanumeric() || "._".contains(last)))
}

#[test]
fn only_the_listed_modules_have_timers() {
    let mut listed: BTreeSet<&str> = EXCEPTIONS.iter().flat_map(|(_, modules)| modules.split(' ')).collect();
    let mut found = Vec::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name)) {
        let Some(file) = name.strip_prefix("node/") else { continue };
        let module = file.trim_end_matches(".rs").replacen("/src/", "/", 1);
        if EXEMPT.iter().any(|prefix| module.starts_with(prefix)) {
            continue;
        }
        let before_tests = text.split("mod tests {").next().unwrap_or(text);
        if code(before_tests).any(|(_, line)| has_timer(line)) && !listed.remove(module.as_str()) {
            found.push(name.clone());
        }
    }
    none("use a controller or `base::poll`, or add the module to EXCEPTIONS", &found);
    none("remove these modules from EXCEPTIONS", &Vec::from_iter(listed.into_iter().map(str::to_owned)));
}
