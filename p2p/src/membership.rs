//! Cluster membership and failure detection. A few nodes, called observers, monitor each member's
//! heartbeats. Their reports determine whether the member counts as alive, suspect or down.

mod level;
pub mod ring;
pub mod view;

pub use level::{LevelError, check_level};
pub use peers::member::{Liveness, Member};
pub use peers::role::Role;
