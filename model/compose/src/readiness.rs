//! Decides whether a container has reached the state that another service or `up --wait` awaits.

use crate::model::Condition;
use container::HealthStatus;
use std::time::Duration;

/// How long a container without a health check must run before `up --wait` accepts it. docker
/// compose makes its first check after this delay, and scripts rely on that to detect a program
/// that exits right after it starts.
const STABLE_AFTER: Duration = Duration::from_millis(500);
/// Number of restarts after which a container that keeps exiting counts as failed.
const RESTARTS_MAX: u32 = 3;

/// The state to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// The health check passes.
    Healthy,
    /// The container has exited with code 0.
    Completed,
    /// The health check passes or, if there is none, the container keeps running.
    RunningOrHealthy,
}

/// The lifecycle of a container, as far as waiting is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Not yet started, or paused.
    Idle,
    /// Running for this long.
    Running(Duration),
    /// Waiting for a restart, after this many earlier ones.
    Restarting(u32),
    /// Exited with this code.
    Exited(i32),
}

/// The state of a container at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Observed {
    pub phase: Phase,
    /// `None` if no health check is running.
    pub health: Option<HealthStatus>,
}

/// The result of comparing a container with a [`Goal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Reached,
    Pending,
    Failed(Failure),
}

/// The reason why a container will not reach its goal. The message is meant to be printed after the
/// container's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    #[error("exited ({0})")]
    Exited(i32),
    #[error("didn't complete successfully: exit {0}")]
    Incomplete(i32),
    #[error("is unhealthy")]
    Unhealthy,
    #[error("has no healthcheck configured")]
    NoHealthCheck,
    #[error("keeps restarting")]
    Restarting,
}

impl Goal {
    /// Returns the goal of a `depends_on` condition, or `None` if starting the container is enough.
    pub fn of(condition: Condition) -> Option<Self> {
        match condition {
            Condition::Started => None,
            Condition::Healthy => Some(Self::Healthy),
            Condition::CompletedSuccessfully => Some(Self::Completed),
        }
    }

    /// Compares a container's state with this goal.
    pub fn check(self, observed: &Observed) -> Readiness {
        use Readiness::{Failed, Pending, Reached};
        match (self, observed.phase, observed.health) {
            (Self::Completed, Phase::Exited(0), _) => Reached,
            (Self::Completed, Phase::Exited(code), _) => Failed(Failure::Incomplete(code)),
            (Self::Completed, ..) => Pending,
            (_, Phase::Exited(code), _) => Failed(Failure::Exited(code)),
            (_, Phase::Restarting(RESTARTS_MAX..), _) => Failed(Failure::Restarting),
            (_, Phase::Idle | Phase::Restarting(_), _) | (_, _, Some(HealthStatus::Starting)) => Pending,
            (_, _, Some(HealthStatus::Healthy)) => Reached,
            (_, _, Some(HealthStatus::Unhealthy)) => Failed(Failure::Unhealthy),
            (Self::Healthy, _, None | Some(HealthStatus::None)) => Failed(Failure::NoHealthCheck),
            (Self::RunningOrHealthy, Phase::Running(time), _) if time >= STABLE_AFTER => Reached,
            (Self::RunningOrHealthy, Phase::Running(_), _) => Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Readiness::{Failed, Pending, Reached};
    use super::*;

    #[test]
    fn each_goal_is_reached_awaited_or_missed() {
        let young = Phase::Running(Duration::ZERO);
        let old = Phase::Running(STABLE_AFTER);
        for (goal, phase, health, expected) in [
            (Goal::Healthy, young, Some(HealthStatus::Healthy), Reached),
            (Goal::Healthy, old, Some(HealthStatus::Starting), Pending),
            (Goal::Healthy, old, Some(HealthStatus::Unhealthy), Failed(Failure::Unhealthy)),
            (Goal::Healthy, old, None, Failed(Failure::NoHealthCheck)),
            (Goal::Healthy, Phase::Exited(0), Some(HealthStatus::Healthy), Failed(Failure::Exited(0))),
            (Goal::Healthy, Phase::Restarting(1), Some(HealthStatus::Healthy), Pending),
            (Goal::Healthy, Phase::Restarting(3), None, Failed(Failure::Restarting)),
            (Goal::Completed, Phase::Exited(0), None, Reached),
            (Goal::Completed, Phase::Exited(2), None, Failed(Failure::Incomplete(2))),
            (Goal::Completed, Phase::Restarting(9), None, Pending),
            (Goal::RunningOrHealthy, young, None, Pending),
            (Goal::RunningOrHealthy, old, None, Reached),
            (Goal::RunningOrHealthy, old, Some(HealthStatus::Starting), Pending),
        ] {
            assert_eq!(goal.check(&Observed { phase, health }), expected, "{goal:?} {phase:?} {health:?}");
        }
    }
}
