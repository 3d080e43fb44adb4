//! The level that a mesh works at: the lowest that one of its members announces.

use thiserror::Error;

use super::{Member, Role};

/// Some members would not understand an option.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "it needs level {needed}, but the mesh works at level {lowest}; upgrade shoal on {names}, or remove a node that \
     is gone for good with `shoal node rm`",
    names = .nodes.join(", ")
)]
pub struct LevelError {
    pub needed: u16,
    pub lowest: u16,
    /// The sorted names of the members below the needed level.
    pub nodes: Vec<String>,
}

/// Returns false for a worker, which is not trusted and must not be able to block a change.
pub(super) fn counts(role: Role) -> bool {
    role != Role::Worker
}

/// Checks that the mesh works at the level `needed` or above. A member that is down counts, because
/// it may return with its level.
///
/// # Errors
/// [`LevelError`] names the members to upgrade.
pub fn check_level(members: &[Member], needed: u16) -> Result<(), LevelError> {
    let below = || members.iter().filter(|member| counts(member.role) && member.level < needed);
    let Some(lowest) = below().map(|member| member.level).min() else { return Ok(()) };
    let mut nodes: Vec<String> = below().map(|member| member.name.clone()).collect();
    nodes.sort();
    Err(LevelError { needed, lowest, nodes })
}
