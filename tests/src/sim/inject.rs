//! Tests the invariant checks by injecting bugs. Each scenario must pass without its bug and fail
//! with it.
//!
//! The production code is unchanged. A bug is simulated by tampering with a node's disk, its
//! incoming messages or its containers.

use p2p::table::{Key, Table};

use super::net::Profile;
use super::world::{Bug, Fault, World};
use super::{checks, old_image, random, services};

/// Number of random seeds within which an injected bug must be detected.
const SEEDS: u64 = 40;

/// An injectable bug and the scenario that exposes it.
#[derive(Debug, Clone, Copy)]
pub struct Class {
    /// The name passed to `--inject`.
    pub name: &'static str,
    pub bug: Bug,
    /// The ids of the invariant checks that are expected to detect the bug, such as `S7` (deleted
    /// rows stay deleted).
    pub checkers: &'static [&'static str],
    history: fn(Option<Bug>) -> Result<(), String>,
}

const fn class(
    name: &'static str,
    bug: Bug,
    checkers: &'static [&'static str],
    history: fn(Option<Bug>) -> Result<(), String>,
) -> Class {
    Class { name, bug, checkers, history }
}

/// All injectable bugs.
pub const CLASSES: &[Class] = &[
    class("forgotten-tombstone", Bug::ForgetsTombstones, &["S7"], deleted_past_a_machine_that_was_off),
    class("resurrected-row", Bug::Resurrects, &["S7"], deleted_and_all_started_anew),
    class("merged-old-image", Bug::IgnoresHorizon, &["S15"], |bug| old_image::history(1, bug)),
    class("wrong-winner", Bug::KeepsItsOwn, &["S3"], written_on_both_sides_of_a_cut),
    class("lost-concurrent-write", Bug::ForgetsConflicts, &["S10"], written_on_both_sides_of_a_cut),
    class("forged-owner", Bug::ForgesOwner, &["S2"], random_history),
    class("unknown-dropped", Bug::ForgetsUnknown, &["S8", "S3"], random_history),
    class("deaf", Bug::Deaf, &["S3", "S10"], random_history),
    class("lying-disk", Bug::LiesAboutDurability, &["S3", "S10"], random_history),
    class("empty-slot", Bug::StartsNothing, &["S4"], random_services),
    class("second-container", Bug::StartsTwice, &["S5"], random_services),
    class("over-reserved", Bug::ClaimsTooMuch, &["S6"], random_services),
    class("volume-left-behind", Bug::ForgetsHomes, &["S12"], random_services),
];

impl Class {
    /// Runs the scenario without the bug.
    ///
    /// # Errors
    /// Returns the violated invariant.
    pub fn without(&self) -> Result<(), String> {
        (self.history)(None)
    }

    /// Runs the scenario with the bug. Returns the reported violation, or `None` if it went
    /// undetected.
    #[must_use]
    pub fn caught(&self) -> Option<String> {
        (self.history)(Some(self.bug)).err()
    }
}

/// Runs random scenarios until one exposes the bug. Without a bug, runs only the first seed.
fn random_history(bug: Option<Bug>) -> Result<(), String> {
    match bug {
        None => random::seed(1, None),
        Some(bug) => (1..=SEEDS).try_for_each(|seed| random::seed_with(seed, bug)),
    }
}

fn random_services(bug: Option<Bug>) -> Result<(), String> {
    let seeds = if bug.is_some() { SEEDS } else { 1 };
    (1..=seeds).try_for_each(|seed| services::history(seed, 3, bug))
}

/// Deletes a key while one of five machines is off, then restarts all of them.
fn deleted_past_a_machine_that_was_off(bug: Option<Bug>) -> Result<(), String> {
    let mut world = World::new(51, 5, 1, Profile::LAN);
    world.bug = bug;
    world.start_all();
    world.run(5_000);
    let key = Key::global(Table::KV, "x");
    world.put(0, key.clone(), Some(vec![1]));
    world.run(3_000);
    world.fault(&Fault::PowerOff(4));
    world.put(0, key.clone(), None);
    world.run(3_000);
    (0..4).for_each(|at| world.fault(&Fault::PowerOff(at)));
    (0..5).for_each(|at| world.fault(&Fault::Start(at)));
    world.run(20_000);
    checks::roots_are_equal(&mut world)?;
    checks::nothing_deleted_comes_back(&world, &[key].into())
}

/// Deletes a key on all machines, then restarts them from their disks.
fn deleted_and_all_started_anew(bug: Option<Bug>) -> Result<(), String> {
    let mut world = World::new(71, 3, 1, Profile::LAN);
    world.bug = bug;
    world.start_all();
    world.run(5_000);
    let key = Key::global(Table::KV, "x");
    world.put(0, key.clone(), Some(vec![1]));
    world.run(3_000);
    world.put(1, key.clone(), None);
    world.run(3_000);
    (0..3).for_each(|at| world.fault(&Fault::PowerOff(at)));
    (0..3).for_each(|at| world.fault(&Fault::Start(at)));
    world.run(10_000);
    checks::roots_are_equal(&mut world)?;
    checks::nothing_deleted_comes_back(&world, &[key].into())
}

/// Writes the same key on both sides of a network partition, heals the partition and restarts all
/// machines. The write that loses must still be recorded as a conflict.
fn written_on_both_sides_of_a_cut(bug: Option<Bug>) -> Result<(), String> {
    let mut world = World::new(61, 4, 1, Profile::LAN);
    world.bug = bug;
    world.start_all();
    world.run(5_000);
    world.fault(&Fault::Halve(vec![0, 1]));
    for at in [0, 3] {
        world.put(at, Key::global(Table::KV, "x"), Some(vec![u8::try_from(at).unwrap_or(9)]));
        // Space the writes apart, so that the second has the later timestamp and wins.
        world.run(2_500);
    }
    world.fault(&Fault::Heal);
    world.run(20_000);
    (0..4).for_each(|at| world.fault(&Fault::PowerOff(at)));
    (0..4).for_each(|at| world.fault(&Fault::Start(at)));
    world.run(10_000);
    checks::roots_are_equal(&mut world)?;
    checks::no_acknowledged_write_is_lost(&world)
}
