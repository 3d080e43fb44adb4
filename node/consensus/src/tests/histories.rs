//! Random clients under random faults, judged by a linearizability checker.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures::future::join_all;
use locks::{Command, Outcome, SessionId, Verb};
use rand::Rng as _;
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;
use tokio::time::{Instant, sleep};

use super::world::World;
use super::{claim, content, eventually, for_seeds, get, lock_name, put, seconds, write};
use crate::{Consistency, Error, Group, RecoveryOptions};

const FAULTS_FOR: Duration = Duration::from_secs(40);

/// An operation with its result, which is `None` if it is unknown. The value 0 is a missing key or
/// a free lock.
#[derive(Debug, Clone, Copy)]
enum Operation {
    Read(u8),
    Swap { from: u8, to: u8, result: Option<bool> },
}

struct Register;

impl Specification for Register {
    type State = u8;
    type Operation = Operation;

    fn init() -> u8 {
        0
    }

    fn apply(operation: &Operation, state: &u8) -> (bool, u8) {
        match *operation {
            Operation::Read(value) => (value == *state, *state),
            Operation::Swap { from, to, result } => {
                let matches = from == *state;
                (result.is_none_or(|result| result == matches), if matches { to } else { *state })
            }
        }
    }
}

/// The operations on one register, each with the ticks of its call and of its response.
#[derive(Default)]
struct Log {
    ticks: Cell<u64>,
    operations: RefCell<Vec<(u64, u64, Operation)>>,
}

impl Log {
    fn tick(&self) -> u64 {
        self.ticks.replace(self.ticks.get() + 1)
    }

    async fn read(&self, group: &Group, consistency: Consistency) -> Option<(u8, u64)> {
        let called = self.tick();
        let read = group.read(consistency, |state| state.get("k").map(|entry| (entry.value[0], entry.modify_index)));
        let (value, index) = read.await.ok()?.unwrap_or_default();
        self.operations.borrow_mut().push((called, self.tick(), Operation::Read(value)));
        Some((value, index))
    }

    async fn swap(&self, group: &Group, from: u8, to: u8, command: Command) -> Option<bool> {
        let called = self.tick();
        let result = match group.apply(command).await {
            Ok(outcome) => Some(matches!(outcome, Outcome::Done(true) | Outcome::Acquired { .. })),
            Err(error) if error.may_have_happened() => None,
            Err(_) => return None,
        };
        let answered = result.map_or(u64::MAX, |_| self.tick());
        self.operations.borrow_mut().push((called, answered, Operation::Swap { from, to, result }));
        result
    }

    fn is_linearizable(&self) -> bool {
        let mut actions = Vec::new();
        for (process, (called, answered, operation)) in self.operations.borrow().iter().enumerate() {
            actions.push((*called, process, Action::Call(*operation)));
            actions.push((*answered, process, Action::Response(*operation)));
        }
        actions.sort_by_key(|(tick, ..)| *tick);
        let actions = actions.into_iter().map(|(_, process, action)| (process, action)).collect();
        WGLChecker::<Register>::is_linearizable(History::from_actions(actions))
    }
}

struct Run {
    world: World,
    size: usize,
    end: Instant,
    values: Cell<u8>,
    key: Log,
    lock: Log,
    /// Each holder's token, the time of its grant, and the time until which it relied on the lock.
    leases: RefCell<Vec<(u64, Instant, Instant)>>,
}

impl Run {
    fn below(&self, limit: usize) -> usize {
        self.world.lock().random.random_range(0..limit)
    }

    async fn pause(&self, ms_max: usize) {
        sleep(Duration::from_millis(self.below(ms_max) as u64)).await;
    }

    /// Returns a running node after a pause, or `None` at the end.
    async fn next_node(&self) -> Option<Group> {
        while Instant::now() < self.end && self.values.get() < u8::MAX - 8 {
            self.pause(1_500).await;
            if let Some(group) = self.world.try_group(self.below(self.size)) {
                return Some(group);
            }
        }
        None
    }

    fn next_value(&self) -> u8 {
        self.values.replace(self.values.get() + 1)
    }

    async fn swap_keys(&self) {
        while let Some(group) = self.next_node().await {
            if let Some((from, index)) = self.key.read(&group, Consistency::Linearizable).await {
                let to = self.next_value();
                self.pause(300).await;
                self.key.swap(&group, from, to, write("k", Verb::Cas(content(to), index))).await;
            }
        }
    }

    async fn take_locks(&self) {
        while let Some(group) = self.next_node().await {
            let holder = self.next_value();
            let id = SessionId([holder; 16]);
            let mut is_done =
                self.lock.swap(&group, 0, holder, claim("long", id, seconds(3_600)).0).await == Some(false);
            while !is_done && let Some(group) = self.next_node().await {
                is_done =
                    self.lock.swap(&group, holder, 0, Command::Release { name: lock_name("long"), id }).await.is_some();
            }
        }
    }

    /// Takes a lock, renews it at the last moment for a while, and lets it expire.
    async fn hold_leases(&self) {
        let ttl = seconds(2);
        while let Some(group) = self.next_node().await {
            let (command, lease) = claim("short", SessionId(rand::random()), ttl);
            let mut sent = Instant::now();
            let Ok(Outcome::Acquired { token }) = group.apply(command).await else { continue };
            let granted = Instant::now();
            let mut until = sent + ttl;
            for _ in 0..self.below(5) {
                tokio::time::sleep_until(until - Duration::from_millis(self.below(200) as u64) + ttl / 40).await;
                sent = Instant::now();
                let group = self.world.try_group(self.below(self.size)).unwrap_or_else(|| group.clone());
                if group.renew(&lease).await == Ok(true) {
                    until = sent + ttl;
                }
            }
            self.leases.borrow_mut().push((token, granted, until));
        }
    }

    async fn cause_faults(&self) {
        let leads = |node: &usize| {
            let voter = self.world.try_group(*node).and_then(|group| group.0.voter());
            voter.is_some_and(|voter| voter.leader() == Some(voter.seat.node))
        };
        while Instant::now() < self.end {
            self.pause(4_000).await;
            let other = self.below(self.size);
            let victim =
                (0..self.size).find(leads).filter(|_| self.below(3) > 0).unwrap_or_else(|| self.below(self.size));
            match self.below(8) {
                0 => self.world.crash(victim),
                1 => (0..self.size).for_each(|node| self.world.crash(node)),
                2 => self.world.isolate(&[victim]),
                3 => self.world.isolate(&[victim, other]),
                4 => self.world.lock().nodes[victim].paused_until = Instant::now() + seconds(4),
                5 => self.world.lock().nodes[victim].disk.set_broken(true),
                6 => self.world.lock().broken_links = [(victim, other)].into(),
                _ => self.world.lock().loss = 0.1,
            }
            self.pause(5_000).await;
            self.heal().await;
        }
    }

    async fn heal(&self) {
        self.world.isolate(&[]);
        self.world.lock().broken_links.clear();
        self.world.lock().loss = 0.01;
        for node in 0..self.size {
            self.world.lock().nodes[node].disk.set_broken(false);
            self.world.start(node).await;
        }
    }
}

#[test]
fn histories_under_faults_are_linearizable_and_leases_never_overlap() {
    for_seeds(6, async |seed| {
        let size = [3, 4, 6, 2, 5, 1][usize::try_from(seed % 6).unwrap()];
        let world = World::new(seed, size).await;
        let end = Instant::now() + FAULTS_FOR;
        let run = Run {
            world,
            size,
            end,
            values: 1.into(),
            key: Log::default(),
            lock: Log::default(),
            leases: [].to_vec().into(),
        };
        tokio::join!(
            join_all((0..3).map(|_| run.swap_keys())),
            join_all((0..2).map(|_| run.take_locks())),
            join_all((0..2).map(|_| run.hold_leases())),
            run.cause_faults(),
        );
        run.world.lock().loss = 0.0;
        for node in 0..size {
            let group = run.world.group(node);
            eventually("a write works again", seconds(30), async || put(&group, "other", 1).await.ok()).await;
            eventually("a read works again", seconds(30), async || {
                run.key.read(&group, Consistency::Linearizable).await
            })
            .await;
        }
        assert_eq!(run.world.lock().groups.len(), 1);
        for log in [&run.key, &run.lock] {
            let operations = log.operations.borrow().clone();
            println!("{} operations", operations.len());
            assert!(operations.is_empty() || log.is_linearizable(), "{operations:?}");
        }
        let mut leases = run.leases.take();
        leases.sort();
        for (position, (token, _, until)) in leases.iter().enumerate() {
            assert!(
                leases[position + 1..].iter().all(|(later, granted, _)| later > token && granted >= until),
                "{leases:?}"
            );
        }
    });
}

#[tokio::test(start_paused = true)]
async fn a_stale_read_fails_the_checker() {
    let world = World::new(0, 3).await;
    let log = Log::default();
    log.swap(&world.group(0), 0, 1, write("k", Verb::Cas(content(1), 0))).await.unwrap();
    let voters = world.voters(0, 3).await;
    let leader = world.group(voters[0]);
    let isolated = world.group(voters[1]);
    world.isolate(&voters[1..2]);
    let (_, index) = log.read(&leader, Consistency::Linearizable).await.unwrap();
    assert_eq!(log.swap(&leader, 1, 2, write("k", Verb::Cas(content(2), index))).await, Some(true));
    assert!(matches!(get(&isolated, Consistency::Linearizable, "k").await, Err(Error::Unavailable { .. })));
    assert!(log.is_linearizable());
    log.read(&isolated, Consistency::Stale).await.unwrap();
    assert!(!log.is_linearizable());
}

#[test]
fn one_group_forms_although_all_nodes_begin_at_once_and_some_crash() {
    for_seeds(12, async |seed| {
        let size = 2 + usize::try_from(seed % 4).unwrap();
        let world = World::new(seed, size).await;
        world.lock().loss = 0.05;
        for _ in 0..3 {
            for group in (0..size).filter_map(|node| world.try_group(node)) {
                tokio::spawn(async move { put(&group, "k", 1).await });
            }
            let delay = Duration::from_millis(world.lock().random.random_range(0..150));
            sleep(delay).await;
            let victim = world.lock().random.random_range(0..size);
            let cut = world.lock().random.random_range(0..size * 2);
            world.crash(victim);
            world.isolate(&[cut, cut + 1]);
            sleep(delay * 10).await;
            world.start(victim).await;
        }
        world.isolate(&[]);
        for node in 0..size {
            eventually("a write works", seconds(30), async || put(&world.group(node), "k", 2).await.ok()).await;
        }
        assert_eq!(world.lock().groups.len(), 1);
    });
}

#[test]
fn one_group_forms_and_keeps_its_writes_although_the_oldest_members_change() {
    for_seeds(12, async |seed| {
        let size = 2 + usize::try_from(seed % 3).unwrap();
        let world = World::new(seed, size).await;
        let below = |limit: usize| world.lock().random.random_range(0..limit);
        let start = |node: usize| {
            let group = world.group(node);
            tokio::spawn(async move { put(&group, &node.to_string(), 1).await.is_ok() })
        };
        let writes: Vec<_> = (0..size).map(start).collect();
        sleep(Duration::from_millis(below(250) as u64)).await;
        let mut nodes: Vec<_> = (0..size).collect();
        if size == 2 {
            world.isolate(&[below(2)]);
            nodes.push(world.add(below(2)).await);
            drop(start(2));
        } else {
            let lost = nodes.remove(below(3));
            world.crash(lost);
            nodes.iter().for_each(|node| world.remove(lost, *node));
        }
        let acknowledged = join_all(writes).await;
        world.isolate(&[]);
        let group = world.group(nodes[0]);
        if size > 2 {
            // The lost node may have been one of only two that had taken their seats.
            drop(group.recover(RecoveryOptions::default()).await);
        }
        for node in nodes {
            eventually("a write works", seconds(30), async || put(&world.group(node), "k", 2).await.ok()).await;
        }
        for (node, _) in acknowledged.into_iter().enumerate().filter(|(_, done)| matches!(done, Ok(true))) {
            assert_eq!(get(&group, Consistency::Linearizable, &node.to_string()).await, Ok(Some(1)));
        }
        assert!(world.lock().groups.iter().filter(|key| key.starts_with("1-")).count() <= 1);
    });
}
