//! Lists a container's processes for `ps`, with pids from the caller's pid namespace.

use oci::ContainerId;

use super::freeze::cgroup;
use super::state::Root;
use crate::error::Result;

/// Returns the pids of a container, including those in sub-cgroups.
pub fn list(root: &Root, id: &ContainerId) -> Result<Vec<i32>> {
    Ok(cgroup(&root.record(id)?)?.pids(true)?)
}
