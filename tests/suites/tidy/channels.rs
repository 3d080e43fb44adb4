//! Lists the channels that are open to workers, so that none is opened in passing.

use super::{code, is_test, shipped, sources};

/// Returns the name of each channel that uses `method`, or the whole line if it has no name.
fn channels_with(method: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (_, text) in sources().iter().filter(|(name, _)| name.starts_with("node/") && !is_test(name)) {
        let lines = code(shipped(text)).filter(|(_, line)| line.contains(method));
        found.extend(lines.map(|(_, line)| line.split('"').nth(1).unwrap_or(line).to_owned()));
    }
    found.sort();
    found
}

#[test]
fn workers_call_only_about_their_work() {
    assert_eq!(
        channels_with(".also_from_workers()"),
        ["blob-queue", "blob-stream", "blobs", "registry-read", "worker"]
    );
}

/// Any other request could hand a worker a key or foreign data, or its answer would be believed.
#[test]
fn workers_are_called_only_about_their_work() {
    let expected =
        ["counters", "exec", "network-check", "observe", "scheduler", "terminal", "volume-content", "volumes"];
    assert_eq!(channels_with(".also_to_workers()"), expected);
}
