//! Tests when a node dials or asks its peers, and when it concludes that it needs a relay.

use super::*;

/// Returns the peers that `node` dials in a tick at `now`.
fn dials(node: &mut Node, now: Now) -> BTreeSet<NodeId> {
    node.handle(now, Input::Tick);
    let outputs = std::iter::from_fn(|| node.poll_output());
    outputs.filter_map(|output| if let Output::Dial(peer, _) = output { Some(peer) } else { None }).collect()
}

fn avoids_link_from_1_to_2(from: NodeId, to: NodeId, _: &Message) -> bool {
    from == id(3) || to == id(3)
}

#[test]
fn both_ends_of_a_broken_link_need_a_relay_within_six_seconds() {
    let mut lab = Lab::new(&[1, 2, 3]);
    for _ in 0..60 {
        lab.pass(100, avoids_link_from_1_to_2);
    }
    let now = lab.now;
    assert_eq!([1, 2, 3].map(|n| lab.of(n).is_unreached(now)), [true, true, false]);
    assert!(lab.nodes.values().all(|node| !node.counters().contains_key("downs")));
}

#[test]
fn a_worker_dials_again_when_a_member_misses_it() {
    for (cut, other) in [(1, 3), (3, 1)] {
        let mut lab = with_a_worker();
        for _ in 0..150 {
            lab.pass(100, |from, to, _| from == id(other) || to == id(other));
        }
        let now = lab.now;
        assert!(!lab.of(2).is_linked(id(cut)) && lab.of(2).is_unreached(now), "cut from {cut}");
    }
}

#[test]
fn a_silent_node_and_its_slow_return_need_no_relay() {
    let mut lab = Lab::new(&[1, 2, 3]);
    for step in 0..120 {
        if step == 60 {
            let now = lab.now;
            lab.of(2).handle(now, Input::Connected(id(3)));
            lab.of(3).handle(now, Input::Connected(id(2)));
        }
        lab.pass(100, |from, to, _| step >= 60 || (from != id(2) && to != id(2)));
        assert!(lab.nodes.values().all(|node| !node.is_unreached(lab.now)), "step {step}");
    }
    assert!(lab.of(1).view().is_up(id(2)));
}

#[test]
fn new_addresses_end_the_pause_between_dials() {
    let mut lab = Lab::new(&[1, 2, 3]);
    for _ in 0..100 {
        lab.pass(100, avoids_link_from_1_to_2);
    }
    // A dial has just begun the longest pause.
    let before = lab.of(1).counters()["dials"];
    while lab.of(1).counters()["dials"] == before {
        lab.pass(100, avoids_link_from_1_to_2);
    }
    let now = lab.now;
    lab.of(2).handle(now, Input::Addresses(vec!["/ip4/192.0.2.2/tcp/4700".to_owned()]));
    let row = lab.of(2).get(&Key::owned(Table::NODE, id(2), "")).unwrap();
    lab.of(1).handle(now, Input::Message(id(3), Message::Rows(vec![codec::encode(&row)])));
    let later = Now { ms: now.ms + 500, unix_ms: now.unix_ms + 500 };
    assert_eq!(dials(lab.of(1), later), BTreeSet::from([id(2)]));
}

#[test]
fn a_restarted_node_dials_all_its_peers_at_once() {
    let lab = Lab::new(&[1, 2, 3]);
    for former in lab.nodes.values() {
        let setup = Setup { epoch: 2, ..former.setup().clone() };
        let mut node = Node::new(setup, former.packed_rows().map(<[u8]>::to_vec), lab.now);
        assert_eq!(dials(&mut node, lab.now).len(), 2);
    }
}

#[test]
fn a_wrong_clock_is_measured_again_on_a_link_without_regular_measurements() {
    let mut lab = Lab::new(&[1, 2, 3]);
    lab.of(1).links.get_mut(&id(2)).unwrap().offset_ms = Some(40_000);
    let mut has_asked = false;
    for _ in 0..300 {
        lab.pass(100, |from, to, message| {
            has_asked |= (from, to, message) == (id(1), id(2), &Message::Ask);
            has_asked || (from, to) != (id(2), id(1)) || !matches!(message, Message::Beat(_))
        });
        assert!(has_asked || lab.of(1).links[&id(2)].offset_ms == Some(40_000));
    }
    assert!(lab.of(1).links[&id(2)].offset_ms.is_some_and(|offset| offset.abs() < 500));
}

/// Seed 66 of the simulator of whole nodes found this: a job started early.
#[test]
fn the_offsets_of_peers_follow_when_the_own_clock_is_set() {
    const STEP_MS: u64 = 40_000;
    let mut lab = Lab::new(&[1, 2]);
    let before = lab.now;
    let ahead = Now { unix_ms: before.unix_ms + STEP_MS, ..before };
    let node = lab.of(1);
    node.links.get_mut(&id(2)).unwrap().offset_ms = Some(0);
    node.handle(ahead, Input::Tick);
    assert_eq!(node.links[&id(2)].offset_ms, Some(-STEP_MS.cast_signed()));
    let late_echo = crate::wire::Beat { sent_ms: before.unix_ms, echo_ms: before.unix_ms, ..Default::default() };
    node.beat_arrived(ahead, id(2), late_echo);
    assert_eq!(node.links[&id(2)].offset_ms, Some(-STEP_MS.cast_signed()));
    node.handle(before, Input::Tick);
    assert_eq!(node.links[&id(2)].offset_ms, Some(0));
}

#[test]
fn clocks_that_are_set_together_do_not_differ_afterwards() {
    let mut lab = Lab::new(&[1, 2]);
    for step_ms in [40_000, -80_000] {
        lab.now.unix_ms = lab.now.unix_ms.saturating_add_signed(step_ms);
        lab.pass(1, |_, _, _| true);
        assert_eq!(lab.of(1).links[&id(2)].offset_ms, Some(0));
    }
}

#[test]
fn a_busy_member_is_greeted_again_but_a_stranger_is_disconnected() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let mut node = Node::new(lab.of(1).setup().clone(), lab.nodes[&id(1)].packed_rows().map(<[u8]>::to_vec), now);
    for peer in [id(2), id(9)] {
        node.handle(now, Input::Connected(peer));
    }
    let mut events = Vec::new();
    for passed in (0..4_000).step_by(100) {
        node.view.record_message(id(2), now.ms + passed);
        node.handle(Now { ms: now.ms + passed, unix_ms: now.unix_ms + passed }, Input::Tick);
        events.extend(std::iter::from_fn(|| node.poll_output()).filter_map(|output| match output {
            Output::Send(peer, Message::Hello(_)) if passed > 0 => Some(("hello", peer)),
            Output::Hangup(peer, _) => Some(("hangup", peer)),
            _ => None,
        }));
    }
    events.sort_unstable();
    assert_eq!(events, [("hangup", id(9)), ("hello", id(2))]);
}

#[test]
fn a_postponed_sync_goes_only_to_its_peer() {
    let mut lab = Lab::new(&[1, 2, 3, 4]);
    let now = lab.now;
    let node = lab.of(1);
    (node.repair_at, node.ripple_at) = (u64::MAX, None);
    for _ in 0..=COMPARES {
        node.handle(now, Input::Message(id(2), Message::Root(Default::default(), Default::default())));
    }
    node.handle(Now { ms: now.ms + COMPARE_MS, ..now }, Input::Tick);
    let outputs = std::iter::from_fn(|| node.poll_output());
    let roots = outputs.filter_map(|it| if let Output::Send(peer, Message::Root(..)) = it { Some(peer) } else { None });
    assert_eq!(Vec::from_iter(roots), [id(2)]);
}
