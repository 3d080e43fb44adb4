//! Keeps the features of the node from ranking nodes by a hash of their own.

use super::{code, is_test, none, sources};

/// The files that may call `mix`, the hash behind `scheduler::steward`, or sort by another hash.
const EXCEPTIONS: &[&str] = &[
    // The order of the stores must never change, because they hold the earlier backups.
    "node/data/src/backups/choice.rs",
    // Floating addresses have an election of their own.
    "node/traffic/src/network/addresses.rs",
    // Each node spreads its own packets over the relays, and no other node has to agree.
    "node/traffic/src/network/carriers.rs",
    // These rank nothing. They derive a seed, a port or the number of a network.
    "node/images/src/operations/mirrors.rs",
    "node/services/src/driver.rs",
    "node/services/src/operations/services.rs",
    "node/services/src/operations/services/admission.rs",
    "node/traffic/src/network/wanted.rs",
];

fn may_rank(line: &str) -> bool {
    let has = |parts: &[&str]| parts.iter().any(|part| line.contains(part));
    line.contains("mix(") || (has(&[".sort", ".min_by", ".max_by"]) && has(&["hash(", "fnv64(", "checksum("]))
}

#[test]
fn features_use_the_shared_ranking_of_nodes() {
    let mut ranking = sources();
    ranking.retain(|name, text| {
        let mut shipped = code(text).take_while(|(_, line)| !line.ends_with("mod tests {"));
        name.starts_with("node/") && !is_test(name) && shipped.any(|(_, line)| may_rank(line))
    });
    for name in EXCEPTIONS {
        assert!(ranking.remove(*name).is_some(), "{name} needs no exception any more");
    }
    none("use `Turn::rank` or `scheduler::steward::sort_key`", &Vec::from_iter(ranking.into_keys()));
}
