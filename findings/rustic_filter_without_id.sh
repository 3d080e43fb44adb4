#!/usr/bin/env bash
# rustic_core shows the filter of `get_matching_snapshots` an id of zeros for each snapshot.
#
# The method's documentation promises the snapshots that match the filter, and its results have
# their ids. But it sets them after filtering, so a filter by id selects nothing, without an error.
# `get_snapshot_from_str` takes a filter of the same type, and shows it the real id.
#
# Expected: both methods find the only snapshot by its id. Seen with rustic_core 0.13.0:
#
#     get_matching_snapshots: 0 found, the filter saw 00000000
#     get_snapshot_from_str: found
#
# shoal filters by id after the call (engine/restic/src/copy.rs).
#
# Needs cargo and crates.io. Exits with 0 while the crate behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
mkdir src data
cat > Cargo.toml <<'TOML'
[package]
name = "filter-without-id"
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
    let new = Repository::new(&RepositoryOptions::default().no_cache(true), &backends)?;
    let repository = new.init(&key, &KeyOptions::default(), &ConfigOptions::default())?.to_indexed_ids()?;
    let source = PathList::from_string("data")?;
    let id = repository.backup(&BackupOptions::default(), &source, SnapshotFile::default())?.id;
    let mut seen = id;
    let found = repository.get_matching_snapshots(|snapshot| {
        seen = snapshot.id;
        seen == id
    })?;
    println!("get_matching_snapshots: {} found, the filter saw {seen}", found.len());
    repository.get_snapshot_from_str("latest", |snapshot| snapshot.id == id)?;
    println!("get_snapshot_from_str: found");
    Ok(())
}
RUST
echo "rustic_core 0.13.0"
cargo run --quiet | tee output
[ "$(cat output)" = $'get_matching_snapshots: 0 found, the filter saw 00000000\nget_snapshot_from_str: found' ]
