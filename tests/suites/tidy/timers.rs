//! Lists the modules of the node that keep time themselves. Repeated work belongs in a controller.

use super::{code, is_test, none, sources};
use std::collections::BTreeSet;

/// The code that provides controllers and waits, and the crates that do not build on it.
const EXEMPT: &[&str] = &["base/controller", "base/poll", "base/request_slots", "client/", "consensus/", "identity/"];

/// Each module as `CRATE/PATH`, with its reason. Ten is the limit.
const EXCEPTIONS: &[(&str, &str)] = &[
    ("members/workers/serve", "It limits the rate at which an untrusted worker gets rows."),
    ("monitoring/forward/sender", "It sends at the sampling interval, and backs off from a failing target."),
    ("monitoring/intake/gelf", "It slows down a sender that exceeds its rate, and paces the writes."),
    ("operation/context", "A shutdown leaves a fixed time for the response to its request."),
    ("replicas/adapter/tracker", "Its thread pauses after an event of the engine, to read a burst as one."),
    ("replicas/templates/renderer", "The pause after a failed rendering depends on what the failure costs."),
    ("services/operations/autoscale/wake", "It limits the rate at which the unprivileged proxy's signals are read."),
    ("traffic/network", "Peers get a fixed time to stop sending to an instance, and do not confirm it."),
    ("traffic/network/filters", "It limits the rate of repairs while another program keeps deleting filters."),
    ("traffic/routes/certificates/acme", "A rival claim of an order gets a fixed time to arrive."),
];

fn has_timer(line: &str) -> bool {
    let mut calls =
        ["sleep(", "sleep_until(", "interval(", "interval_at("].into_iter().flat_map(|call| line.match_indices(call));
    calls.any(|(at, _)| !line[..at].ends_with(|last: char| last.is_alphanumeric() || "._".contains(last)))
}

#[test]
fn only_the_listed_modules_have_timers() {
    let mut listed: BTreeSet<&str> = EXCEPTIONS.iter().map(|(module, _)| *module).collect();
    assert!(listed.len() <= 10, "too many modules keep time themselves");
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
