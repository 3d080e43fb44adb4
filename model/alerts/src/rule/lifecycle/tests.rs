//! Tests of single decisions, and of several nodes that die, return and lose contact.

use super::*;
use text::hash::{mix, next_random};

const SECOND: Millis = 1_000;
const FOR_MS: Millis = 120 * SECOND;
const INTERVAL_MS: Millis = 10 * SECOND;

fn names(nodes: impl IntoIterator<Item = usize>) -> BTreeSet<String> {
    nodes.into_iter().map(|node| format!("n{node}")).collect()
}

/// Returns the alert of one node, or an aggregate.
fn alert(node: Option<usize>, now: Millis) -> (Fingerprint, Alert) {
    let labels: Labels = names(node).into_iter().map(|name| (NODE.to_owned(), name)).collect();
    (Fingerprint::of(&labels), Alert { labels, active_ms: now, value: now.to_string(), ..Alert::default() })
}

fn evaluate(stored: &Records, found: &[Option<usize>], silent: &[usize], now: Millis, keep_ms: Millis) -> Plan {
    let round = Round {
        now,
        for_ms: FOR_MS,
        keep_firing_for_ms: keep_ms,
        refresh_ms: 300 * SECOND,
        reach_ms: 0,
        members: &names(0..5),
        silent: &names(silent.iter().copied()),
        capacity: 8,
    };
    plan(stored, found.iter().map(|node| alert(*node, now)).collect(), round)
}

/// Evaluates at `second` with a `keep_firing_for` of a minute, and returns the number of writes.
fn step(stored: &mut Records, found: &[Option<usize>], silent: &[usize], second: Millis) -> usize {
    let changes = evaluate(stored, found, silent, second * SECOND, 60 * SECOND).changes;
    for (id, record) in &changes {
        stored.remove(id);
        stored.extend(record.clone().map(|record| (*id, record)));
    }
    changes.len()
}

#[test]
fn an_alert_is_written_only_when_its_state_changes() {
    let mut stored = Records::new();
    let times = [(0, true), (119, true), (120, true), (419, true), (420, true), (430, false), (489, false)];
    let writes = times.map(|(second, is_found)| step(&mut stored, &[None][..usize::from(is_found)], &[], second));
    assert_eq!(writes, [1, 0, 1, 0, 1, 1, 0]);
    let Alert { active_ms, fired_ms, value, .. } = &stored.values().next().unwrap().alert;
    assert_eq!((*active_ms, *fired_ms, value.as_str()), (0, Some(FOR_MS), "420000"));
    step(&mut stored, &[], &[], 490);
    assert!(stored.is_empty());
}

#[test]
fn a_silent_node_holds_only_the_alerts_that_may_depend_on_it() {
    let mut stored = Records::new();
    step(&mut stored, &[Some(1), Some(2), None], &[], 0);
    for second in [10, 86_400] {
        step(&mut stored, &[], &[1], second);
    }
    assert!(stored.keys().eq(BTreeSet::from([&alert(Some(1), 0).0, &alert(None, 0).0])));
    // An aggregate that is true without the node can also become false without it.
    for second in [86_410, 87_010] {
        step(&mut stored, &[None], &[1], second);
    }
    for second in [87_020, 87_080] {
        step(&mut stored, &[], &[1], second);
    }
    assert!(stored.keys().eq([&alert(Some(1), 0).0]));
    // The node is removed.
    step(&mut stored, &[], &[], 87_090);
    assert!(stored.is_empty());
}

#[test]
fn an_aggregate_stays_when_the_last_data_of_a_silent_node_runs_out() {
    let mut stored = Records::new();
    step(&mut stored, &[None], &[], 0);
    for second in [10, 300] {
        step(&mut stored, &[None], &[1], second);
    }
    for second in [310, 86_400] {
        step(&mut stored, &[], &[1], second);
    }
    assert_eq!(stored.len(), 1);
}

#[test]
fn an_aggregate_over_an_hour_depends_on_a_silent_node_for_an_hour() {
    let mut stored = Records::new();
    step(&mut stored, &[None], &[], 0);
    step(&mut stored, &[None], &[1], 10);
    let hour = 3_600 * SECOND;
    let round = Round {
        now: hour,
        for_ms: 0,
        keep_firing_for_ms: 0,
        refresh_ms: 0,
        reach_ms: hour,
        members: &names(0..2),
        silent: &names([1]),
        capacity: 1,
    };
    let record = round.found(stored.values().next(), alert(None, hour).1);
    assert!(round.missed(&record).is_some());
}

#[test]
fn a_clock_that_was_ahead_does_not_keep_an_alert_pending() {
    let mut stored = Records::new();
    for second in [86_400, 0, 120] {
        step(&mut stored, &[None], &[], second);
    }
    assert_eq!(stored.values().next().unwrap().alert.fired_ms, Some(FOR_MS));
}

#[test]
fn the_number_and_the_size_of_alerts_are_bounded() {
    let found: Vec<Option<usize>> = (0..10).map(Some).collect();
    let Plan { mut changes, dropped } = evaluate(&Records::new(), &found, &[], 0, 0);
    assert_eq!((changes.len(), dropped), (8, 2));
    let mut record = changes.remove(0).1.unwrap();
    record.annotate("summary", "short".to_owned());
    record.annotate("logs", "é".repeat(ANNOTATION_BYTES_MAX));
    assert!(record.is_valid() && record.alert.annotations["summary"] == "short");
}

/// A row with a version vector. Of two concurrent writes a deletion wins, and otherwise the earlier
/// start, as in the table.
#[derive(Clone, Default)]
struct Row {
    version: [u32; 5],
    record: Option<Record>,
}

impl Row {
    fn merge(&mut self, other: &Self) {
        let covers = |one: &Self, other: &Self| one.version.iter().zip(other.version).all(|(a, b)| *a >= b);
        let order = |row: &Self| row.record.as_ref().map(|record| (record.alert.active_ms, record.written_ms));
        if !covers(self, other) && (covers(other, self) || order(other) < order(self)) {
            self.record.clone_from(&other.record);
        }
        self.version = std::array::from_fn(|node| self.version[node].max(other.version[node]));
    }
}

#[derive(Default)]
struct Node {
    rows: BTreeMap<Fingerprint, Row>,
    /// The side of the partition, or `None` while the node is dead.
    side: Option<u64>,
    /// The time for which each other node has been out of reach.
    unheard_ms: [Millis; 5],
    /// The time of the next evaluation, while the node is the evaluator.
    due: Option<Millis>,
}

struct Mesh {
    nodes: [Node; 5],
    has_problem: [bool; 5],
    now: Millis,
    seed: u64,
}

impl Mesh {
    fn reaches(&self, from: usize, to: usize) -> bool {
        self.nodes[from].side.is_some() && self.nodes[from].side == self.nodes[to].side
    }

    fn records(&self, node: usize) -> Records {
        self.nodes[node].rows.iter().filter_map(|(id, row)| Some((*id, row.record.clone()?))).collect()
    }

    /// Lets a second pass. Suspicion takes three, and a tenth of the evaluations fail.
    fn tick(&mut self) {
        self.now += SECOND;
        for (me, other) in (0..5).flat_map(|me| (0..5).map(move |other| (me, other))) {
            self.nodes[me].unheard_ms[other] += SECOND;
            if self.reaches(me, other) {
                self.nodes[me].unheard_ms[other] = 0;
                for (id, row) in self.nodes[other].rows.clone() {
                    self.nodes[me].rows.entry(id).or_default().merge(&row);
                }
            }
        }
        for me in 0..5 {
            let node = &mut self.nodes[me];
            let live = (0..5).filter(|other| node.unheard_ms[*other] < 3 * SECOND);
            if node.side.is_none() || live.max_by_key(|other| mix(*other as u64)) != Some(me) {
                node.due = None;
            } else if node.due.is_none_or(|due| due <= self.now) {
                node.due = Some(self.now + INTERVAL_MS);
                if !next_random(&mut self.seed).is_multiple_of(10) {
                    self.evaluate(me);
                }
            }
        }
    }

    /// Evaluates a rule that has an alert for each node with a problem, and one for their sum.
    fn evaluate(&mut self, me: usize) {
        let (heard, silent): (Vec<usize>, Vec<usize>) = (0..5).partition(|other| self.reaches(me, *other));
        let mut found: Vec<Option<usize>> =
            heard.into_iter().filter(|node| self.has_problem[*node]).map(Some).collect();
        found.extend((!found.is_empty()).then_some(None));
        for (id, record) in evaluate(&self.records(me), &found, &silent, self.now, 0).changes {
            let row = self.nodes[me].rows.entry(id).or_default();
            row.version[me] += 1;
            row.record = record;
        }
    }
}

#[test]
fn alerts_outlast_deaths_and_partitions_and_none_gets_stuck() {
    for seed in 0..60 {
        let nodes = std::array::from_fn(|_| Node { side: Some(0), ..Node::default() });
        let mut mesh = Mesh { nodes, has_problem: [false; 5], now: 0, seed };
        // This node has its problem throughout. Those of the others come and go.
        let constant = usize::try_from(seed % 5).unwrap();
        let id = alert(Some(constant), 0).0;
        mesh.has_problem[constant] = true;
        while (0..5).any(|node| mesh.records(node).is_empty()) {
            mesh.tick();
        }
        let start = mesh.records(0)[&id].alert.active_ms;
        for _ in 0..400 {
            let random = next_random(&mut mesh.seed);
            let node = usize::try_from(random % 5).unwrap();
            match (random >> 8) % 40 {
                0 | 1 => mesh.nodes[node].side = None,
                2 => mesh.nodes[node].side = Some(1),
                3..=6 => mesh.nodes[node].side = Some(0),
                7 if node != constant => mesh.has_problem[node] ^= true,
                _ => {}
            }
            mesh.tick();
            for records in (0..5).map(|node| mesh.records(node)) {
                let alert = &records.get(&id).unwrap_or_else(|| panic!("seed {seed} lost the alert")).alert;
                assert_eq!(alert.active_ms, start, "seed {seed} restarted `for`");
                assert!(alert.fired_ms.is_none_or(|fired| fired >= start + FOR_MS), "seed {seed} fired early");
            }
        }
        mesh.nodes.iter_mut().for_each(|node| node.side = Some(0));
        (0..200).for_each(|_| mesh.tick());
        let troubled = (0..5).filter(|node| mesh.has_problem[*node]).map(Some).chain([None]);
        let expected: BTreeSet<Fingerprint> = troubled.map(|node| alert(node, 0).0).collect();
        for records in (0..5).map(|node| mesh.records(node)) {
            assert!(records.keys().eq(&expected), "seed {seed}: {records:?}");
            assert!(records.values().all(|record| record.alert.fired_ms.is_some()), "seed {seed}: {records:?}");
        }
    }
}
