//! Tests the Docker-compatible commands on a single host.
//!
//! Each test checks an observable effect in the container or on the host, and runs with its own
//! temporary network namespace and `SHOAL_ROOT`.

#[path = "engine/case.rs"]
mod case;
#[path = "engine/cdi.rs"]
mod cdi;
#[path = "engine/config.rs"]
mod config;
#[path = "engine/copy.rs"]
mod copy;
#[path = "engine/disks.rs"]
mod disks;
#[path = "engine/edges.rs"]
mod edges;
#[path = "engine/everyday.rs"]
mod everyday;
#[path = "engine/faults.rs"]
mod faults;
#[path = "engine/flags.rs"]
mod flags;
#[path = "engine/hot.rs"]
mod hot;
#[path = "engine/inspection.rs"]
mod inspection;
#[path = "engine/launcher.rs"]
mod launcher;
#[path = "engine/lifecycle.rs"]
mod lifecycle;
#[path = "engine/limits.rs"]
mod limits;
#[path = "engine/modes.rs"]
mod modes;
#[path = "engine/net.rs"]
mod net;
#[path = "engine/preservation.rs"]
mod preservation;
#[path = "engine/probes.rs"]
mod probes;
#[path = "engine/process.rs"]
mod process;
#[path = "engine/races.rs"]
mod races;
#[path = "engine/rootless.rs"]
mod rootless;
#[path = "engine/security.rs"]
mod security;
#[path = "engine/storage.rs"]
mod storage;
#[path = "engine/strace.rs"]
mod strace;
#[path = "engine/streams.rs"]
mod streams;
#[path = "engine/watch.rs"]
mod watch;
