//! Lists the modules of the node that keep time themselves. Repeated work belongs in a controller.

use super::{code, is_test, none, sources};
use std::collections::BTreeSet;

/// Each reason, with its modules in `node/node/src`.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("A blocking thread cannot await a turn.", "adapter/cleanups adapter/network adapter/tracker journal/spool"),
    (
        "A listener pauses before it reads again.",
        "intake/gelf network/members operation/autoscale/wake routes/certificates/hook",
    ),
    ("These feed the scheduler, from which the driver gets the node's stage.", "cluster/tables cluster/writer"),
    ("Each probe has its own deadline.", "instances/checks network/paths registrations"),
    (
        "A stream to one client, target or replica sets its own pace.",
        "fleet/logs forward/sender operation/progress templates/renderer templates/sources workers/serve",
    ),
    ("An event waits for the rest of its burst.", "network/filters routes/edge/task"),
    (
        "A single delay gives another node or process time to act.",
        "backups/keys network network/traffic operation/context registry/copies routes/certificates/acme \
         templates/check",
    ),
    ("The pauses between the attempts differ.", "fleet/backfill notifications/task registry/pull secrets"),
    (
        "The limit of a wait depends on what happens meanwhile.",
        "instances/runner/pulls registry/handle services/draining",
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
        let Some(file) = name.strip_prefix("node/node/src/") else { continue };
        let before_tests = text.split("mod tests {").next().unwrap_or(text);
        if code(before_tests).any(|(_, line)| has_timer(line)) && !listed.remove(file.trim_end_matches(".rs")) {
            found.push(name.clone());
        }
    }
    none("use a controller or `base::poll`, or add the module to EXCEPTIONS", &found);
    none("remove these modules from EXCEPTIONS", &Vec::from_iter(listed.into_iter().map(str::to_owned)));
}
