//! Runs real, unchanged Docker clients against `shoal system service`, and compares what they
//! observe with snapshots that were recorded from dockerd.
//!
//! `cargo xtask clients` installs the clients. `cargo xtask soak api` records the snapshots again.

#[path = "clients/ansible.rs"]
mod ansible;
#[path = "clients/answers.rs"]
mod answers;
#[path = "clients/commands.rs"]
mod commands;
#[path = "clients/libraries.rs"]
mod libraries;
#[path = "api/rig.rs"]
#[expect(dead_code, reason = "the api suite uses the rest")]
mod rig;
#[path = "clients/scenario.rs"]
mod scenario;
#[path = "clients/sent.rs"]
mod sent;
#[path = "clients/snapshot.rs"]
mod snapshot;
#[path = "clients/watchers.rs"]
mod watchers;
