//! Applies the restart policy: decides whether an ended instance is replaced, and after what
//! backoff.

use service::{FailureKind, InstanceRow, Ms, Phase, RestartCondition, RestartPolicy};

/// Maximum restart backoff of a crash-looping replica.
pub const BACKOFF_MS_MAX: u64 = 60_000;
/// Maximum number of times that the restart delay doubles for an instance whose container could not
/// be created, for example because the image pull failed.
const UNMADE_DOUBLINGS: u32 = 2;
/// Delay before another node is tried after one lacked a host path.
const NO_SOURCE_RETRY_MS: u64 = 2_000;
/// Default time that an instance must run before its replica's count of consecutive failures is
/// reset.
pub const FORGET_AFTER_MS: u64 = 10_000;

/// The restart decision for an ended instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Do not restart.
    Never,
    /// Start a new instance after a delay, counted from when the exit was observed.
    After {
        wait_ms: Ms,
        /// Number of consecutive failures so far.
        attempt: u32,
    },
}

/// Decides whether and when to restart a replica. `last` is the replica's most recently exited
/// instance of the current service revision.
#[must_use]
pub fn after_end(policy: &RestartPolicy, last: &InstanceRow) -> Next {
    if last.failure == Some(FailureKind::MissingSource) {
        // The instance failed because a host path is missing on its node. Its program never ran, so
        // retry regardless of the restart policy, and do not count the attempt.
        return Next::After { wait_ms: NO_SOURCE_RETRY_MS, attempt: last.attempt };
    }
    let failed = match last.phase {
        Phase::Failed => true,
        Phase::Complete => false,
        // The scheduler stopped the instance on purpose, for example to drain a node or to scale
        // down. A replacement may start without delay.
        _ => return Next::After { wait_ms: 0, attempt: 0 },
    };
    let wanted = match policy.condition {
        RestartCondition::None => false,
        RestartCondition::OnFailure => failed,
        RestartCondition::Any => true,
    };
    if !wanted {
        return Next::Never;
    }
    let forget = if policy.window_ms == 0 { FORGET_AFTER_MS } else { policy.window_ms };
    // Nobody has measured a run that ended with its host. Only a job never forgets its attempts.
    let is_unmeasured = last.has_vanished() && last.ran_ms == 0 && forget < Ms::MAX;
    let attempt = if last.ran_ms >= forget || is_unmeasured { 1 } else { last.attempt.saturating_add(1) };
    if policy.max_attempts != 0 && attempt > policy.max_attempts {
        return Next::Never;
    }
    // If no container was created, for example because the image pull failed, keep the restart
    // delay short. The application has not crashed, and the next attempt may well succeed.
    let doublings = if failed && last.container.is_none() && last.exit_code.is_none() { UNMADE_DOUBLINGS } else { 16 };
    let max_ms = BACKOFF_MS_MAX.max(policy.delay_ms);
    Next::After { wait_ms: text::backoff::doubled(policy.delay_ms, (attempt - 1).min(doublings), max_ms), attempt }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use container::HealthStatus;
    use service::Slot;

    /// Returns an instance record for the first replica of a service `web`, for use in this crate's
    /// tests.
    pub(crate) fn row(id: &str, node: &str, phase: Phase) -> InstanceRow {
        InstanceRow {
            v: 1,
            id: id.to_owned(),
            node: node.into(),
            service: "web".to_owned(),
            service_id: "sid".to_owned(),
            slot: Slot::Number(0),
            revision: "r1".to_owned(),
            generation: 1,
            image: "a".to_owned(),
            reserved: container::Amount::default(),
            host_ports: Vec::new(),
            devices: Vec::new(),
            phase,
            succession: None,
            awaits: Vec::new(),
            preempted_by: None,
            health: HealthStatus::None,
            ready: None,
            unready: None,
            attempt: 0,
            container: None,
            addresses: Vec::new(),
            exit_code: None,
            message: String::new(),
            no_image: false,
            rebalancing: false,
            handover: None,
            lease: None,
            failure: None,
            last_log: None,
            oom: None,
            listening: None,
            paused: false,
            ran_ms: 0,
            created_ms: 0,
            changed_ms: 0,
            extra: std::collections::BTreeMap::new(),
        }
    }

    #[test]
    fn a_crash_loop_waits_longer_each_time_up_to_a_minute() {
        let policy = RestartPolicy::default();
        let mut last = InstanceRow { exit_code: Some(1), ..row("1", "a", Phase::Failed) };
        let mut waits = Vec::new();
        for _ in 0..9 {
            let Next::After { wait_ms, attempt } = after_end(&policy, &last) else { panic!("expected a restart") };
            waits.push(wait_ms);
            last.attempt = attempt;
        }
        assert_eq!(waits, [1000, 2000, 4000, 8000, 16_000, 32_000, 60_000, 60_000, 60_000]);
        last.ran_ms = 20_000;
        assert_eq!(after_end(&policy, &last), Next::After { wait_ms: 1000, attempt: 1 });
        // A failed image pull is not a crash, so its backoff has a lower cap.
        let unmade = InstanceRow { attempt: 8, ..row("1", "a", Phase::Failed) };
        assert_eq!(after_end(&policy, &unmade), Next::After { wait_ms: 4_000, attempt: 9 });
    }

    #[test]
    fn restart_condition_and_max_attempts_are_honoured() {
        let mut policy = RestartPolicy { condition: RestartCondition::OnFailure, ..RestartPolicy::default() };
        assert_eq!(after_end(&policy, &row("1", "a", Phase::Complete)), Next::Never);
        policy.max_attempts = 1;
        let mut last = row("1", "a", Phase::Failed);
        assert!(matches!(after_end(&policy, &last), Next::After { .. }));
        last.attempt = 1;
        assert_eq!(after_end(&policy, &last), Next::Never);
        assert_eq!(after_end(&policy, &row("1", "a", Phase::Shutdown)), Next::After { wait_ms: 0, attempt: 0 });
    }

    #[test]
    fn restarts_of_the_host_use_up_no_attempts_and_lengthen_no_delay() {
        let policy = RestartPolicy { max_attempts: 3, ..RestartPolicy::default() };
        let last = InstanceRow { attempt: 3, container: Some("c".to_owned()), ..row("1", "a", Phase::Failed) };
        assert_eq!(after_end(&policy, &last), Next::After { wait_ms: 1000, attempt: 1 });
    }

    #[test]
    fn a_long_run_does_not_reset_the_attempts_of_a_task() {
        use service::{Mode, ServiceSpec};
        let mut spec = ServiceSpec { mode: Mode::GlobalJob, ..ServiceSpec::new("job", "a") };
        spec.template.restart.max_attempts = 1;
        let mut last = row("1", "a", Phase::Failed);
        (last.attempt, last.ran_ms) = (1, 3_600_000);
        assert_eq!(after_end(&spec.restart_policy(), &last), Next::Never);
        (last.container, last.ran_ms) = (Some("c".to_owned()), 0);
        assert_eq!(after_end(&spec.restart_policy(), &last), Next::Never);
    }
}
