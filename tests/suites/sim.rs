//! Checks the mesh's invariants in simulation, with random and hand-written scenarios.

use p2p::membership::Liveness;
use p2p::table::{Key, Table};
use tests::sim::net::Profile;
use tests::sim::{Fault, World, checks, inject, monitor, old_image, random, services};

/// Number of random mesh simulations. Use `cargo xtask sim --seeds N` to run more.
const SEEDS: u64 = 200;
/// Number of random simulations with services.
const SERVICE_SEEDS: u64 = 10;
/// Number of random simulations of a newly started mesh.
const YOUNG_SEEDS: u64 = 40;
/// Number of random simulations with old disk images.
const IMAGE_SEEDS: u64 = 20;
/// Number of random simulations of the container monitor.
const MONITOR_SEEDS: u64 = 3_000;

#[test]
fn random_histories_keep_the_mesh_invariants() {
    for seed in 1..=SEEDS {
        if let Err(broken) = random::seed(seed, None) {
            panic!("{broken}");
        }
    }
}

#[test]
fn random_histories_keep_the_monitor_invariants() {
    for seed in 1..=MONITOR_SEEDS {
        if let Err(broken) = monitor::seed(seed) {
            panic!("{broken}");
        }
    }
}

#[test]
fn a_seed_replays_the_same_history() {
    let history = || {
        let mut world = World::new(5, 6, 2, Profile::WAN);
        world.start_all();
        world.put(1, Key::global(Table::KV, "x"), Some(vec![1]));
        world.run(3_000);
        world.fault(&Fault::Kill(2));
        world.run(9_000);
        (world.counts.bytes, world.counts.events, world.seen.clone())
    };
    assert_eq!(history(), history());
}

#[test]
fn both_sides_of_a_partition_accept_writes_and_converge_after_it_heals() {
    let mut world = World::new(21, 20, 2, Profile::LAN);
    world.start_all();
    world.run(5_000);
    world.fault(&Fault::Halve((0..10).collect()));
    world.run(30_000);
    for at in [0, 19] {
        assert!(world.put(at, Key::global(Table::KV, format!("from-{at}")), Some(vec![1])));
    }
    world.run(3_000);
    assert!(world.writes.iter().all(|written| written.acked.is_some()));
    world.fault(&Fault::Heal);
    let took = world.run_until(20_000, |world| world.is_converged() && world.agrees_on_liveness());
    assert!(took.is_some_and(|ms| ms <= 9_000), "{took:?}");
    checks::no_acknowledged_write_is_lost(&world).unwrap();
}

#[test]
fn deleted_rows_stay_deleted_after_a_month_offline() {
    let mut world = World::new(31, 5, 1, Profile::LAN);
    world.start_all();
    world.run(5_000);
    let key = Key::global(Table::KV, "x");
    world.put(0, key.clone(), Some(vec![1]));
    world.run(3_000);
    world.fault(&Fault::PowerOff(4));
    world.put(0, key.clone(), None);
    world.run(3_000);
    for at in 0..4 {
        world.fault(&Fault::PowerOff(at));
    }
    world.run(30 * 86_400_000);
    for at in 0..5 {
        world.fault(&Fault::Start(at));
    }
    world.run(60_000);
    checks::nothing_deleted_comes_back(&world, &[key].into()).unwrap();
    checks::roots_are_equal(&mut world).unwrap();
    assert!(world.agrees_on_liveness());
    // Every node has now received the deletion marker (tombstone), which is a month old. All nodes
    // must therefore have garbage-collected it.
    let tombstones: usize =
        world.machines.iter().filter_map(|m| m.node.as_ref()).map(|n| n.replica().rows().tombstones()).sum();
    assert_eq!(tombstones, 0);
}

#[test]
fn old_disk_images_bring_nothing_back_and_long_outages_lose_nothing() {
    for seed in 1..=IMAGE_SEEDS {
        old_image::history(seed, None).unwrap_or_else(|broken| panic!("seed {seed}: {broken}"));
    }
}

/// Checks that at most 3 of 100 three-second process pauses cause a node to be declared down. Such
/// false alarms are costly, because the node's replicas are then started a second time on other
/// nodes.
#[test]
fn three_second_stalls_rarely_mark_a_node_down_in_small_clusters() {
    for nodes in [2, 3, 5] {
        let mut world = World::new(51, nodes, 1, Profile::LAN);
        world.start_all();
        world.run(10_000);
        let mut wrong = 0;
        for _ in 0..100 {
            world.seen.clear();
            let at = world.rng().index(nodes);
            let wait = world.rng().below(1_500);
            world.run(wait);
            world.fault(&Fault::Stall(at, 3_000));
            world.run(8_000);
            wrong += usize::from(world.seen.iter().any(|seen| seen.liveness == Liveness::Down));
        }
        assert!(wrong <= 3, "{wrong} of 100 stalls of one of {nodes} nodes");
        // Check that a node that really fails is still detected within one heartbeat interval plus
        // 3.4 seconds.
        for _ in 0..10 {
            let wait = world.rng().below(1_500);
            world.run(wait);
            world.seen.clear();
            let began = world.now_ms();
            world.fault(&Fault::PowerOff(1));
            world.run(6_000);
            let known = world.seen.iter().find(|seen| seen.subject == 1 && seen.liveness == Liveness::Down);
            let after = known.map(|seen| seen.at_ms - began);
            assert!(after.is_some_and(|ms| ms <= if nodes < 5 { 3_900 } else { 4_400 }), "{nodes} nodes: {after:?}");
            world.fault(&Fault::Start(1));
            world.run(10_000);
        }
    }
}

/// Breaks the connection between two of three nodes, while the third can reach both. This must
/// cause only few table writes and must not delay the detection of a real failure.
#[test]
fn a_broken_link_causes_few_writes_and_does_not_delay_failure_detection() {
    let mut world = World::new(61, 3, 1, Profile::LAN);
    world.start_all();
    world.run(10_000);
    for (from, to) in [(0, 1), (1, 0)] {
        world.fault(&Fault::CutOneWay(from, to));
    }
    world.run(20_000);
    let sent = world.counts.payload_sends;
    world.run(600_000);
    let sent = world.counts.payload_sends - sent;
    assert!(sent < 300, "{sent} rows were sent in ten minutes");
    assert!(world.seen.iter().all(|seen| seen.liveness != Liveness::Down), "each is reached by somebody");
    world.seen.clear();
    let began = world.now_ms();
    world.fault(&Fault::PowerOff(1));
    world.run(8_000);
    for observer in [0, 2] {
        let known = world.seen.iter().find(|seen| seen.observer == observer && seen.liveness == Liveness::Down);
        assert!(known.is_some_and(|seen| seen.at_ms - began <= 5_000), "{observer}: {known:?}");
    }
}

/// Checks that healing a partition opens few unnecessary connections.
///
/// The missing nodes reappear one by one, and each one changes the set of peers that the others
/// should connect to. Nodes must wait for that set to stabilise instead of dialling after every
/// change.
#[test]
fn healing_a_partition_creates_few_surplus_links() {
    let mut world = World::new(1, 50, 1, Profile::LAN);
    world.start_all();
    world.run(10_000);
    let links = |world: &World| -> usize {
        world.machines.iter().filter_map(|machine| machine.node.as_ref()).map(|node| node.linked().count()).sum()
    };
    let before = links(&world);
    world.fault(&Fault::Halve((0..25).collect()));
    world.run(20_000);
    world.fault(&Fault::Heal);
    world.run(10_000);
    assert!(world.is_converged() && world.agrees_on_liveness());
    let after = links(&world);
    assert!(after * 10 <= before * 22, "{after} ends of links, {before} before the cut");
}

/// Checks that a node's peers drop their dead connections to it after it reboots from a brief power
/// failure.
///
/// Most peers expect no heartbeats from the node, so they cannot notice the outage directly. They
/// must detect the reboot from the node's updated row in the replicated `node` table.
#[test]
fn stale_links_are_detected_after_a_brief_power_failure() {
    let mut world = World::new(71, 100, 1, Profile::LAN);
    world.start_all();
    world.run(10_000);
    world.fault(&Fault::PowerOff(7));
    world.fault(&Fault::Start(7));
    let took = world.run_until(3_000, World::links_are_mutual);
    assert!(took.is_some_and(|ms| ms > 0), "{took:?}");
}

#[test]
fn a_single_operation_causes_no_message_storm() {
    let mut world = World::new(41, 60, 3, Profile::LAN);
    world.start_all();
    world.run(45_000);
    let before = world.counts.bytes;
    world.run(10_000);
    let steady = world.counts.bytes - before;
    for fault in [None, Some(Fault::Kill(7)), Some(Fault::Start(7))] {
        let before = world.counts.bytes;
        match fault {
            Some(fault) => world.fault(&fault),
            None => drop(world.put(3, Key::global(Table::KV, "x"), Some(vec![1; 100]))),
        }
        world.run(10_000);
        let bytes = world.counts.bytes - before;
        assert!(bytes <= 10 * steady, "{bytes} bytes in ten seconds, {steady} when nothing happens");
    }
}

#[test]
fn every_injected_bug_is_caught_by_its_checker() {
    for class in inject::CLASSES {
        assert_eq!(class.without(), Ok(()), "{} without the bug", class.name);
        let violation = class.caught().unwrap_or_else(|| panic!("{} was not caught", class.name));
        assert!(class.checkers.iter().any(|checker| violation.starts_with(checker)), "{}: {violation}", class.name);
    }
}

#[test]
fn services_fill_every_slot_once_after_machines_died_stalled_and_were_cut_off() {
    for seed in 1..=SERVICE_SEEDS {
        if let Err(broken) = services::history(seed, 7, None) {
            panic!("seed {seed}: {broken}\nreplay with: cargo xtask sim --services --seed {seed}");
        }
    }
}

#[test]
fn routes_stay_valid_after_a_partition_heals() {
    for seed in 1..=8 {
        if let Err(broken) = services::healed(seed, 3 + usize::try_from(seed % 4).expect("below four")) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn replicas_spread_again_after_an_outage() {
    for seed in 1..=4 {
        if let Err(broken) = services::spread_again(seed, 2 + usize::try_from(seed).expect("a small number")) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn a_new_service_on_a_young_mesh_runs_within_seconds() {
    for seed in 1..=YOUNG_SEEDS {
        if let Err(broken) = services::young(seed, 2 + usize::try_from(seed % 4).expect("below four")) {
            panic!("seed {seed}: {broken}");
        }
    }
}

#[test]
fn a_large_cluster_keeps_the_mesh_invariants() {
    random::seed(1, Some(random::LARGE)).unwrap_or_else(|broken| panic!("{broken}"));
}

#[test]
fn a_member_with_a_lower_level_blocks_an_option_until_its_upgrade() {
    const TEST_OPTION: u16 = 2;
    let blocking = |world: &World, level| {
        let node = world.machines.iter().find_map(|machine| machine.node.as_ref()).unwrap();
        p2p::membership::check_level(&node.members(), level).map_err(|error| error.nodes)
    };
    let upgrade = |world: &mut World, at: usize| {
        world.fault(&Fault::Kill(at));
        world.run(60_000);
        assert!(blocking(world, TEST_OPTION).is_err(), "a member that is down may return with its level");
        world.machines[at].level = TEST_OPTION;
        world.fault(&Fault::Start(at));
        world.run(30_000);
    };
    let mut world = World::new(1, 3, 1, Profile::LAN);
    world.start_all();
    world.run(10_000);
    upgrade(&mut world, 0);
    assert_eq!(blocking(&world, 1), Ok(()));
    assert_eq!(blocking(&world, TEST_OPTION), Err(vec!["n1".to_owned(), "n2".to_owned()]));
    upgrade(&mut world, 1);
    assert_eq!(blocking(&world, TEST_OPTION), Err(vec!["n2".to_owned()]));
    upgrade(&mut world, 2);
    assert_eq!(blocking(&world, TEST_OPTION), Ok(()));
}
