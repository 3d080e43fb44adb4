//! Scenario and property tests for merging rows.

use super::*;

const UNIX_MS: u64 = 1_790_000_000_000;

fn replica(node: u64) -> Replica {
    Replica::new(NodeId(node), "default".into(), 1)
}

fn kv(id: &str) -> Key {
    Key::global(Table::KV, id)
}

fn put(at: &mut Replica, id: &str, body: &str, name: u64) -> Vec<u8> {
    let stand = at.write(kv(id), Some(Body(body.as_bytes().to_vec())), UNIX_MS + name, name).unwrap();
    codec::encode(&stand[0])
}

fn body(at: &Replica, id: &str) -> Option<String> {
    at.rows().get(&kv(id)).filter(|row| !row.deleted).map(|row| String::from_utf8(row.body.0).unwrap())
}

fn conflicts(at: &Replica) -> usize {
    at.rows().table(Table::CONFLICT).filter(|(_, head)| !head.deleted).count()
}

#[test]
fn a_later_write_replaces_and_an_earlier_one_is_ignored() {
    let mut a = replica(1);
    let mut b = replica(2);
    let first = put(&mut a, "x", "1", 1);
    let second = put(&mut a, "x", "2", 2);
    b.merge(&second).unwrap();
    assert!(b.merge(&first).unwrap().is_empty());
    assert_eq!(body(&b, "x").as_deref(), Some("2"));
    assert_eq!(conflicts(&b), 0);
    assert_eq!(a.rows().root(), b.rows().root());
}

#[test]
fn concurrent_writes_choose_the_same_winner_and_keep_the_loser() {
    let mut a = replica(1);
    let mut b = replica(2);
    let from_a = put(&mut a, "x", "from a", 1);
    let from_b = put(&mut b, "x", "from b", 2);
    a.merge(&from_b).unwrap();
    b.merge(&from_a).unwrap();
    assert_eq!(body(&a, "x"), body(&b, "x"));
    assert_eq!((conflicts(&a), conflicts(&b)), (1, 1));
    assert_eq!(a.rows().root(), b.rows().root(), "the conflict row is the same, byte for byte");
}

#[test]
fn after_a_long_absence_only_a_write_that_the_others_lack_is_a_conflict() {
    for writes_alone in [false, true] {
        let mut absent = replica(1);
        let mut other = replica(2);
        let mut old = put(&mut absent, "x", "shared", 1);
        other.merge(&old).unwrap();
        if writes_alone {
            old = put(&mut absent, "x", "alone", 2);
        }
        let newest = (10..50).map(|name| put(&mut other, "x", "new", name)).collect::<Vec<_>>().pop().unwrap();
        absent.merge(&newest).unwrap();
        other.merge(&old).unwrap();
        assert_eq!(body(&absent, "x").as_deref(), Some("new"));
        assert_eq!([conflicts(&absent), conflicts(&other)], [usize::from(writes_alone); 2]);
    }
}

#[test]
fn resolving_a_conflict_on_two_nodes_converges_and_swaps_the_loser() {
    let mut a = replica(1);
    let mut b = replica(2);
    let mut late = replica(3);
    let first = put(&mut a, "x", "old", 1);
    b.merge(&first).unwrap();
    // Edit the row concurrently: once on node `a` and twice on node `b`. When the two versions are
    // merged, the one with more edits must win.
    let here = put(&mut a, "x", "deploy", 2);
    put(&mut b, "x", "alone", 3);
    let there = put(&mut b, "x", "alone again", 4);
    a.merge(&there).unwrap();
    b.merge(&here).unwrap();
    late.merge(&there).unwrap();
    assert_eq!((body(&a, "x").as_deref(), conflicts(&a)), (Some("alone again"), 1));
    let lost = |at: &Replica| -> (String, Body) {
        let rows = at.rows().table(Table::CONFLICT).filter(|(_, head)| !head.deleted);
        let kept: Vec<Row> = rows.map(|(_, head)| head.to_row()).collect();
        (kept[0].key.id.clone(), codec::decode(&kept[0].body.0).unwrap().body)
    };
    let settled: Vec<Vec<u8>> = [&mut a, &mut b]
        .into_iter()
        .map(|at| {
            let id = lost(at).0;
            codec::encode(&at.settle(kv("x"), Body(b"deploy".to_vec()), Some(&id)).unwrap()[0])
        })
        .collect();
    assert_eq!(settled[0], settled[1], "both wrote the same row");
    late.merge(&settled[0]).unwrap();
    for at in [&a, &b, &late] {
        assert_eq!((body(at, "x").as_deref(), conflicts(at)), (Some("deploy"), 1));
        assert_eq!(lost(at).1, Body(b"alone again".to_vec()));
    }
    assert_eq!(a.rows().root(), b.rows().root());
    assert!(a.settle(kv("y"), Body(vec![]), None).is_err(), "nothing is there");
}

#[test]
fn a_write_dated_zero_loses_even_against_a_slow_clock() {
    for deletes in [false, true] {
        let mut a = replica(9);
        let mut b = replica(2);
        let first = put(&mut a, "x", "1", 1);
        b.merge(&first).unwrap();
        let yields = a.write(kv("x"), Some(Body(b"by itself".to_vec())), 0, 2).unwrap();
        let text = (!deletes).then(|| Body(b"by somebody".to_vec()));
        let stands = b.write(kv("x"), text, UNIX_MS - 3_600_000, 3).unwrap();
        a.merge(&codec::encode(&stands[0])).unwrap();
        b.merge(&codec::encode(&yields[0])).unwrap();
        let wanted = (!deletes).then_some("by somebody");
        assert_eq!((body(&a, "x").as_deref(), body(&b, "x").as_deref()), (wanted, wanted));
    }
}

#[test]
fn the_earlier_claim_wins_and_an_operator_write_beats_both() {
    for (first, second) in [(1, 2), (2, 1)] {
        let mut a = replica(first);
        let mut b = replica(second);
        let claim = |at: &mut Replica, text: &str, unix_ms| {
            let claimed = super::super::earlier_first(unix_ms);
            codec::encode(&at.write(kv("x"), Some(Body(text.into())), claimed, unix_ms).unwrap()[0])
        };
        let early = claim(&mut a, "early", UNIX_MS);
        let late = claim(&mut b, "late", UNIX_MS + 60_000);
        a.merge(&late).unwrap();
        b.merge(&early).unwrap();
        assert_eq!((body(&a, "x").as_deref(), body(&b, "x").as_deref()), (Some("early"), Some("early")));
        let mut c = replica(3);
        let put = put(&mut c, "x", "by somebody", 3);
        a.merge(&put).unwrap();
        assert_eq!(body(&a, "x").as_deref(), Some("by somebody"));
    }
}

#[test]
fn concurrent_maximum_size_writes_are_both_kept() {
    use super::super::row::{ANCESTORS_MAX, BODY_MAX};
    let site = "s".repeat(SITE_MAX);
    let key = Key::site(site.clone(), Table::KV, "k".repeat(KEY_ID_MAX));
    let node = |n| Replica::new(NodeId(n), site.clone(), 1);
    let mut a = node(1);
    let mut b = node(2);
    let mut c = node(3);
    let mut last = Vec::new();
    for (side, at) in [(&mut a, 1u64), (&mut b, 2)] {
        // Fill the row's lists of preceding writers and writes, so that the encoded row is as large
        // as possible.
        let writers =
            (10..).map(|n| LastWrite { writer: NodeId(n), generation: n, time_ms: n }).take(WRITERS_MAX).collect();
        let first =
            Version::Shared { generation: 99, time_ms: 0, writer: NodeId(at), id: at, ancestors: vec![], writers };
        side.write_as(key.clone(), Body::default(), first).unwrap();
        for n in 0..=ANCESTORS_MAX as u64 {
            let size = if n == ANCESTORS_MAX as u64 { BODY_MAX } else { 1 };
            let body = Body(vec![u8::try_from(at).unwrap(); size]);
            let stand = side.write(key.clone(), Some(body), u64::MAX - 9, at << 60 | n).unwrap();
            if size == BODY_MAX {
                last.push(codec::encode(&stand[0]));
            }
        }
    }
    a.merge(&last[1]).unwrap();
    b.merge(&last[0]).unwrap();
    c.merge(&last[0]).unwrap();
    let stand = c.merge(&last[1]).unwrap();
    assert_eq!(a.rows().root(), b.rows().root());
    assert_eq!(a.rows().root(), c.rows().root());
    let lost = stand.iter().find(|row| row.key.table == Table::CONFLICT).expect("the loser is kept");
    let packed = codec::encode(lost);
    assert!(packed.len() + 64 <= crate::wire::FRAME_MAX, "must fit in a frame: {} bytes", packed.len());
    assert_eq!(codec::decode(&lost.body.0).unwrap().body.0.len(), BODY_MAX);
    assert!(node(4).merge(&packed).is_ok(), "peers must accept the conflict row");
}

#[test]
fn a_conflict_is_dropped_when_its_loser_is_an_ancestor_of_the_winner() {
    let mut a = replica(1);
    let mut b = replica(2);
    let mut c = replica(3);
    let x = put(&mut a, "k", "x", 1);
    let y = put(&mut a, "k", "y", 9);
    let z = put(&mut b, "k", "z", 5);
    for row in [&z, &x, &y] {
        c.merge(row).unwrap();
    }
    assert_eq!(body(&c, "k").as_deref(), Some("y"));
    let lost: Vec<_> = c
        .rows()
        .table(Table::CONFLICT)
        .filter(|(_, h)| !h.deleted)
        .map(|(_, h)| codec::decode(h.body).unwrap())
        .collect();
    assert_eq!(lost.len(), 1);
    assert_eq!(lost[0].body.0, b"z");
}

#[test]
fn a_write_on_an_old_disk_image_is_a_conflict_however_far_behind_it_is() {
    let mut a = replica(1);
    let mut image = replica(1);
    image.merge(&put(&mut a, "x", "0", 1)).unwrap();
    for n in 1..=30 {
        put(&mut a, "x", &n.to_string(), n + 1);
    }
    a.merge(&put(&mut image, "x", "late", 100)).unwrap();
    assert_eq!(body(&a, "x").as_deref(), Some("30"));
    assert_eq!(conflicts(&a), 1);
}

#[test]
fn a_key_at_the_maximum_generation_stays_writable() {
    let mut a = replica(1);
    let x = codec::decode(&put(&mut a, "x", "1", 1)).unwrap();
    let Version::Shared { id, .. } = x.version else { unreachable!() };
    // Set the write counter (`generation`) to its maximum, both for the row and for its record in
    // the `conflict` table.
    for key in [kv("x"), Replica::conflict_key(position(&x.key), None, id)] {
        let version = Version::Shared {
            generation: codec::COUNT_MAX,
            time_ms: UNIX_MS,
            writer: NodeId(2),
            id,
            ancestors: vec![],
            writers: vec![],
        };
        a.merge(&codec::encode(&Row { key, version, deleted: false, body: Body(vec![b'2']) })).unwrap();
    }
    for text in ["3", "4"] {
        put(&mut a, "x", text, 7);
        assert_eq!(body(&a, "x").as_deref(), Some(text));
    }
}

#[test]
fn owned_rows_are_refused_from_everybody_else() {
    let mut a = replica(1);
    let row = |owner: u64, in_key: u64, epoch, seq| {
        codec::encode(&Row {
            key: Key::owned(Table::INSTANCE, NodeId(in_key), "web"),
            version: Version::Owned { owner: NodeId(owner), epoch, seq },
            deleted: false,
            body: Body::default(),
        })
    };
    assert!(matches!(a.merge(&row(2, 3, 1, 1)), Err(Refusal::WrongOwner { .. })));
    assert_eq!(a.merge(&row(2, 2, 2, 1)).unwrap().len(), 1);
    assert!(a.merge(&row(2, 2, 1, 99)).unwrap().is_empty(), "an earlier epoch never wins");
    let shared = codec::encode(&Row {
        version: Version::Shared {
            generation: 1,
            time_ms: 0,
            writer: NodeId(2),
            id: 1,
            ancestors: vec![],
            writers: vec![],
        },
        ..codec::decode(&row(2, 2, 1, 1)).unwrap()
    });
    assert!(matches!(a.merge(&shared), Err(Refusal::WrongKind { .. })));
    let foreign = Key::owned(Table::INSTANCE, NodeId(2), "web");
    assert!(matches!(a.write(foreign, Some(Body::default()), UNIX_MS, 1), Err(Refusal::WrongOwner { .. })));
}

#[test]
fn an_evicted_node_is_forgotten_and_stays_so() {
    let mut a = replica(1);
    let mut b = replica(2);
    let own = b.write(Key::owned(Table::INSTANCE, NodeId(2), "web"), Some(Body::default()), UNIX_MS, 1).unwrap();
    let packed = codec::encode(&own[0]);
    a.merge(&packed).unwrap();
    assert_eq!(a.evict(NodeId(2)).len(), 1);
    assert!(matches!(a.merge(&packed), Err(Refusal::Writer { .. })));
    assert!(a.rows().is_empty());
}

#[test]
fn a_row_of_another_site_or_of_a_worker_is_refused() {
    let mut a = replica(1);
    let mut b = Replica::new(NodeId(2), "eu".into(), 1);
    let row = b.write(Key::site("eu", Table::KV, "x"), Some(Body::default()), UNIX_MS, 1).unwrap();
    assert!(matches!(a.merge(&codec::encode(&row[0])), Err(Refusal::WrongSite { .. })));
    a.set_role(NodeId(2), peers::role::Role::Worker);
    let row = b.write(kv("x"), Some(Body::default()), UNIX_MS, 2).unwrap();
    assert!(matches!(a.merge(&codec::encode(&row[0])), Err(Refusal::Writer { .. })));
}

#[test]
fn a_row_of_an_unknown_table_is_kept_and_relayed_verbatim() {
    let mut a = replica(1);
    let row = {
        let mut row = codec::decode(&put(&mut replica(2), "x", "1", 1)).unwrap();
        row.key.table = Table(900);
        row
    };
    let packed = codec::encode(&row);
    a.merge(&packed).unwrap();
    assert_eq!(a.rows().packed(position(&row.key)).unwrap(), &packed[..]);
    assert!(matches!(a.write(row.key, Some(Body::default()), UNIX_MS, 5), Err(Refusal::UnknownTable { .. })));
}

#[test]
fn a_deletion_replicates_and_its_tombstone_can_be_dropped() {
    let mut a = replica(1);
    let mut b = replica(2);
    let live = put(&mut a, "x", "1", 1);
    b.merge(&live).unwrap();
    let gone = a.write(kv("x"), None, UNIX_MS, 2).unwrap();
    b.merge(&codec::encode(&gone[0])).unwrap();
    assert_eq!(body(&b, "x"), None);
    assert!(b.merge(&live).unwrap().is_empty(), "the live row does not come back");
    assert!(matches!(a.write(kv("x"), None, UNIX_MS, 3), Err(Refusal::Missing { .. })));
    let day = u32::try_from(UNIX_MS / tombstone::DAY_MS).unwrap();
    assert_eq!(b.rows().tombstones(), 1);
    assert_eq!(b.drop_tombstones(day).len(), 1);
    assert!(b.rows().is_empty());
    assert_eq!(b.rows().root().0, super::super::rows::Sum::default());
}

proptest::proptest! {
    /// Checks that three replicas converge regardless of delivery order and duplicates, and that no
    /// write is lost. A write counts as not lost if it is the row's current value, is saved in the
    /// `conflict` table, or is an ancestor of such a write.
    #[test]
    fn every_order_of_arrival_ends_in_the_same_rows(
        steps in proptest::collection::vec((0usize..3, 0usize..3, 0u8..4), 1..40),
        order in proptest::collection::vec(proptest::num::u64::ANY, 40),
    ) {
        let mut nodes = [replica(1), replica(2), replica(3)];
        let mut written: Vec<Vec<u8>> = Vec::new();
        for (n, (who, other, act)) in steps.iter().enumerate() {
            let name = n as u64 + 1;
            match act {
                0 | 1 => {
                    for row in nodes[*who].write(kv("k"), Some(Body(vec![*act, u8::try_from(n).unwrap()])), UNIX_MS + order[n] % 9, name).unwrap() {
                        written.push(codec::encode(&row));
                    }
                }
                2 => {
                    for row in nodes[*who].write(kv("k"), None, UNIX_MS, name).unwrap_or_default() {
                        written.push(codec::encode(&row));
                    }
                }
                _ => {
                    let rows: Vec<Vec<u8>> = nodes[*other].rows().all().map(|(_, packed)| packed.to_vec()).collect();
                    for row in rows { nodes[*who].merge(&row).unwrap(); }
                }
            }
        }
        // Deliver every row to every node, in a different order for each.
        for (at, node) in nodes.iter_mut().enumerate() {
            let mut mine = written.clone();
            mine.sort_by_key(|row| blake3::hash(&[&row[..], &order[at].to_be_bytes()].concat()).as_bytes()[0]);
            for row in mine { node.merge(&row).unwrap(); }
        }
        for _ in 0..3 {
            for (a, b) in [(0, 1), (1, 2), (2, 0), (1, 0), (2, 1), (0, 2)] {
                let rows: Vec<Vec<u8>> = nodes[a].rows().all().map(|(_, packed)| packed.to_vec()).collect();
                for row in rows { nodes[b].merge(&row).unwrap(); }
            }
        }
        proptest::prop_assert_eq!(nodes[0].rows().root(), nodes[1].rows().root());
        proptest::prop_assert_eq!(nodes[1].rows().root(), nodes[2].rows().root());
        // Check that no write was lost.
        let mut known: BTreeSet<u64> = BTreeSet::new();
        for (_, packed) in nodes[0].rows().all() {
            let row = codec::decode(packed).unwrap();
            let inner = if row.key.table == Table::CONFLICT && !row.deleted { codec::decode(&row.body.0).unwrap() } else { row };
            if let Version::Shared { id, ancestors, .. } = inner.version { known.insert(id); known.extend(ancestors); }
        }
        // If two concurrent writes have the same content, one is dropped without a conflict record.
        // Do not count the dropped write, or the earlier writes that it replaced, as lost.
        for packed in &written {
            let row = codec::decode(packed).unwrap();
            let held = nodes[0].rows().get(&row.key);
            if held.is_some_and(|held| (held.deleted, held.body) == (row.deleted, row.body.clone()))
                && let Version::Shared { ancestors, .. } = row.version
            {
                known.extend(ancestors);
            }
        }
        for packed in &written {
            let row = codec::decode(packed).unwrap();
            if row.key.table != Table::KV { continue; }
            let Version::Shared { id, .. } = row.version else { unreachable!() };
            let same_content = nodes[0].rows().get(&row.key).is_some_and(|held| (held.deleted, held.body) == (row.deleted, row.body));
            proptest::prop_assert!(known.contains(&id) || same_content || steps.len() > 16 || row.deleted, "write {} is lost", id);
        }
    }
}

#[test]
fn a_dropped_tombstone_does_not_delete_a_row_that_was_created_anew() {
    let later = UNIX_MS + 2 * tombstone::DAY_MS;
    for (table, dated) in [(Table::SERVICE, later), (Table::ALERT, super::super::earlier_first(later))] {
        let key = Key::global(table, "x");
        let mut returning = replica(1);
        returning.write(key.clone(), Some(Body(vec![1])), UNIX_MS, 1).unwrap();
        let deletion = codec::encode(&returning.write(key.clone(), None, UNIX_MS, 2).unwrap()[0]);
        let mut other = replica(2);
        let anew = codec::encode(&other.write(key.clone(), Some(Body(vec![2])), dated, 3).unwrap()[0]);
        other.merge(&deletion).unwrap();
        returning.merge(&anew).unwrap();
        assert!(!other.rows().get(&key).unwrap().deleted);
        assert_eq!((returning.rows().root(), conflicts(&other)), (other.rows().root(), 0));
    }
}
