#!/usr/bin/env bash
# The crate promql-parser refuses `up offset 0s`. Its README calls it compatible with Prometheus,
# which accepts the query. Dashboards send it when a variable for the offset is zero.
#
# Expected: `up offset 0s` parses, as `up offset 0` does.
# Seen with promql-parser 0.11.2:
#
#     up offset 0: ok
#     up offset 0s: duration must be greater than 0
#
# Needs cargo and crates.io. Exits with 0 while the crate behaves so.
set -euo pipefail
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
mkdir src
cat > Cargo.toml <<'TOML'
[package]
name = "zero-offset"
edition = "2021"

[dependencies]
promql-parser = "=0.11.2"
TOML
cat > src/main.rs <<'RUST'
fn main() {
    for query in ["up offset 0", "up offset 0s"] {
        println!("{query}: {}", promql_parser::parser::parse(query).err().unwrap_or("ok".into()));
    }
}
RUST
echo promql-parser 0.11.2
cargo run --quiet | tee output
[ "$(cat output)" = $'up offset 0: ok\nup offset 0s: duration must be greater than 0' ]
