//! Tests that conditions name the root cause, hide its consequences, and end with the repair.

use super::homes::{restart, with_volume};
use super::partitions::stop_process;
use super::*;
use crate::condition::report::{Finding, Symptom};
use crate::condition::{Condition, Kind};
use crate::workload::RunDetails;
use service::{AbsenceKind, DiskFault, DiskFaultKind, FailureKind};

impl Sim {
    /// Starts three nodes with one service.
    fn serving(spec: ServiceSpec) -> Self {
        let mut sim = Self::new(3, 1);
        sim.put_service(spec, 1, None);
        sim.run(20_000);
        sim
    }

    /// Lets each node report its share of `symptoms`. Returns the problems, on which all live nodes
    /// must agree.
    fn diagnose(&mut self, symptoms: &[(usize, Symptom)]) -> Vec<String> {
        for n in 0..self.cores.len() {
            let own = symptoms.iter().filter(|(node, _)| *node == n);
            let findings: Vec<_> =
                own.map(|(_, symptom)| Finding { symptom: symptom.clone(), since_ms: self.now }).collect();
            self.broadcast(|_| Event::Report(id(n), Some(Report { v: 1, epoch: 1, findings: findings.clone() })));
            let observation = Observation { findings, epochs: BTreeMap::new() };
            self.at(self.now + 1, Due::Event(n, Box::new(Event::Observation(observation))));
        }
        self.run(1);
        let views: BTreeSet<Vec<String>> = self.cores.iter().flatten().map(|core| problems(core, self.now)).collect();
        assert_eq!(views.len(), 1, "{views:?}");
        views.into_iter().next().unwrap()
    }

    fn explanation(&self) -> Vec<Condition> {
        self.cores.iter().flatten().next().unwrap().service_conditions("web", self.now)
    }

    fn first_instance(&self) -> (usize, String) {
        self.running.keys().next().unwrap().clone()
    }
}

fn problems(core: &Core, now: Ms) -> Vec<String> {
    let line = |each: &Condition| {
        format!(
            "{} {} {} [{}]",
            each.severity,
            each.kind,
            each.subject.name,
            Vec::from_iter(each.affects.clone()).join(" ")
        )
    };
    core.conditions(now).roots().filter(|each| each.is_problem()).map(line).collect()
}

fn silent(peer: usize) -> Symptom {
    Symptom::Path { peer: id(peer), path: Path::Silent }
}

#[test]
fn a_node_without_a_current_report_is_unknown() {
    let mut sim = Sim::serving(spec("a:1", 3));
    assert!(sim.diagnose(&[]).is_empty());
    let core = sim.cores[0].as_mut().unwrap();
    assert_eq!(problems(core, sim.now + 60_000), ["unknown node-unknown n0 []"], "its own checks hang");
    let restarted = Observation { findings: Vec::new(), epochs: BTreeMap::from([(id(1), 2)]) };
    core.handle(sim.now, Event::Observation(restarted));
    assert_eq!(problems(core, sim.now), ["unknown node-unknown n1 []"]);
}

#[test]
fn a_node_whose_start_does_not_finish_is_passed_over() {
    let mut sim = Sim::serving(spec("a:1", 3));
    assert_eq!(sim.diagnose(&[(1, Symptom::Unsettled)]), ["warning node-unknown n1 []"]);
    assert!(sim.cores.iter().flatten().all(|core| core.acting().map(|node| node.id.clone()).eq([id(0), id(2)])));
}

#[test]
fn a_replica_names_the_port_that_it_lacks_and_no_route_is_blamed() {
    let mut sim = Sim::serving(spec("a:1", 1));
    let (node, id) = sim.first_instance();
    let details = RunDetails { listening: Some([80].into()), awaited_port: Some(81), ..RunDetails::default() };
    let health = container::HealthStatus::Starting;
    let seen = Observed::Running { container: id.clone(), health, addresses: Vec::new(), details };
    sim.at(sim.now, Due::Event(node, Box::new(Event::Container { id, seen })));
    sim.run(1_000);
    sim.diagnose(&[(node, Symptom::RouteNoBackend { route: "shop".to_owned(), target: "web".to_owned() })]);
    let all = sim.explanation();
    assert!(all[0].cause.contains("does not listen on port 81"), "{all:?}");
    assert!(all.iter().all(|condition| !condition.remedy.contains("route rm")), "{all:?}");
}

#[test]
fn a_full_conntrack_table_is_a_condition_of_its_node() {
    let mut sim = Sim::serving(spec("a:1", 3));
    let removed = Symptom::ConnectionShare { project_id: "gone".to_owned(), size: 400 };
    let found = sim.diagnose(&[(1, Symptom::ConntrackFull { size: 400 }), (1, removed)]);
    assert_eq!(found, ["warning conntrack-full n1 []"]);
}

#[test]
fn being_alone_is_a_consequence_only_if_all_others_have_stopped_on_purpose() {
    for is_planned in [true, false] {
        let mut sim = Sim::serving(spec("a:1", 3));
        stop_process(&mut sim, 1, AbsenceKind::Process);
        if is_planned {
            stop_process(&mut sim, 2, AbsenceKind::Process);
        } else {
            sim.kill(2);
        }
        sim.run(1_000);
        let found = sim.diagnose(&[(0, Symptom::Alone { text: "alone".to_owned() })]);
        assert_eq!(found.iter().all(|line| !line.contains("node-alone")), is_planned, "{found:?}");
    }
}

#[test]
fn a_node_that_is_alone_is_told_how_to_end_that() {
    let mut sim = Sim::serving(spec("a:1", 3));
    sim.diagnose(&[(0, Symptom::Alone { text: "alone".to_owned() })]);
    let conditions = sim.cores[0].as_ref().unwrap().conditions(sim.now);
    let alone = conditions.roots().find(|each| each.kind == Kind::NodeAlone).unwrap();
    assert!(alone.remedy.contains("shoal mesh up"), "{}", alone.remedy);
}

#[test]
fn a_dead_host_hides_its_paths_volumes_and_routes() {
    let mut sim = Sim::serving(with_volume("a:1", 1));
    let (home, _) = sim.first_instance();
    sim.kill(home);
    sim.run(60_000);
    let other = (home + 1) % 3;
    let route = Symptom::RouteNoBackend { route: "shop".to_owned(), target: "web".to_owned() };
    assert_eq!(sim.diagnose(&[(other, silent(home)), (other, route)]), [format!("critical node-down n{home} [web]")]);
    let explanation = sim.explanation();
    assert_eq!((explanation[0].kind, explanation[0].since_ms), (Kind::NodeDown, 20_000));
    assert!(explanation[1].remedy.contains("--force-new-volume"), "{explanation:?}");
}

#[test]
fn a_closed_port_is_one_condition_with_an_event_at_each_end() {
    let mut sim = Sim::serving(spec("a:1", 3));
    let symptoms = [(0, silent(2)), (1, silent(2)), (2, silent(0)), (2, silent(1))];
    for _ in 0..3 {
        assert_eq!(sim.diagnose(&symptoms), ["warning path-broken n2 [web]"]);
        sim.run(4_000);
    }
    assert!(sim.diagnose(&[]).is_empty());
    let events = |start: &str| sim.notes.iter().filter(|note| note.message.starts_with(start)).count();
    assert_eq!((events("warning path-broken"), events("resolved path-broken")), (3, 3), "one on each node");
    for cause in sim.notes.iter().filter_map(|note| note.message.strip_prefix("warning path-broken: ")) {
        let end = format!("resolved path-broken (was: {cause})");
        assert!(events(&end) > 0, "{:?}", sim.notes);
    }
}

#[test]
fn a_third_node_names_the_link_between_two_nodes_that_miss_each_other() {
    let mut sim = Sim::serving(spec("a:1", 3));
    let unreached = |peer| Symptom::Unreached { peer: id(peer), path: Path::Silent };
    assert!(sim.diagnose(&[(0, unreached(2))]).is_empty(), "n2 has just returned");
    let found = sim.diagnose(&[(0, unreached(2)), (2, unreached(0))]);
    assert_eq!(found, ["warning path-broken n0 [web]", "warning path-broken n2 [web]"]);
}

#[test]
fn a_broken_path_explains_the_lost_heartbeats_of_a_holder() {
    let mut sim = Sim::serving(spec("a:1", 3));
    let host = std::net::IpAddr::from([10, 0, 0, 2]);
    let mut facts = sim.cores[2].as_ref().unwrap().nodes[&id(2)].facts.clone();
    facts.host_addresses.insert(host);
    sim.broadcast(|_| Event::Facts(id(2), facts.clone()));
    let unheard = (0, Symptom::HolderUnheard { ip: [10, 0, 0, 100].into(), host });
    assert_eq!(sim.diagnose(std::slice::from_ref(&unheard)), ["warning address-failing 10.0.0.100 []"]);
    assert_eq!(sim.diagnose(&[unheard, (0, silent(2))]), ["warning path-broken n2 [web]"]);
}

#[test]
fn a_full_disk_under_a_database_is_critical_on_every_node() {
    let mut sim = Sim::serving(with_volume("a:1", 1));
    let (home, _) = sim.first_instance();
    let mut facts = sim.cores[home].as_ref().unwrap().nodes[&id(home)].facts.clone();
    facts.disk_fault = Some(DiskFault {
        kind: DiskFaultKind::Full,
        message: "\x1b[2Jfull".to_owned(),
        since_ms: 1,
        fitness: service::NodeFitness::Impaired,
    });
    sim.broadcast(|_| Event::Facts(id(home), facts.clone()));
    let found = sim.diagnose(&[(home, Symptom::DiskLow { inodes: false })]);
    assert_eq!(found, [format!("critical disk-full n{home} [web]")]);
    assert!(!sim.explanation()[0].cause.contains('\x1b'), "a peer must not control the terminal");
}

#[test]
fn a_crash_loop_is_never_healthy() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(spec("crash:1", 1), 1, None);
    sim.run(5_000);
    for _ in 0..400 {
        sim.run(50);
        assert!(sim.explanation().iter().any(|each| each.kind == Kind::ReplicaFailing), "at {}", sim.now);
    }
}

#[test]
fn the_instance_on_a_dead_host_does_not_hide_the_failures_of_its_replacements() {
    let mut sim = Sim::new(3, 1);
    let home = 1;
    let mut desired = spec(&format!("needs-{home}"), 1);
    desired.placement.constraints = vec![format!("node.name==n{home}")];
    sim.put_service(desired.clone(), 1, None);
    sim.run(10_000);
    desired.placement.constraints.clear();
    sim.put_service(desired, 1, None);
    sim.kill(home);
    sim.run(30_000);
    let conditions = sim.explanation();
    assert!(conditions.iter().any(|each| each.cause.contains("/srv/data")), "{conditions:#?}");
}

#[test]
fn an_image_that_a_policy_refuses_gets_no_advice_about_logins() {
    let mut sim = Sim::new(1, 1);
    sim.hung = Some(0);
    sim.put_service(spec("a:1", 1), 1, None);
    sim.run(1_000);
    let instance = sim.cores[0].as_ref().unwrap().instances().next().unwrap().id.clone();
    let seen = Observed::NoImage { kind: Some(FailureKind::RefusedByPolicy), message: "it is unsigned".to_owned() };
    sim.broadcast(|_| Event::Container { id: instance.clone(), seen: seen.clone() });
    sim.run(1);
    assert!(sim.explanation().iter().any(|each| each.remedy.contains("policy.json")), "{:?}", sim.explanation());
}

#[test]
fn a_revision_that_fails_after_its_update_has_the_way_back_in_its_remedy() {
    let mut sim = Sim::serving(spec("a:1", 1));
    sim.put_service(spec("crash:1", 0), 2, Some(spec("a:1", 1)));
    sim.run(20_000);
    sim.put_service(spec("crash:1", 1), 1, Some(spec("a:1", 1)));
    sim.run(20_000);
    let conditions = sim.explanation();
    let failing = conditions.iter().find(|each| each.kind == Kind::ReplicaFailing).unwrap();
    assert!(failing.remedy.ends_with("shoal service rollback web"), "{conditions:#?}");
}

#[test]
fn a_completed_update_stays_the_target_of_a_rollback_without_the_rows_of_its_instances() {
    let mut sim = Sim::serving(spec("a:1", 1));
    sim.put_service(spec("a:2", 1), 2, Some(spec("a:1", 1)));
    sim.run(20_000);
    let (node, instance) = sim.first_instance();
    let core = sim.cores[(node + 1) % 3].as_mut().unwrap();
    core.handle(sim.now, Event::InstanceGone { node: id(node), id: instance });
    let next = core.service("web").unwrap().0.updated(spec("a:3", 1), core.outcome("web"), sim.now);
    assert_eq!(next.rollback_target(None).unwrap().spec.template.container.image, "a:2");
}

#[test]
fn a_revision_stays_healthy_when_its_node_loses_a_label() {
    let mut sim = Sim::new(3, 1);
    let labels = [("tier".to_owned(), "app".to_owned())].into();
    let policy = NodePolicy { v: 1, labels, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(1), Some(policy.clone())));
    let mut desired = spec("a:1", 1);
    desired.placement.constraints = vec!["node.labels.tier==app".to_owned()];
    sim.put_service(desired, 1, None);
    sim.run(20_000);
    sim.broadcast(|_| Event::Policy(id(1), None));
    sim.run(1_000);
    assert_eq!(sim.cores[0].as_ref().unwrap().outcome("web"), service::history::RevisionOutcome::Healthy);
}

#[test]
fn a_node_whose_table_is_behind_signs_a_change_as_seen_by_itself_alone() {
    let mut sim = Sim::serving(spec("a:1", 1));
    let core = sim.cores[0].as_mut().unwrap();
    let mut row = core.service("web").unwrap().0.clone();
    for (is_behind, seen_alive) in [(true, 1), (false, 3)] {
        core.catch_up_changed(is_behind, &BTreeSet::new());
        core.sign(&mut row);
        assert_eq!(row.seen_alive, seen_alive);
    }
}

#[test]
fn a_failed_move_is_a_problem_only_if_it_has_ended_a_drain() {
    for (needs_no_drain, expected) in [(false, &["warning move-failed data [web]"][..]), (true, &[])] {
        let mut sim = Sim::serving(super::homes::with_volume("a:1", 1));
        let failure = service::MoveFailure { to: "n9".to_owned(), message: "it is down".to_owned(), at_ms: sim.now };
        sim.put_home(VolumeHome { needs_no_drain, move_failure: Some(failure), ..sim.homes["data/0"].clone() });
        assert_eq!(sim.diagnose(&[]), expected);
    }
}

#[test]
fn a_restart_of_the_host_does_not_hide_the_wait_for_the_next_instance() {
    let mut sim = Sim::serving(spec("a:1", 1));
    let (n, id) = sim.first_instance();
    let seen = Observed::Ended { code: None, message: "the host was restarted".to_owned() };
    sim.at(sim.now, Due::Event(n, Box::new(Event::Container { id, seen })));
    sim.run(300);
    let kinds = Vec::from_iter(sim.explanation().iter().map(|each| each.kind));
    assert!(kinds.contains(&Kind::ReplicaFailing) && kinds.contains(&Kind::ReplicaStarting), "{kinds:?}");
}

#[test]
fn an_old_crash_is_no_problem_for_a_node_that_starts() {
    let mut sim = Sim::serving(spec("a:1", 1));
    let (n, id) = sim.first_instance();
    let seen = Observed::Ended { code: Some(1), message: String::new() };
    sim.at(sim.now, Due::Event(n, Box::new(Event::Container { id, seen })));
    sim.run(120_000);
    let replacement = sim.cores[0].as_ref().unwrap().instances().find(|row| row.works()).unwrap();
    let other = (index(&replacement.node) + 1) % 3;
    restart(&mut sim, other);
    sim.run(1_000);
    let core = sim.cores[other].as_ref().unwrap();
    assert!(core.settled() && !core.is_current());
    assert!(core.instances().any(|row| row.works() && row.attempt == 1));
    assert_eq!(core.causes("web", sim.now), []);
    let core = sim.cores[other].as_mut().unwrap();
    core.handle(sim.now + 5_000, Event::Tick);
    assert!(core.is_current());
}

#[test]
fn a_kill_for_lack_of_memory_is_shown_for_ten_minutes() {
    let mut sim = Sim::serving(spec("a:1", 1));
    let (n, id) = sim.first_instance();
    let details = RunDetails { oom_kills: 1, ..RunDetails::default() };
    let seen = Observed::Running { container: id.clone(), health: HealthStatus::None, addresses: vec![], details };
    sim.at(sim.now, Due::Event(n, Box::new(Event::Container { id, seen })));
    sim.run(1_000);
    assert_eq!(sim.diagnose(&[]), ["warning out-of-memory web [web]"]);
    sim.run(600_000);
    assert!(sim.diagnose(&[]).is_empty());
}

#[test]
fn a_service_with_a_dot_in_its_name_is_reported() {
    let mut sim = Sim::serving(ServiceSpec::new("api.example.com", "a:1"));
    assert_eq!(sim.diagnose(&[]), ["warning name-unresolvable api.example.com [api.example.com]"]);
}

#[test]
fn a_voter_that_is_cut_off_from_a_working_group_does_not_call_for_a_recovery() {
    let mut sim = Sim::serving(spec("a:1", 3));
    let cut_off = (0, Symptom::LocksNoMajority { text: "no leader".to_owned() });
    let leader = (1, Symptom::LocksVoterMissing { text: "missing: n0".to_owned() });
    assert_eq!(sim.diagnose(std::slice::from_ref(&cut_off)), ["critical locks-no-majority mesh []"]);
    assert_eq!(sim.diagnose(&[cut_off, leader]), ["warning locks-voter-missing mesh []"]);
}

#[test]
fn an_evicted_node_reports_only_its_eviction() {
    let mut sim = Sim::serving(spec("a:1", 3));
    sim.kill(1);
    sim.kill(2);
    let evicted = Symptom::Expelled { reason: "evicted".to_owned() };
    assert_eq!(sim.diagnose(&[(0, evicted)]), ["critical node-expelled n0 [web]"]);
}
