//! Tests of jobs, and of the devices that instances reserve.

use super::ends::evict;
use super::*;
use crate::core::jobs::JobStatus;
use container::{DeviceCatalog, DeviceNames};
use service::RestartCondition;

fn job(image: &str, completions: u32, max_concurrent: u32) -> ServiceSpec {
    ServiceSpec { mode: Mode::ReplicatedJob { completions, max_concurrent }, ..spec(image, 0) }
}

impl Sim {
    fn core(&self) -> &Core {
        self.cores.iter().flatten().next().unwrap()
    }

    /// Returns the numbers of completed, failed and all tasks.
    fn job(&self) -> (usize, usize, usize) {
        let JobStatus { total, completed, failed } = self.core().job_status("web").unwrap();
        (completed, failed, total)
    }

    /// Changes the service as the API changes a job: without a rollout row.
    fn change(&mut self, change: impl Fn(&mut ServiceSpec)) {
        let mut row = self.core().service("web").unwrap().0.clone();
        (row.generation, row.updated_ms) = (row.generation + 1, self.now);
        change(&mut row.spec);
        self.broadcast(|_| Event::Service(Box::new(row.clone())));
    }

    /// Starts node `n` with tables that hold only the nodes and the service.
    fn start_node(&mut self, n: usize) {
        let mut facts = self.core().nodes().next().unwrap().facts.clone();
        facts.name = format!("n{n}");
        let mut events = vec![Event::Service(Box::new(self.core().service("web").unwrap().0.clone()))];
        for node in self.core().nodes() {
            events.push(Event::Member { node: node.id.clone(), liveness: node.liveness });
            events.push(Event::Facts(node.id.clone(), node.facts.clone()));
        }
        self.cores.resize_with(self.cores.len().max(n + 1), || None);
        self.cores[n] = Some(Core::new(Config { me: id(n), seed: 99 }, self.now));
        for event in events.into_iter().chain([Event::ContainersListed, Event::TablesRead]) {
            self.at(self.now, Due::Event(n, Box::new(event)));
        }
        self.broadcast(|_| Event::Member { node: id(n), liveness: NodeLiveness::Alive });
        self.broadcast(|_| Event::Facts(id(n), facts.clone()));
    }

    fn give_gpus(&mut self, n: usize, count: usize) {
        let mut facts = self.core().nodes().find(|node| node.id == id(n)).unwrap().facts.clone();
        let names = DeviceNames { distinct: (0..count).map(|at| at.to_string()).collect(), aliases: Vec::new() };
        facts.devices = DeviceCatalog(BTreeMap::from([("acme.com/gpu".to_owned(), names)]));
        self.broadcast(|_| Event::Facts(id(n), facts.clone()));
    }
}

#[test]
fn a_job_completes_each_task_once_within_its_concurrency() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(job("job:1", 7, 2), 1, None);
        let mut peak = 0;
        for _ in 0..1_000 {
            sim.run(20);
            peak = peak.max(sim.running.len());
            assert_eq!(sim.core().no_fit("web"), None);
        }
        assert_eq!((sim.starts, peak, sim.job()), (7, 2, (7, 0, 7)), "seed {seed}");
        assert_eq!(sim.core().causes("web", sim.now), []);
    }
}

#[test]
fn completed_tasks_outlive_their_nodes_and_a_stale_rollout_row() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.put_service(job("job:1", 6, 0), 1, None);
        sim.run(10_000);
        evict(&mut sim, 0);
        evict(&mut sim, 1);
        sim.run(1_000);
        let stale = RolloutRow { done: BTreeSet::new(), ..sim.core().rollout("web").unwrap().clone() };
        sim.broadcast(|_| Event::Rollout("web".to_owned(), stale.clone()));
        sim.run(30_000);
        assert_eq!((sim.starts, sim.job()), (6, (6, 0, 6)), "seed {seed}");
        assert_eq!(sim.core().rollout("web").unwrap().done.len(), 6, "the row is restored");
    }
}

#[test]
fn the_results_of_a_later_version_stay_until_it_is_overdue() {
    let mut sim = Sim::new(2, 1);
    sim.put_service(job("job:1", 1, 0), 1, None);
    sim.run(10_000);
    let own = sim.core().rollout("web").unwrap().clone();
    let later = RolloutRow { revision: "later".to_owned(), generation: 2, ..own.clone() };
    sim.broadcast(|_| Event::Rollout("web".to_owned(), later.clone()));
    sim.run(3_500_000);
    assert_eq!(sim.core().rollout("web"), Some(&later));
    sim.run(200_000);
    let recorded = sim.core().rollout("web").unwrap();
    assert_eq!((&recorded.revision, &recorded.done, sim.starts), (&own.revision, &own.done, 1));
}

#[test]
fn a_starting_node_waits_for_the_results_before_it_runs_tasks() {
    for n in 0..3 {
        let mut sim = Sim::new(3, 1);
        sim.put_service(job("job:1", 6, 0), 1, None);
        sim.run(10_000);
        sim.kill(n);
        sim.run(1_000);
        let results = sim.core().rollout("web").unwrap().clone();
        sim.start_node(n);
        sim.at(sim.now + 4_000, Due::Event(n, Box::new(Event::Rollout("web".to_owned(), results))));
        sim.run(30_000);
        assert_eq!(sim.starts, 6, "node {n}");
    }
}

#[test]
fn a_node_that_was_cut_off_waits_for_the_results_of_a_job_that_is_new_to_it() {
    let mut elsewhere = Sim::new(1, 1);
    elsewhere.put_service(job("job:1", 2, 0), 1, None);
    elsewhere.run(10_000);
    let results = elsewhere.core().rollout("web").unwrap().clone();
    let mut sim = Sim::new(1, 2);
    sim.run(10_000);
    sim.put_service(job("job:1", 3, 0), 1, None);
    sim.at(sim.now + 1_000, Due::Event(0, Box::new(Event::Rollout("web".to_owned(), results))));
    sim.run(10_000);
    assert_eq!((sim.starts, sim.job()), (1, (3, 0, 3)));
}

#[test]
fn a_node_refuses_a_task_that_has_completed() {
    let mut sim = Sim::new(1, 1);
    sim.put_service(job("job:1", 1, 0), 1, None);
    sim.run(5_000);
    let service = sim.core().service("web").unwrap().0.clone();
    let reserve = Reserve {
        id: "late".to_owned(),
        slot: Slot::Number(0),
        attempt: 0,
        is_successor: false,
        preempt: false,
        service,
    };
    sim.broadcast(|_| Event::Reserve(0, Box::new(reserve.clone())));
    sim.run(5_000);
    assert_eq!(sim.starts, 1);
}

#[test]
fn failed_tasks_follow_the_restart_policy_and_stay_failed() {
    for (condition, starts) in [(RestartCondition::None, 2), (RestartCondition::Any, 6)] {
        let mut sim = Sim::new(3, 1);
        let mut failing = job("crash:1", 2, 1);
        (failing.template.restart.condition, failing.template.restart.max_attempts) = (condition, 2);
        sim.put_service(failing, 1, None);
        sim.run(60_000);
        assert!(sim.core().causes("web", sim.now)[0].hopeless);
        evict(&mut sim, 0);
        evict(&mut sim, 1);
        sim.run(60_000);
        assert_eq!((sim.starts, sim.job()), (starts, (0, 2, 2)), "{condition:?}");
    }
}

#[test]
fn the_remedy_for_a_failed_job_of_a_stack_is_a_deploy() {
    for (stack, advice) in [(None, "service update --force web"), (Some("shop"), "stack deploy -c FILE shop")] {
        let mut sim = Sim::new(1, 1);
        let mut failing = job("crash:1", 1, 1);
        failing.template.restart.condition = RestartCondition::None;
        failing.labels.extend(stack.map(|stack| (service::STACK_LABEL.to_owned(), stack.to_owned())));
        sim.put_service(failing, 1, None);
        sim.run(60_000);
        let found = sim.core().conditions(sim.now).0;
        assert!(found.iter().any(|condition| condition.remedy.ends_with(advice)), "{found:?}");
    }
}

#[test]
fn the_task_of_a_dead_node_runs_elsewhere() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(job("slow:1", 3, 0), 1, None);
    sim.run(5_000);
    sim.kill(1);
    sim.run(30_000);
    assert_eq!((sim.slots(), sim.starts), (numbers(3), 4));
}

#[test]
fn scaling_adds_tasks_and_force_runs_all_again() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(job("job:1", 3, 0), 1, None);
    sim.run(10_000);
    for completions in [1, 5] {
        sim.change(|spec| spec.mode = Mode::ReplicatedJob { completions, max_concurrent: 0 });
        sim.run(10_000);
    }
    assert_eq!((sim.starts, sim.job()), (5, (5, 0, 5)));
    sim.change(|spec| spec.template.force += 1);
    sim.run(10_000);
    assert_eq!((sim.starts, sim.job()), (10, (5, 0, 5)));
}

#[test]
fn a_new_run_stops_the_tasks_of_the_old_one() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(job("slow:1", 4, 2), 1, None);
    sim.run(5_000);
    sim.change(|spec| spec.template.container.image = "job:2".to_owned());
    sim.run(10_000);
    assert_eq!((sim.running.len(), sim.starts, sim.job()), (0, 6, (4, 0, 4)));
}

#[test]
fn a_global_job_runs_once_on_each_node_even_one_that_joins_later() {
    let mut sim = Sim::new(3, 1);
    sim.put_service(ServiceSpec { mode: Mode::GlobalJob, ..spec("job:1", 0) }, 1, None);
    sim.run(10_000);
    assert_eq!((sim.starts, sim.job()), (3, (3, 0, 3)));
    sim.kill(2);
    sim.run(1_000);
    let results = sim.core().rollout("web").unwrap().clone();
    for n in [2, 3] {
        sim.start_node(n);
        sim.at(sim.now + 100, Due::Event(n, Box::new(Event::Rollout("web".to_owned(), results.clone()))));
        sim.run(30_000);
    }
    assert_eq!((sim.starts, sim.job()), (4, (4, 0, 4)));
}

#[test]
fn replicas_get_distinct_gpus_and_the_rest_wait_with_a_reason() {
    for seed in 0..10 {
        let mut sim = Sim::new(3, seed);
        sim.run(1_000);
        sim.give_gpus(0, 2);
        sim.give_gpus(1, 1);
        let mut desired = spec("a:1", 4);
        desired.template.container.device_requests = vec!["1".parse().unwrap()];
        sim.put_service(desired, 1, None);
        sim.run(20_000);
        let taken: BTreeSet<_> = sim.core().instances().map(|row| (&row.node, row.devices.join(" "))).collect();
        assert_eq!((taken.len(), sim.on_node(0), sim.on_node(1)), (3, 2, 1), "seed {seed}: {taken:?}");
        let why = "0/3 nodes fit web: 1 have no CDI file for a GPU, 2 short of acme.com/gpu (need 1, free 0)";
        assert_eq!(sim.core().no_fit("web").as_deref(), Some(why));
        assert!(!sim.notes.iter().any(|note| note.kind == "refused"), "{:?}", sim.notes);
        sim.give_gpus(2, 1);
        sim.run(10_000);
        assert_eq!(sim.slots(), numbers(4));
    }
}

#[test]
fn a_drained_one_off_task_is_not_repeated_and_leaves_no_rollout_row() {
    let mut sim = Sim::new(3, 1);
    let task = ServiceSpec { name: "web".to_owned(), ..spec("a:1", 1).one_off(1, &id(0)) };
    sim.put_service(task, 1, None);
    sim.run(10_000);
    let (node, _) = sim.running.keys().next().unwrap().clone();
    let drain = NodePolicy { v: 1, availability: Availability::Drain, ..NodePolicy::default() };
    sim.broadcast(|_| Event::Policy(id(node), Some(drain.clone())));
    sim.run(20_000);
    assert_eq!((sim.starts, sim.job()), (1, (0, 1, 1)));
    assert!(sim.core().rollouts.is_empty());
}

#[test]
fn runs_that_timed_out_count_towards_quotas_until_they_have_stopped() {
    use service::{Overlap, Schedule};
    let mut sim = Sim::new(1, 1);
    let schedule = Schedule { cron: vec!["@every 5s".to_owned()], overlap: Overlap::Allow, ..Schedule::default() };
    sim.put_service(ServiceSpec { mode: Schedule::MODE, schedule: Some(schedule), ..spec("a:1", 0) }, 1, None);
    sim.run(31_000);
    sim.hung = Some(0);
    sim.change(|spec| spec.schedule.as_mut().unwrap().deadline_ms = 5_000);
    sim.run(2_000);
    let known = &sim.core().services["web"];
    assert!(sim.core().active_runs(known).len() <= 1 && sim.running.len() > 1);
    assert_eq!(sim.core().replicas_at_once(&known.service), sim.running.len() as u64);
}

#[test]
fn a_run_of_an_edited_job_counts_if_it_has_finished_before_its_stop_signal() {
    let mut sim = Sim::new(1, 1);
    let schedule = service::Schedule { cron: vec!["@every 5s".to_owned()], ..service::Schedule::default() };
    sim.put_service(ServiceSpec { mode: service::Schedule::MODE, schedule: Some(schedule), ..spec("a:1", 0) }, 1, None);
    sim.run(11_000);
    sim.change(|spec| spec.template.container.image = "a:2".to_owned());
    sim.run(1_000);
    let core = sim.cores[0].as_mut().unwrap();
    core.handle(sim.now, Event::Tick);
    let id = core.instances().find(|row| row.phase == Phase::Running).unwrap().id.clone();
    core.stop(&id, "its lease has ended");
    let seen = Observed::Ended { code: Some(0), message: String::new() };
    core.handle(sim.now + 1, Event::Container { id: id.clone(), seen });
    assert_eq!(core.instance(&id).unwrap().phase, Phase::Complete);
}
