//! Decides from successive views of a service whether it has converged, is on its way, or is stuck.

use crate::view::ServiceView;
use scheduler::condition::{Condition, Kind, SubjectType};
use scheduler::core::jobs::JobStatus;
use service::RolloutState;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Time for which success or a permanent failure must persist before it is reported.
const STEADY: Duration = Duration::from_secs(2);
/// A service without a health check counts as started once it has kept running for this long.
/// Docker uses the same value.
const STEADY_UNCHECKED: Duration = Duration::from_secs(5);
/// Waiting includes an automatic promotion that is due within this many milliseconds. Commands wait
/// twice as long by default.
const PROMOTION_WAIT_MS_MAX: u64 = 300_000;
/// Time for which an automatic promotion may be blocked. It covers the detection of a dead node.
const PROMOTION_BLOCKED: Duration = Duration::from_secs(30);

/// A service that will not converge without the user's help.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Stuck {
    message: String,
    /// The command that helps or explains.
    pub hint: String,
}

/// The outcome of one poll of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The service is on its way.
    Wait,
    /// The service has converged, or its update awaits a promotion that is not due soon.
    Done,
}

/// State kept between polls of one service.
#[derive(Debug, Default)]
pub struct Progress {
    pub name: String,
    /// The last progress line printed.
    pub shown: String,
    /// The lines about conditions that have been printed.
    printed: BTreeSet<String>,
    /// `true` once a poll has seen a rolling update in progress. Until then, a reported "paused" or
    /// "rolled back" state may belong to an earlier update instead of the one being waited for.
    begun: bool,
    /// The service's generation before the command, if that may have started an update.
    generation_before: Option<u64>,
    /// The time of the command's change in ms since 1970, which identifies it among the conflicts.
    pub written_ms: Option<u64>,
    /// The revision at the last poll.
    revision: Option<String>,
    converged_since: Option<Instant>,
    paused_since: Option<Instant>,
    hopeless_since: Option<Instant>,
    blocked_since: Option<Instant>,
    first_poll: Option<Instant>,
}

impl Progress {
    /// Begins to follow the service `name`.
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Begins to follow a change of the service `name`, which had `generation` before it. Any later
    /// rollback is a failure, even if it has ended before the first poll.
    pub fn of_change(name: &str, generation: Option<u64>) -> Self {
        Self { generation_before: generation, ..Self::new(name) }
    }

    /// Processes one poll result. Returns the new lines to print and whether to keep waiting.
    pub fn update(&mut self, view: &ServiceView, now: Instant) -> (Vec<String>, Result<Verdict, Stuck>) {
        let mut news = Vec::new();
        let is_replaced = self.revision.replace(view.revision.clone()).is_some_and(|last| last != view.revision);
        if is_replaced && !view.service.rolled_back {
            news.push(
                "another command has changed the service meanwhile; this is the progress of that change".to_owned(),
            );
        }
        let line = progress(view);
        if line != self.shown {
            news.push(line.clone());
            self.shown = line;
        }
        news.extend(obstacles(view).into_iter().filter(|line| self.printed.insert(line.clone())));
        (news, self.verdict(view, now))
    }

    fn verdict(&mut self, view: &ServiceView, now: Instant) -> Result<Verdict, Stuck> {
        let name = &self.name;
        let waited_ms = now.duration_since(*self.first_poll.get_or_insert(now)).as_millis();
        let lasts_for = |since: &mut Option<Instant>, time| now.duration_since(*since.get_or_insert(now)) >= time;
        let lasts = |since: &mut Option<Instant>| lasts_for(since, STEADY);
        match view.job {
            Some(_) if view.converged() => return Ok(Verdict::Done),
            Some(job) if job.failed > 0 => {
                let why = view.causes.iter().find(|cause| cause.hopeless);
                let why = why.map_or_else(String::new, |cause| format!(" ({cause})"));
                let spec = &view.service.spec;
                // A forced update would run the job of a stack outside any release.
                let hint = match spec.stack().filter(|_| !spec.is_one_off()) {
                    Some(stack) => format!("deploy the corrected stack: shoal stack deploy -c FILE {stack}"),
                    None => format!("to run it again: shoal service update --force {name}"),
                };
                return Err(Stuck { message: format!("job {name} failed: {}{why}", job_progress(job)), hint });
            }
            _ => {}
        }
        let state = view.rollout.as_ref().map(|rollout| rollout.state);
        let is_undone = self.generation_before.is_some_and(|before| view.last_rollback > Some(before));
        self.begun |= is_undone;
        // A "paused" state may be left over from an earlier update, and must then not fail this
        // command. Assume that it is left over if the service is in its desired state and we have
        // not seen an update in progress.
        let earlier = !self.begun && view.converged();
        if let Some(state @ (RolloutState::Paused | RolloutState::RollbackPaused)) = state.filter(|_| !earlier) {
            // Fail only if the paused state persists. Right after a change, the node may still
            // report the state of the previous update.
            if !lasts(&mut self.paused_since) {
                return Ok(Verdict::Wait);
            }
            let message = view.rollout.as_ref().map_or("", |rollout| rollout.message.as_str());
            let unquoted = view.causes.first().filter(|cause| !message.contains(&cause.text));
            let why = unquoted.map_or_else(String::new, |cause| format!(" ({cause})"));
            return Err(Stuck {
                message: format!("{name}: {}: {message}{why}", state_word(state)),
                hint: format!("for details, run: shoal service explain {name}"),
            });
        }
        self.paused_since = None;
        let blocked = view.conditions.iter().find(|condition| condition.kind == Kind::PromotionBlocked);
        match blocked {
            Some(blocked) if lasts_for(&mut self.blocked_since, PROMOTION_BLOCKED) => {
                return Err(Stuck { message: format!("{name}: {}", blocked.cause), hint: blocked.remedy.clone() });
            }
            Some(_) => {}
            None => self.blocked_since = None,
        }
        let delay_ms = view.service.spec.rollout.auto_promote_ms;
        if view.awaits_promotion() && delay_ms.is_none_or(|delay_ms| delay_ms > PROMOTION_WAIT_MS_MAX) {
            return Ok(Verdict::Done);
        }
        // A rollback that began before the command's change has undone another one.
        let is_own = if self.generation_before.is_some() { is_undone } else { self.begun };
        if state == Some(RolloutState::RollbackCompleted) && is_own {
            if let Some(why) = failed_of(view) {
                return Err(Stuck {
                    message: format!("{name}: the update failed and was rolled back: {why}"),
                    hint: format!("for details, run: shoal service ps --no-trunc {name}"),
                });
            }
            if is_undone {
                return Err(Stuck {
                    message: format!("{name}: another command has rolled the update back"),
                    hint: format!("for details, run: shoal service history {name}"),
                });
            }
        }
        // A rollback directly after `before` has undone an earlier update, and not this one.
        let follows_change = |before: u64| view.last_rollback > Some(before.saturating_add(1));
        if !view.service.rolled_back && self.generation_before.is_some_and(follows_change) {
            return Err(Stuck {
                message: format!(
                    "{name}: the update was rolled back, and another command has changed the service since"
                ),
                hint: format!("for details, run: shoal service history {name}"),
            });
        }
        match view.causes.iter().find(|cause| cause.hopeless) {
            // Report a permanent failure only after it has persisted for a while, because a
            // rollback or a successful retry may still clear it.
            Some(cause) if lasts(&mut self.hopeless_since) => {
                return Err(Stuck {
                    message: format!("{name} cannot reach its desired state: {cause}"),
                    hint: format!("for details, run: shoal service explain {name}"),
                });
            }
            Some(_) => {}
            None => self.hopeless_since = None,
        }
        if state.is_some_and(RolloutState::is_running) {
            (self.converged_since, self.begun) = (None, true);
        } else if let Some(cause) = view.causes.iter().find(|it| it.crash_loop && u128::from(it.age_ms) < waited_ms) {
            // The cause of a crash from before this wait may have been removed since.
            return Err(Stuck {
                message: format!("{name} keeps crashing, and is still restarted: {cause}"),
                hint: format!("for details, run: shoal service logs {name}"),
            });
        } else if !is_done(view) {
            self.converged_since = None;
        } else if lasts_for(&mut self.converged_since, steady(view)) {
            // Report success only after the service has stayed in its desired state for a while,
            // because a crash-looping instance looks healthy briefly after each start.
            let Some(lost) = view.conflicts.iter().find(|it| Some(it.at_ms) == self.written_ms && !it.is_in_effect)
            else {
                return Ok(Verdict::Done);
            };
            return Err(Stuck {
                message: format!("{name}: the change has lost to another one that was written at the same time"),
                hint: format!("to compare them, run: shoal mesh conflicts inspect {}", lost.id),
            });
        }
        Ok(Verdict::Wait)
    }
}

/// Describes the conditions of a service, except those that every normal start has.
fn obstacles(view: &ServiceView) -> Vec<String> {
    let is_normal = |condition: &Condition| {
        let kind = condition.caused_by.as_ref().map_or(condition.kind, |root| root.kind);
        let kinds = [Kind::ReplicaStarting, Kind::ReplicaMissing, Kind::RouteNoBackend];
        kinds.contains(&kind) || !(condition.is_problem() || kind == Kind::AwaitingPromotion)
    };
    let describe = |condition: &Condition| match condition.subject.of_type {
        SubjectType::Service => format!("{} ({})", condition.cause, condition.remedy),
        _ => format!("{}: {} ({})", condition.subject, condition.cause, condition.remedy),
    };
    view.conditions.iter().filter(|condition| !is_normal(condition)).map(describe).collect()
}

/// Returns true if the replicas run as specified, each on a node that may run it.
fn is_done(view: &ServiceView) -> bool {
    view.converged() && !view.conditions.iter().any(|condition| condition.kind == Kind::ConstraintViolated)
}

/// Returns the time for which a service must stay converged before waiting ends.
fn steady(view: &ServiceView) -> Duration {
    let has_check = view.service.spec.template.container.healthcheck.is_some();
    if has_check || view.running == 0 { STEADY } else { STEADY_UNCHECKED }
}

/// Returns the failure that triggered a rollback, or `None` for a manual rollback.
fn failed_of(view: &ServiceView) -> Option<String> {
    view.rollout.as_ref().map(|rollout| rollout.message.clone()).filter(|message| !message.is_empty())
}

/// Formats the results of a job, such as `2/5 completed, 1 failed`.
pub fn job_progress(job: JobStatus) -> String {
    let JobStatus { total, completed, failed } = job;
    let failed = if failed == 0 { String::new() } else { format!(", {failed} failed") };
    format!("{completed}/{total} completed{failed}")
}

/// Formats the counts of a service, such as `2/3 running` or `3 serving, 1 of 3 updated`.
pub fn progress(view: &ServiceView) -> String {
    if let Some(status) = &view.schedule {
        let next = status.next.first().map(|time| format!("next at {time}"));
        return format!("{} running, {}", view.running, next.or_else(|| status.waiting.clone()).unwrap_or_default());
    }
    if let Some(job) = view.job {
        return format!("{}, {} running", job_progress(job), view.running);
    }
    let ServiceView { running, current, wanted, .. } = view;
    let mut line = match running > current && current < wanted {
        _ if view.service.open_trial().is_some() => {
            let candidates = view.service.spec.trial_replicas(u32::try_from(*wanted).unwrap_or(u32::MAX));
            format!("{} old running, {current} of {candidates} new ready", running.saturating_sub(*current))
        }
        true => format!("{running} serving, {current} of {wanted} updated"),
        false => format!("{running}/{wanted} running"),
    };
    if view.finished > 0 {
        line.push_str(&format!(", {} done", view.finished));
    }
    // Do not show the update as "completed" until the service has reached its desired state,
    // because a replica may still be waiting for its node.
    let is_over = |state| matches!(state, RolloutState::Completed | RolloutState::RollbackCompleted);
    if let Some(rollout) = view.rollout.as_ref().filter(|rollout| view.converged() || !is_over(rollout.state)) {
        line.push_str(&format!(", {}", state_word(rollout.state)));
    }
    line
}

/// Returns the name of a rollout's state, as the API writes it.
pub fn state_word(state: RolloutState) -> String {
    serde_json::json!(state).as_str().unwrap_or_default().to_owned()
}
#[cfg(test)]
mod tests {
    use super::*;
    use scheduler::core::causes::Cause;
    use serde_json::{Value, json};
    use service::history::RevisionOutcome;

    fn view(current: usize, state: Option<&str>, causes: Value) -> ServiceView {
        let rollout = state.map(|state| {
            json!({"v": 1, "service_id": "sid", "revision": "r", "generation": 2, "state": state,
                   "message": "1 of 2 slots failed", "started_ms": 0, "changed_ms": 0})
        });
        let condition = |cause: &Value| {
            let cause: Cause = serde_json::from_value(cause.clone()).expect("a cause");
            json!({"kind": Kind::ReplicaFailing, "severity": "warning", "subject": SubjectType::Service.named("web"),
                   "cause": cause.to_string(), "since_ms": 0, "remedy": "fix it"})
        };
        let conditions: Vec<Value> = causes.as_array().expect("a list").iter().map(condition).collect();
        serde_json::from_value(json!({
            "service": {"v": 1, "id": "sid", "generation": 2, "spec": {"name": "web", "template": {"image": "a"}},
                        "created_ms": 0, "updated_ms": 0},
            "revision": "r", "running": current, "wanted": 2, "current": current, "guarantee": "",
            "rollout": rollout, "causes": causes, "conditions": conditions,
        }))
        .expect("a view")
    }

    fn cause(text: &str, hopeless: bool) -> Value {
        json!({"text": text, "count": 1, "node": "n1", "age_ms": 5, "hopeless": hopeless})
    }

    #[test]
    fn causes_are_printed_once_and_a_permanent_failure_stops_waiting() {
        let mut progress = Progress::new("web");
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        // Keep waiting after an instance has crashed, because its next start may succeed.
        let crash = view(1, None, json!([cause("exit code 3", false)]));
        let (news, verdict) = progress.update(&crash, at(0));
        assert_eq!(news, ["1/2 running", "failed on n1: exit code 3 (fix it)"]);
        assert_eq!(verdict.expect("it goes on"), Verdict::Wait);
        let mut again = cause("exit code 3", false);
        again["count"] = json!(2);
        let (news, _) = progress.update(&view(1, None, json!([again])), at(9_000));
        assert_eq!(news, ["failed 2 times, the last on n1: exit code 3 (fix it)"]);
        let (news, verdict) = progress.update(&crash, at(600_000));
        assert!(news.is_empty() && verdict.is_ok(), "{news:?}");
        // An image tag that does not exist is a permanent failure, because retrying cannot fix it.
        let missing = view(1, None, json!([cause("no such tag", true), cause("exit code 3", false)]));
        let (news, verdict) = progress.update(&missing, at(600_100));
        assert_eq!(news, ["failed on n1: no such tag (fix it)"]);
        assert!(verdict.is_ok(), "it may have been pushed a moment ago");
        let error = progress.update(&missing, at(602_200)).1.expect_err("no attempt can help");
        assert!(format!("{error:?}").contains("no such tag"), "{error:?}");
    }

    #[test]
    fn a_crash_loop_stops_waiting_once_it_crashes_during_the_wait() {
        let mut progress = Progress::new("web");
        let begun = Instant::now();
        let crashed = |age_ms: u64| {
            view(
                0,
                None,
                json!([{"text": "exit code 1", "count": 6, "node": "n1", "age_ms": age_ms, "crash_loop": true}]),
            )
        };
        assert!(progress.update(&crashed(100), begun).1.is_ok());
        assert!(progress.update(&crashed(20_100), begun + Duration::from_secs(20)).1.is_ok());
        let stuck = progress.update(&crashed(100), begun + Duration::from_secs(60)).1.unwrap_err();
        assert!(stuck.to_string().contains("keeps crashing") && stuck.hint.ends_with("service logs web"), "{stuck}");
    }

    #[test]
    fn waiting_ends_at_a_promotion_unless_that_is_automatic_and_soon() {
        let mut view = ServiceView { running: 3, ..view(1, Some("awaiting_promotion"), json!([])) };
        let trial = json!({"stage": "open", "stable": "old", "first_generation": 2});
        view.service.history.trial = serde_json::from_value(trial).unwrap();
        view.service.spec.rollout.strategy = service::RolloutStrategy::Canary;
        assert_eq!(progress(&view), "2 old running, 1 of 1 new ready, awaiting_promotion");
        for (delay_ms, verdict) in [(None, Verdict::Done), (Some(9_000), Verdict::Wait), (Some(900_000), Verdict::Done)]
        {
            view.service.spec.rollout.auto_promote_ms = delay_ms;
            assert_eq!(Progress::new("web").update(&view, Instant::now()).1.unwrap(), verdict);
        }
    }

    #[test]
    fn the_failed_job_of_a_stack_is_deployed_again_and_not_forced() {
        let job = JobStatus { total: 1, failed: 1, ..JobStatus::default() };
        let mut view = ServiceView { job: Some(job), ..view(0, None, json!([])) };
        let hint = |view: &ServiceView| Progress::new("web").update(view, Instant::now()).1.unwrap_err().hint;
        assert!(hint(&view).ends_with("service update --force web"));
        view.service.spec.labels.insert(service::STACK_LABEL.to_owned(), "shop".to_owned());
        assert!(hint(&view).ends_with("stack deploy -c FILE shop"));
    }

    #[test]
    fn an_update_counts_the_old_replicas_as_serving() {
        let view = ServiceView { running: 2, ..view(0, Some("updating"), json!([])) };
        assert_eq!(progress(&view), "2 serving, 0 of 2 updated, updating");
    }

    #[test]
    fn a_rollback_that_ends_before_the_first_poll_fails_only_the_change_that_it_undoes() {
        let mut done = view(2, Some("rollback_completed"), json!([]));
        let labelled = |row: &service::ServiceRow| {
            let mut spec = row.spec.clone();
            spec.labels.insert("a".to_owned(), "b".to_owned());
            row.updated(spec, RevisionOutcome::Healthy, 0)
        };
        done.service.generation = 5;
        let changed = labelled(&done.service);
        let restored = changed.restored(changed.rollback_target(None).unwrap(), RevisionOutcome::Failed, 0);
        done.service = labelled(&restored);
        done.last_rollback = done.service.history.last_rollback();
        let verdict = |done: &ServiceView, before| Progress::of_change("web", before).update(done, Instant::now()).1;
        assert!(verdict(&done, Some(5)).unwrap_err().to_string().contains("failed and was rolled back"));
        assert!(verdict(&done, Some(7)).is_ok() && verdict(&done, None).is_ok());
        done.rollout.as_mut().unwrap().message.clear();
        assert!(verdict(&done, Some(5)).unwrap_err().to_string().contains("another command"));
    }

    #[test]
    fn a_later_change_does_not_hide_the_rollback_of_an_update() {
        let mut later = ServiceView { last_rollback: Some(7), ..view(2, Some("completed"), json!([])) };
        later.service.generation = 8;
        let verdict = |before| Progress::of_change("web", Some(before)).update(&later, Instant::now()).1;
        assert!(verdict(5).unwrap_err().to_string().contains("was rolled back"));
        assert!(verdict(6).is_ok(), "the change of this command has followed the rollback");
    }

    #[test]
    fn a_change_during_the_rollback_of_an_earlier_update_succeeds() {
        let mut progress = Progress::of_change("web", Some(3));
        for state in ["rollback_started", "rollback_completed"] {
            let view = ServiceView { last_rollback: Some(3), ..view(2, Some(state), json!([])) };
            assert!(progress.update(&view, Instant::now()).1.is_ok());
        }
    }

    #[test]
    fn a_conflict_fails_only_the_change_that_has_lost_it_and_is_not_in_effect() {
        for (written_ms, is_in_effect, succeeds) in [(10, false, true), (20, true, true), (20, false, false)] {
            let mut resolved = view(2, Some("completed"), json!([]));
            let lost = json!({"id": "c1", "writer": "n3", "at_ms": 20, "seen_alive": 3, "is_in_effect": is_in_effect});
            resolved.conflicts.push(serde_json::from_value(lost).unwrap());
            let mut progress = Progress { written_ms: Some(written_ms), ..Progress::of_change("web", Some(1)) };
            let begun = Instant::now();
            let _ = progress.update(&resolved, begun);
            let hint = progress.update(&resolved, begun + STEADY_UNCHECKED).1.err().map(|stuck| stuck.hint);
            assert_eq!(hint.as_deref(), (!succeeds).then_some("to compare them, run: shoal mesh conflicts inspect c1"));
        }
    }

    #[test]
    fn a_change_by_another_command_is_named() {
        let mut progress = Progress::new("web");
        let own = view(1, Some("updating"), json!([]));
        let _ = progress.update(&own, Instant::now());
        let (news, _) = progress.update(&ServiceView { revision: "other".to_owned(), ..own }, Instant::now());
        assert!(news[0].starts_with("another command"), "{news:?}");
    }

    #[test]
    fn paused_or_rolled_back_update_is_an_error() {
        let mut progress = Progress::new("web");
        let begun = Instant::now();
        let at = |ms| begun + Duration::from_millis(ms);
        let failing = json!([cause("unhealthy: its health check failed", false)]);
        assert!(progress.update(&view(1, Some("updating"), failing.clone()), at(0)).1.is_ok());
        assert!(progress.update(&view(1, Some("paused"), failing.clone()), at(100)).1.is_ok());
        let error = progress.update(&view(1, Some("paused"), failing), at(2_200)).1.expect_err("it stands still");
        let error = format!("{error:?}");
        assert!(error.contains("paused: 1 of 2 slots failed (failed on n1: unhealthy"), "{error}");
        let back = progress.update(&view(2, Some("rollback_completed"), json!([])), at(2_300)).1;
        assert!(format!("{:?}", back.expect_err("it went back")).contains("was rolled back"));
        // A rollback that completed before this change is not reported as a failure.
        let mut progress = Progress::new("web");
        let done = view(2, Some("rollback_completed"), json!([]));
        assert_eq!(progress.update(&done, at(0)).1.expect("good"), Verdict::Wait);
        assert_eq!(progress.update(&done, at(4_900)).1.expect("good"), Verdict::Wait, "it may crash yet");
        assert_eq!(progress.update(&done, at(5_000)).1.expect("good"), Verdict::Done);
    }
}
