//! Tests of single decisions, and a seeded model of nodes with delayed rows, deaths and partitions.

use super::*;
use serde_json::{Value, from_value, json};
use service::random::mix;
use service::stack::{ReleaseState, StackRelease};
use std::collections::BTreeSet;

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

const NODES: usize = 5;
const TICK_MS: Ms = 100;
/// Every fault begins before this time.
const FAULTS_MS: Ms = 12_000;
/// The time until peers notice a death or a partition.
const DETECT_MS: Ms = 2_000;

/// One node's copy of the rows. The stack's row with the highest version wins.
#[derive(Clone)]
struct Tables {
    version: (u64, usize),
    row: StackRow,
    /// The time at which each service was written.
    services: BTreeMap<String, Ms>,
}

struct Model {
    seed: u64,
    draws: u64,
    now: Ms,
    tables: Vec<Tables>,
    drivers: Vec<Driver>,
    /// Copies in transit, with their time of arrival and their receiver.
    messages: Vec<(Ms, usize, Tables)>,
    /// For each node, the time span in which it is dead.
    dead: Vec<std::ops::Range<Ms>>,
    /// The time span in which node 0 is cut off.
    cut: std::ops::Range<Ms>,
    broken: Option<&'static str>,
    writes: BTreeMap<String, usize>,
    has_pruned: bool,
}

impl Model {
    fn new(seed: u64) -> Self {
        let on = |name: &str, condition: &str| json!({"depends_on": {name: {"condition": condition}}});
        let row = stack(json!({
            "db": {}, "migrate": on("db", "healthy"), "web": on("migrate", "completed"),
            "worker": on("migrate", "completed"), "proxy": on("web", "started"),
        }));
        let mut drivers: Vec<Driver> = (0..NODES).map(|_| Driver::default()).collect();
        drivers[0] = Driver::begin(&row);
        let mut model = Self {
            seed,
            draws: 0,
            now: 0,
            tables: vec![Tables { version: (0, 0), row, services: BTreeMap::new() }; NODES],
            drivers,
            messages: Vec::new(),
            dead: vec![0..0; NODES],
            cut: 0..0,
            broken: [None, None, Some("migrate"), Some("web")][(seed % 4) as usize],
            writes: BTreeMap::new(),
            has_pruned: false,
        };
        if seed.is_multiple_of(5) {
            let from = model.draw(FAULTS_MS);
            model.cut = from..from + model.draw(20_000);
        }
        model
    }

    fn draw(&mut self, below: u64) -> u64 {
        self.draws += 1;
        mix(&self.seed.to_string(), &self.draws.to_string()) % below
    }

    fn reaches(&self, from: usize, to: usize, at: Ms) -> bool {
        let is_cut = self.cut.contains(&at) && (from == 0) != (to == 0);
        !is_cut && !self.dead[from].contains(&at) && !self.dead[to].contains(&at)
    }

    /// Returns the state of a service that was written at `written`.
    fn stage(&self, name: &str, written: Ms) -> Stage {
        match self.now - written {
            ..500 => Stage::Pending,
            500..1_500 => Stage::Started,
            _ if self.broken == Some(name) => Stage::Failed,
            _ => Stage::Ready,
        }
    }

    fn facts(&self, me: usize) -> Facts {
        let Tables { row, services, .. } = &self.tables[me];
        let seen_at = self.now.saturating_sub(DETECT_MS);
        let is_alive = |node: usize| node == me || self.reaches(me, node, seen_at) || self.reaches(me, node, self.now);
        let applied = services.iter().filter(|(name, _)| row.steps[*name].generation.is_some());
        Facts {
            me: format!("n{me}").into(),
            rank: Some(Rank((0..me).filter(|node| is_alive(*node)).count())),
            driver_is_alive: (0..NODES).any(|node| row.driver.as_str() == format!("n{node}") && is_alive(node)),
            majority: if 2 * (0..NODES).filter(|node| is_alive(*node)).count() > NODES {
                Majority::Present
            } else {
                Majority::Absent
            },
            services: applied.map(|(name, at)| (name.clone(), standing(self.stage(name, *at)))).collect(),
        }
    }

    fn tick(&mut self) {
        self.now += TICK_MS;
        let now = self.now;
        let (arrived, later) = std::mem::take(&mut self.messages).into_iter().partition(|(at, ..)| *at <= now);
        self.messages = later;
        for (_, to, other) in arrived {
            let own = &mut self.tables[to];
            for (name, at) in other.services {
                own.services.entry(name).or_insert(at);
            }
            if other.version > own.version {
                own.version = other.version;
                own.row = other.row;
            }
        }
        for me in 0..NODES {
            if self.dead[me].contains(&now) {
                continue;
            }
            let mut has_acted = false;
            if self.tables[me].row.is_running() {
                let facts = self.facts(me);
                let action = self.drivers[me].decide(now, &self.tables[me].row, &facts);
                has_acted = action.map(|action| self.act(me, action)).is_some();
            }
            if has_acted || now.is_multiple_of(500) {
                self.broadcast(me);
            }
            let is_driver = self.tables[me].row.driver.as_str() == format!("n{me}");
            if now < FAULTS_MS && is_driver && self.can_lose_node() && self.draw(if has_acted { 4 } else { 60 }) == 0 {
                self.die(me);
            }
        }
    }

    fn broadcast(&mut self, me: usize) {
        for to in (0..NODES).filter(|to| *to != me) {
            if self.reaches(me, to, self.now) {
                let at = self.now + self.draw(600);
                self.messages.push((at, to, self.tables[me].clone()));
            }
        }
    }

    /// Returns true if a majority outlives another death.
    fn can_lose_node(&self) -> bool {
        2 * (self.dead.iter().filter(|span| span.end <= self.now).count() - 1) > NODES
    }

    fn die(&mut self, me: usize) {
        let down_ms = [500, 6_000, 1_000_000][usize::try_from(self.draw(3)).unwrap()];
        self.dead[me] = self.now..self.now + down_ms;
        self.drivers[me] = Driver::default();
    }

    fn act(&mut self, me: usize, action: Action) {
        let now = self.now;
        match action {
            Action::Claim => self.tables[me].row.driver = format!("n{me}").into(),
            Action::Apply(names) => {
                for name in &names {
                    self.write(me, name);
                }
                // The node may die between the services' rows and the stack's row.
                if now < FAULTS_MS && me == 0 && self.can_lose_node() && self.draw(4) == 0 {
                    self.broadcast(me);
                    return self.die(me);
                }
                for name in &names {
                    self.tables[me].row.steps.get_mut(name).unwrap().generation = Some(1);
                }
            }
            Action::Prepare => self.tables[me].row.prepares = false,
            Action::Share => self.tables[me].row.shares.clear(),
            Action::Prune => {
                self.has_pruned = true;
                self.tables[me].row.prunes = false;
            }
            Action::Succeed(message) => self.tables[me].row.end(ReleaseState::Succeeded, message, now),
            Action::Fail { service, .. } => self.tables[me].row.end(ReleaseState::Failed, service, now),
        }
        self.tables[me].version = (self.tables[me].version.0 + 1, me);
    }

    fn write(&mut self, me: usize, name: &str) {
        let Tables { row, services, .. } = &self.tables[me];
        for (other, dependency) in &row.steps[name].depends_on {
            let found = services.get(other).map(|at| standing(self.stage(other, *at)));
            assert!(is_met(*dependency, found.as_ref()), "seed {}: {name} before {other}", self.seed);
        }
        if !services.contains_key(name) {
            self.tables[me].services.insert(name.to_owned(), self.now);
            *self.writes.entry(name.to_owned()).or_default() += 1;
        }
    }
}

#[test]
fn a_release_ends_in_order_whichever_minority_dies() {
    let mut drivers = BTreeSet::new();
    for seed in 0..200 {
        let mut model = Model::new(seed);
        let is_over =
            |model: &Model, node: usize| model.dead[node].end > 500_000 || !model.tables[node].row.is_running();
        while !(0..NODES).all(|node| is_over(&model, node)) {
            assert!(model.now < 90_000, "seed {seed}: the release does not end");
            model.tick();
        }
        let survivor = (0..NODES).find(|node| model.dead[*node].end < 500_000).unwrap();
        let row = &model.tables[survivor].row;
        drivers.insert(row.driver.clone());
        let state = if model.broken.is_some() { ReleaseState::Failed } else { ReleaseState::Succeeded };
        assert_eq!((row.current.state, &*row.current.message), (state, model.broken.unwrap_or("")), "seed {seed}");
        assert_eq!(model.has_pruned, model.broken.is_none(), "seed {seed}");
        assert_eq!(model.writes.contains_key("web"), model.broken != Some("migrate"), "seed {seed}");
        let runs_max = if model.cut.is_empty() { 1 } else { 2 };
        assert!(model.writes.values().all(|count| *count <= runs_max), "seed {seed}: {:?}", model.writes);
    }
    assert!(drivers.len() > 2, "other nodes took over");
}

#[test]
fn a_repetition_is_given_up_only_after_its_rows_had_time_to_arrive() {
    let mut driver = Driver::default();
    let verdicts = [0, REPETITION_MS - 1, REPETITION_MS].map(|ms| driver.gives_up_repetition(60_000 + ms));
    assert_eq!(verdicts, [false, false, true]);
    assert!(!driver.is_idle(), "the node keeps the timer between its attempts");
}
