//! The `job` commands.

pub(super) mod change;
pub(super) mod list;
