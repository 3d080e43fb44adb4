//! Lists the modules of the node that keep time themselves. Repeated work belongs in a controller.

use super::{code, is_test, none, sources};
use std::collections::BTreeSet;

/// Each reason, with its modules in `node/node/src`.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("A blocking thread cannot await a turn.", "adapter/cleanups adapter/network adapter/tracker journal/spool"),
    (
        "A listener pauses before it binds or reads again.",
        "consul_dns intake/gelf network/direct network/members operation/autoscale/wake \
         operation/registry/cluster registry/server",
    ),
    ("These feed the scheduler, from which the driver gets the node's stage.", "cluster/tables cluster/writer"),
    ("This reports the controllers that fail.", "health"),
    ("Each probe has its own deadline.", "instances/checks network/paths registrations"),
    (
        "A stream to one client or target sets its own pace.",
        "fleet/logs forward/sender operation/progress workers/serve",
    ),
    ("A template's task lasts only as long as its replica.", "templates/renderer templates/sources"),
    ("An event of a controller waits for the rest of its burst.", "routes/edge/task"),
    (
        "One request or job waits for a result, and then ends.",
        "adapter/images backups/delegate backups/keys backups/store catalog cluster/absence \
         fleet/backfill images/blobs images/mirror instances/worker instances/worker/pulls network \
         network/filters network/subnet network/traffic notifications/task operation/context \
         operation/disruption/volumes operation/leases operation/mesh operation/recovery \
         operation/stacks/driver operation/stacks/start operation/volume_standby \
         operation/volume_standby/renewal process registry/copies registry/handle registry/pull \
         routes/certificates/acme routes/certificates/challenges routes/certificates/hook \
         routes/edge/proxy secrets services/draining templates/check volumes/moves/transfer",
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
    none("use a controller, or add the module to EXCEPTIONS", &found);
    none("remove these modules from EXCEPTIONS", &Vec::from_iter(listed.into_iter().map(str::to_owned)));
}
