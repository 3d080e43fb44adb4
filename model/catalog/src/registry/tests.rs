//! Tests the registry with a simulated clock.

use super::*;
use Status::{Critical, Passing, Warning};

const OPERATOR: &Owner = &Owner::Operator;

fn container(id: &str) -> Owner {
    Owner::Container { id: id.to_owned(), netns: id.into() }
}

fn tcp() -> CheckDefinition {
    CheckDefinition::new(Probe::Tcp { address: "db:5432".to_owned() })
}

fn service(id: &str, checks: impl IntoIterator<Item = CheckDefinition>) -> Definition {
    let service = Service { id: id.to_owned(), name: "pg".to_owned(), ..Service::default() };
    Definition { service, checks: checks.into_iter().collect() }
}

fn with(by: &Owner, check: CheckDefinition) -> Registry {
    let mut registry = Registry::default();
    registry.register(by, service("pg/1", [check]), false, 0).unwrap();
    registry
}

fn statuses(registry: &Registry) -> Vec<Status> {
    registry.rows().iter().flat_map(|row| &row.checks).map(|check| check.status).collect()
}

/// Runs the next probe with `result`, and returns the status afterwards.
fn probe(registry: &mut Registry, result: Status) -> Status {
    let now = registry.next_due().unwrap();
    let job = registry.poll(now, |_| true).remove(0);
    registry.finish(&job, result, &format!("at {now}"), now);
    statuses(registry)[0]
}

#[test]
fn only_a_change_of_status_or_definition_is_stored() {
    let mut registry = with(OPERATOR, tcp());
    let changes = registry.take_changes();
    assert_eq!((changes[0].key.as_str(), changes[0].file.is_some()), ("service/pg/1", true));
    assert_eq!(probe(&mut registry, Passing), Passing);
    assert_eq!(registry.take_changes()[0].file, None);
    probe(&mut registry, Passing);
    assert_eq!(registry.register(OPERATOR, service("pg/1", [tcp()]), false, 10_000), Ok(false));
    assert!(!registry.has_changes());
    assert_eq!(registry.rows()[0].checks[0].output, "at 10000");
    registry.deregister(OPERATOR, "pg/1").unwrap();
    assert_eq!((registry.take_changes().remove(0).row, registry.next_due()), (None, None));
}

#[test]
fn thresholds_delay_a_change_of_status() {
    let check = CheckDefinition {
        successes_before_passing: 2,
        failures_before_warning: 2,
        failures_before_critical: 3,
        ..tcp()
    };
    let mut registry = with(OPERATOR, check);
    let results = [Critical, Critical, Passing, Passing, Critical, Critical, Critical, Warning, Warning];
    let expected = [Critical, Critical, Critical, Passing, Passing, Warning, Critical, Critical, Warning];
    assert_eq!(results.map(|result| probe(&mut registry, result)), expected);
}

#[test]
fn a_ttl_expires_and_a_critical_service_is_removed_after_at_least_a_minute() {
    let check = CheckDefinition { deregister_after_ms: Some(1), ..CheckDefinition::new(Probe::Ttl) };
    let mut registry = with(OPERATOR, check);
    assert_eq!(registry.report(OPERATOR, "service:pg/1", Passing, &"é\n".repeat(999), 5_000), Ok(true));
    assert_eq!(registry.next_due(), Some(15_000));
    assert_eq!((registry.poll(15_000, |_| true), statuses(&registry)), (vec![], vec![Critical]));
    let output = registry.rows().remove(0).checks.remove(0).output;
    assert!(output.starts_with("TTL expired (last") && output.len() <= 512 && !output.contains('\n'));
    registry.poll(74_999, |_| true);
    assert_eq!(registry.next_due(), Some(75_000));
    registry.poll(75_000, |_| true);
    assert_eq!(registry.rows(), []);
    assert_eq!(
        with(OPERATOR, tcp()).report(OPERATOR, "service:pg/1", Passing, "", 0),
        Err(Refusal::NoTtl("service:pg/1".into()))
    );
}

#[test]
fn a_redefined_check_keeps_its_status_and_drops_the_probe_under_way() {
    let mut registry = with(OPERATOR, tcp());
    probe(&mut registry, Passing);
    let job = registry.poll(10_000, |_| true).remove(0);
    assert_eq!(registry.poll(99_000, |_| true), []);
    assert!(registry.awaits(&job));
    registry.register(OPERATOR, service("pg/1", [CheckDefinition { interval_ms: 1, ..tcp() }]), false, 99_000).unwrap();
    assert!(!registry.awaits(&job));
    registry.finish(&job, Critical, "", 99_000);
    assert_eq!(statuses(&registry), [Passing]);
    probe(&mut registry, Passing);
    assert_eq!(registry.next_due(), Some(100_000));
}

#[test]
fn a_container_changes_only_its_own_registrations_and_they_end_with_it() {
    let own = container("a");
    let other = container("b");
    let mut registry = with(&own, tcp());
    assert_eq!(registry.poll(0, |_| true)[0].netns, Some("a".into()));
    let foreign = Err(Refusal::Foreign("service pg/1".to_owned()));
    assert_eq!(registry.register(&other, service("pg/1", []), true, 0), foreign);
    assert_eq!(registry.deregister(&other, "pg/1"), foreign);
    assert_eq!(registry.remove_check(&other, "service:pg/1", 0), foreign);
    assert_eq!(registry.report(&other, "service:pg/1", Passing, "", 0), foreign);
    assert_eq!(registry.set_maintenance(&other, Some("pg/1"), Some(""), 0), foreign);
    let stolen = CheckDefinition { id: "service:pg/1".to_owned(), ..tcp() };
    assert!(matches!(registry.register(&other, service("x", [stolen]), false, 0), Err(Refusal::CheckTaken(_))));
    assert_eq!(registry.set_maintenance(&own, None, Some(""), 0), Err(Refusal::WholeNode));
    registry.set_maintenance(OPERATOR, None, Some(""), 0).unwrap();
    assert!(registry.set_maintenance(&own, None, None, 0).is_err());
    let accepted = (0..99).filter(|n| registry.register(&other, service(&n.to_string(), []), false, 0).is_ok());
    assert_eq!(accepted.count(), OF_CONTAINER_MAX);
    registry.remove_containers(&registry.namespaces());
    assert_eq!(registry.rows().len(), 1);
}

#[test]
fn the_checks_of_a_container_never_run_on_the_host() {
    let mut registry = with(&container("a"), tcp());
    registry.register(OPERATOR, service("pg/1", []), false, 0).unwrap();
    assert_eq!(registry.poll(0, |_| true), []);
}

#[test]
fn derived_registrations_keep_their_maintenance_and_follow_their_containers() {
    let mut registry = Registry::default();
    let derived = || vec![("a".to_owned(), service("web", [CheckDefinition::new(Probe::Ttl)]))];
    assert_eq!(registry.set_derived(derived(), 0), []);
    registry.report(&container("a"), "service:web", Passing, "", 0).unwrap();
    registry.set_maintenance(OPERATOR, Some("web"), Some("disk"), 0).unwrap();
    assert!(matches!(registry.deregister(OPERATOR, "web"), Err(Refusal::Derived(_))));
    assert!(matches!(registry.remove_check(&container("a"), "service:web", 0), Err(Refusal::Derived(_))));
    // This check would run on the host.
    let check = CheckDefinition { id: "c".to_owned(), name: "c".to_owned(), ..tcp() };
    assert!(matches!(registry.add_check(&container("a"), Some("web"), check, 0), Err(Refusal::Derived(_))));
    registry.take_changes();
    registry.set_derived(derived(), 1);
    assert_eq!((statuses(&registry), registry.has_changes()), (vec![Critical, Passing], false));
    registry.set_derived(Vec::new(), 2);
    assert_eq!(registry.rows(), []);
}

#[test]
fn a_restart_keeps_the_status_and_writes_nothing() {
    let mut registry = with(OPERATOR, tcp());
    probe(&mut registry, Passing);
    let Change { row, file, .. } = registry.take_changes().remove(0);
    assert!(!serde_json::to_string(&row).unwrap().contains("db:5432"));
    let mut restarted = Registry::default();
    restarted.restore(file.unwrap(), row.as_ref(), 7).unwrap();
    assert_eq!((statuses(&restarted), restarted.has_changes(), restarted.next_due()), (vec![Passing], false, Some(7)));
}

#[test]
fn a_faulty_definition_changes_nothing() {
    let at = |address: &str| CheckDefinition::new(Probe::Tcp { address: address.to_owned() });
    let named = |id: &str| CheckDefinition { id: id.to_owned(), ..tcp() };
    let mut replica = service("a", []);
    replica.service.meta.insert("shoal-replica".to_owned(), "x".to_owned());
    let mut tagged = service("a", []);
    tagged.service.tags = vec!["a".to_owned(); 257];
    let mut registry = Registry::default();
    for (definition, field) in [
        (replica, "service metadata"),
        (tagged, "tag"),
        (service("a\n", []), "service ID"),
        (service("a", [at("db")]), "check service:a"),
        (service("a", [named("serfHealth")]), "check ID"),
        (service("a", [named(NODE_MAINTENANCE)]), "check ID"),
        (service("a", [named("c"), named("c")]), "checks"),
        (service("a", vec![tcp(); CHECKS_OF_SERVICE_MAX + 1]), "checks"),
        (service("a", [CheckDefinition { notes: "n".repeat(REGISTRATION_BYTES_MAX), ..tcp() }]), "registration"),
    ] {
        let refusal = registry.register(OPERATOR, definition, false, 0).unwrap_err().to_string();
        assert!(refusal.starts_with(&format!("invalid {field}:")), "{refusal}");
    }
    assert!(!registry.has_changes());
    registry.register(OPERATOR, service("a", [at(":80"), at("[::1]:80")]), false, 0).unwrap();
}

#[test]
fn a_container_cannot_leave_deleted_rows_without_end() {
    let own = container("a");
    let mut registry = Registry::default();
    let mut cycle = |number: &usize, now| {
        let id = number.to_string();
        registry.register(&own, service(&id, []), false, now).and_then(|_| registry.deregister(&own, &id)).is_ok()
    };
    assert_eq!((0..999).filter(|number| cycle(number, 0)).count(), ADDED_MAX);
    assert!(cycle(&0, ADDED_WITHIN_MS));
}

#[test]
fn the_row_of_a_peer_is_validated_like_a_request() {
    let row = with(OPERATOR, tcp()).rows().remove(0);
    let parse = |row: &Registration| Registration::parse(&serde_json::to_vec(row).unwrap());
    assert_eq!(parse(&row).as_ref(), Some(&row));
    let service = row.service.map(|service| Service { address: "a; include /etc/shadow".to_owned(), ..service });
    assert_eq!(parse(&Registration { service, v: VERSION, ..Registration::default() }), None);
}

#[test]
fn a_probe_without_a_place_stays_due() {
    let mut registry = with(&container("a"), tcp());
    assert!(registry.poll(10_000, |service| service != Some("pg")).is_empty());
    assert_eq!(registry.poll(10_000, |_| true).len(), 1);
}

#[test]
fn a_project_gets_a_share_and_operators_keep_a_reserve() {
    let mut registry = Registry::default();
    registry.set_projects(["team-a", "team-b", "c", "d"].map(str::to_owned).into());
    let mut add = |owner: &str, number: usize, checks: usize| {
        let name = format!("{owner}-{number}");
        let mut definition = service(&name, vec![tcp(); checks]);
        definition.service.name = name;
        registry.register(OPERATOR, definition, true, 0).is_ok()
    };
    let added = ["team-a", "team-b", "c", "d", "ops"].map(|owner| (0..65).filter(|at| add(owner, *at, 16)).count());
    assert_eq!(added, [64, 64, 64, 32, 32]);
    assert_eq!((64..520).filter(|at| add("c", *at, 0)).count(), 512 - 64);
    assert!(add("c", 0, 15), "a change that adds nothing passes");
}
