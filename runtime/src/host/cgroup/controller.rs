//! Translates `linux.resources` into writes to cgroup v1 and v2 files, one module per controller.
//!
//! For most fields, a value of 0 is treated as "not set", as in runc, because container engines
//! send 0 for options that the user did not give.

pub(super) mod blkio;
pub(super) mod cpu;
pub(super) mod cpuset;
pub(super) mod devices;
pub(super) mod freezer;
pub(super) mod hugetlb;
pub(super) mod memory;
pub(super) mod network;
pub(super) mod pids;
pub(super) mod rdma;
pub(super) mod unified;

/// Maps `Some(0)` to `None`.
fn some<T: Copy + Default + PartialEq>(value: Option<T>) -> Option<T> {
    value.filter(|value| *value != T::default())
}

/// Formats a limit for cgroup v2, where -1 becomes `max`.
fn max_or(value: i64) -> String {
    if value == -1 { "max".to_owned() } else { value.to_string() }
}
