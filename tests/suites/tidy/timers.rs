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
    (
        "A listener pauses before it reads again.",
        "monitoring/intake/gelf services/operations/autoscale/wake traffic/network/members \
         traffic/routes/certificates/hook",
    ),
    ("These feed the scheduler, from which the driver gets the node's stage.", "cluster/tables cluster/writer"),
    ("Each probe has its own deadline.", "discovery/registrations traffic/checks traffic/network/paths"),
    (
        "A stream to one client, target or replica sets its own pace.",
        "fleet/logs members/workers/serve monitoring/forward/sender operation/progress \
         replicas/templates/renderer replicas/templates/sources",
    ),
    ("An event waits for the rest of its burst.", "traffic/network/filters traffic/routes/edge/task"),
    (
        "A single delay gives another node or process time to act.",
        "data/backups/keys images/registry/copies operation/context replicas/templates/check traffic/network \
         traffic/network/traffic traffic/routes/certificates/acme",
    ),
    (
        "The pauses between the attempts differ.",
        "fleet/backfill images/registry/pull monitoring/notifications/task secrets/lib",
    ),
    (
        "The limit of a wait depends on what happens meanwhile.",
        "images/registry/handle replicas/instances/runner/pulls services/draining",
    ),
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
