//! Checks which crates may import which, and that the front ends only translate.

use super::{code, declared, is_test, manifest, members, none, shipped, sources};

/// The folders of the code. A crate imports only from its own folder and from earlier ones.
pub(super) const FOLDERS: [&str; 15] = [
    "base",
    "model",
    "runtime",
    "image",
    "network",
    "engine",
    "observe",
    "p2p",
    "scheduler",
    "node",
    "api",
    "cli",
    "tests",
    "integration",
    "xtask",
];

/// Narrower rules: a crate or folder, and all the crates or folders that it may import.
const ONLY: &[(&str, &[&str])] = &[
    ("model", &["base/oci", "base/text", "base/yaml", "model"]),
    ("runtime", &["base/kernel", "base/oci", "base/text"]),
    ("image", &["base", "model/access", "image"]),
    ("network", &["base", "model"]),
    ("p2p", &["base", "model/peers"]),
    (
        "scheduler",
        &[
            "base/oci",
            "base/text",
            "model/access",
            "model/confinement",
            "model/container",
            "model/routes",
            "model/service",
        ],
    ),
    ("node/client", &["base", "model", "scheduler"]),
    ("api/web", &["base", "model/access"]),
    ("api/docker", &["base", "model", "image", "network/network", "engine", "observe", "scheduler"]),
    ("cli/runtime", &["base", "runtime"]),
    ("cli/monitor", &["base", "network/network", "engine/engine"]),
    ("cli/edge", &["network/edge"]),
    ("cli/tunnel", &["network/wireguard"]),
    // These two run the programs as a user does.
    ("integration", &["tests/kit"]),
    ("xtask", &["base", "tests/kit"]),
];

/// A crate, and the crates in `node/` on which it builds. It may also import what those may.
const NODE_GRAPH: &[(&str, &[&str])] = &[
    ("node/consensus", &[]),
    ("node/identity", &["node/client"]),
    ("api/docker", &["node/client"]),
    ("node/base", &["node/client", "node/consensus", "node/identity"]),
    ("node/host", &["node/base"]),
    ("node/cluster", &["node/host"]),
    ("node/secrets", &["node/cluster"]),
    ("node/fleet", &["node/cluster"]),
    ("node/operation", &["node/secrets", "node/fleet"]),
    ("node/images", &["node/operation"]),
    ("node/storage", &["node/operation"]),
    ("node/traffic", &["node/operation"]),
    ("node/replicas", &["node/images", "node/storage"]),
    ("node/monitoring", &["node/images", "node/traffic"]),
    ("node/discovery", &["node/traffic"]),
    ("node/members", &["node/images", "node/storage", "node/traffic"]),
    ("node/services", &["node/replicas", "node/traffic"]),
    ("node/teams", &["node/services", "node/monitoring", "node/discovery"]),
    ("node/data", &["node/services", "node/members"]),
    ("node/node", &["node/teams", "node/data"]),
    ("api/native", &["node/teams"]),
    ("api/consul", &["node/discovery"]),
];

/// The most lines of production code in one crate in `node/`.
const NODE_CRATE_LINES_MAX: usize = 12_000;

fn builds_on(upper: &str, lower: &str) -> bool {
    let mut direct = NODE_GRAPH.iter().filter(|(name, _)| *name == upper).flat_map(|(_, direct)| *direct);
    direct.any(|next| *next == lower || builds_on(next, lower))
}

fn may_import(importer: &str, imported: &str) -> bool {
    // Everything else starts containers through the program shoal-runtime.
    if imported == "runtime" {
        return importer == "cli/runtime" || importer.starts_with("tests");
    }
    if imported.starts_with("node/") && layer(importer) <= layer("api") {
        return builds_on(importer, imported);
    }
    match ONLY.iter().find(|(folder, _)| importer.starts_with(folder)) {
        Some((_, allowed)) => allowed.iter().any(|folder| imported.starts_with(folder)),
        None => layer(imported) <= layer(importer),
    }
}

fn layer(member: &str) -> Option<usize> {
    FOLDERS.iter().position(|folder| member.starts_with(folder))
}

#[test]
fn crates_import_only_lower_layers() {
    let members = members();
    let mut found = Vec::new();
    for importer in &members {
        for name in declared(&manifest(importer), "[dependencies]") {
            let header = format!("[package]\nname = \"{name}\"");
            let imported = members.iter().find(|member| manifest(member).contains(&header));
            if imported.is_some_and(|imported| !may_import(importer, imported)) {
                found.push(format!("{importer} imports {name}"));
            }
        }
    }
    none("these imports break the order of FOLDERS or a rule in ONLY or NODE_GRAPH", &found);
}

#[test]
fn the_crates_of_the_node_stay_small() {
    let sources = sources();
    let mut found = Vec::new();
    for member in members().iter().filter(|member| member.starts_with("node/")) {
        let folder = format!("{member}/src/");
        let files = sources.iter().filter(|(name, _)| name.starts_with(&folder) && !is_test(name));
        let lines = files.flat_map(|(_, text)| text.lines().take_while(|line| !line.ends_with("mod tests {"))).count();
        if lines > NODE_CRATE_LINES_MAX {
            found.push(format!("{member}: {lines} lines"));
        }
    }
    none("split these crates, which exceed NODE_CRATE_LINES_MAX", &found);
}

#[test]
fn the_client_needs_no_builder_engine_or_libp2p() {
    let manifests: Vec<String> = members().iter().map(|member| manifest(member)).collect();
    let mut needed = std::collections::BTreeSet::new();
    let mut pending = vec!["client"];
    while let Some(name) = pending.pop() {
        let header = format!("[package]\nname = \"{name}\"");
        let Some(manifest) = manifests.iter().find(|manifest| manifest.contains(&header)) else { continue };
        pending.extend(declared(manifest, "[dependencies]").into_iter().filter(|name| needed.insert(*name)));
    }
    assert!(needed.contains("oci"), "indirect imports are found");
    for name in ["builder", "engine", "libp2p"] {
        assert!(!needed.contains(name), "client imports {name}; move the shared types to model/");
    }
}

/// Returns the places in the production code below `folders` that contain `needle`.
fn occurrences(folders: &[&str], needle: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (name, text) in sources() {
        if folders.iter().any(|folder| name.starts_with(folder)) && !is_test(&name) {
            let lines = code(shipped(&text)).filter(|(_, line)| line.contains(needle));
            found.extend(lines.map(|(at, _)| format!("{name}:{at}")));
        }
    }
    found
}

#[test]
fn front_ends_spell_no_paths_of_the_api() {
    none("call the node with a request from client::request", &occurrences(&["cli/", "api/docker/"], "\"/v1/"));
}

#[test]
fn handlers_do_not_touch_the_table() {
    none("only an operation of the node reads or writes rows", &occurrences(&["api/"], "p2p::table"));
}

#[test]
fn http_clients_name_a_policy() {
    let folders = ["image/", "network/", "engine/", "observe/", "node/", "api/", "cli/"];
    none("begin an HTTP client with egress::Policy", &occurrences(&folders, "Client::builder()"));
}
