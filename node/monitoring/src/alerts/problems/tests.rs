//! Tests of the alerts that sequences of conditions give.

use super::*;
use alerts::rule::lifecycle::{Round, plan};
use serde_json::json;
use std::collections::BTreeSet;

/// A mesh of three nodes with its stored alerts.
#[derive(Default)]
struct Mesh {
    onsets: Onsets,
    stored: Records,
}

impl Mesh {
    /// Runs a round at `second`, and returns the values of each alert's labels.
    fn round(&mut self, second: Millis, problems: &[Problem], silent: &[(&str, Silence)]) -> Vec<String> {
        let now = second * SECOND;
        let names = ["n1", "n2", "n3"].map(str::to_owned).into();
        let silent = silent.iter().map(|(name, silence)| ((*name).to_owned(), *silence)).collect();
        let members = Members { names, silent };
        self.onsets.update(problems, now);
        let found = self.onsets.alerts(problems, &members, &self.stored, now);
        let silent: BTreeSet<String> = members.silent.keys().cloned().collect();
        let round = Round {
            now,
            for_ms: 0,
            keep_firing_for_ms: 0,
            refresh_ms: 0,
            reach_ms: 0,
            members: &members.names,
            silent: &silent,
            capacity: 9,
        };
        for (id, record) in plan(&self.stored, found, round).changes {
            self.stored.remove(&id);
            self.stored.extend(record.map(|record| (id, record)));
        }
        let shown = |alert: &Alert| alert.labels.values().cloned().collect::<Vec<_>>().join(" ");
        self.stored.values().map(|record| shown(&record.alert)).collect()
    }
}

/// Parses `KIND SEVERITY TYPE NAME`, to which `hidden` adds a root cause.
fn problem(text: &str) -> Problem {
    let words: Vec<&str> = text.split(' ').collect();
    let root = words.get(4).map(|_| json!({"kind": "node-down", "subject": {"type": "node", "name": "n3"}}));
    let condition = json!({
        "kind": words[0], "severity": words[1], "subject": {"type": words[2], "name": words[3]},
        "cause": "", "since_ms": 0, "remedy": "", "caused_by": root,
    });
    Problem { condition: serde_json::from_value(condition).unwrap(), stack: None, project_id: None, culprit: None }
}

#[test]
fn a_dead_host_is_one_alert_as_soon_as_it_is_down() {
    let mut mesh = Mesh::default();
    let mut problems = ["node-down warning node n3", "route-errors critical route shop"].map(problem).to_vec();
    problems.extend((0..40).map(|number| problem(&format!("replica-missing critical service s{number} hidden"))));
    assert!(mesh.round(2, &problems, &[("n3", Silence::Suspect)]).is_empty());
    for second in [4, 100] {
        assert_eq!(mesh.round(second, &problems, &[("n3", Silence::Down)]), ["NodeDown n3 critical"]);
    }
    // The consequences outlast their cause for a moment.
    assert!(mesh.round(3_600, &[problem("replica-missing critical service s1")], &[]).is_empty());
}

#[test]
fn a_dead_node_that_is_no_member_is_no_alert_and_delays_none() {
    let mut mesh = Mesh::default();
    let problems = ["node-down warning node stranger", "route-errors critical route shop"].map(problem);
    mesh.round(0, &problems, &[]);
    assert_eq!(mesh.round(30, &problems, &[]), ["RouteErrors shop critical"]);
}

#[test]
fn a_deployment_and_a_restart_of_a_node_are_no_alerts() {
    let mut mesh = Mesh::default();
    let problems = [
        "updating info service web",
        "replica-starting warning service web",
        "replica-not-ready critical service new",
        "node-stopped unknown node n2",
        "node-unknown unknown node n3",
    ]
    .map(problem);
    for second in [0, 100] {
        assert!(mesh.round(second, &problems, &[("n2", Silence::Planned)]).is_empty());
    }
    assert!(mesh.round(600, &problems[..2], &[]).is_empty());
}

#[test]
fn a_failing_service_keeps_its_labels_while_the_cause_changes() {
    let mut mesh = Mesh::default();
    mesh.round(0, &[problem("replica-failing critical service web")], &[]);
    for (second, text) in [
        (5, "replica-failing critical service web"),
        (7, "replica-starting critical service web"),
        (9, "replica-failing warning service web"),
        (11, "replica-missing warning service web hidden"),
    ] {
        assert_eq!(mesh.round(second, &[problem(text)], &[]), ["ServiceDegraded web critical"]);
    }
    assert!(mesh.round(13, &[problem("replica-restarted info service web")], &[]).is_empty());
}

#[test]
fn a_node_that_loses_most_others_suspects_a_partition() {
    let problems = ["node-down warning node n2", "node-down warning node n3"].map(problem);
    let silent = [("n2", Silence::Down), ("n3", Silence::Suspect)];
    assert_eq!(Mesh::default().round(4, &problems, &silent), ["PartitionSuspected critical"]);
}

#[test]
fn a_project_gets_the_alerts_of_its_routes_and_losses() {
    let is_given = |text: &str, created_ms: u64| {
        let mut found = problem(text);
        found.assign(&Project { created_ms, ..Project::default() });
        found.labels().contains_key(PROJECT_ID)
    };
    assert!(is_given("route-no-backend critical route shop-www", 1));
    assert!(is_given("data-lost critical loss shop_data/1", 0));
    assert!(!is_given("data-lost critical loss shop_data/1", 1));
    assert!(!is_given("node-down critical node shop-1", 0));
}

#[test]
fn a_project_gets_an_alert_when_its_service_is_down_with_a_node() {
    for (text, expected) in [
        ("replica-missing critical service db hidden", "ServiceDegraded db critical p1"),
        ("volume-unavailable critical volume data hidden", "ServiceDegraded db critical p1"),
        ("replica-missing warning service db hidden", ""),
        ("volume-moving critical volume data", ""),
    ] {
        let mut condition = problem(text).condition;
        condition.affects.insert("db".to_owned());
        let owned = |condition| Problem { condition, stack: None, project_id: Some("p1".to_owned()), culprit: None };
        let problems: Vec<Problem> = outages(&condition).into_iter().map(owned).collect();
        let mut mesh = Mesh::default();
        assert!(mesh.round(0, &problems, &[("n3", Silence::Down)]).is_empty());
        assert_eq!(mesh.round(120, &problems, &[("n3", Silence::Down)]).concat(), expected, "{text}");
    }
}
