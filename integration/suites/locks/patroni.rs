//! Runs the stack of `docs/how-to/patroni.md` through faults, while clients write to all servers.
//! No two primaries may acknowledge commits, and no acknowledged commit may be lost.
//!
//! `cargo xtask soak patroni` runs this. The `docs` suite runs the guide itself, with one failover.

mod fault;
mod history;
mod stack;
mod writers;

use fault::Fault;
use history::Violation;
use stack::{NODES, Roles, Stack, slowly};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;
use writers::Writers;

/// A replaced primary gets this long to acknowledge a commit wrongly, before its fault is repaired.
const OVERLAP: Duration = Duration::from_secs(1);

fn setting(name: &str, default: u32) -> u32 {
    let name = format!("SHOAL_PATRONI_{name}");
    std::env::var(&name).map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Causes a fault, waits until the other nodes have dealt with it, and repairs it. Returns the new
/// roles once the stack is whole.
fn endure(stack: &Stack, writers: &Writers, fault: Fault, node: usize) -> Roles {
    let pids = fault.inject(stack, node);
    let began = writers.now();
    if fault.silences_node() {
        let other = (node + 1) % NODES;
        slowly("another node leads the group", || stack.group_leader(other).filter(|leader| *leader != node));
    }
    let is_usable = |commit: &history::Commit| !fault.lasts() || commit.server != node;
    let first = slowly("a server acknowledges commits", || writers.latest(began, is_usable));
    slowly("it goes on", || writers.latest(first.acknowledged + OVERLAP, is_usable));
    fault.repair(stack, node, &pids);
    let roles = stack.await_health();
    let repaired = writers.now();
    slowly("the primary acknowledges commits", || writers.latest(repaired, |_| true));
    roles
}

fn violations(stack: &Stack, writers: &Writers) -> Vec<Violation> {
    slowly("the primary lists its rows", || {
        let commits = writers.commits();
        let statement = "SELECT number FROM writes WHERE NOT pg_is_in_recovery()";
        let rows = stack.query(stack.await_health().primary, statement).ok().filter(|rows| !rows.is_empty())?;
        Some(history::check(&commits, &rows.iter().map(|row| row.parse().expect("a number")).collect()))
    })
}

fn run(stack: &Stack, seed: u32, count: usize) {
    stack.deploy();
    let mut roles = stack.await_health();
    stack.query(roles.primary, writers::SCHEMA).expect("the primary accepts writes");
    let writers = Writers::start(&stack.mesh);
    slowly("the first commit", || writers.latest(Duration::ZERO, |_| true));
    let mut gaps: BTreeMap<Fault, Vec<Duration>> = BTreeMap::new();
    for (number, (fault, target)) in (1..).zip(fault::sequence(seed).take(count)) {
        let began = writers.now();
        let node = target.node(roles);
        let title = format!("seed {seed}, fault {number}");
        println!("{title}, after {} s: {fault:?} of the {target:?} n{}", began.as_secs(), node + 1);
        roles = endure(stack, &writers, fault, node);
        assert_eq!(violations(stack, &writers), []);
        let gap = history::longest_gap(&writers.commits(), began);
        println!("{title}: no commit for {gap:.1?}; the primary is n{}", roles.primary + 1);
        gaps.entry(fault).or_default().push(gap);
    }
    let commits = writers.commits();
    let timelines: BTreeSet<u32> = commits.iter().map(|commit| commit.timeline).collect();
    println!(
        "seed {seed}: {count} faults in {} s; {} acknowledged commits on {} timelines, none lost, never two primaries",
        writers.now().as_secs(),
        commits.len(),
        timelines.len(),
    );
    for (fault, gaps) in gaps {
        println!("  {:2} x {fault:?}: no commit for at most {:.1?}", gaps.len(), gaps.iter().max().unwrap());
    }

    // The control: without synchronous commits, a primary whose Patroni is frozen goes on.
    writers.give_up_safety();
    endure(stack, &writers, Fault::FreezePatroni, roles.primary);
    let found = violations(stack, &writers);
    assert!(matches!(found[..], [Violation::TwoPrimaries { .. }, Violation::Lost { .. }]), "{found:?}");
    println!("seed {seed}: with asynchronous commits, the checker fails as it should: {found:?}");
}

#[test]
#[ignore = "takes minutes: cargo xtask soak patroni"]
fn no_fault_gives_two_primaries_or_loses_a_commit() {
    let seed = setting("SEED", 1);
    let count = setting("FAULTS", 3);
    let stack = Stack::new();
    if catch_unwind(AssertUnwindSafe(|| run(&stack, seed, count as usize))).is_err() {
        println!("{}", stack.evidence());
        panic!("repeat the run: cargo xtask soak patroni --seed {seed} --count {count}");
    }
}
