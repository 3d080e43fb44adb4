//! Invariant checks that run on a simulated cluster after it has settled.

use std::collections::{BTreeMap, BTreeSet};

use p2p::table::row::Version;
use p2p::table::{Key, Row, Table, codec};

use super::world::World;

/// Checks that no row is forged in the tables where each row is owned by one node (invariant S2).
///
/// A row's key and its version must name the same node, and that node must exist. The restart
/// counter in the version must not exceed the node's real one.
///
/// # Errors
/// Returns a description of the violation.
pub fn owned_rows_come_from_their_owner(world: &World) -> Result<(), String> {
    for machine in &world.machines {
        let Some(node) = &machine.node else { continue };
        for (_, packed) in node.replica().rows().all() {
            let row = codec::decode(packed).map_err(|error| error.to_string())?;
            let Version::Owned { owner, epoch, .. } = row.version else { continue };
            let Some(of) = world.machine_of(owner) else {
                return Err(format!("S2: {} is owned by nobody", row.key));
            };
            if row.key.owner() != Some(owner) || epoch > of.epoch {
                return Err(format!(
                    "S2: {} at {} has version ({owner}, {epoch}) that its owner never wrote",
                    row.key, machine.id
                ));
            }
        }
    }
    Ok(())
}

/// Time allowed for recent writes to reach all nodes.
const ON_THE_WAY_MS: u64 = 3_000;

/// Checks that all running machines have converged to the same table digest (invariant S3). Runs
/// the simulation briefly if needed, so that writes in transit can arrive.
///
/// # Errors
/// Returns a message that lists the differing tables.
pub fn roots_are_equal(world: &mut World) -> Result<(), String> {
    for _ in 0..3 {
        if compare_roots(world).is_ok() {
            return Ok(());
        }
        world.run(ON_THE_WAY_MS / 3);
    }
    compare_roots(world)
}

fn compare_roots(world: &World) -> Result<(), String> {
    let nodes: Vec<_> = world.machines.iter().filter_map(|machine| machine.node.as_ref()).collect();
    let Some(first) = nodes.first() else { return Ok(()) };
    for node in &nodes {
        if node.replica().rows().root().0 != first.replica().rows().root().0 {
            let sums = |node: &p2p::node::Node| -> BTreeMap<_, _> { node.replica().rows().sums().collect() };
            let a = sums(first);
            let b = sums(node);
            let differ: BTreeSet<String> = a
                .iter()
                .chain(&b)
                .filter(|(class, _)| a.get(class) != b.get(class))
                .map(|(class, _)| {
                    format!("{} {:?}/{:?}", class.table(), a.get(class).map(|s| s.count), b.get(class).map(|s| s.count))
                })
                .collect();
            return Err(format!("S3: {} and {} differ in {differ:?}", first.id(), node.id()));
        }
    }
    Ok(())
}

/// Checks invariant S7: no machine has a live row for any key in `deleted`.
///
/// # Errors
/// Returns a description of the violation.
pub fn nothing_deleted_comes_back(world: &World, deleted: &BTreeSet<Key>) -> Result<(), String> {
    for machine in &world.machines {
        let Some(node) = &machine.node else { continue };
        if let Some(key) = deleted.iter().find(|key| node.get(key).is_some()) {
            return Err(format!("S7: {key} came back at {}", machine.id));
        }
    }
    Ok(())
}

/// Checks invariant S8: rows with unknown tables or fields are preserved byte for byte.
///
/// # Errors
/// Returns a description of the violation.
pub fn unknown_rows_are_preserved(world: &World, rows: &[Row]) -> Result<(), String> {
    for machine in &world.machines {
        let Some(node) = &machine.node else { continue };
        for row in rows {
            if node.replica().rows().get(&row.key).as_ref() != Some(row) {
                return Err(format!("S8: {} was changed or lost at {}", row.key, machine.id));
            }
        }
    }
    Ok(())
}

/// Checks that no acknowledged write was lost (invariant S10). Each must be the current value, have
/// been overwritten by a write that knew about it, or be saved in the `conflict` table.
///
/// # Errors
/// Returns a description of the violation.
pub fn no_acknowledged_write_is_lost(world: &World) -> Result<(), String> {
    let Some(node) = world.machines.iter().find_map(|machine| machine.node.as_ref()) else { return Ok(()) };
    let mut known: BTreeSet<u64> = BTreeSet::new();
    let note = |row: &Row, known: &mut BTreeSet<u64>| {
        if let Version::Shared { id, ancestors, .. } = &row.version {
            known.insert(*id);
            known.extend(ancestors);
        }
    };
    for (_, packed) in node.replica().rows().all() {
        let row = codec::decode(packed).map_err(|error| error.to_string())?;
        note(&row, &mut known);
        if row.key.table == Table::CONFLICT
            && let Ok(lost) = codec::decode(&row.body.0)
        {
            note(&lost, &mut known);
        }
    }
    for written in world.writes.iter().filter(|written| written.acked.is_some()) {
        let Version::Shared { id, generation, .. } = &written.row.version else { continue };
        if known.contains(id) {
            continue;
        }
        // A row's version lists only the last sixteen writes that it replaced, so an older write
        // can be missing from `known` without being lost. Check whether it was overwritten by a
        // chain of writes that ends in a known one.
        let descends = descended(world, *id, &known);
        if !descends {
            return Err(format!(
                "S10: {} generation {generation} ({:?}) of machine {} is lost",
                written.row.key, written.acked, written.at
            ));
        }
    }
    Ok(())
}

/// Returns `true` if `known` contains the write `id`, or a write that directly or indirectly
/// overwrote it. Writes with identical key and content count as the same write.
fn descended(world: &World, id: u64, known: &BTreeSet<u64>) -> bool {
    let mut frontier = vec![id];
    let mut seen = BTreeSet::new();
    while let Some(id) = frontier.pop() {
        if known.contains(&id) {
            return true;
        }
        if !seen.insert(id) {
            continue;
        }
        let named = |written: &&super::world::Written| matches!(written.row.version, Version::Shared { id: other, .. } if other == id);
        let this = world.writes.iter().find(named);
        for written in &world.writes {
            let Version::Shared { id: next, ancestors, .. } = &written.row.version else { continue };
            let twin = this.is_some_and(|this| {
                (&this.row.key, this.row.deleted, &this.row.body)
                    == (&written.row.key, written.row.deleted, &written.row.body)
            });
            if twin || ancestors.contains(&id) {
                frontier.push(*next);
            }
        }
    }
    false
}
