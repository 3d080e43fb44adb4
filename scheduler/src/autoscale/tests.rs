//! Drives scalers with a model of a mesh: three nodes, late rows, deaths and partitions.

use super::*;
use service::random::Rng;

const SECOND: Ms = 1_000;
const NODES: usize = 3;

fn settings(min: u32) -> Autoscale {
    let pace = Autoscale { every_ms: SECOND, up_cooldown_ms: 5 * SECOND, ..Autoscale::default() };
    Autoscale { min, max: 20, rps: Some(10), down_cooldown_ms: 20 * SECOND, idle_ms: 30 * SECOND, ..pace }
}

fn id(node: usize) -> NodeId {
    format!("n{node}").into()
}

fn facts(settings: Autoscale, row: Option<ScaleRow>, since: Ms) -> Facts {
    Facts {
        service_id: "sid".to_owned(),
        cpu_target: None,
        memory_target: None,
        replicas: settings.limit(row.as_ref().map_or(1, |row| row.replicas)),
        settings,
        row,
        since,
        ready: BTreeMap::new(),
        is_steady: true,
        proxies: (0..NODES).map(|node| (id(node), id(node).to_string())).collect(),
        is_routed: true,
    }
}

#[derive(Default)]
struct Node {
    scaler: Scaler,
    row: Option<ScaleRow>,
    since: Ms,
    proxy: ProxyCounters,
}

struct Mesh {
    settings: Autoscale,
    rng: Rng,
    now: Ms,
    nodes: [Node; NODES],
    steward: usize,
    /// The node that no other node reaches. Its proxy still serves.
    cut_off: Option<usize>,
    /// The time and the new count of each change.
    changes: Vec<(Ms, u32)>,
    /// The last row that was written.
    row: Option<ScaleRow>,
}

impl Mesh {
    fn new(settings: Autoscale, seed: u64) -> Self {
        let nodes = Default::default();
        Self { settings, rng: Rng::new(seed), now: 0, nodes, steward: 0, cut_off: None, changes: Vec::new(), row: None }
    }

    fn below(&mut self, limit: u64) -> usize {
        usize::try_from(self.rng.next_u64() % limit).unwrap()
    }

    fn replicas(&self) -> u32 {
        self.row.as_ref().map_or(1, |row| row.replicas)
    }

    /// Lets `seconds` pass with `rps` requests a second, give or take 5 %.
    fn run(&mut self, seconds: usize, rps: usize) {
        for _ in 0..seconds {
            self.now += SECOND;
            for node in (0..NODES).cycle().take(rps * (95 + self.below(11)) / 100) {
                self.nodes[node].proxy.requests += 1;
            }
            for node in 0..NODES {
                if self.cut_off != Some(node) && self.below(2) == 0 {
                    self.deliver(node);
                }
            }
            self.round();
        }
    }

    fn deliver(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        if node.row.as_ref().map(|row| row.replicas) != self.row.as_ref().map(|row| row.replicas) {
            node.since = self.now;
        }
        node.row.clone_from(&self.row);
    }

    fn round(&mut self) {
        let answering = (0..NODES).filter(|node| self.cut_off != Some(*node));
        let proxies = answering.map(|node| (id(node), self.nodes[node].proxy)).collect();
        let node = &mut self.nodes[self.steward];
        let facts = facts(self.settings.clone(), node.row.clone(), node.since);
        let decision = node.scaler.decide(self.now, &facts, Round { proxies, ..Round::default() });
        let Some(row) = facts.row_after(decision, self.now) else { return };
        if row.replicas != self.replicas() {
            self.changes.push((self.now, row.replicas));
        }
        self.row = Some(row);
        self.deliver(self.steward);
    }

    /// The steward dies and restarts with its proxy. Meanwhile its last row reaches its successor.
    fn kill_steward(&mut self) {
        let proxy = ProxyCounters { pid: self.nodes[self.steward].proxy.pid + 1, ..ProxyCounters::default() };
        self.nodes[self.steward] = Node { proxy, ..Node::default() };
        self.steward = (self.steward + 1) % NODES;
        self.deliver(self.steward);
    }
}

#[test]
fn the_count_follows_a_tenfold_load_and_back_without_flapping_while_stewards_die() {
    for seed in 0..200 {
        let mut mesh = Mesh::new(settings(1), seed);
        for (rps, counts) in [(15, 2..=2), (150, 14..=16), (15, 2..=2)] {
            mesh.changes.clear();
            let before = mesh.replicas();
            for _ in 0..10 {
                let seconds = 25 + mesh.below(40);
                mesh.run(seconds, rps);
                mesh.kill_steward();
            }
            assert!(counts.contains(&mesh.replicas()), "seed {seed}: {:?}", mesh.changes);
            let grows = mesh.replicas() > before;
            for pair in mesh.changes.windows(2) {
                let cooldown = if grows { 5 * SECOND } else { 20 * SECOND };
                let is_calm = (pair[1].1 > pair[0].1) == grows && pair[1].0 - pair[0].0 >= cooldown;
                assert!(is_calm, "seed {seed}: {:?}", mesh.changes);
            }
        }
    }
}

#[test]
fn a_new_steward_keeps_the_cooldown_of_its_predecessor() {
    let mut mesh = Mesh::new(Autoscale { up_cooldown_ms: 60 * SECOND, ..settings(1) }, 1);
    mesh.run(5, 35);
    mesh.kill_steward();
    mesh.run(50, 150);
    assert_eq!(mesh.replicas(), 4);
    mesh.run(20, 150);
    assert!(mesh.replicas() > 10);
}

#[test]
fn a_silent_node_prevents_shrinking_and_sleep_but_not_growth() {
    for seed in 0..20 {
        let mut mesh = Mesh::new(settings(0), seed);
        mesh.cut_off = Some(2);
        mesh.run(30, 150);
        let grown = mesh.replicas();
        mesh.run(600, 0);
        assert!(grown > 5 && mesh.replicas() == grown, "seed {seed}: {:?}", mesh.changes);
        assert_eq!(mesh.row.clone().unwrap().hindrance, Some(Hindrance::Silent { nodes: vec!["n2".to_owned()] }));
        mesh.cut_off = None;
        mesh.run(29, 0);
        assert!(mesh.replicas() > 0);
        mesh.run(60, 0);
        assert_eq!(mesh.row.map(|row| (row.replicas, row.hindrance)), Some((0, None)));
    }
}

#[test]
fn an_open_request_keeps_a_service_awake_and_only_a_sleeping_one_is_woken() {
    let mut mesh = Mesh::new(settings(0), 1);
    mesh.nodes[1].proxy.open = 1;
    mesh.run(600, 0);
    assert_eq!((mesh.replicas(), facts(settings(0), mesh.row.clone(), 0).wake()), (1, None));
    mesh.nodes[1].proxy.open = 0;
    mesh.run(30, 0);
    let asleep = facts(settings(0), mesh.row, 0);
    assert_eq!(asleep.wake().map(|decision| decision.replicas), Some(1));
    let decision = Scaler::default().decide(0, &Facts { is_routed: false, ..asleep }, Round::default());
    assert_eq!((decision.replicas, decision.hindrance), (1, Some(Hindrance::NoRoute)));
}

#[test]
fn the_highest_target_wins_and_a_new_replica_prevents_shrinking() {
    let targets = Autoscale { rps: None, cpu_percent: Some(50), memory_percent: Some(50), ..settings(1) };
    let settings = Autoscale { down_cooldown_ms: 0, down_step_percent: 100, ..targets };
    let ready = (0..4).map(|number| (number.to_string(), id(0))).collect();
    let facts =
        Facts { cpu_target: Some(500), memory_target: Some(100), replicas: 4, ready, ..facts(settings, None, 0) };
    let decide = |known: usize, cpu_ns, memory_bytes| {
        let round = |count, cpu_ns| {
            let instances = facts.ready.keys().take(count).map(|id| (id.clone(), Counters { cpu_ns, memory_bytes }));
            Round { instances: instances.collect(), ..Round::default() }
        };
        let mut scaler = Scaler::default();
        assert_eq!(scaler.decide(0, &facts, round(known, 0)).replicas, 4);
        scaler.decide(SECOND, &facts, round(4, cpu_ns))
    };
    assert_eq!(decide(4, 1_000, 10).reason, "CPU at 100%, target 50%");
    let cases = [(4, 1_000, 10), (4, 10, 150), (4, 540, 10), (4, 200, 10), (3, 200, 10), (4, u64::MAX, u64::MAX)];
    assert_eq!(cases.map(|(known, cpu, memory)| decide(known, cpu, memory).replicas), [8, 6, 4, 2, 4, 20]);
}

#[test]
fn a_query_scales_by_its_single_value_and_never_down_without_one() {
    let target = Autoscale { rps: None, query: Some("jobs".to_owned()), query_target: Some(0.5), ..settings(1) };
    let settings = Autoscale { down_cooldown_ms: 0, down_step_percent: 100, ..target };
    let facts = Facts { replicas: 4, ..facts(settings, None, 0) };
    let decide = |values: Result<Vec<f64>, String>, silent: &[&str]| {
        let query = Some(QueryResult { values, silent: silent.iter().map(|name| (*name).to_owned()).collect() });
        let round = Round { query, ..Round::default() };
        let mut scaler = Scaler::default();
        let last = (0..3).map(|second| scaler.decide(second * SECOND, &facts, round.clone())).collect::<Vec<_>>().pop();
        last.map(|decision| (decision.replicas, decision.hindrance)).unwrap()
    };
    for (value, replicas) in [(3.2, 7), (2.1, 4), (1.0, 2), (0.0, 1), (1e300, 20)] {
        assert_eq!(decide(Ok(vec![value]), &[]), (replicas, None));
    }
    for (values, problem) in [
        (Ok(vec![]), "returns no series"),
        (Ok(vec![f64::NAN]), "returns NaN"),
        (Ok(vec![f64::INFINITY]), "returns inf"),
        (Ok(vec![-1.0]), "returns a negative number"),
        (Ok(vec![1.0, 1.0]), "returns several series"),
        (Err("too many samples".to_owned()), "fails: too many samples"),
    ] {
        assert_eq!(decide(values, &[]), (4, Some(Hindrance::Query { problem: problem.to_owned() })));
    }
    let silent = Some(Hindrance::Silent { nodes: vec!["n2".to_owned()] });
    assert_eq!(decide(Ok(vec![1.0]), &["n2"]), (4, silent.clone()));
    assert_eq!(decide(Ok(vec![4.0]), &["n2"]), (8, silent));
    assert_eq!(decide(Ok(vec![1.0]), &["long-dead"]), (2, None));
}
