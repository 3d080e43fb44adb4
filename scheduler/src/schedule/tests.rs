//! Tests of the policies. The simulator of whole nodes runs them on several nodes.

use super::*;

const MINUTE: Ms = 60_000;

struct Job {
    schedule: Schedule,
    log: RunLog,
}

impl Job {
    /// Returns a job that runs every ten minutes.
    fn new(change: impl FnOnce(&mut Schedule)) -> Self {
        let mut schedule = Schedule { cron: vec!["@every 10m".to_owned()], ..Schedule::default() };
        change(&mut schedule);
        Self { schedule, log: RunLog::new(0) }
    }

    /// Advances to a minute, and returns the minute and state of each run.
    fn step(&mut self, minute: Ms, attempts: &[(Ms, u32, Outcome)], predecessors: &[&RunLog]) -> String {
        let node = NodeId::default();
        let attempt = |&(at, number, outcome)| Attempt { run: RunId::at(at * MINUTE), number, node: &node, outcome };
        let attempts: Vec<_> = attempts.iter().map(attempt).collect();
        let timetable = &self.schedule.timetable(0).unwrap();
        let advance = |log: &mut RunLog| {
            let next_ms = timetable.next(log.cursor.planned_ms);
            let now = minute * MINUTE;
            Step {
                schedule: &self.schedule,
                timetable,
                next_ms,
                predecessors,
                attempts: &attempts,
                active_max: usize::MAX,
                now,
            }
            .advance(log);
        };
        advance(&mut self.log);
        let mut again = self.log.clone();
        advance(&mut again);
        assert_eq!(again, self.log);
        let runs = self.log.runs.iter().map(|(id, run)| format!("{} {}", id.time() / MINUTE, run.state));
        runs.collect::<Vec<_>>().join(", ")
    }

    fn at(&mut self, minute: Ms) -> String {
        self.step(minute, &[], &[])
    }

    fn succeed(&mut self, minute: Ms, run: Ms) -> String {
        self.step(minute, &[(run, 0, Outcome::Succeeded)], &[])
    }
}

#[test]
fn each_overlap_policy_treats_the_second_run_in_its_way() {
    for (overlap, during, afterwards) in [
        (Overlap::Forbid, "10 active, 20 skipped", "10 succeeded, 20 skipped"),
        (Overlap::Queue, "10 active, 20 queued", "10 succeeded, 20 active"),
        (Overlap::Allow, "10 active, 20 active", "10 succeeded, 20 active"),
        (Overlap::Replace, "10 replaced, 20 active", "10 succeeded, 20 active"),
    ] {
        let mut job = Job::new(|schedule| schedule.overlap = overlap);
        assert_eq!([job.at(9), job.at(10), job.at(20), job.succeed(21, 10)], ["", "10 active", during, afterwards]);
    }
}

#[test]
fn each_catch_up_policy_treats_an_outage_in_its_way() {
    for (catch_up, runs) in [
        (CatchUp::None, "10 missed"),
        (CatchUp::Last, "10 missed, 30 active"),
        (CatchUp::All, "10 active, 20 queued, 30 queued"),
    ] {
        assert_eq!(Job::new(|schedule| schedule.catch_up = catch_up).at(35), runs);
    }
    assert_eq!(Job::new(|_| {}).at(30), "10 missed, 30 active");
    let mut job = Job::new(|schedule| schedule.catch_up = CatchUp::All);
    job.at(1_000_005);
    assert_eq!((job.log.open(), job.log.runs.len()), (OPEN_MAX, OPEN_MAX + 1));
}

#[test]
fn a_run_ends_after_its_retries_or_at_its_deadline() {
    let failed = Outcome::Failed { exit_code: Some(3) };
    let mut job = Job::new(|schedule| (schedule.retries, schedule.deadline_ms) = (1, 5 * MINUTE));
    job.at(10);
    assert_eq!(job.step(11, &[(10, 0, failed), (10, 0, failed)], &[]), "10 active");
    assert_eq!(job.step(12, &[(10, 0, failed), (10, 1, failed)], &[]), "10 failed");
    job.at(20);
    assert_eq!(job.at(25), "10 failed, 20 timed-out");
}

#[test]
fn a_job_runs_once_for_each_round_of_its_predecessors() {
    let mut first = Job::new(|schedule| schedule.overlap = Overlap::Allow);
    let mut second = Job::new(|schedule| schedule.cron = vec!["@every 15m".to_owned()]);
    let mut job = Job::new(|schedule| (schedule.cron, schedule.after) = (Vec::new(), vec!["a".to_owned()]));
    first.succeed(10, 10);
    second.at(15);
    assert_eq!(job.step(15, &[], &[&first.log, &second.log]), "");
    second.succeed(16, 15);
    assert_eq!(job.step(16, &[], &[&first.log, &second.log]), "15 active");
    first.succeed(20, 20);
    assert_eq!(job.step(20, &[(15, 0, Outcome::Succeeded)], &[&first.log, &second.log]), "15 succeeded");
}

#[test]
fn a_pause_is_not_caught_up_and_permits_runs_on_request() {
    let mut job = Job::new(|_| {});
    set_paused(&mut job.log, true, MINUTE);
    assert_eq!(request_run(&job.schedule, &mut job.log, 2 * MINUTE), Ok(RunId::at(2 * MINUTE + 1)));
    assert_eq!(request_run(&job.schedule, &mut job.log, 2 * MINUTE), Err(Busy::Forbidden));
    assert_eq!(job.at(34), "2 active");
    set_paused(&mut job.log, false, 35 * MINUTE);
    assert_eq!([job.at(36), job.at(40)], ["2 active", "2 active, 40 skipped"]);
}

#[test]
fn a_pause_of_an_outdated_log_wins_against_earlier_changes() {
    for was_paused in [false, true] {
        let mut outdated = RunLog::new(0);
        set_paused(&mut outdated, was_paused, MINUTE);
        let mut current = outdated.clone();
        set_paused(&mut current, true, 2 * MINUTE);
        set_paused(&mut current, false, 3 * MINUTE);
        set_paused(&mut outdated, true, 4 * MINUTE);
        current.merge(&outdated);
        assert!(current.cursor.paused);
    }
}

#[test]
fn the_history_is_bounded_and_a_forgotten_run_stays_over() {
    let mut job = Job::new(|schedule| schedule.history = 5);
    for minute in (10..=500).step_by(10) {
        job.at(minute);
    }
    assert!(job.succeed(501, 10).starts_with("10 succeeded, 470 skipped"), "a long run outlasts the skipped ones");
    assert!(!job.step(502, &[(20, 0, Outcome::Undecided)], &[]).contains("active"));
}
