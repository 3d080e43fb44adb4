//! One random history of faults and commands, with a quiet time after each.

use super::checks::{CHANGING, CRON, HOLD, HOLD_FOR_MS, MAJORITY, SINGLE, STOP_AFTER_MS};
use super::{BEGIN, Defect, Host, NODES, Sim, node_id};
use scheduler::core::Event;
use serde_json::json;
use service::history::RevisionOutcome;
use service::random::Rng;
use service::{Availability, Mode, Ms, NodePolicy, PartitionClass, PartitionPolicy, Phase, Schedule, ServiceSpec};
use std::collections::BTreeMap;

const ROUNDS: usize = 8;
/// The time in which the mesh must recover from a fault.
const QUIET_MS: Ms = 45_000;
/// The time in which a planned change must hand a lease over. It is shorter than a lease.
const HANDOVER_MS: Ms = 11_000;
/// A fault of this length lets every class act.
const LONG_MS: Ms = HOLD_FOR_MS + 15_000;

/// Simulates one history, and returns the first broken promise.
pub fn history(seed: u64, defect: Option<Defect>) -> Result<(), String> {
    let mut sim = Sim::new(seed, defect);
    sim.run(QUIET_MS);
    for _ in 0..ROUNDS {
        sim.record.fault_at = sim.now;
        let runs = sim.record.succeeded.len();
        let kind = sim.below(10);
        match kind {
            0..3 => sim.partition(),
            3..6 => sim.silence_holder(kind),
            6 => sim.restart_holder(),
            7 | 8 => sim.hand_over(kind == 7),
            _ => sim.change_class(),
        }
        sim.run(QUIET_MS);
        for (service, replicas) in
            [(SINGLE, 1), (HOLD, 3), (MAJORITY, 3), (CHANGING, sim.spec(CHANGING).replicas().unwrap_or(0))]
        {
            let count = sim.running(service).len();
            sim.require(count == replicas as usize, &format!("S4: {service} runs {count} of {replicas} replicas"));
        }
        sim.require(sim.record.succeeded.len() > runs, "S4: the scheduled job no longer runs");
        if let Some(broken) = sim.record.broken {
            return Err(format!("{broken}, after fault {kind}\nreplay with: cargo xtask sim --classes --seed {seed}"));
        }
    }
    Ok(())
}

fn specs() -> Vec<ServiceSpec> {
    let spec = |name: &str, replicas, partition| ServiceSpec {
        mode: Mode::Replicated { replicas },
        partition,
        ..ServiceSpec::new(name, "image")
    };
    let single = PartitionPolicy::of(PartitionClass::Single);
    let hold = PartitionPolicy { hold_for_ms: Some(HOLD_FOR_MS), ..PartitionPolicy::of(PartitionClass::Hold) };
    let majority =
        PartitionPolicy { stop_after_ms: Some(STOP_AFTER_MS), ..PartitionPolicy::of(PartitionClass::Majority) };
    let schedule = Schedule { cron: vec!["@every 10s".to_owned()], history: 5, ..Schedule::default() };
    vec![
        spec(SINGLE, 1, single),
        spec(HOLD, 3, hold),
        spec(MAJORITY, 3, majority),
        spec(CHANGING, 3, PartitionPolicy::default()),
        ServiceSpec { mode: Schedule::MODE, schedule: Some(schedule), ..spec(CRON, 1, single) },
    ]
}

impl Sim {
    fn new(seed: u64, defect: Option<Defect>) -> Self {
        let mut rng = Rng::new(seed);
        let spread = if defect == Some(Defect::Drift) { 60_000 } else { 1_000 };
        let host = |_| Host { rate: 100_000 - spread * (rng.next_u64() % 2), ..Host::default() };
        let hosts = (0..NODES).map(host).collect();
        let mut sim = Self {
            now: BEGIN,
            rng,
            defect,
            hosts,
            group: Default::default(),
            serial: 0,
            calls: BTreeMap::new(),
            record: Default::default(),
        };
        (0..NODES).for_each(|host| sim.start(host));
        sim.run(5_000);
        for spec in specs() {
            let now = sim.now;
            let row =
                json!({"v": 1, "id": spec.name, "generation": 1, "spec": spec, "created_ms": now, "updated_ms": now});
            sim.write_service(0, serde_json::from_value(row).expect("the row is complete"));
        }
        sim
    }

    fn row(&self, name: &str) -> service::ServiceRow {
        let process = self.hosts[0].process.as_ref();
        process.and_then(|process| process.core.service(name)).expect("all nodes run between faults").0.clone()
    }

    fn spec(&self, name: &str) -> ServiceSpec {
        self.row(name).spec
    }

    fn update(&mut self, spec: ServiceSpec) {
        let row = self.row(&spec.name).updated(spec, RevisionOutcome::Healthy, self.now);
        self.write_service(0, row);
    }

    /// Returns the host of the `single` replica, or of a run.
    fn victim(&mut self) -> usize {
        let service = if self.below(3) == 0 { CRON } else { SINGLE };
        self.running(service).first().map_or(0, |(host, _)| *host)
    }

    /// Lets a fault last for a random time. Returns true if that time was long.
    fn endure(&mut self) -> bool {
        let time = if self.below(2) == 0 { LONG_MS } else { self.below(LONG_MS) };
        self.run(time);
        time == LONG_MS
    }

    fn partition(&mut self) {
        let victim = self.victim();
        self.hosts[victim].side = 1;
        // A third side leaves no majority, unless the choices coincide.
        for side in 1..=self.below(3) {
            let host = usize::try_from(self.below(NODES as u64)).unwrap_or(0);
            self.hosts[host].side = u8::try_from(side).unwrap_or(0);
        }
        if self.below(4) == 0 {
            self.hosts[(victim + 1) % NODES].side = 3;
        }
        if self.endure() {
            let has_majority = !(0..NODES).all(|host| self.is_on_smaller_side(host));
            for (service, replicas, id) in [(MAJORITY, 3, "S14"), (SINGLE, 1, "S4")] {
                let hosts: Vec<usize> = self.running(service).into_iter().map(|(host, _)| host).collect();
                let is_right = hosts.len() == if has_majority { replicas } else { 0 }
                    && hosts.iter().all(|host| !self.is_on_smaller_side(*host));
                self.require(is_right, &format!("{id}: in a partition, {service} runs on {hosts:?}"));
            }
            let slots = self.running(HOLD).into_iter().filter(|(host, _)| self.hosts[*host].side == 0).count();
            self.require(slots == 3, "S13: a held replica is not replaced in the end");
        }
        self.hosts.iter_mut().for_each(|host| host.side = 0);
    }

    /// Freezes or kills the node process of a holder, or cuts the power of its host.
    fn silence_holder(&mut self, kind: u64) {
        let victim = self.victim();
        let host = &mut self.hosts[victim];
        match kind {
            3 => host.is_frozen = true,
            4 => host.process = None,
            _ => {
                host.process = None;
                host.containers.clear();
                host.guards.clear();
            }
        }
        if self.endure() {
            let is_elsewhere = matches!(self.running(SINGLE)[..], [(host, _)] if host != victim);
            self.require(is_elsewhere, "S4: the single replica has not left a silent node");
        }
        if !std::mem::take(&mut self.hosts[victim].is_frozen) {
            self.start(victim);
        }
        if kind != 5 {
            self.run(1_000);
            let core = self.hosts[victim].process.as_ref().map(|process| &process.core);
            let has_failed = |row: &service::InstanceRow| row.phase == Phase::Failed && row.exit_code.is_some();
            let is_blamed = core.is_some_and(|core| core.instances_named(SINGLE).any(has_failed));
            self.require(!is_blamed, "S4: the end of a lease counts as a crash");
        }
    }

    /// Restarts the holder's node process while the group elects a new leader.
    fn restart_holder(&mut self) {
        let before = self.running(SINGLE);
        let Some((victim, _)) = before.first() else { return };
        self.hosts[*victim].process = None;
        self.group.leader = None;
        let time = self.below(6_000);
        self.run(time);
        self.start(*victim);
        self.run(20_000);
        self.require(self.running(SINGLE) == before, "S4: a short restart has cost the lease");
    }

    /// Updates the `single` service, or drains its node.
    fn hand_over(&mut self, is_update: bool) {
        let Some((host, old)) = self.running(SINGLE).pop() else { return };
        let policy =
            |availability| Event::Policy(node_id(host), Some(NodePolicy { availability, ..NodePolicy::default() }));
        if is_update {
            let mut spec = self.spec(SINGLE);
            spec.template.force += 1;
            self.update(spec);
        } else {
            self.write(0, format!("policy/{host}"), policy(Availability::Drain));
        }
        // A drained replica of `hold` is replaced at once.
        self.record.fault_at -= HOLD_FOR_MS;
        self.run(HANDOVER_MS);
        let is_new = matches!(&self.running(SINGLE)[..], [(_, new)] if new.id != old.id);
        self.require(is_new, "S4: a planned change waits for the lease to run out");
        self.write(0, format!("policy/{host}"), policy(Availability::Active));
    }

    fn change_class(&mut self) {
        let mut spec = self.spec(CHANGING);
        let (replicas, class) =
            if spec.is_single() { (3, PartitionClass::Available) } else { (1, PartitionClass::Single) };
        spec.mode = Mode::Replicated { replicas };
        spec.partition = PartitionPolicy::of(class);
        self.update(spec);
    }
}
