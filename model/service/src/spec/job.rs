//! The rules that distinguish the spec of a job from that of a long-running service.

use super::{Mode, RestartCondition, RestartPolicy, ServiceError, ServiceSpec, UpdateConfig};

impl Mode {
    /// Returns docker's name for the mode.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Returns true if the service's tasks run to completion.
    #[must_use]
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }

    /// Returns the number of numbered slots, or `None` if the mode has one slot on each node.
    #[must_use]
    pub fn replicas(self) -> Option<u32> {
        match self {
            Self::Replicated { replicas } | Self::ReplicatedJob { completions: replicas, max_concurrent: _ } => {
                Some(replicas)
            }
            Self::Global | Self::GlobalJob => None,
        }
    }

    /// Returns the maximum number of tasks that may run at a time, if the mode limits it.
    #[must_use]
    pub fn max_concurrent(self) -> Option<u32> {
        match self {
            Self::ReplicatedJob { completions: _, max_concurrent } => Some(max_concurrent).filter(|limit| *limit > 0),
            Self::Replicated { .. } | Self::Global | Self::GlobalJob => None,
        }
    }
}

impl ServiceSpec {
    /// Returns the name of the mode, or `scheduled-job`.
    #[must_use]
    pub fn mode_name(&self) -> &'static str {
        if self.schedule.is_some() { "scheduled-job" } else { self.mode.name() }
    }

    /// Returns the restart policy in effect. A job restarts only failed tasks. Unless its policy
    /// has a window, all failures of a task count towards `max_attempts`, however long it ran.
    #[must_use]
    pub fn restart_policy(&self) -> RestartPolicy {
        let mut policy = self.template.restart;
        if self.mode.is_job() && policy.condition == RestartCondition::Any {
            policy.condition = RestartCondition::OnFailure;
        }
        if self.mode.is_job() && policy.window_ms == 0 {
            policy.window_ms = u64::MAX;
        }
        policy
    }

    /// Checks that this spec may replace `before`: a job keeps its mode, and no other service
    /// becomes a job.
    pub fn check_mode_change(&self, before: &Self) -> Result<(), ServiceError> {
        let old = before.mode_name();
        let new = self.mode_name();
        if old == new || !(before.mode.is_job() || self.mode.is_job()) {
            return Ok(());
        }
        let reason = format!("cannot change from {old} to {new}; remove the service and create it again");
        Err(ServiceError { service: self.name.clone(), field: "mode".to_owned(), reason })
    }

    /// If a job's template differs from that of `before`, increments its `force` counter, so that
    /// the new run gets a revision that the job never had. Otherwise, going back to an earlier
    /// template would reuse its revision, and the tasks of that earlier run would count as done.
    pub fn number_job_run(&mut self, before: &Self) {
        if !self.mode.is_job() {
            return;
        }
        self.template.force = self.template.force.max(before.template.force);
        if self.revision() != before.revision() {
            self.template.force = before.template.force.saturating_add(1);
        }
    }

    /// Returns a warning if a job has settings for rolling updates, which jobs do not use.
    pub(super) fn job_warning(&self) -> Option<String> {
        let is_set = [self.update, self.rollback] != [UpdateConfig::default(); 2];
        let reason = match self.schedule {
            Some(_) => "a change applies from its next run",
            None => "a change stops all its tasks and starts it again",
        };
        is_set.then(|| format!("job {} ignores its update and rollback settings: {reason}", self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(image: &str) -> ServiceSpec {
        ServiceSpec { mode: Mode::GlobalJob, ..ServiceSpec::new("job", image) }
    }

    #[test]
    fn only_a_changed_template_starts_a_run_and_no_revision_returns() {
        let first = job("a");
        let mut second = job("b");
        let mut third = job("a");
        let mut again = job("a");
        second.number_job_run(&first);
        third.number_job_run(&second);
        assert_ne!(third.revision(), first.revision());
        again.number_job_run(&third);
        assert_eq!(again, third, "deploying the same file again changes nothing");
    }

    #[test]
    fn a_job_keeps_its_mode() {
        let service = ServiceSpec::new("job", "a");
        assert!(job("a").check_mode_change(&service).is_err() && service.check_mode_change(&job("a")).is_err());
        assert!(job("b").check_mode_change(&job("a")).is_ok());
        assert!(ServiceSpec { mode: Mode::Global, ..service.clone() }.check_mode_change(&service).is_ok());
    }
}
