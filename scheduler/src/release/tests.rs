//! Tests of single decisions. The simulator of whole nodes runs releases under faults.

use super::*;
use serde_json::{Value, from_value, json};
use service::stack::StackRelease;

fn stack(steps: Value) -> StackRow {
    let current = StackRelease { staged: true, ..StackRelease::default() };
    let row = json!({"v": 1, "name": "shop", "current": current, "driver": "n0", "steps": steps, "prunes": true});
    from_value(row).unwrap()
}

fn standing(stage: Stage) -> Standing {
    Standing { stage, detail: "why".to_owned(), deadline_ms: None }
}

fn facts(services: &[(&str, Stage)]) -> Facts {
    let services = services.iter().map(|(name, stage)| ((*name).to_owned(), standing(*stage))).collect();
    Facts { me: "n0".into(), rank: Some(Rank::FIRST), driver_is_alive: true, majority: Majority::Present, services }
}

/// Returns the decision after `facts` have held for `ms`.
fn after(ms: Ms, row: &StackRow, facts: &Facts) -> Option<Action> {
    let mut driver = Driver::begin(row);
    driver.decide(0, row, facts);
    driver.decide(ms, row, facts)
}

#[test]
fn each_condition_waits_for_its_own_stage() {
    let on = |condition: &str| json!({"depends_on": {"db": {"condition": condition}}});
    let row = stack(json!({"db": {"generation": 1}, "a": on("started"), "b": on("healthy")}));
    let due = |stage| after(0, &row, &facts(&[("db", stage)]));
    assert_eq!(due(Stage::Pending), None);
    assert_eq!(due(Stage::Started), Some(Action::Apply(vec!["a".into()])));
    assert_eq!(due(Stage::Ready), Some(Action::Apply(vec!["a".into(), "b".into()])));
}

#[test]
fn only_a_lasting_failure_of_a_required_service_ends_the_release() {
    let row = |optional| stack(json!({"db": {"generation": 1}, "web": {"depends_on": {"db": {"optional": optional}}}}));
    let failed = facts(&[("db", Stage::Failed)]);
    assert_eq!(after(FAILURE_MS - 1, &row(false), &failed), None);
    let fail = Action::Fail { service: "db".into(), cause: "why".into() };
    assert_eq!(after(FAILURE_MS, &row(false), &failed), Some(fail));
    assert_eq!(after(FAILURE_MS, &row(true), &failed), Some(Action::Apply(vec!["web".into()])));
}

#[test]
fn a_refused_step_holds_back_only_its_dependants_and_then_fails_the_release() {
    let on = |name: &str| json!({"depends_on": {name: {}}});
    let mut row = stack(json!({"cache": {}, "web": on("cache"), "db": {"generation": 1}, "api": on("db")}));
    let mut driver = Driver::begin(&row);
    driver.refuse("cache".into(), "why".into());
    assert_eq!(driver.decide(0, &row, &facts(&[("db", Stage::Ready)])), Some(Action::Apply(vec!["api".into()])));
    row.steps.get_mut("api").unwrap().generation = Some(1);
    let mut decide = |api| driver.decide(0, &row, &facts(&[("db", Stage::Ready), ("api", api)]));
    assert_eq!(decide(Stage::Started), None);
    assert_eq!(decide(Stage::Ready), Some(Action::Fail { service: "cache".into(), cause: "why".into() }));
}

#[test]
fn a_deadline_ends_the_wait_and_a_canary_has_none() {
    let row = stack(json!({"db": {"generation": 1}}));
    let mut facts = facts(&[("db", Stage::Pending)]);
    assert_eq!(after(Ms::MAX, &row, &facts), None);
    facts.services.get_mut("db").unwrap().deadline_ms = Some(5_000);
    assert_eq!(after(4_999, &row, &facts), None);
    let cause = "not ready within 5s: why".to_owned();
    assert_eq!(after(5_000, &row, &facts), Some(Action::Fail { service: "db".into(), cause }));
}

#[test]
fn a_deadline_that_passes_in_a_pause_fails_only_after_rows_had_time_to_arrive() {
    let row = stack(json!({"db": {"generation": 1}}));
    let mut facts = facts(&[("db", Stage::Pending)]);
    facts.services.get_mut("db").unwrap().deadline_ms = Some(10_000);
    for last in [16_000 + CATCH_UP_MS, 60_000] {
        let mut driver = Driver::begin(&row);
        for now in [0, 16_000, 16_000 + CATCH_UP_MS - 1] {
            assert_eq!(driver.decide(now, &row, &facts), None);
        }
        assert!(matches!(driver.decide(last, &row, &facts), Some(Action::Fail { .. })));
    }
}

#[test]
fn only_a_release_without_stages_prunes_before_its_success() {
    let mut row = stack(json!({"db": {"generation": 1}}));
    let starting = facts(&[("db", Stage::Started)]);
    assert_eq!(after(0, &row, &starting), None);
    row.current.staged = false;
    assert_eq!(after(0, &row, &starting), Some(Action::Prune));
}

#[test]
fn only_a_side_with_a_majority_takes_a_release_over() {
    let row = stack(json!({"db": {}}));
    let claim =
        |majority| after(60_000, &row, &Facts { me: "n1".into(), driver_is_alive: false, majority, ..facts(&[]) });
    assert_eq!([Majority::Absent, Majority::Unsure, Majority::Present].map(claim), [None, None, Some(Action::Claim)]);
}

#[test]
fn a_repetition_is_given_up_only_after_its_rows_had_time_to_arrive() {
    let mut driver = Driver::default();
    let verdicts = [0, REPETITION_MS - 1, REPETITION_MS].map(|ms| driver.gives_up_repetition(60_000 + ms));
    assert_eq!(verdicts, [false, false, true]);
    assert!(!driver.is_idle(), "the node keeps the timer between its attempts");
}
