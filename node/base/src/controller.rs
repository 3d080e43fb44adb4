//! Controllers: the long-lived tasks that compare a wanted state with the actual one, and act.
//!
//! A [`Controller`] is one repeatable pass. [`Controllers`] drives it: it batches the wake-ups,
//! waits until this node knows enough, chooses the acting node, repeats a failed pass with growing
//! pauses, and reports a pass that keeps failing or does not end.
//!
//! The driver's only inputs are tokio's clock, the [`Wakes`] and the published [`Stage`] and
//! [`Ranking`], so it runs unchanged on virtual time.

mod driver;
mod subtasks;
#[cfg(test)]
mod tests;
mod turn;
mod wakes;

pub use driver::{ControllerStatus, Controllers};
pub use subtasks::Subtasks;
pub use turn::{Ranking, Stage, Turn};
pub use wakes::Wakes;

use std::time::Duration;

/// The error of a pass. `shoal mesh status --controllers` shows its text to operators.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Work that a node repeats for as long as it runs.
pub trait Controller: Send + 'static {
    /// The name in logs, conditions and `shoal mesh status --controllers`.
    const NAME: &'static str;
    /// The nodes that run passes.
    const RUNS_ON: RunsOn;
    /// No pass starts while the node is at an earlier stage.
    const NEEDS: Stage;
    /// A pass that takes longer becomes a health condition. It is not cancelled.
    const PASS_WITHIN: Duration = Duration::from_secs(300);
    /// The longest pause after a failed pass.
    const RETRY_MAX: Duration = Duration::from_secs(30);

    /// Returns the changes that start a pass. The driver calls it once, before the first pass.
    fn wakes(&mut self) -> Wakes {
        Wakes::default()
    }

    /// Waits for a wake-up that depends on the controller's state, such as a message that it must
    /// keep. The pass then starts without batching. Any other wake-up cancels this call.
    fn event(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }

    /// Runs one pass. It must be safe to repeat, and to run on two nodes at once.
    fn reconcile(&mut self, turn: &Turn) -> impl Future<Output = Result<Next, Failure>> + Send;

    /// Forgets the state of earlier passes. The driver calls it when this node stops running
    /// passes, because another node ranks first or the stage has fallen below [`Self::NEEDS`].
    fn stand_down(&mut self) {}
}

/// The nodes that run the passes of a controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RunsOn {
    /// Every node, workers too, for its own host.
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
    /// After this time. A wake-up does not shorten it.
    After(Duration),
}
