#!/usr/bin/env bash
# rustic_core's prune deletes live data if a file has the same bytes as a tree.
#
# restic's format names a blob by its type and its hash (restic's "References", section "Indexing"),
# so a data blob and a tree blob may share a hash. The script backs up an empty directory, then also
# a file that holds the tree of an empty directory, and prunes without forgetting a snapshot.
#
# Expected: both snapshots stay whole. Seen with rustic_core 0.13.0:
#
#     before the prune: whole
#     after the prune: damaged
#
# shoal stores such blobs again and keeps their packs (engine/restic/src/twins.rs).
#
# Needs cargo and crates.io. Exits with 0 while the crate behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
mkdir -p src data/empty
cat > Cargo.toml <<'TOML'
[package]
name = "equal-blobs"
edition = "2021"

[dependencies]
rustic_core = "=0.13.0"
rustic_backend = { version = "=0.7.0", default-features = false }

[profile.dev]
debug = false
TOML
cat > src/main.rs <<'RUST'
use rustic_core::{repofile::*, *};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let backends = rustic_backend::BackendOptions::default().repository("repository").to_backends()?;
    let key = Credentials::Masterkey(MasterKey::new());
    let new = || Repository::new(&RepositoryOptions::default().no_cache(true), &backends);
    let open = || new()?.open(&key);
    let back_up = || {
        let source = PathList::from_string("data")?;
        open()?.to_indexed_ids()?.backup(&BackupOptions::default(), &source, SnapshotFile::default())
    };
    let state = || match open().and_then(|repository| repository.check(CheckOptions::default())?.is_ok()) {
        Ok(()) => "whole",
        Err(_) => "damaged",
    };
    new()?.init(&key, &KeyOptions::default(), &ConfigOptions::default())?;
    back_up()?;
    std::fs::write("data/file", "{\"nodes\":[]}\n")?;
    back_up()?;
    println!("before the prune: {}", state());
    let options = PruneOptions::default();
    let repository = open()?;
    repository.prune(&options, repository.prune_plan(&options)?)?;
    println!("after the prune: {}", state());
    Ok(())
}
RUST
echo "rustic_core 0.13.0"
cargo run --quiet | tee output
[ "$(cat output)" = $'before the prune: whole\nafter the prune: damaged' ]
