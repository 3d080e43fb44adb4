//! Runs real, unchanged Docker clients against `shoal system service`, and compares what they
//! observe with snapshots that were recorded from dockerd.
//!
//! `cargo xtask clients` installs the clients. `cargo xtask soak api` records the snapshots again.

mod ansible;
mod answers;
mod commands;
mod libraries;
mod scenario;
mod sent;
mod snapshot;
mod watchers;
