//! The `service` commands.

mod autoscale;
mod backup;
pub(super) mod change;
mod container_flags;
pub(super) mod copy;
pub(super) mod create;
pub(super) mod exec;
pub(super) mod explain;
mod file_flags;
pub(super) mod history;
pub(super) mod list;
pub(super) mod logs;
mod networks;
mod options;
mod partition;
pub(super) mod promote;
pub(super) mod run;
mod standby;
pub(super) mod stats;
pub(super) mod wait;
