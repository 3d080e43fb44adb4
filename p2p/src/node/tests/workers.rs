//! A worker that runs a modified program.

use super::*;
use crate::membership::Liveness;
use crate::node::gossip::ReceiveOutcome;
use crate::table::schema::TABLES;

const WORKER: u8 = 2;

/// Returns three connected nodes. Node 2 is a worker.
pub(super) fn with_a_worker() -> Lab {
    with_a_worker_and(&[1, 3])
}

fn with_a_worker_and(members: &[u8]) -> Lab {
    let mut lab = Lab::new(members);
    lab.nodes.insert(id(WORKER), node(WORKER, Role::Worker));
    for n in members {
        connect(&mut lab, *n);
    }
    lab
}

fn connect(lab: &mut Lab, member: u8) {
    let now = lab.now;
    lab.of(member).handle(now, Input::Connected(id(WORKER)));
    lab.of(WORKER).handle(now, Input::Connected(id(member)));
    (0..30).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(lab.of(member).is_linked(id(WORKER)));
}

fn owned(table: Table, owner: u8, rest: &str) -> Vec<u8> {
    let version = Version::Owned { owner: id(owner), epoch: 5, seq: 5 };
    codec::encode(&Row { key: Key::owned(table, id(owner), rest), version, deleted: false, body: Body(vec![1]) })
}

#[test]
fn a_worker_ranks_lowest() {
    assert!([Role::Worker, Role::Member, Role::Operator].is_sorted());
}

#[test]
fn a_worker_writes_no_row_but_its_own() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let mut rows = vec![
        revocation_row(3, WORKER),
        certificate_row(certificate(7, Role::Worker, WORKER)),
        owned(Table::WATCH, WORKER, &id(3).to_string()),
        owned(Table::INSTANCE, WORKER, "never-assigned"),
        owned(Table::NODE_FACTS, WORKER, "second"),
        owned(Table(999), WORKER, ""),
    ];
    let own = [Table::NODE, Table::NODE_FACTS, Table::NODE_REPORT, Table::TOMBSTONES, Table::NETWORK_MEMBER];
    for table in TABLES.iter().map(|schema| schema.table) {
        rows.extend([shared(table, "x", WORKER, vec![1]), shared(table, "x", 3, vec![1]), owned(table, 3, "")]);
        rows.extend((!own.contains(&table)).then(|| owned(table, WORKER, "")));
    }
    for row in rows {
        let outcome = lab.of(1).absorb(now, id(WORKER), &row);
        assert_eq!(outcome, Ok(ReceiveOutcome::Ignored), "{}", codec::decode(&row).unwrap().key);
    }
    // A valid signature does not help either.
    let eviction = Revocation::issue(cluster(), id(3), false, UNIX_MS, &key(WORKER)).to_bytes();
    assert!(lab.of(1).absorb(now, id(3), &shared(Table::REVOKED, &id(3).to_string(), WORKER, eviction)).is_err());
    assert!(lab.of(1).absorb(now, id(3), &certificate_row(certificate(7, Role::Worker, WORKER))).is_err());
}

#[test]
fn the_deleted_addresses_of_a_worker_leave_space_for_new_ones() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let version = Version::Owned { owner: id(WORKER), epoch: 5, seq: 5 };
    for number in 0..4_096 {
        let key = Key::owned(Table::NETWORK_MEMBER, id(WORKER), &number.to_string());
        let body = crate::table::tombstone::body(Table::NETWORK_MEMBER, UNIX_MS);
        let row = codec::encode(&Row { key, version: version.clone(), deleted: true, body });
        assert_ne!(lab.of(1).absorb(now, id(WORKER), &row), Ok(ReceiveOutcome::Ignored));
    }
    let row = owned(Table::NETWORK_MEMBER, WORKER, "new");
    assert_ne!(lab.of(1).absorb(now, id(WORKER), &row), Ok(ReceiveOutcome::Ignored));
}

#[test]
fn a_row_of_another_site_is_not_sent_to_a_worker_and_raises_no_alarm() {
    let mut lab = with_a_worker();
    let now = lab.now;
    for member in [1, 3] {
        lab.of(member).links.get_mut(&id(WORKER)).unwrap().same_site = false;
    }
    let key = |site| Key::site(site, Table::CAPACITY, id(1).to_string());
    let (row, _) = lab.of(1).put(now, key("s"), Some(Body(vec![1]))).unwrap();
    (0..5).for_each(|_| lab.pass(100, |_, _, message| matches!(message, Message::Push { .. })));
    assert!(lab.of(3).replica().rows().get(&row.key).is_some());
    assert!(lab.of(WORKER).replica().rows().get(&row.key).is_none());
    // Such a row can be on its way while its receiver changes the site.
    let foreign = codec::encode(&Row { key: key("other"), ..row });
    assert!(lab.of(WORKER).absorb(now, id(1), &foreign).is_err());
    assert!(lab.of(WORKER).alarms().all(|alarm| alarm.kind != "refused-row"));
}

#[test]
fn a_worker_gets_only_the_membership_even_if_it_asks() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let mut pass = |_, to, message: &Message| {
        if let (Message::Push { rows, .. } | Message::Rows(rows), true) = (message, to == id(WORKER)) {
            assert!(rows.iter().all(|row| codec::head(row).unwrap().table.is_synced_with(Role::Worker)));
        }
        true
    };
    for table in TABLES.iter().map(|schema| schema.table).filter(|table| !table.is_synced_with(Role::Worker)) {
        let key = Key::owned(table, id(1), "x");
        lab.of(1).put(now, key.clone(), Some(Body(vec![1]))).unwrap();
        let hash = u64::try_from((rows::position(&key) >> 48) & u128::from(u64::MAX)).unwrap();
        for message in [Message::Want(vec![(table.0, hash)]), Message::Sums(Vec::new())] {
            lab.of(1).handle(now, Input::Message(id(WORKER), message));
        }
    }
    (0..30).for_each(|_| lab.pass(100, &mut pass));
    for table in [Table::SECRET, Table::KV, Table::TOKEN, Table::API_TOKEN, Table::ACCOUNT, Table::AUDIT] {
        assert!(lab.of(WORKER).rows(table, "", true).is_empty(), "{table}");
    }
}

#[test]
fn an_assigned_instance_reaches_a_restarted_member_and_copies_stay_on_the_worker() {
    let mut lab = with_a_worker();
    let now = lab.now;
    let instance = Key::owned(Table::INSTANCE, id(WORKER), "i");
    let assignment = Key::global(Table::ASSIGNMENT, &instance.id);
    let copy = Key::global(Table::SERVICE, "web");
    lab.of(1).put(now, assignment.clone(), Some(Body(vec![1]))).unwrap();
    lab.pass(100, |_, _, _| true);
    lab.of(WORKER).store_copy(now, copy.clone(), Some(Body(vec![1])));
    lab.of(WORKER).put(now, instance.clone(), Some(Body(vec![1]))).unwrap();
    (0..30).for_each(|_| lab.pass(100, |_, _, _| true));
    assert!(lab.of(3).get(&instance).is_some() && lab.of(3).get(&copy).is_none());
    assert!(lab.of(WORKER).get(&copy).is_some());

    lab.nodes.remove(&id(3));
    lab.nodes.insert(id(1), node(1, Role::Operator));
    let now = lab.now;
    lab.of(1).put(now, assignment, Some(Body(vec![1]))).unwrap();
    connect(&mut lab, 1);
    assert!(lab.of(1).get(&instance).is_some());
}

/// Gives the worker the rows of a clone of node 1, which lacks rows and reports node 3 as missing.
fn with_rows_of_a_clone(members: &[u8]) -> (Lab, Message) {
    let mut lab = with_a_worker_and(members);
    let now = lab.now;
    let version = Version::Owned { owner: id(1), epoch: 9, seq: 1 };
    let mut facts = lab.of(1).get(&Key::owned(Table::NODE, id(1), "")).unwrap();
    facts.body = Body::json(&Facts { instance: 9, is_incomplete: true, ..facts.body.parse().unwrap() }).unwrap();
    let report = Row {
        key: Key::owned(Table::WATCH, id(1), &id(3).to_string()),
        body: crate::membership::view::watch_body(Verdict::Missing, lab.of(1).view().peers()[&id(3)].incarnation),
        ..facts.clone()
    };
    let rows = [facts, report].map(|row| codec::encode(&Row { version: version.clone(), ..row }));
    lab.of(WORKER).handle(now, Input::Message(id(1), Message::Rows(rows.to_vec())));
    (lab, Message::Rows(rows[..1].to_vec()))
}

/// Seed 106 of the simulator of whole nodes found this.
#[test]
fn a_worker_forgets_the_rows_that_only_it_has_got_from_a_clone() {
    let (mut lab, _) = with_rows_of_a_clone(&[1, 3]);
    let view = |lab: &mut Lab| (lab.of(WORKER).epoch_of_member(id(1)), lab.of(WORKER).view().liveness(id(3)));
    (0..40).for_each(|_| lab.pass(100, |_, _, _| true));
    assert_eq!(view(&mut lab), (9, Some(Liveness::Down)));
    (0..160).for_each(|_| lab.pass(100, |_, _, _| true));
    assert_eq!(view(&mut lab), (1, Some(Liveness::Alive)));
    let extent = crate::sync::Extent { same_site: true, role: Role::Worker };
    let [member, worker] = [1, WORKER].map(|n| crate::sync::root(lab.of(n).replica().rows(), extent));
    assert_eq!(member, worker);
}

#[test]
fn a_worker_forgets_the_row_of_a_dead_member_that_the_others_lack() {
    for members in [&[1, 3, 4][..], &[1, 3]] {
        let (mut lab, _) = with_rows_of_a_clone(members);
        let now = lab.now;
        lab.nodes.remove(&id(1));
        lab.of(WORKER).handle(now, Input::Disconnected(id(1)));
        (0..200).for_each(|_| lab.pass(100, |_, _, _| true));
        let seen = &lab.of(WORKER).view().peers()[&id(1)];
        assert_eq!((seen.incarnation.0, seen.liveness), (1, Liveness::Down), "{members:?}");
    }
}

#[test]
fn a_worker_forgets_a_node_only_if_two_members_do_not_know_it() {
    for (members, is_kept) in [(&[1][..], true), (&[1, 3], false)] {
        let mut lab = with_a_worker_and(members);
        let (now, key) = (lab.now, Key::owned(Table::NODE, id(7), ""));
        let row = codec::encode(&node(7, Role::Member).get(&key).unwrap());
        lab.of(WORKER).handle(now, Input::Message(id(1), Message::Rows(vec![row])));
        (0..300).for_each(|_| lab.pass(100, |_, _, _| true));
        assert_eq!(lab.of(WORKER).facts(id(7)).is_some(), is_kept, "{members:?}");
    }
}

/// Returns a certificate or a revocation in the version that its signer writes.
fn signed(table: Table, subject: u8, body: Vec<u8>) -> Row {
    let version = crate::node::rules::signed_version(table, &body).unwrap();
    Row { key: Key::global(table, id(subject).to_string()), version, deleted: false, body: Body(body) }
}

fn eviction(subject: u8, signer: u8) -> Row {
    signed(Table::REVOKED, subject, Revocation::issue(cluster(), id(subject), false, UNIX_MS, &key(signer)).to_bytes())
}

#[test]
fn a_worker_passes_on_a_join_or_an_eviction_whose_only_copy_it_has() {
    for row in [signed(Table::CERTIFICATE, 7, certificate(7, Role::Member, 1)), eviction(4, 1), eviction(4, 4)] {
        let mut lab = with_a_worker_and(&[1, 3, 4]);
        let now = lab.now;
        lab.nodes.retain(|node, _| ![id(1), id(4)].contains(node));
        lab.of(WORKER).handle(now, Input::Message(id(1), Message::Rows(vec![codec::encode(&row)])));
        (0..100).for_each(|_| lab.pass(100, |_, _, _| true));
        assert_eq!(lab.of(3).get(&row.key), Some(row));
    }
}

#[test]
fn a_worker_passes_on_nothing_that_it_or_a_stranger_or_an_evicted_node_has_signed() {
    let mut lab = with_a_worker_and(&[1, 3, 4]);
    let now = lab.now;
    lab.of(1).absorb(now, id(3), &codec::encode(&eviction(4, 3))).unwrap();
    let joins = [WORKER, 4, 9].map(|signer| signed(Table::CERTIFICATE, 7, certificate(7, Role::Worker, signer)));
    let evictions = [(3, WORKER), (3, 4), (3, 9), (9, 9)].map(|(subject, signer)| eviction(subject, signer));
    let replacement = signed(Table::CERTIFICATE, 3, certificate(3, Role::Worker, 1));
    for row in joins.iter().chain(&evictions).chain([&replacement]) {
        assert_eq!(lab.of(1).absorb(now, id(WORKER), &codec::encode(row)), Ok(ReceiveOutcome::Ignored), "{row:?}");
    }
    let mut forged = Revocation::from_bytes(&eviction(3, 1).body.0).unwrap();
    forged.signature[0] ^= 1;
    let forged = signed(Table::REVOKED, 3, forged.to_bytes());
    assert!(lab.of(1).absorb(now, id(WORKER), &codec::encode(&forged)).is_err());
    for row in [replacement, eviction(4, 3)] {
        let (table, name) = (row.key.table, &row.key.id);
        for key in [Key::global(table, name.to_uppercase()), Key::site("s", table, name.clone())] {
            let alias = Row { key, ..row.clone() };
            assert!(lab.of(1).absorb(now, id(WORKER), &codec::encode(&alias)).is_err(), "{}", alias.key);
        }
    }
}

#[test]
fn a_worker_keeps_a_row_that_one_of_its_members_has() {
    let (mut lab, facts) = with_rows_of_a_clone(&[1, 3]);
    let now = lab.now;
    lab.of(3).handle(now, Input::Message(id(1), facts));
    (0..200).for_each(|_| lab.pass(100, |from, to, _| from == id(WORKER) || to == id(WORKER)));
    let is_lost = |output: &Output| matches!(output, Output::Gone(key) if key.table == Table::NODE);
    assert!(!lab.rest.iter().any(|(_, output)| is_lost(output)));
}
