//! Puts machines back to old disk images, after the mesh has collected its tombstones.

use std::collections::BTreeSet;

use p2p::node::Rng;
use p2p::table::tombstone::DAY_MS;
use p2p::table::{Key, Table};

use super::checks;
use super::net::Profile;
use super::world::{Bug, Fault, World};

/// The time in which a connected mesh collects the tombstones of past days, even twice over.
const COLLECT_MS: u64 = 100_000;
/// The time in which a write reaches every disk.
const SPREAD_MS: u64 = 5_000;

fn key(name: &str) -> Key {
    Key::global(Table::KV, name)
}

/// Sets all clocks to this many days after the start.
fn pass_days(world: &mut World, days: u64) {
    (0..world.machines.len()).for_each(|at| world.fault(&Fault::Skew(at, (days * DAY_MS).cast_signed())));
}

/// Checks that each of the machines has the keys with these names.
fn nothing_is_lost(world: &World, machines: &[usize], names: &[&str]) -> Result<(), String> {
    for at in machines {
        let Some(node) = &world.machines[*at].node else { continue };
        if let Some(name) = names.iter().find(|name| node.get(&key(name)).is_none()) {
            return Err(format!("S15: machine {at} has lost {name}"));
        }
    }
    Ok(())
}

/// Cuts the mesh for days at a random step of a collection, and then switches it off for a month.
fn long_outages(world: &mut World, rng: &mut Rng) -> Result<(), String> {
    let count = world.machines.len();
    pass_days(world, 3);
    world.run(rng.below(50_000));
    world.fault(&Fault::Halve(vec![0]));
    world.put(0, key("left"), Some(vec![1]));
    world.put(count - 1, key("right"), Some(vec![1]));
    pass_days(world, 9);
    world.run(40_000);
    (0..count).for_each(|at| world.fault(&Fault::PowerOff(at)));
    world.fault(&Fault::Heal);
    pass_days(world, 40);
    (0..count).for_each(|at| world.fault(&Fault::Start(at)));
    world.run(COLLECT_MS);
    match world.alarms.iter().find(|(_, text)| text.starts_with("outdated")) {
        Some((at, _)) => Err(format!("S15: machine {at} counts as outdated, but was only away")),
        None => Ok(()),
    }
}

/// Runs one seed, and checks invariant S15: old images bring no deleted row back and lose no other
/// row, and no mere outage makes a table count as old.
///
/// # Errors
/// Returns the violated invariant.
pub fn history(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let mut rng = Rng(seed ^ 0x01d);
    let count = 2 + rng.index(4);
    let mut world = World::new(seed, count, 1, Profile::LAN);
    world.bug = bug;
    world.start_all();
    world.run(SPREAD_MS);
    for name in ["kept", "deleted"] {
        world.put(0, key(name), Some(vec![1]));
    }
    world.run(SPREAD_MS);
    let old: Vec<usize> = (0..=rng.index(count - 1)).collect();
    let images: Vec<_> = old.iter().map(|at| (world.machines[*at].disk.clone(), world.machines[*at].epoch)).collect();
    world.put(count - 1, key("deleted"), None);
    world.run(SPREAD_MS);
    long_outages(&mut world, &mut rng)?;

    for (at, image) in old.iter().zip(images) {
        world.fault(&Fault::PowerOff(*at));
        (world.machines[*at].disk, world.machines[*at].epoch) = image;
    }
    // The old machines meet each other first, and take a write.
    world.fault(&Fault::Halve(old.clone()));
    old.iter().for_each(|at| world.fault(&Fault::Start(*at)));
    world.put(0, key("late"), Some(vec![1]));
    world.run(SPREAD_MS + rng.below(30_000));
    world.fault(&Fault::Heal);
    let deleted = BTreeSet::from([key("deleted")]);
    let crash_step = rng.below(600);
    for step in 0..1_000 {
        world.run(10);
        nothing_is_lost(&world, &old, &["kept"])?;
        if step == crash_step {
            world.fault(&Fault::Kill(0));
            world.fault(&Fault::Start(0));
        }
    }
    world.run(COLLECT_MS);
    checks::nothing_deleted_comes_back(&world, &deleted).map_err(|broken| format!("S15: {broken}"))?;
    nothing_is_lost(&world, &Vec::from_iter(0..count), &["kept", "left", "right", "late"])?;
    checks::roots_are_equal(&mut world)
}
