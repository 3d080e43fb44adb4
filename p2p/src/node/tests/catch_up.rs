//! Nodes that start from their disks. `tests/src/sim/old_image.rs` has the old disk images.

use super::*;

/// Restarts node `n` from the rows that it has stored, without any connection.
fn restart(lab: &mut Lab, n: u8, disk: BTreeMap<Position, Vec<u8>>) {
    let setup = Setup { epoch: 2, ..lab.of(n).setup().clone() };
    let now = lab.now;
    lab.nodes.insert(id(n), Node::new(setup, disk.into_values(), now));
}

fn disk_of(node: &mut Node) -> BTreeMap<Position, Vec<u8>> {
    node.save_copies();
    node.store_again(&[]);
    let stored = std::iter::from_fn(|| node.poll_output()).filter_map(|output| match output {
        Output::Store(_, rows) => Some(rows),
        _ => None,
    });
    stored.flatten().filter_map(|(at, packed)| Some((at, packed?))).collect()
}

#[test]
fn a_restarted_node_reads_the_saved_rows_of_a_peer_until_it_has_compared_and_never_sends_them() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let instance = Key::owned(Table::INSTANCE, id(2), "web");
    for key in [Key::owned(Table::NODE_FACTS, id(2), ""), instance.clone()] {
        lab.of(2).put(now, key, Some(Body(vec![1]))).unwrap();
    }
    lab.pass(100, |_, _, _| true);
    let disk = disk_of(lab.of(1));
    restart(&mut lab, 1, disk);
    lab.of(2).handle(now, Input::Disconnected(id(1)));
    lab.of(2).replica.forget(&instance);
    (0..200).for_each(|_| lab.pass(100, |_, _, _| false));
    assert!(lab.of(1).is_behind() && lab.of(1).get(&instance).is_some());
    assert_eq!(lab.of(1).remembered(), BTreeSet::from([id(2)]));

    let now = lab.now;
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    (0..20).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(!lab.of(1).is_behind() && lab.of(1).remembered().is_empty());
    assert_eq!([1, 2].map(|n| lab.of(n).get(&instance)), [None, None]);
}

#[test]
fn a_damaged_table_is_repaired_by_a_peer_that_has_just_started() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    lab.of(1).set_damage(now, Some(crate::table::Damage::File));
    lab.pass(100, |_, _, message| matches!(message, Message::Push { .. }));
    lab.of(2).is_behind = true;
    (0..100).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(lab.of(1).damage().is_none() && !lab.of(2).is_behind());
}

#[test]
fn a_node_is_not_behind_once_all_other_members_are_evicted() {
    let mut lab = Lab::new(&[1, 2]);
    let disk = disk_of(lab.of(1));
    restart(&mut lab, 1, disk);
    assert!(lab.of(1).is_behind());
    let now = lab.now;
    let _ = lab.of(1).absorb(now, id(9), &revocation_row(2, 1)).unwrap();
    lab.pass(100, |_, _, _| false);
    assert!(!lab.of(1).is_behind());
}

#[test]
fn a_part_of_the_tombstones_that_the_others_have_dropped_is_dropped_too() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let tombstones = ["a", "b"].map(|name| {
        let key = Key::owned(Table::INSTANCE, id(1), name);
        lab.of(1).put(now, key.clone(), Some(Body(vec![1]))).unwrap();
        codec::encode(&lab.of(1).put(now, key, None).unwrap().0)
    });
    lab.now.unix_ms += 2 * tombstone::SHORT_MS;
    let collect = |lab: &mut Lab| {
        (0..160).for_each(|_| lab.pass(500, |_, _, _| true));
        [1, 2].map(|n| lab.of(n).replica().rows().tombstones())
    };
    assert_eq!(collect(&mut lab), [0, 0]);
    lab.of(1).dropped.clear();
    lab.of(1).replica.load(&tombstones[0]).unwrap();
    assert_eq!(collect(&mut lab), [0, 0]);
}

#[test]
fn tombstones_that_the_others_have_dropped_do_not_delay_a_start() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    for body in [Some(Body(vec![1])), None] {
        lab.of(1).put(now, Key::owned(Table::INSTANCE, id(1), "web"), body).unwrap();
    }
    let disk = disk_of(lab.of(1));
    lab.now.unix_ms += 2 * tombstone::SHORT_MS;
    (0..160).for_each(|_| lab.pass(500, |_, _, _| true));
    assert_eq!(lab.of(2).replica().rows().tombstones(), 0);
    restart(&mut lab, 1, disk);
    let now = lab.now;
    lab.of(2).handle(now, Input::Disconnected(id(1)));
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    (0..20).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(!lab.of(1).is_behind());
}

/// Writes a row on node 1, which then hears that `peer` has collected the tombstones of today.
fn meet_horizon(peer: u8, your_epoch: u64) -> (Lab, Key) {
    let mut lab = Lab::new(&[1, 2]);
    lab.put(1, "old", vec![1]);
    lab.pass(100, |_, _, _| true);
    greet(&mut lab, 1, peer, your_epoch, today());
    (lab, Key::global(Table::KV, "old"))
}

fn today() -> u32 {
    u32::try_from(UNIX_MS / tombstone::DAY_MS).unwrap()
}

/// Connects `peer` to node `n`, with a `Hello` that has these values.
fn greet(lab: &mut Lab, n: u8, peer: u8, your_epoch: u64, collected: u32) {
    let hello = Hello {
        cluster: cluster(),
        chain: vec![certificate(peer, Role::Operator, 200)],
        instance: u64::from(peer),
        epoch: 1,
        your_epoch,
        site: "s".into(),
        collected,
    };
    let now = lab.now;
    lab.of(n).handle(now, Input::Connected(id(peer)));
    lab.of(n).handle(now, Input::Message(id(peer), Message::Hello(hello)));
}

#[test]
fn a_row_that_is_dated_ahead_is_old_or_still_has_its_tombstone() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let ahead = UNIX_MS + 9 * tombstone::DAY_MS;
    let [kept, deleted] = ["kept", "deleted"].map(|name| Key::global(Table::KV, name));
    for key in [&kept, &deleted] {
        lab.of(1).put_dated(now, ahead, key.clone(), Some(Body(vec![1]))).unwrap();
    }
    let (deletion, _) = lab.of(1).put(now, deleted, None).unwrap();
    assert!(!tombstone::is_closed(tombstone::period_of(&deletion.body.0), ahead));
    greet(&mut lab, 1, 2, 1, today());
    assert_eq!(lab.of(1).replica().rows().get(&kept), None);
}

#[test]
fn a_node_that_is_fetching_the_table_admits_no_unknown_member_that_may_be_old() {
    for (collected, is_admitted) in [(0, false), (today(), true)] {
        let (mut lab, _) = meet_horizon(2, 1);
        greet(&mut lab, 1, 3, 0, collected);
        assert_eq!(lab.of(1).is_linked(id(3)), is_admitted);
    }
}

#[test]
fn two_old_tables_merge_once_the_only_current_member_is_evicted() {
    let mut lab = Lab::new(&[1, 2, 3]);
    lab.nodes.remove(&id(3));
    let keys = [1, 2].map(|n| {
        lab.put(n, &n.to_string(), vec![1]);
        lab.pass(100, |_, _, _| false);
        greet(&mut lab, n, 3, 1, today());
        Key::global(Table::KV, n.to_string())
    });
    lab.pass(100, |_, _, _| false);
    let now = lab.now;
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    (0..100).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(lab.nodes.values().all(Node::is_replacing));

    let now = lab.now;
    let _ = lab.of(1).absorb(now, id(9), &revocation_row(3, 1)).unwrap();
    (0..100).for_each(|_| lab.pass(100, |_, _, _| true));
    for node in lab.nodes.values() {
        assert!(!node.is_behind() && keys.iter().all(|key| node.replica().rows().get(key).is_some()));
    }
}

#[test]
fn two_old_tables_wait_for_a_new_member_that_has_only_greeted_one_of_them() {
    let (mut lab, _) = meet_horizon(3, 1);
    lab.pass(100, |_, _, _| false);
    let now = lab.now;
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    (0..100).for_each(|_| lab.pass(100, |_, to, _| to != id(3)));
    assert!(lab.nodes.values().all(Node::is_replacing));
}

#[test]
fn a_member_that_has_collected_since_it_kept_its_old_rows_ends_no_replacement() {
    for (collected, is_replacing) in [(0, false), (today(), true)] {
        let (mut lab, _) = meet_horizon(2, 1);
        let now = lab.now;
        let replacement = Some(tombstone::Replacement::Abandoned(today()));
        lab.of(2).setup.facts.horizon = tombstone::Horizon { agreed: today(), collected, replacement };
        lab.of(2).write_facts(now);
        let row = lab.of(2).get(&Key::owned(Table::NODE, id(2), "")).unwrap();
        let _ = lab.of(1).absorb(now, id(2), &codec::encode(&row)).unwrap();
        assert_eq!(lab.of(1).is_replacing(), is_replacing);
    }
}

#[test]
fn a_member_that_has_collected_without_knowing_this_node_replaces_no_row() {
    for (your_epoch, is_kept) in [(0, true), (1, false)] {
        let (mut lab, old) = meet_horizon(3, your_epoch);
        assert_eq!(lab.of(1).replica().rows().get(&old).is_some(), is_kept);
    }
}

#[test]
fn a_disk_that_recovers_during_a_replacement_keeps_the_old_rows_and_their_horizon() {
    let (mut lab, old) = meet_horizon(2, 1);
    let positions = [old, Key::owned(Table::NODE, id(1), "")].map(|key| rows::position(&key));
    lab.of(1).store_again(&positions);
    while let Some(output) = lab.of(1).poll_output() {
        if let Output::Store(_, changed) = output {
            assert!(changed.iter().all(|(at, _)| !positions.contains(at)));
        }
    }
}

#[test]
fn the_eviction_of_the_last_other_member_ends_a_replacement() {
    let (mut lab, old) = meet_horizon(2, 1);
    let now = lab.now;
    let _ = lab.of(1).absorb(now, id(9), &revocation_row(2, 1)).unwrap();
    lab.pass(100, |_, _, _| false);
    assert!(!lab.of(1).is_behind() && lab.of(1).replica().rows().get(&old).is_some());
}

#[test]
fn only_a_node_that_has_just_joined_waits_for_an_issuer_that_its_table_lacks() {
    let chain = vec![certificate(1, Role::Member, 2), certificate(2, Role::Member, 200)];
    let setup = Setup { chain, ..node(1, Role::Member).setup().clone() };
    let now = Now { ms: 1_000, unix_ms: UNIX_MS };
    assert!(Node::new(setup.clone(), [], now).is_behind());
    assert!(!Node::new(setup, [shared(Table::KV, "restored", 1, vec![1])], now).is_behind());
}
