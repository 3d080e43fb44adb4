//! The monitor, a process that supervises one container.
//!
//! It owns the container's terminal or pipes, writes the log, records the exit, restarts the
//! container, runs health probes and serves a control socket. It runs one poll loop, whose only
//! periodic wakeups are for sampling and backups. Extra threads exist only for published ports that
//! the kernel cannot forward, and for the `gelf` log driver.
//!
//! The monitor reads `monitor.json` from the run directory. It inherits a connection to the
//! launching command on descriptor 0 and its [`lock`] on descriptor 1. It never reads images,
//! creates networks or parses flags.

mod backups;
mod child;
pub mod client;
pub(crate) mod connection;
mod filters;
mod forward;
pub mod freeze;
pub mod guard;
pub mod lock;
mod oom;
mod resolvers;
mod ring;
mod run;
mod sampler;

pub(crate) use child::code_of_errno;
pub use run::{MonitorError, main};
