#!/bin/sh
# bollard-stubs 1.53.1-rc.29.3.1 silently drops the health check when it reads a Swarm service.
#
# Its type for a service's container expects the key `HealthCheck`. dockerd sends `Healthcheck`,
# and serde compares keys by case. A program that reads a service, changes it and sends it back
# therefore removes the check.
#
# The input is what dockerd 28.5.2 answered after
# `docker service create --health-cmd true --health-retries 2 box`.
# Expected: the check survives reading and writing. Seen:
#   {"Image":"box:latest","Init":false,"StopGracePeriod":10000000000,"DNSConfig":{},"Isolation":"default"}
# with the keys in another order.
#
# Needs cargo. No Docker daemon is used. Exits with 0 while the crate behaves so.
set -eu
place=$(mktemp -d)
trap 'rm -rf "$place"' EXIT
cd "$place"
mkdir src
cat > Cargo.toml <<'END'
[package]
name = "finding"
edition = "2021"
[dependencies]
bollard-stubs = "=1.53.1-rc.29.3.1"
serde_json = "1"
[profile.dev]
debug = false
END
cat > src/main.rs <<'END'
use bollard_stubs::models::TaskSpecContainerSpec;

const SENT: &str = r#"{"Image":"box:latest","Init":false,"StopGracePeriod":10000000000,
"Healthcheck":{"Test":["CMD-SHELL","true"],"Retries":2},"DNSConfig":{},"Isolation":"default"}"#;

fn round_trip(text: &str) -> String {
    let spec: TaskSpecContainerSpec = serde_json::from_str(text).unwrap();
    serde_json::to_string(&spec).unwrap()
}

fn main() {
    let written = round_trip(SENT);
    println!("bollard-stubs 1.53.1-rc.29.3.1 writes back: {written}");
    assert!(!written.contains("CMD-SHELL"), "the check now survives");
    assert!(round_trip(&SENT.replace("Healthcheck", "HealthCheck")).contains("CMD-SHELL"));
}
END
cargo run --quiet
