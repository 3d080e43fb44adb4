//! Tests the Docker-compatible commands on a single host.
//!
//! Each test checks an observable effect in the container or on the host, and runs with its own
//! temporary network namespace and `SHOAL_ROOT`.

pub(crate) mod case;
mod cdi;
mod config;
mod copy;
mod disks;
mod edges;
mod everyday;
pub(crate) mod faults;
mod flags;
mod inspection;
mod launcher;
mod lifecycle;
mod limits;
mod modes;
mod net;
mod preservation;
mod probes;
mod process;
mod races;
mod rootless;
mod security;
mod storage;
mod strace;
mod streams;
mod watch;
