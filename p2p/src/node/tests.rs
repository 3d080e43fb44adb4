//! Message-level tests of the node state machine, using real keys and no network.

use libp2p::identity::ed25519;

use super::*;
use crate::admission::{Certificate, Revocation, verify_ed25519};
use crate::id::ClusterId;
use crate::membership::view::Facts;
use crate::node::event::Durability;
use crate::table::row::{BODY_MAX, Version};
use crate::table::{codec, tombstone};
use crate::wire::{FRAME_MAX, Hello};

mod catch_up;
mod dials;
mod workers;

use workers::with_a_worker;

const UNIX_MS: u64 = 1_800_000_000_000;

fn key(n: u8) -> ed25519::Keypair {
    ed25519::Keypair::from(ed25519::SecretKey::try_from_bytes([n; 32]).unwrap())
}

fn id(n: u8) -> NodeId {
    NodeId::of_key(&key(n).public().to_bytes())
}

fn cluster() -> ClusterId {
    ClusterId::of_root(&key(200).public().to_bytes())
}

/// Returns a certificate for test key number `subject`, signed by test key number `issuer`. Key
/// number 200 is the cluster's root key.
fn certificate(subject: u8, role: Role, issuer: u8) -> Vec<u8> {
    Certificate::issue(cluster(), key(subject).public().to_bytes(), role, 0, UNIX_MS, &key(issuer)).to_bytes()
}

fn node(n: u8, role: Role) -> Node {
    let facts = Facts {
        name: format!("n{n}"),
        name_is_new: true,
        is_incomplete: false,
        horizon: Default::default(),
        site: "s".into(),
        key: String::new(),
        addresses: vec![],
        labels: BTreeMap::new(),
        instance: u64::from(n),
        version: String::new(),
        level: 1,
        other: serde_json::Map::new(),
    };
    let chain = vec![certificate(n, role, 200)];
    let setup = Setup { id: id(n), cluster: cluster(), chain, facts, epoch: 1, verify: verify_ed25519, seed: 1 };
    Node::new(setup, [], Now { ms: 1_000, unix_ms: UNIX_MS })
}

fn shared(table: Table, name: &str, writer: u8, body: Vec<u8>) -> Vec<u8> {
    let seed = blake3::hash(&[name.as_bytes(), &body].concat());
    let number = u64::from_be_bytes(seed.as_bytes()[..8].try_into().unwrap());
    codec::encode(&Row {
        key: Key::global(table, name),
        version: Version::Shared {
            generation: 1,
            time_ms: UNIX_MS,
            writer: id(writer),
            id: number,
            ancestors: vec![],
            writers: vec![],
        },
        deleted: false,
        body: Body(body),
    })
}

fn certificate_row(bytes: Vec<u8>) -> Vec<u8> {
    let subject = Certificate::from_bytes(&bytes).unwrap().node();
    shared(Table::CERTIFICATE, &subject.to_string(), 1, bytes)
}

fn revocation_row(subject: u8, issuer: u8) -> Vec<u8> {
    let bytes = Revocation::issue(cluster(), id(subject), false, UNIX_MS, &key(issuer)).to_bytes();
    shared(Table::REVOKED, &id(subject).to_string(), issuer, bytes)
}

/// A set of nodes with in-memory message delivery and a manual clock.
struct Lab {
    nodes: BTreeMap<NodeId, Node>,
    now: Now,
    /// If `false`, the simulated disks hang: they never confirm a write.
    disks: bool,
    /// Node outputs that the harness does not handle itself.
    rest: Vec<(NodeId, Output)>,
}

impl Lab {
    fn new(numbers: &[u8]) -> Self {
        let nodes = numbers.iter().map(|n| (id(*n), node(*n, Role::Operator))).collect();
        let mut lab = Self { nodes, now: Now { ms: 1_000, unix_ms: UNIX_MS }, disks: true, rest: vec![] };
        for (at, a) in numbers.iter().enumerate() {
            for b in &numbers[at + 1..] {
                lab.of(*a).handle(Now { ms: 1_000, unix_ms: UNIX_MS }, Input::Connected(id(*b)));
                lab.of(*b).handle(Now { ms: 1_000, unix_ms: UNIX_MS }, Input::Connected(id(*a)));
            }
        }
        for _ in 0..20 {
            lab.pass(100, |_, _, _| true);
        }
        lab.rest.clear();
        lab
    }

    fn of(&mut self, n: u8) -> &mut Node {
        self.nodes.get_mut(&id(n)).unwrap()
    }

    /// Advances the clock and delivers all messages for which `passes` returns `true`.
    fn pass(&mut self, ms: u64, mut passes: impl FnMut(NodeId, NodeId, &Message) -> bool) {
        self.now = Now { ms: self.now.ms + ms, unix_ms: self.now.unix_ms + ms };
        let now = self.now;
        for node in self.nodes.values_mut() {
            node.handle(now, Input::Tick);
        }
        loop {
            let mut inputs = Vec::new();
            for (from, node) in &mut self.nodes {
                while let Some(output) = node.poll_output() {
                    match output {
                        Output::Send(to, message) => {
                            assert!(message.framed_len() <= FRAME_MAX + 3, "frame exceeds the size limit");
                            if passes(*from, to, &message) {
                                inputs.push((to, Input::Message(*from, message)));
                            }
                        }
                        Output::Store(batch, _) if self.disks => inputs.push((*from, Input::Durable(batch))),
                        other => self.rest.push((*from, other)),
                    }
                }
            }
            if inputs.is_empty() {
                return;
            }
            for (to, input) in inputs {
                if let Some(node) = self.nodes.get_mut(&to) {
                    node.handle(now, input);
                }
            }
        }
    }

    fn acked(&self, n: u8) -> Vec<(u64, Durability)> {
        let of = |(node, output): &(NodeId, Output)| match output {
            Output::Acked(write, durability) if *node == id(n) => Some((*write, *durability)),
            _ => None,
        };
        self.rest.iter().filter_map(of).collect()
    }

    fn put(&mut self, n: u8, name: &str, body: Vec<u8>) -> u64 {
        let now = self.now;
        self.of(n).put(now, Key::global(Table::KV, name), Some(Body(body))).unwrap().1
    }
}

#[test]
fn unknown_nodes_and_workers_cannot_revoke_others() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    let _ = node.absorb(now, id(9), &certificate_row(certificate(2, Role::Member, 200))).unwrap();
    let _ = node.absorb(now, id(9), &certificate_row(certificate(3, Role::Worker, 200))).unwrap();
    let _ = node.absorb(now, id(9), &revocation_row(2, 77)).unwrap();
    assert!(!node.replica().is_evicted(id(2)), "77 has no certificate");
    assert!(node.absorb(now, id(9), &revocation_row(2, 3)).is_err(), "3 is a worker");
    assert!(!node.replica().is_evicted(id(2)));
    let _ = node.absorb(now, id(9), &revocation_row(3, 2)).unwrap();
    assert!(node.replica().is_evicted(id(3)), "a member may evict");
    let _ = node.absorb(now, id(9), &revocation_row(2, 2)).unwrap();
    assert!(node.replica().is_evicted(id(2)), "everybody may leave");
    // A revocation that arrives before its signer's certificate is buffered, and takes effect when
    // the certificate arrives.
    let _ = node.absorb(now, id(9), &revocation_row(5, 4)).unwrap();
    assert!(!node.replica().is_evicted(id(5)));
    let _ = node.absorb(now, id(9), &certificate_row(certificate(4, Role::Member, 200))).unwrap();
    assert!(node.replica().is_evicted(id(5)));
}

#[test]
fn a_certificate_counts_only_when_its_issuer_may_admit() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    let mut take = |subject, role, issuer| {
        let taken = node.absorb(now, id(9), &certificate_row(certificate(subject, role, issuer)));
        (taken.is_err(), node.public_key(id(subject)).is_some())
    };
    assert_eq!(take(2, Role::Member, 200), (false, true));
    assert_eq!(take(3, Role::Worker, 2), (false, true));
    assert_eq!(take(4, Role::Member, 3), (true, false), "a worker admits nobody");
    assert_eq!(take(5, Role::Operator, 2), (true, false), "a member cannot admit an operator");
    // Deliver a certificate chain starting with the leaf, so that each certificate is buffered
    // until its issuer's certificate arrives.
    assert_eq!(take(8, Role::Member, 7), (false, false));
    assert_eq!(take(7, Role::Member, 6), (false, false));
    assert_eq!(take(6, Role::Member, 2), (false, true));
    assert!(node.public_key(id(7)).is_some() && node.public_key(id(8)).is_some());
    for n in 0..2 * rules::EARLY_SIGNED_MAX as u64 {
        let subject = key(u8::try_from(10 + n % 180).unwrap()).public().to_bytes();
        let stranger = key(u8::try_from(201 + n / 180 % 50).unwrap());
        let bytes = Certificate::issue(cluster(), subject, Role::Member, n, UNIX_MS, &stranger).to_bytes();
        let _ = node.absorb(now, id(9), &certificate_row(bytes)).unwrap();
    }
    assert!(node.early.values().map(Vec::len).sum::<usize>() <= rules::EARLY_SIGNED_MAX);
    assert!(node.early.values().all(|rows| !rows.is_empty()), "dropped rows must leave no empty entries");
    assert_eq!(node.early.values().map(Vec::len).sum::<usize>(), node.early_rows);
}

fn hello(chain: Vec<Vec<u8>>) -> Message {
    let cluster = cluster();
    Message::Hello(Hello { cluster, chain, instance: 9, epoch: 1, your_epoch: 0, site: "s".into(), collected: 0 })
}

#[test]
fn certificates_issued_after_eviction_are_rejected_and_earlier_ones_stay_valid() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    let issuer = certificate(2, Role::Member, 200);
    let before = certificate(3, Role::Member, 2);
    let after = certificate(4, Role::Member, 2);
    for bytes in [&issuer, &before] {
        let _ = node.absorb(now, id(9), &certificate_row(bytes.clone())).unwrap();
    }
    let _ = node.absorb(now, id(9), &revocation_row(2, 1)).unwrap();
    let mut greets = |n: u8, chain: Vec<Vec<u8>>| {
        node.handle(now, Input::Connected(id(n)));
        node.handle(now, Input::Message(id(n), hello(chain)));
        node.is_linked(id(n))
    };
    assert!(greets(3, vec![before, issuer.clone()]), "its row is in the table");
    assert!(!greets(4, vec![after.clone(), issuer.clone()]), "signed by an evicted node");
    assert!(
        !greets(5, vec![certificate(5, Role::Member, 4), after, issuer.clone()]),
        "the chain contains a rejected certificate"
    );
    assert!(!greets(2, vec![issuer]));
}

#[test]
fn a_later_ack_does_not_confirm_a_dropped_push() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let first = lab.put(1, "a", vec![1]);
    // Drop all `Push` messages that carry the first write. The second write is delivered and
    // acknowledged normally.
    lab.pass(BATCH_MS, |from, _, message| !(from == id(1) && matches!(message, Message::Push { .. })));
    let second = lab.put(1, "b", vec![2]);
    lab.pass(BATCH_MS, |_, _, _| true);
    assert_eq!(lab.acked(1), [(second, Durability::Replicated)]);
    // Also drop the messages of the periodic table sync. The first write then has no way to reach a
    // peer, and its wait for acknowledgements times out.
    for _ in 0..10 {
        lab.pass(100, |_, _, message| !matches!(message, Message::Root(..) | Message::Rows(_)));
    }
    assert_eq!(lab.acked(1)[1..], [(first, Durability::Local)]);
}

#[test]
fn a_write_waits_for_the_only_reachable_member() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let now = lab.now;
    lab.of(1).handle(now, Input::Disconnected(id(3)));
    let write = lab.put(1, "a", vec![1]);
    lab.pass(0, |_, _, _| true);
    assert_eq!(lab.acked(1), [], "the row has not been sent yet");
    lab.pass(BATCH_MS, |_, _, _| true);
    assert_eq!(lab.acked(1), [(write, Durability::Local)]);
}

#[test]
fn a_write_waits_for_the_local_disk_without_busy_looping() {
    let mut lab = Lab::new(&[1, 2, 3]);
    lab.disks = false;
    let _ = lab.put(1, "a", vec![1]);
    for _ in 0..30 {
        lab.pass(100, |_, _, _| true);
        let now = lab.now.ms;
        assert!(lab.of(1).poll_timeout() > now, "the node requests an immediate wake-up");
    }
    assert_eq!(lab.acked(1), [], "acknowledged before it was stored");
    let now = lab.now;
    lab.of(1).handle(now, Input::Writable(false));
    for _ in 0..70 {
        lab.pass(100, |_, _, _| true);
    }
    assert_eq!(lab.of(1).unconfirmed_writes().next(), None, "no disk has the write, so it fails");
    lab.disks = true;
    lab.pass(2_000, |_, _, _| true);
    assert_eq!(lab.acked(1), [], "a failed write must not be acknowledged");
    lab.of(1).store_again(&[7]);
    let mut stored = Vec::new();
    while let Some(output) = lab.of(1).poll_output() {
        if let Output::Store(_, rows) = output {
            stored.extend(rows);
        }
    }
    let at = rows::position(&Key::global(Table::KV, "a"));
    assert!(stored.iter().any(|(position, row)| *position == at && row.is_some()), "all rows are stored again");
    assert!(stored.contains(&(7, None)), "stale rows are deleted from disk");
}

#[test]
fn rows_of_every_size_travel_in_frames_that_fit() {
    let mut lab = Lab::new(&[1, 2, 3]);
    // Queue a small row before each maximum-size row. If the node put both into one frame, the
    // frame size assertion in `Lab::pass` would fail.
    for n in 0..8u8 {
        let _ = lab.put(1, &format!("small-{n}"), vec![n; 15_000]);
        let _ = lab.put(1, &format!("large-{n}"), vec![n; BODY_MAX]);
        let _ = lab.put(1, &format!("tiny-{n}"), vec![n]);
    }
    for _ in 0..4 {
        lab.pass(BATCH_MS, |_, _, message| !matches!(message, Message::Rows(_)));
    }
    for name in ["small-0", "large-0", "tiny-7", "large-7"] {
        assert!(lab.of(3).get(&Key::global(Table::KV, name)).is_some(), "{name}");
    }
    assert_eq!(lab.acked(1).len(), 24);
    assert!(lab.acked(1).iter().all(|(_, durability)| *durability == Durability::Replicated));
}

#[test]
fn tombstone_digests_are_published_only_once_durable() {
    let mut lab = Lab::new(&[1, 2]);
    let _ = lab.put(1, "x", vec![1]);
    lab.pass(100, |_, _, _| true);
    lab.disks = false;
    let now = lab.now;
    let _ = lab.of(1).put(now, Key::global(Table::KV, "x"), None).unwrap();
    // Advance the clock by five days, so that the deletion is old enough to be garbage-collected.
    lab.now.unix_ms += 5 * tombstone::DAY_MS;
    for _ in 0..5 {
        lab.pass(TOMBSTONES_MS, |_, _, _| true);
    }
    let published = |lab: &mut Lab, n: u8| lab.of(n).published.get(&id(n)).cloned().unwrap_or_default();
    assert_eq!(published(&mut lab, 1), [], "a power failure now would bring the key back");
    lab.disks = true;
    let now = lab.now;
    for n in [1, 2] {
        let batch = lab.of(n).batch;
        lab.of(n).handle(now, Input::Durable(batch));
    }
    for _ in 0..6 {
        lab.pass(TOMBSTONES_MS, |_, _, _| true);
    }
    assert_eq!(lab.of(1).replica().rows().tombstones(), 0, "now both have forgotten it");
    assert_eq!(lab.of(2).replica().rows().tombstones(), 0);
}

#[test]
fn the_tombstones_of_instances_go_within_minutes_even_if_many_periods_have_piled_up() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let instances = (0..100).map(|number| Key::owned(Table::INSTANCE, id(1), &number.to_string()));
    for (age, key) in (0..).zip(instances.chain([Key::global(Table::SERVICE, "web")])) {
        lab.of(1).put(now, key.clone(), Some(Body(vec![1]))).unwrap();
        lab.of(1).put_dated(now, UNIX_MS - age * tombstone::SHORT_MS, key, None).unwrap();
    }
    lab.now.unix_ms += 2 * tombstone::SHORT_MS;
    for _ in 0..20 {
        lab.pass(TOMBSTONES_MS, |_, _, _| true);
    }
    assert_eq!([1, 2].map(|node| lab.of(node).replica().rows().tombstones()), [1, 1], "that of the service stays");
}

#[test]
fn a_reconnected_peer_gets_a_new_hello() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    lab.of(2).handle(now, Input::Disconnected(id(1)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    assert!(!lab.nodes[&id(2)].is_linked(id(1)));
    let mut hellos = 0;
    for _ in 0..30 {
        lab.pass(100, |_, _, message| {
            hellos += usize::from(matches!(message, Message::Hello(_)));
            true
        });
    }
    assert!(lab.nodes[&id(1)].is_linked(id(2)) && lab.nodes[&id(2)].is_linked(id(1)));
    assert_eq!(hellos, 2, "one each way, and no more");
}

#[test]
fn a_member_blocking_tombstone_collection_raises_one_alarm() {
    let mut lab = Lab::new(&[1, 2]);
    let _ = lab.put(1, "x", vec![1]);
    let now = lab.now;
    let _ = lab.of(1).put(now, Key::global(Table::KV, "x"), None).unwrap();
    for _ in 0..60 {
        lab.pass(200, |_, _, _| false);
    }
    let named = |lab: &mut Lab| lab.of(1).alarms().filter(|alarm| alarm.kind == "tombstones").count();
    lab.now.unix_ms += 3 * tombstone::DAY_MS;
    lab.pass(TOMBSTONES_MS, |_, _, _| false);
    assert_eq!(named(&mut lab), 0, "it may have been off over a weekend");
    lab.now.unix_ms += 6 * tombstone::DAY_MS;
    for _ in 0..20 {
        lab.pass(TOMBSTONES_MS, |_, _, _| false);
    }
    assert_eq!(named(&mut lab), 1);
    assert!(lab.of(1).alarms().any(|alarm| alarm.text.contains(&format!("n2 ({})", id(2)))));
}

#[test]
fn duplicate_names_raise_an_alarm() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let facts = Facts { name: "n1".into(), ..lab.of(2).setup().facts.clone() };
    let row = |seq| {
        vec![codec::encode(&Row {
            key: Key::owned(Table::NODE, id(2), ""),
            version: Version::Owned { owner: id(2), epoch: 1, seq },
            deleted: false,
            body: Body::json(&facts).unwrap(),
        })]
    };
    let now = lab.now;
    for seq in [900, 901] {
        lab.of(3).handle(now, Input::Message(id(2), Message::Rows(row(seq))));
    }
    let named: Vec<String> =
        lab.of(3).alarms().filter(|alarm| alarm.kind == "name").map(|alarm| alarm.text.clone()).collect();
    assert_eq!(named.len(), 1, "{named:?}");
    assert!(named[0].contains("called n1") && named[0].contains(&id(2).to_string()), "{named:?}");
}

#[test]
fn malformed_rows_raise_alarms_and_do_not_stop_replication() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let facts = codec::encode(&Row {
        key: Key::owned(Table::NODE, id(2), ""),
        version: Version::Owned { owner: id(2), epoch: 9, seq: 9 },
        deleted: false,
        body: Body(b"{\"name\":3}".to_vec()),
    });
    let watch = codec::encode(&Row {
        key: Key::owned(Table::WATCH, id(2), "not-a-node"),
        version: Version::Owned { owner: id(2), epoch: 9, seq: 10 },
        deleted: false,
        body: Body(vec![255; 40]),
    });
    let conflict = shared(Table::CONFLICT, "00-00", 2, vec![0xff; 99]);
    let rows = vec![facts, watch, conflict, vec![0xff; 9], vec![]];
    lab.of(1).handle(now, Input::Message(id(2), Message::Push { until: id(1), ack: 1, rows: rows.clone() }));
    lab.of(1).handle(now, Input::Message(id(2), Message::Rows(rows)));
    let _ = lab.put(1, "after", vec![1]);
    lab.pass(100, |_, _, _| true);
    assert!(lab.of(2).get(&Key::global(Table::KV, "after")).is_some());
    let named: Vec<String> = lab.of(1).alarms().map(|alarm| alarm.text.clone()).collect();
    assert!(named.iter().any(|text| text.contains("node facts")), "{named:?}");
    assert!(named.iter().any(|text| text.contains("verdict")), "{named:?}");
    assert_eq!(lab.of(1).replica().quarantined().count(), 1);
}

#[test]
fn no_peer_keeps_the_epoch_of_a_clone_that_has_gone() {
    let mut lab = Lab::new(&[1, 2, 3, 4, 5, 6, 7]);
    let epoch = lab.of(7).replica().epoch();
    for peer in 1..7 {
        let Message::Hello(hello) = hello(vec![certificate(7, Role::Operator, 200)]) else { panic!("a hello") };
        let now = lab.now;
        lab.of(peer).handle(now, Input::Message(id(7), Message::Hello(Hello { epoch: epoch + 1, ..hello })));
    }
    // The first questions go to the clone.
    lab.pass(100, |_, to, _| to != id(7));
    (0..400).for_each(|_| lab.pass(100, |_, _, _| true));
    assert_eq!(Vec::from_iter((1..7).map(|peer| lab.of(peer).epoch_of_member(id(7)))), [epoch; 6]);
}

#[test]
fn a_key_in_use_twice_is_refused_on_the_later_machine_and_a_restart_is_not_mistaken_for_it() {
    let mut lab = Lab::new(&[1, 2, 3]);
    // Simulate a restart of node 3: a new process sends a handshake, and the old process no longer
    // replies.
    let chain = vec![certificate(3, Role::Operator, 200)];
    let now = lab.now;
    lab.of(2).handle(now, Input::Message(id(3), hello(chain.clone())));
    for _ in 0..30 {
        lab.pass(100, |_, to, message| !(to == id(3) && matches!(message, Message::Ask | Message::Beat(_))));
    }
    assert!(lab.of(2).alarms().all(|alarm| alarm.kind != "cloned-key"));
    // Simulate a copy of node 3's key on a second machine: a new process sends a handshake while
    // the old process keeps replying.
    let now = lab.now;
    let Message::Hello(copy) = hello(chain) else { panic!("a hello") };
    lab.of(1).handle(now, Input::Message(id(3), Message::Hello(Hello { site: "other".into(), ..copy })));
    lab.pass(100, |_, _, _| true);
    lab.pass(100, |_, _, _| true);
    assert!(lab.of(1).alarms().any(|alarm| alarm.kind == "cloned-key"));
    assert!(lab.of(1).is_linked(id(3)) && lab.of(1).links[&id(3)].same_site);
    assert_eq!(Vec::from_iter(lab.of(1).clones()), [(id(3), 9)]);
    // Only a member's refusal counts, and only for a new process.
    for (peer, age_ms, is_expelled) in [(7, 0, false), (1, 60_000, false), (1, 0, true)] {
        let now = Now { ms: lab.now.ms + age_ms, ..lab.now };
        lab.of(3).key_in_use(now, id(peer));
        assert_eq!(lab.of(3).expelled, is_expelled);
    }
}

#[test]
fn a_stale_link_is_probed_when_its_peer_restarts() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let mut row = lab.of(2).get(&Key::owned(Table::NODE, id(3), "")).unwrap();
    let mut facts = row.body.parse::<Facts>().unwrap();
    for (instance, expected) in [(3, 0), (4, 1)] {
        let Version::Owned { epoch, .. } = &mut row.version else { unreachable!() };
        (*epoch, facts.instance) = (*epoch + 1, instance);
        row.body = Body::json(&facts).unwrap();
        let now = lab.now;
        lab.of(1).handle(now, Input::Message(id(2), Message::Rows(vec![codec::encode(&row)])));
        let outputs = std::iter::from_fn(|| lab.of(1).poll_output());
        let asks = outputs.filter(|output| matches!(output, Output::Send(to, Message::Ask) if *to == id(3)));
        assert_eq!(asks.count(), expected, "instance {instance}");
    }
}

#[test]
fn older_nodes_forward_rows_of_a_newer_version_unchanged() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let now = lab.now;
    // Simulate a peer that runs a newer shoal version. It sends an unknown message kind, extra
    // bytes after a message, unknown JSON fields and a row of an unknown table.
    let facts = serde_json::json!({
        "name": "new", "site": "s", "instance": 4, "level": 7, "orbit": {"height": [1, 2]}, "version": "9.9",
    });
    let mut rows = vec![codec::encode(&Row {
        key: Key::owned(Table::NODE, id(4), ""),
        version: Version::Owned { owner: id(4), epoch: 1, seq: 1 },
        deleted: false,
        body: Body::json(&facts).unwrap(),
    })];
    rows.push(shared(Table(900), "of-tomorrow", 2, vec![0xff; 40]));
    rows.push(shared(Table::SERVICE, "web", 2, b"{\"v\":1,\"hull\":3}".to_vec()));
    let mut frame = Message::Push { until: id(1), ack: 0, rows: rows.clone() }.encode();
    frame.extend_from_slice(&[1, 2, 3, 4]);
    lab.of(1).handle(now, Input::Message(id(2), Message::decode(&[99, 1, 2, 3]).unwrap()));
    lab.of(1).handle(now, Input::Message(id(2), Message::decode(&frame).unwrap()));
    for _ in 0..60 {
        // Node 3 can receive the rows only through node 1.
        lab.pass(100, |from, to, _| (from, to) != (id(2), id(3)));
    }
    for packed in &rows {
        let at = rows::position(&codec::decode(packed).unwrap().key);
        for n in [1, 3] {
            assert_eq!(lab.of(n).replica().rows().packed(at), Some(&packed[..]), "byte for byte at {n}");
        }
    }
    assert_eq!(lab.of(3).view().level(), 1, "the mesh works at the lowest level");
    assert_eq!(lab.of(3).facts(id(4)).unwrap().other["orbit"]["height"][1], 2);
    assert_eq!(lab.of(1).counters()["unknown_messages"], 1);
}

proptest::proptest! {
    #![proptest_config(proptest::prelude::ProptestConfig { cases: 200, ..Default::default() })]

    /// Arbitrary messages and corrupted rows from an admitted peer must not crash a node.
    #[test]
    fn arbitrary_peer_messages_never_crash_a_node(
        frames in proptest::collection::vec((0u8..12, proptest::collection::vec(proptest::num::u8::ANY, 0..120)), 1..12),
        flips in proptest::collection::vec((0usize..300, proptest::num::u8::ANY, 1u16..30), 0..12),
    ) {
        let mut lab = Lab::new(&[1, 2]);
        let now = lab.now;
        for (kind, body) in frames {
            let bytes = [&[kind][..], &body].concat();
            if let Ok(message) = Message::decode(&bytes) {
                lab.of(1).handle(now, Input::Message(id(2), message));
            }
        }
        // Corrupt valid rows by flipping bits and changing the table number.
        let samples = [
            certificate_row(certificate(3, Role::Member, 200)),
            revocation_row(3, 3),
            shared(Table::TOKEN, "t", 2, b"{}".to_vec()),
            shared(Table::CONFLICT, "c", 2, shared(Table::KV, "k", 2, vec![1])),
        ];
        for (at, byte, table) in flips {
            let mut row = samples[at % samples.len()].clone();
            let place = at % row.len();
            row[place] ^= byte;
            row[1] = u8::try_from(table).unwrap();
            for message in [
                Message::Push { until: id(1), ack: 9, rows: vec![row.clone()] },
                Message::Rows(vec![row]),
            ] {
                lab.of(1).handle(now, Input::Message(id(2), message));
            }
        }
        lab.pass(2_500, |_, _, _| true);
        if lab.of(1).is_linked(id(2)) {
            let _ = lab.put(1, "after", vec![1]);
            lab.pass(100, |_, _, _| true);
        }
    }
}

#[test]
fn an_evicted_node_is_notified_and_stops() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let now = lab.now;
    let revocation = Revocation::issue(cluster(), id(3), false, UNIX_MS, &key(1)).to_bytes();
    let row = Key::global(Table::REVOKED, id(3).to_string());
    lab.of(1).put(now, row, Some(Body(revocation))).unwrap();
    lab.pass(50, |_, _, _| true);
    lab.pass(super::PARTING_MS, |_, _, _| true);
    let expelled =
        |lab: &Lab| lab.rest.iter().any(|(node, output)| *node == id(3) && matches!(output, Output::Expelled(_)));
    assert!(expelled(&lab), "{:?}", lab.rest);
    let closes = |by: u8| {
        let hangup = |(node, output): &(NodeId, Output)| {
            *node == id(by) && matches!(output, Output::Hangup(peer, _) if *peer == id(3))
        };
        lab.rest.iter().any(hangup)
    };
    assert!(closes(1), "the evicted node is disconnected");
    assert!(!lab.nodes[&id(1)].is_linked(id(3)) && !lab.nodes[&id(2)].is_linked(id(3)));
}

#[test]
fn a_node_evicted_while_offline_is_notified_on_reconnect() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    // Disconnect node 2, so that it misses the news of its own eviction.
    lab.of(1).handle(now, Input::Disconnected(id(2)));
    lab.of(2).handle(now, Input::Disconnected(id(1)));
    let revocation = Revocation::issue(cluster(), id(2), false, UNIX_MS, &key(1)).to_bytes();
    lab.of(1).put(now, Key::global(Table::REVOKED, id(2).to_string()), Some(Body(revocation))).unwrap();
    lab.pass(2_000, |_, _, _| true);
    let now = lab.now;
    lab.of(2).handle(now, Input::Connected(id(1)));
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.pass(100, |_, _, _| true);
    assert!(lab.rest.iter().any(|(node, output)| *node == id(2) && matches!(output, Output::Expelled(_))));
    assert!(!lab.nodes[&id(1)].is_linked(id(2)));
}

#[test]
fn a_worker_cannot_write_other_nodes_rows() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    for (n, role) in [(2, Role::Member), (3, Role::Worker), (5, Role::Worker)] {
        let _ = node.absorb(now, id(9), &certificate_row(certificate(n, role, 200))).unwrap();
    }
    let owned = |table: Table, owner: u8, rest: &str| {
        codec::encode(&Row {
            key: Key::owned(table, id(owner), rest),
            version: Version::Owned { owner: id(owner), epoch: 5, seq: 5 },
            deleted: false,
            body: Body(vec![1]),
        })
    };
    // Node 3 is a worker. Rows that it forges in the name of other nodes must be ignored.
    for row in
        [shared(Table::SERVICE, "web", 2, vec![1]), owned(Table::INSTANCE, 2, "i"), owned(Table::INSTANCE, 1, "i")]
    {
        assert_eq!(node.absorb(now, id(3), &row).unwrap(), super::gossip::ReceiveOutcome::Ignored);
        let key = codec::decode(&row).unwrap().key;
        assert!(node.replica().rows().get(&key).is_none(), "{key}");
    }
    let _ = node.absorb(now, id(3), &owned(Table::NODE_FACTS, 3, "")).unwrap();
    assert!(
        node.replica().rows().get(&Key::owned(Table::NODE_FACTS, id(3), "")).is_some(),
        "a worker may write its own facts"
    );
    // Node 77 is not a member, so the revocation that it signed for itself must have no effect.
    assert_eq!(node.absorb(now, id(2), &revocation_row(77, 77)).unwrap(), super::gossip::ReceiveOutcome::Early);
    assert!(!node.replica().is_evicted(id(77)));
    // A worker may leave the cluster, so its self-signed revocation is accepted.
    assert_eq!(node.absorb(now, id(2), &revocation_row(5, 5)).unwrap(), super::gossip::ReceiveOutcome::New);
    assert!(node.replica().is_evicted(id(5)));
    // A worker must not register a service, because traffic would be routed to it.
    // The row is rejected even if a trusted member forwards it.
    let registration = owned(Table::REGISTRATION, 3, "i");
    assert_eq!(node.absorb(now, id(3), &registration).unwrap(), super::gossip::ReceiveOutcome::Ignored);
    assert!(node.absorb(now, id(2), &registration).is_err());
    // The row written by node 4 is accepted at first, because node 4's role is not known yet. It
    // must be removed once a certificate shows that node 4 is a worker.
    let early = owned(Table::REGISTRATION, 4, "i");
    let _ = node.absorb(now, id(2), &early).unwrap();
    let key = Key::owned(Table::REGISTRATION, id(4), "i");
    assert!(node.replica().rows().get(&key).is_some());
    let _ = node.absorb(now, id(2), &certificate_row(certificate(4, Role::Worker, 200))).unwrap();
    assert!(node.replica().rows().get(&key).is_none(), "the owner turned out to be a worker");
    let _ = node.absorb(now, id(2), &shared(Table::SERVICE, "web", 2, vec![1])).unwrap();
    assert!(node.get(&Key::global(Table::SERVICE, "web")).is_some(), "a member may write shared rows");
}

#[test]
fn a_peer_cannot_force_an_epoch_near_overflow() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let hello = Hello {
        cluster: cluster(),
        chain: vec![certificate(2, Role::Operator, 200)],
        instance: 2,
        epoch: 1,
        your_epoch: u64::MAX - 1,
        site: "s".into(),
        collected: 0,
    };
    lab.of(1).handle(now, Input::Message(id(2), Message::Hello(hello)));
    assert_eq!(lab.nodes[&id(1)].replica().epoch(), 1);
    assert!(!lab.nodes[&id(1)].is_linked(id(2)));
    let facts = codec::encode(&Row {
        key: Key::owned(Table::NODE, id(1), ""),
        version: Version::Owned { owner: id(1), epoch: codec::EPOCH_MAX, seq: 1 },
        deleted: false,
        body: Body(b"{\"name\":\"x\",\"site\":\"s\"}".to_vec()),
    });
    assert!(lab.of(1).absorb(now, id(2), &facts).is_err());
    assert_eq!(lab.nodes[&id(1)].replica().epoch(), 1);
}

#[test]
fn a_later_row_of_an_earlier_process_does_not_replace_the_description_of_this_one() {
    // An old disk image can start with a lower epoch than the last process had, or with its epoch.
    for epoch in [1, 5] {
        let mut lab = Lab::new(&[1, 2]);
        let now = lab.now;
        let key = Key::owned(Table::NODE_FACTS, id(1), "");
        let version = Version::Owned { owner: id(1), epoch, seq: 900 };
        let earlier = Row { key: key.clone(), version, deleted: false, body: Body(b"old key".to_vec()) };
        lab.of(2).absorb(now, id(1), &codec::encode(&earlier)).unwrap();
        lab.of(1).put(now, key.clone(), Some(Body(b"new key".to_vec()))).unwrap();
        for _ in 0..200 {
            lab.pass(500, |_, _, _| true);
        }
        for n in [1, 2] {
            assert_eq!(lab.of(n).row(&key).unwrap().body.0, b"new key", "epoch {epoch}, node {n}");
        }
    }
}

#[test]
fn the_alarm_names_the_epoch_that_is_impossible() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let chain = vec![certificate(2, Role::Operator, 200)];
    let hello = Hello {
        cluster: cluster(),
        chain,
        instance: 2,
        epoch: u64::MAX,
        your_epoch: 1,
        site: "s".into(),
        collected: 0,
    };
    lab.of(1).handle(now, Input::Message(id(2), Message::Hello(hello)));
    assert!(lab.of(1).alarms().any(|alarm| alarm.text.contains(&format!("epoch ({})", u64::MAX))));
}

#[test]
fn buffering_for_an_unauthenticated_peer_is_bounded() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    node.handle(now, Input::Connected(id(2)));
    for _ in 0..100 {
        node.handle(now, Input::Message(id(2), Message::Rows(vec![vec![0; 200_000]])));
        node.handle(now, Input::Message(id(2), Message::Ask));
    }
    let kept = &node.links[&id(2)].early;
    assert!(kept.len() <= 32 && kept.iter().all(|message| *message == Message::Ask), "{}", kept.len());
}

#[test]
fn a_worker_gets_no_private_rows_even_if_it_asks_and_does_not_hold_up_tombstones() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let keys = [Table::SERVICE, Table::ROUTE, Table::KV].map(|table| Key::global(table, "web"));
    let mut pass = |_, to, message: &Message| {
        if let Message::Push { rows, .. } | Message::Rows(rows) = message {
            assert!(to != id(2) || rows.iter().all(|row| codec::head(row).unwrap().table.is_synced_with(Role::Worker)));
        }
        true
    };
    for key in &keys {
        lab.of(1).put_dated(now, UNIX_MS - 3 * tombstone::DAY_MS, key.clone(), Some(Body(vec![1]))).unwrap();
        let span = crate::wire::Span { class: key.table.0, bits: 0, prefix: 0 };
        let hash = u64::try_from((rows::position(key) << 16) >> 64).unwrap();
        lab.of(1).handle(now, Input::Message(id(2), Message::Spans(vec![(span, crate::wire::Claim::Items(vec![]))])));
        lab.of(1).handle(now, Input::Message(id(2), Message::Want(vec![(key.table.0, hash)])));
    }
    (0..50).for_each(|_| lab.pass(100, &mut pass));
    assert_eq!(keys.each_ref().map(|key| lab.of(2).get(key).is_some()), [false; 3]);
    let now = lab.now;
    for key in keys {
        lab.of(1).put_dated(now, UNIX_MS - 3 * tombstone::DAY_MS, key, None).unwrap();
    }
    (0..700).for_each(|_| lab.pass(100, &mut pass));
    assert_eq!([1, 2, 3].map(|n| lab.of(n).counters().get("tombstones_dropped").copied()), [Some(3), None, Some(3)]);
}

#[test]
fn rows_rejected_from_a_worker_are_not_forwarded() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let forged = shared(Table::SERVICE, "web", 3, vec![1]);
    let early = certificate_row(certificate(9, Role::Member, 77));
    let rows = vec![forged.clone(), early.clone()];
    // `until` tells the receiver how far around the ring of nodes to forward the rows. Setting it
    // to the receiver's own id means a full circle, so node 1 is asked to forward the rows to all
    // other nodes.
    lab.of(1).handle(now, Input::Message(id(2), Message::Push { until: id(1), ack: 0, rows }));
    let mut carried = 0;
    for _ in 0..10 {
        lab.pass(100, |_, _, message| {
            if let Message::Push { rows, .. } | Message::Rows(rows) = message {
                carried += rows.iter().filter(|row| **row == forged || **row == early).count();
            }
            true
        });
    }
    assert_eq!(carried, 0);
    assert!(lab.of(3).get(&Key::global(Table::SERVICE, "web")).is_none());
}

#[test]
fn a_worker_cannot_replay_a_certificate_with_new_versions() {
    let mut lab = with_a_worker();
    let key = Key::global(Table::CERTIFICATE, id(2).to_string());
    let held = lab.of(1).replica().rows().get(&key).unwrap();
    assert_eq!(Some(&held.version), rules::signed_version(Table::CERTIFICATE, &held.body.0).as_ref());
    let sends = |lab: &mut Lab| lab.of(1).counters().get("payload_sends").copied().unwrap_or(0);
    let before = sends(&mut lab);
    for n in 0..50 {
        let now = lab.now;
        let mut row = held.clone();
        row.version = Version::Shared {
            generation: 9 + n,
            time_ms: UNIX_MS,
            writer: id(3),
            id: n,
            ancestors: vec![],
            writers: vec![],
        };
        lab.of(1).handle(
            now,
            Input::Message(id(2), Message::Push { until: id(1), ack: 0, rows: vec![codec::encode(&row)] }),
        );
        lab.pass(20, |_, _, _| true);
    }
    assert_eq!(lab.of(1).replica().rows().get(&key), Some(held));
    assert!(sends(&mut lab) < before + 5);
}

#[test]
fn a_workers_rows_are_limited_in_number_and_size() {
    let mut lab = with_a_worker();
    let bring = |lab: &mut Lab, table: u16, rest: &str, bytes: usize| {
        let key = Key::owned(Table(table), id(2), rest);
        let version = Version::Owned { owner: id(2), epoch: 1, seq: 1 };
        let row = Row { key, version, deleted: false, body: Body(vec![0; bytes]) };
        let now = lab.now;
        lab.of(1)
            .absorb(now, id(2), &codec::encode(&row))
            .is_ok_and(|taken| taken == super::gossip::ReceiveOutcome::New)
    };
    let report = Table::NODE_REPORT.0;
    for (table, rest, bytes) in
        [(report, "1", 9), (report, "", (1 << 17) + 1), (Table::AUDIT.0, "0999", 9), (900, "", 9)]
    {
        assert!(!bring(&mut lab, table, rest, bytes), "{table} {rest} {bytes}");
    }
    assert!(bring(&mut lab, report, "", 9));
}

#[test]
fn a_worker_cannot_deliver_rows_signed_by_an_evicted_node() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let _ = lab.of(1).absorb(now, id(3), &certificate_row(certificate(7, Role::Operator, 200))).unwrap();
    let _ = lab.of(1).absorb(now, id(3), &revocation_row(7, 1)).unwrap();
    let mut promotion = codec::decode(&certificate_row(certificate(2, Role::Operator, 7))).unwrap();
    promotion.version = rules::signed_version(Table::CERTIFICATE, &promotion.body.0).unwrap();
    for row in [revocation_row(3, 7), certificate_row(certificate(8, Role::Operator, 7)), codec::encode(&promotion)] {
        assert_eq!(lab.of(1).absorb(now, id(2), &row).unwrap(), super::gossip::ReceiveOutcome::Ignored);
    }
    assert!(lab.of(1).is_linked(id(3)));
}

#[test]
fn a_member_without_a_certificate_is_neither_listed_nor_trusted_nor_a_worker() {
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    let facts = node(2, Role::Member).get(&Key::owned(Table::NODE, id(2), "")).unwrap();
    let mut node = node(1, Role::Operator);
    let listed = |node: &Node| node.members().into_iter().find(|member| member.id == id(2)).map(|member| member.role);
    let _ = node.absorb(now, id(9), &codec::encode(&facts)).unwrap();
    assert_eq!((listed(&node), node.role(id(2)).is_trusted(), node.is_worker(id(2))), (None, false, false));
    while node.poll_output().is_some() {}

    let _ = node.absorb(now, id(9), &certificate_row(certificate(2, Role::Member, 200))).unwrap();
    assert_eq!(listed(&node), Some(Role::Member));
    let mut outputs = std::iter::from_fn(|| node.poll_output());
    assert!(outputs.any(|output| matches!(output, Output::LivenessChange(member, _) if member == id(2))));
}

#[test]
fn a_host_that_joins_stays_connected_longer_than_a_stranger() {
    let at = |ms| Now { ms, unix_ms: UNIX_MS };
    let mut node = node(1, Role::Operator);
    [2, 3].into_iter().for_each(|peer| node.handle(at(2_000), Input::Connected(id(peer))));
    node.await_admission(id(2), 17_000);
    let mut closed_at = |ms| {
        node.handle(at(ms), Input::Tick);
        let peer = |output| if let Output::Hangup(peer, _) = output { Some(peer) } else { None };
        Vec::from_iter(std::iter::from_fn(|| node.poll_output()).filter_map(peer))
    };
    assert_eq!([closed_at(10_000), closed_at(18_000)], [[id(3)], [id(2)]]);
}

#[test]
fn a_member_is_announced_if_its_handshake_brings_its_role() {
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    let facts = node(2, Role::Member).get(&Key::owned(Table::NODE, id(2), "")).unwrap();
    let mut node = node(1, Role::Operator);
    let _ = node.absorb(now, id(9), &codec::encode(&facts)).unwrap();
    node.handle(now, Input::Connected(id(2)));
    while node.poll_output().is_some() {}

    node.handle(now, Input::Message(id(2), hello(vec![certificate(2, Role::Member, 200)])));
    let mut outputs = std::iter::from_fn(|| node.poll_output());
    assert!(outputs.any(|output| matches!(output, Output::LivenessChange(member, _) if member == id(2))));
}

#[test]
fn a_hello_flood_gets_the_peer_banned() {
    let mut lab = with_a_worker();
    let now = lab.now;
    for _ in 0..30 {
        lab.of(1).handle(now, Input::Message(id(2), hello(vec![certificate(2, Role::Worker, 200)])));
    }
    assert!(!lab.of(1).links.contains_key(&id(2)));
    lab.of(1).handle(now, Input::Connected(id(2)));
    assert!(!lab.of(1).links.contains_key(&id(2)));
}

#[test]
fn frequent_alarms_do_not_displace_other_kinds() {
    let mut node = node(1, Role::Operator);
    let now = Now { ms: 2_000, unix_ms: UNIX_MS };
    node.alarm(now, "clock", "ten minutes apart".into());
    for stranger in 0..200 {
        node.alarm(now, "admission", format!("refused {stranger}"));
    }
    assert_eq!(node.alarms().count(), ALARMS_MAX);
    assert!(node.alarms().any(|alarm| alarm.kind == "clock"));
    assert!(node.alarms().any(|alarm| alarm.text == "refused 199"));
}

#[test]
fn a_worker_cannot_raise_a_nodes_epoch() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let cluster = cluster();
    let chain = vec![certificate(2, Role::Worker, 200)];
    let hello = Hello { cluster, chain, instance: 2, epoch: 1, your_epoch: 7, site: "s".into(), collected: 0 };
    lab.of(1).handle(now, Input::Message(id(2), Message::Hello(hello)));
    assert_eq!(lab.of(1).replica().epoch(), 1);
}

#[test]
fn the_alone_alarm_lasts_until_a_link_is_back() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    lab.of(1).handle(now, Input::Disconnected(id(2)));
    lab.of(2).handle(now, Input::Disconnected(id(1)));
    let alarms = |lab: &mut Lab| lab.of(1).alarms().filter(|alarm| alarm.kind == "alone").count();
    lab.pass(ALONE_MS - 1_000, |_, _, _| true);
    assert_eq!(alarms(&mut lab), 0);
    for _ in 0..4 {
        lab.pass(ALONE_MS, |_, _, _| true);
    }
    assert_eq!(alarms(&mut lab), 1, "once");
    let now = lab.now;
    lab.of(1).handle(now, Input::Connected(id(2)));
    lab.of(2).handle(now, Input::Connected(id(1)));
    lab.pass(600, |_, _, _| true);
    lab.pass(600, |_, _, _| true);
    assert_eq!(alarms(&mut lab), 0, "the alarm is cleared");
}

#[test]
fn the_alone_alarm_distinguishes_rejection_from_a_network_outage() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    lab.of(1).handle(now, Input::Disconnected(id(2)));
    for _ in 0..3 {
        lab.pass(ALONE_MS, |_, _, _| false);
        let now = lab.now;
        lab.of(1).handle(now, Input::Connected(id(2)));
        lab.of(1).handle(now, Input::Disconnected(id(2)));
    }
    let alarms: Vec<&Alarm> = lab.nodes[&id(1)].alarms().filter(|alarm| alarm.kind == "alone").collect();
    assert!(alarms.iter().any(|alarm| alarm.text.contains("in use on another machine")), "{alarms:?}");
    assert!(alarms.iter().all(|alarm| alarm.text.starts_with("no other member ")), "{alarms:?}");
}

#[test]
fn audit_rows_of_other_nodes_are_persisted() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    lab.of(2).audit(now, "tester", "here", "evict 3");
    let row = lab.of(2).own_rows(Table::AUDIT).remove(0);
    lab.of(1).handle(now, Input::Message(id(2), Message::Rows(vec![codec::encode(&row)])));
    let outputs = std::iter::from_fn(|| lab.of(1).poll_output());
    let mut stored = outputs.filter_map(|output| match output {
        Output::Store(_, rows) => Some(rows),
        _ => None,
    });
    assert!(stored.any(|rows| rows.contains(&(crate::table::rows::position(&row.key), Some(codec::encode(&row))))));
}

#[test]
fn obsolete_verdict_rows_are_deleted() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    let key = Key::owned(Table::WATCH, id(1), &id(2).to_string());
    let body = |verdict| Some(crate::membership::view::watch_body(verdict, (1, 1)));
    lab.of(1).put(now, key.clone(), body(crate::membership::view::Verdict::Fine)).unwrap();
    for _ in 0..4 {
        lab.pass(TOMBSTONES_MS / 2, |_, _, _| true);
    }
    lab.pass(TOMBSTONES_MS, |_, _, _| true);
    assert!(lab.of(2).get(&key).is_none());
    let now = lab.now;
    let standing = Key::owned(Table::WATCH, id(1), &id(2).to_string());
    let present = lab.of(1).view().peers()[&id(2)].incarnation;
    let missing = crate::membership::view::watch_body(crate::membership::view::Verdict::Missing, present);
    lab.of(1).put(now, standing.clone(), Some(missing)).unwrap();
    for _ in 0..3 {
        lab.pass(TOMBSTONES_MS, |_, _, _| false);
    }
    assert!(lab.of(1).get(&standing).is_some());
}

#[test]
fn dials_to_a_down_member_do_not_count_as_unreachability() {
    let mut lab = Lab::new(&[1, 2, 3]);
    let now = lab.now;
    for n in [1, 2] {
        lab.of(n).handle(now, Input::Disconnected(id(3)));
        lab.of(3).handle(now, Input::Disconnected(id(n)));
    }
    for _ in 0..50 {
        lab.pass(500, |_, _, _| true);
    }
    assert!(!lab.of(1).view().is_up(id(3)));
    // Node 3 comes back but connects only to node 2.
    let now = lab.now;
    lab.of(2).handle(now, Input::Connected(id(3)));
    lab.of(3).handle(now, Input::Connected(id(2)));
    for _ in 0..4 {
        lab.pass(500, |_, _, _| true);
    }
    let now = lab.now;
    assert!(lab.of(1).view().is_up(id(3)) && !lab.of(1).is_unreached(now));
    for _ in 0..40 {
        lab.pass(500, |_, _, _| true);
    }
    let now = lab.now;
    assert!(lab.of(1).is_unreached(now), "now it is only this node that does not reach it");
}

#[test]
fn a_name_is_new_until_others_had_time_to_object() {
    let mut lab = Lab::new(&[1, 2]);
    let is_new = |lab: &mut Lab| lab.of(2).facts(id(1)).unwrap().name_is_new;
    assert!(is_new(&mut lab));
    for _ in 0..8 {
        lab.pass(NAME_NEW_MS / 4, |_, _, _| true);
    }
    assert!(!is_new(&mut lab));
}

#[test]
fn table_comparisons_are_rate_limited_and_retried() {
    let mut lab = Lab::new(&[1, 2, 3, 4, 5, 6]);
    lab.pass(REPAIR_MS, |_, _, _| true);
    let now = lab.now;
    let strange = crate::table::Sum { count: 9, print: 9 };
    for n in 2..=6 {
        lab.of(1).handle(now, Input::Message(id(n), Message::Root(strange, strange)));
    }
    let sent = |node: &mut Node, wanted: fn(&Message) -> bool| {
        let outputs: Vec<Output> = std::iter::from_fn(|| node.poll_output()).collect();
        outputs.iter().filter(|output| matches!(output, Output::Send(_, message) if wanted(message))).count() as u64
    };
    assert_eq!(sent(lab.of(1), |message| matches!(message, Message::Sums(_))), COMPARES);
    let later = Now { ms: now.ms + COMPARE_MS, unix_ms: now.unix_ms + COMPARE_MS };
    lab.of(1).handle(later, Input::Tick);
    assert!(sent(lab.of(1), |message| matches!(message, Message::Root(..))) > 0);
}

#[test]
fn each_internal_table_withstands_a_damaged_row() {
    for table in Table::all().filter(|table| table.has(crate::table::schema::Rule::Internal)) {
        let expected = match table {
            Table::NODE | Table::CERTIFICATE | Table::REVOKED => Some("refused-row"),
            Table::WATCH => Some("quarantine"),
            // The list of conflicts omits the row. The winning write is not affected.
            Table::CONFLICT => None,
            // Any bytes are a list of checksums. A missing one only keeps tombstones for longer.
            Table::TOMBSTONES => None,
            _ => panic!("decide how a node treats a damaged row of {table}"),
        };
        let row = if table.is_owned() {
            let version = Version::Owned { owner: id(2), epoch: 9, seq: 9 };
            let key = Key::owned(table, id(2), if table == Table::WATCH { "x" } else { "" });
            codec::encode(&Row { key, version, deleted: false, body: Body(b"[".to_vec()) })
        } else {
            shared(table, "00-00", 2, b"[".to_vec())
        };
        let mut lab = Lab::new(&[1, 2]);
        let now = lab.now;
        lab.of(1).handle(now, Input::Message(id(2), Message::Rows(vec![row])));
        if let Some(kind) = expected {
            assert!(lab.of(1).alarms().any(|alarm| alarm.kind == kind), "{table}");
        }
        let _ = lab.put(1, "after", vec![1]);
        lab.pass(100, |_, _, _| true);
        assert!(lab.of(2).get(&Key::global(Table::KV, "after")).is_some(), "{table}");
    }
}

#[test]
fn a_malformed_verdict_is_quarantined_until_deleted() {
    let mut lab = Lab::new(&[1, 2]);
    let now = lab.now;
    for (seq, deleted, named) in [(10, false, 1), (11, true, 0)] {
        let row = Row {
            key: Key::owned(Table::WATCH, id(2), "not-a-node"),
            version: Version::Owned { owner: id(2), epoch: 9, seq },
            deleted,
            body: if deleted { tombstone::body(Table::KV, UNIX_MS) } else { Body(vec![255; 40]) },
        };
        lab.of(1).handle(now, Input::Message(id(2), Message::Rows(vec![codec::encode(&row)])));
        assert_eq!(lab.of(1).replica().quarantined().count(), named);
    }
}

#[test]
fn only_a_peer_with_a_complete_table_ends_a_repair() {
    let mut lab = Lab::new(&[1, 2]);
    for (of_peer, expected) in [(Some(Damage::File), Some(Damage::File)), (None, None)] {
        let now = lab.now;
        lab.of(1).set_damage(now, Some(Damage::File));
        lab.of(2).set_damage(now, of_peer);
        for _ in 0..60 {
            lab.pass(100, |_, _, _| true);
        }
        assert_eq!(lab.of(1).damage(), expected);
    }
}
