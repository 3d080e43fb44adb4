//! Controllers: the long-lived tasks that compare a wanted state with the actual one, and act.
//!
//! A feature writes a loop that asks its [`Controller`] for the next turn, runs one pass and hands
//! back the result. The controller batches the wake-ups, waits until this node knows enough,
//! chooses the acting node and pauses after a failure. [`Controllers`] reports a pass that keeps
//! failing or does not end.
//!
//! The driver's only inputs are tokio's clock, the wake-ups and the published [`Stage`] and
//! [`Ranking`], so it runs unchanged on virtual time.

mod activity;
mod driver;
mod list;
mod subtasks;
pub mod testing;
#[cfg(test)]
mod tests;
mod turn;
mod wakes;

pub use activity::{Activity, IDLE_POLL_EVERY};
pub use driver::Controller;
pub use list::{ControllerStatus, Controllers};
pub use subtasks::Subtasks;
pub use turn::{Ranking, Stage, Turn};

use std::time::Duration;

/// The error of a pass. `shoal mesh status --controllers` shows its text to operators.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The nodes that run the passes of a controller.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RunsOn {
    /// Every node, workers too, for its own host.
    #[default]
    EveryNode,
    /// The member that ranks first for the controller's name.
    FirstMember,
    /// Every node, and the pass asks its [`Turn`] about each subject. A change of the stage or of
    /// the ranking starts a pass.
    EveryNodeByRank,
}

/// The time of the next pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// After a wake-up. No timer runs meanwhile.
    OnWake,
    /// After a wake-up, and after this time at the latest.
    Within(Duration),
    /// After a wake-up, and at the next multiple of this period since the node's start. All polls
    /// of a node thus fall together, and its threads wake once for them.
    Every(Duration),
    /// Like `Every`, but only every [`IDLE_POLL_EVERY`] while the node is idle and the controller
    /// reports no symptom. See [`Activity`].
    Poll(Duration),
    /// After this time. A wake-up does not shorten it.
    After(Duration),
}
