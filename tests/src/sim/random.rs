//! Randomised mesh simulations. Each applies writes and faults drawn from a seed, removes all
//! faults, and then checks the invariants.

use std::collections::BTreeSet;

use p2p::id::NodeId;
use p2p::node::Rng;
use p2p::table::row::Version;
use p2p::table::{Body, Key, Row, Table};

use super::checks;
use super::net::Profile;
use super::world::{Bug, Fault, START_UNIX_MS, World};

/// Simulations with at least this many machines run fewer steps, to save time. Long fault sequences
/// are covered by the many runs with small clusters.
pub const LARGE: usize = 100;

/// The duration settings of a simulation, which depend on the cluster size.
#[derive(Debug, Clone, Copy)]
struct Length {
    /// The number of steps, as (minimum, range of additional steps).
    steps: (u64, u64),
    /// Maximum pause between two steps.
    pause_ms: u64,
    /// Fault-free settling time before the invariants are checked.
    quiet_ms: u64,
}

impl Length {
    fn of(count: usize) -> Self {
        if count < LARGE {
            Self { steps: (40, 80), pause_ms: 3_000, quiet_ms: 60_000 }
        } else {
            Self { steps: (10, 12), pause_ms: 1_000, quiet_ms: 20_000 }
        }
    }
}

/// Runs one seed with `count` machines, or with 3 to 7 if `count` is `None`.
///
/// # Errors
/// Returns the violated invariant and a command to replay it.
pub fn seed(seed: u64, count: Option<usize>) -> Result<(), String> {
    seed_with_progress(seed, count, &mut |_| ())
}

/// Like [`seed`], but reports progress. The callback `progress` receives a summary line after each
/// step, and once per simulated second during the final recovery period.
///
/// # Errors
/// See [`seed`].
pub fn seed_with_progress(seed: u64, count: Option<usize>, progress: &mut dyn FnMut(String)) -> Result<(), String> {
    let size = count.map_or_else(String::new, |count| format!(" --nodes {count}"));
    run(seed, count, None, progress)
        .map_err(|broken| format!("seed {seed}: {broken}\nreplay with: cargo xtask sim --seed {seed}{size}"))
}

/// Runs one seed with an injected bug.
///
/// # Errors
/// Returns the invariant that the bug violated.
pub fn seed_with(seed: u64, bug: Bug) -> Result<(), String> {
    run(seed, None, Some(bug), &mut |_| ())
}

fn unknown_row(writer: NodeId) -> Row {
    Row {
        key: Key::global(Table(900), "of-a-newer-build"),
        version: Version::Shared {
            generation: 1,
            time_ms: START_UNIX_MS,
            writer,
            id: 77,
            ancestors: vec![],
            writers: vec![],
        },
        deleted: false,
        body: Body(vec![1, 2, 3, 255]),
    }
}

fn run(seed: u64, count: Option<usize>, bug: Option<Bug>, progress: &mut dyn FnMut(String)) -> Result<(), String> {
    let mut rng = Rng(seed ^ 0x5eed);
    let drawn = 3 + rng.index(5);
    let count = count.unwrap_or(drawn);
    let length = Length::of(count);
    let profile = if rng.below(2) == 0 { Profile::LAN } else { Profile::WAN };
    let mut world = World::new(seed, count, 1 + rng.index(3), profile);
    world.bug = bug;
    let unknown = unknown_row(world.machines[0].id);
    world.seed_row(0, &unknown);
    world.start_all();
    world.run(5_000);
    let keys: Vec<Key> = (0..6).map(|n| Key::global(Table::KV, format!("k{n}"))).collect();
    for step in 0..length.steps.0 + rng.below(length.steps.1) {
        act(&mut world, &mut rng, &keys, seed, step);
        world.run(rng.below(length.pause_ms));
        progress(world.summary());
    }
    world.fault(&Fault::Heal);
    world.fault(&Fault::Loss(0));
    for at in 0..count {
        world.fault(&Fault::Start(at));
    }
    for _ in 0..length.quiet_ms / 1_000 {
        world.run(1_000);
        progress(world.summary());
    }
    checks::roots_are_equal(&mut world)?;
    if !world.agrees_on_liveness() {
        return Err("liveness: a running node is not considered alive".into());
    }
    checks::owned_rows_come_from_their_owner(&world)?;
    checks::unknown_rows_are_preserved(&world, &[unknown])?;
    checks::no_acknowledged_write_is_lost(&world)?;
    // Check that deleted keys stay deleted, even if a machine was off during the deletion.
    let off = rng.index(count);
    world.fault(&Fault::PowerOff(off));
    let mut deleted = BTreeSet::new();
    for key in keys {
        if world.put((off + 1) % count, key.clone(), None) {
            deleted.insert(key);
        }
    }
    world.run(3_000);
    world.fault(&Fault::Start(off));
    world.run(length.quiet_ms.min(20_000));
    progress(world.summary());
    checks::nothing_deleted_comes_back(&world, &deleted)?;
    checks::roots_are_equal(&mut world)
}

/// Performs one random step: usually a write, otherwise a fault.
fn act(world: &mut World, rng: &mut Rng, keys: &[Key], seed: u64, step: u64) {
    let count = world.machines.len();
    let at = rng.index(count);
    match rng.below(24) {
        0..=11 => {
            let key = keys[rng.index(keys.len())].clone();
            world.put(at, key, Some(format!("{seed}-{step}").into_bytes()));
        }
        12..=13 => {
            world.put(at, keys[rng.index(keys.len())].clone(), None);
        }
        14 => {
            let owner = world.machines[at].id;
            world.put(at, Key::owned(Table::INSTANCE, owner, "i"), Some(step.to_be_bytes().to_vec()));
        }
        15 => world.fault(&Fault::Kill(at)),
        16 => world.fault(&Fault::PowerOff(at)),
        17 => world.fault(&Fault::Stall(at, 200 + rng.below(8_000))),
        18 => world.fault(&Fault::CutOneWay(at, (at + 1) % count)),
        19 => {
            let half = (0..count).filter(|_| rng.below(2) == 0).collect();
            world.fault(&Fault::Halve(half));
        }
        20 => world.fault(&Fault::Heal),
        21 => world.fault(&Fault::Skew(at, i64::try_from(rng.below(600_000)).unwrap_or(0) - 300_000)),
        22 => world.fault(&Fault::Loss(rng.below(500))),
        _ => {
            // Start a machine. In a large cluster, the randomly chosen machine `at` is almost
            // always running already, so start the next one that is off instead.
            let off = (0..count).map(|step| (at + step) % count).find(|at| !world.runs(*at));
            world.fault(&Fault::Start(off.filter(|_| count >= LARGE).unwrap_or(at)));
        }
    }
}
