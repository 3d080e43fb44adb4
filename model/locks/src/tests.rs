//! Tests of the state machine and its timers.

use std::time::Duration;

use proptest::prelude::*;

use crate::limits::{MAX_BYTES, MAX_KEYS, MAX_REMEMBERED, MAX_SESSIONS, MAX_TOMBSTONES, MAX_VALUE};
use crate::*;

const YES: Outcome = Outcome::Done(true);
const NO: Outcome = Outcome::Done(false);

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn id(number: usize) -> SessionId {
    SessionId((number as u128).to_be_bytes())
}

fn text(value: &str) -> Content {
    Content { value: value.into(), flags: 0 }
}

fn operation(key: &str, verb: Verb) -> KeyOperation {
    KeyOperation { key: key.to_owned(), verb }
}

fn session(number: usize, behavior: Behavior, delay: u64) -> Command {
    let config = SessionConfig {
        name: String::new(),
        node: "n1".to_owned(),
        behavior,
        ttl: Some(seconds(10)),
        ttl_text: "10s".to_owned(),
        lock_delay: seconds(delay),
        node_checks: Vec::new(),
        service_checks: Vec::new(),
    };
    Command::CreateSession { id: id(number), config }
}

fn name() -> LockName {
    LockName { kind: LockKind::Command, name: "a".to_owned() }
}

fn claim(number: usize) -> Command {
    let claim = Claim { id: id(number), node: "n1".to_owned(), holder: String::new(), ttl: seconds(5) };
    Command::Acquire { name: name(), claim }
}

fn lease(number: usize) -> Lease {
    Lease::Lock { name: name(), id: id(number) }
}

impl State {
    fn next(&mut self, command: Command) -> Outcome {
        self.apply(self.index().max(1) + 1, command)
    }

    fn key(&mut self, key: &str, verb: Verb) -> Outcome {
        self.next(Command::Key(operation(key, verb)))
    }
}

#[test]
fn a_session_id_is_a_uuid() {
    let text = "00000000-0000-0000-0000-0000000001ff";
    assert_eq!((id(511).to_string().as_str(), text.parse()), (text, Ok(id(511))));
    assert!("1ff".parse::<SessionId>().is_err());
}

#[test]
fn compare_and_set_needs_the_last_index() {
    let mut state = State::default();
    assert_eq!(state.key("a", Verb::Cas(text("x"), 7)), NO);
    assert_eq!(state.key("a", Verb::Cas(text("x"), 0)), YES);
    assert_eq!(state.key("a", Verb::Cas(text("y"), 0)), NO);
    assert_eq!(state.key("a", Verb::Set(text("x"))), YES);
    assert_eq!(state.key_index("a"), 3, "an unchanged value keeps its index");
    assert_eq!(state.key("a", Verb::DeleteCas(0)), NO);
    assert_eq!(state.key("a", Verb::DeleteCas(3)), YES);
    assert_eq!(state.key("a", Verb::DeleteCas(3)), YES);
    assert_eq!((state.key_index("a"), state.prefix_index(""), state.prefix_index("b")), (7, 7, 1));
}

#[test]
fn a_lock_on_a_key_is_advisory() {
    let mut state = State::default();
    state.next(session(1, Behavior::Release, 0));
    state.next(session(2, Behavior::Release, 0));
    assert_eq!(state.key("a", Verb::Lock(text("x"), id(3))), Outcome::Refused(Refusal::NoSession(id(3))));
    assert_eq!(state.key("a", Verb::Lock(text("x"), id(1))), YES);
    assert_eq!(state.key("a", Verb::Lock(text("y"), id(1))), YES);
    assert_eq!(state.key("a", Verb::Lock(text("z"), id(2))), NO);
    assert_eq!(state.key("a", Verb::Unlock(text("z"), id(2))), NO);
    assert_eq!(state.key("a", Verb::Unlock(text("z"), id(1))), YES);
    assert_eq!(state.key("a", Verb::Lock(text("z"), id(2))), YES);
    assert_eq!(state.get("a").unwrap().lock_index, 2);
    state.key("a", Verb::Set(text("w")));
    state.next(Command::DestroySession(id(1)));
    assert_eq!(state.get("a").unwrap().session, Some(id(2)));
    state.next(Command::DestroySession(id(2)));
    assert_eq!(state.get("a").map(|entry| (entry.session, entry.modify_index)), Some((None, state.index())));
}

#[test]
fn a_session_lasts_twice_its_ttl_and_then_delays_its_keys() {
    let mut state = State::default();
    let mut timers = Timers::default();
    state.next(session(1, Behavior::Delete, 100));
    state.key("a", Verb::Lock(text("x"), id(1)));
    assert!(timers.renew(&state, &Lease::Session(id(1)), seconds(5)));
    assert_eq!((timers.poll(seconds(24)), timers.next_deadline()), (None, Some(seconds(25))));
    let expiry = timers.poll(seconds(25)).unwrap();
    assert!(!timers.renew(&state, &Lease::Session(id(1)), seconds(25)), "the expiry may be committed");
    state.next(expiry);
    timers.sync(&state, seconds(26));
    assert_eq!((state.get("a"), timers.next_deadline()), (None, Some(seconds(86))));

    state.next(session(2, Behavior::Delete, 0));
    assert_eq!(state.key("a", Verb::Lock(text("x"), id(2))), NO);
    state.next(timers.poll(seconds(86)).unwrap());
    assert_eq!(state.key("a", Verb::Lock(text("x"), id(2))), YES);
}

#[test]
fn consul_cannot_reach_a_lock() {
    let mut state = State::default();
    assert_eq!(state.next(claim(1)), Outcome::Acquired { token: 2 });
    assert_eq!(state.next(Command::DestroySession(id(1))), NO);
    state.key("", Verb::DeleteTree);
    assert!(!Timers::default().renew(&state, &Lease::Session(id(1)), seconds(0)));
    assert_eq!(state.sessions().len(), 0);
    assert_eq!(state.next(Command::Release { name: name(), id: id(2) }), NO);
    assert_eq!(state.next(claim(1)), Outcome::Acquired { token: 2 });
    assert!(matches!(state.next(claim(2)), Outcome::Held { token: 2, .. }));
}

#[test]
fn a_broken_lock_is_held_until_its_ttl_is_over() {
    let mut state = State::default();
    let mut timers = Timers::default();
    state.next(claim(1));
    assert!(timers.renew(&state, &lease(1), seconds(1)));
    assert_eq!(state.next(Command::Break { name: name(), token: 9, at_once: true }), NO);
    assert_eq!(state.next(Command::Break { name: name(), token: 2, at_once: false }), YES);
    assert!(!timers.renew(&state, &lease(1), seconds(2)));
    assert!(matches!(state.next(claim(2)), Outcome::Held { .. }));
    assert_eq!(timers.poll(seconds(5)), None);
    state.next(timers.poll(seconds(6)).unwrap());
    assert_eq!(state.next(claim(2)), Outcome::Acquired { token: 7 });
}

#[test]
fn a_late_expiry_spares_a_later_acquisition_with_the_same_id() {
    let mut state = State::default();
    let mut timers = Timers::default();
    state.next(claim(1));
    timers.sync(&state, seconds(0));
    let expiry = timers.poll(seconds(5)).unwrap();
    state.next(Command::Release { name: name(), id: id(1) });
    state.next(claim(1));
    assert!(timers.renew(&state, &lease(1), seconds(6)));
    state.next(expiry);
    assert!(state.lock(&name()).is_some());
}

#[test]
fn a_repeated_request_is_applied_once() {
    let mut state = State::default();
    let request = |number| RequestId(id(number).0);
    let create = || Command::Key(operation("a", Verb::Cas(text("x"), 0)));
    assert_eq!(state.apply_once(2, request(0), create()), YES);
    state.key("a", Verb::Delete);
    assert_eq!((state.apply_once(4, request(0), create()), state.get("a")), (YES, None));
    for number in 1..=MAX_REMEMBERED {
        state.apply_once(state.index() + 1, request(number), Command::DestroySession(id(0)));
    }
    state.apply_once(state.index() + 1, request(0), create());
    assert!(state.get("a").is_some(), "the memory of requests is bounded");
}

#[test]
fn dropping_tombstones_lowers_no_index() {
    let mut state = State::default();
    let mut deleted = Vec::new();
    for number in 0..2 * MAX_TOMBSTONES {
        let key = format!("{number}/x");
        state.key(&key, Verb::Set(text("")));
        state.key(&key, Verb::Delete);
        deleted.push((key, state.index()));
    }
    assert!(deleted.iter().all(|(key, index)| state.key_index(key) >= *index && state.prefix_index(key) >= *index));
    assert!(state.key_index("0/x") > deleted[0].1);
}

#[test]
fn a_full_store_refuses_only_growth() {
    let is_full = |outcome| matches!(outcome, Outcome::Refused(Refusal::Full { .. }));
    let bytes = |count| Verb::Set(Content { value: vec![0; count], flags: 0 });
    let mut state = State::default();
    assert!(matches!(state.key("a", bytes(MAX_VALUE + 1)), Outcome::Refused(Refusal::TooLarge { .. })));
    assert!((0..MAX_BYTES / MAX_VALUE).any(|number| is_full(state.key(&number.to_string(), bytes(MAX_VALUE)))));
    assert_eq!(state.key("0", bytes(1)), YES);
    state.key("", Verb::DeleteTree);
    assert_eq!(state.bytes(), 0);
    assert_eq!((0..=MAX_KEYS).position(|number| is_full(state.key(&number.to_string(), bytes(0)))), Some(MAX_KEYS));
    let refused = (0..=MAX_SESSIONS).position(|number| is_full(state.next(session(number, Behavior::Release, 0))));
    assert_eq!(refused, Some(MAX_SESSIONS));
    assert!(matches!(state.next(claim(1)), Outcome::Acquired { .. }));
}

fn any_operation() -> impl Strategy<Value = KeyOperation> {
    ("[ab]{1,2}", 0..8, "[xy]?", 0..3usize, 0..12u64).prop_map(|(key, verb, value, holder, index)| {
        let verb = match verb {
            0 => Verb::Set(text(&value)),
            1 => Verb::Cas(text(&value), index),
            2 | 3 => Verb::Lock(text(&value), id(holder)),
            4 => Verb::Unlock(text(&value), id(holder)),
            5 => Verb::Delete,
            6 => Verb::DeleteTree,
            _ => Verb::Get,
        };
        KeyOperation { key, verb }
    })
}

proptest! {
    #[test]
    fn transactions_are_atomic_and_indexes_show_every_change(
        transactions in prop::collection::vec(prop::collection::vec(any_operation(), 1..4), 1..30),
    ) {
        let mut state = State::default();
        state.next(session(0, Behavior::Delete, 0));
        state.next(session(1, Behavior::Release, 0));
        let ends = [0, 1].map(|number| Command::DestroySession(id(number)));
        for command in transactions.into_iter().map(Command::Transaction).chain(ends) {
            let before = state.clone();
            if matches!(state.next(command), Outcome::Transaction(Err(_))) {
                prop_assert_eq!(&state.keys, &before.keys);
            }
            for key in ["", "a", "b", "aa", "ab"] {
                let changed = u64::from(before.get(key) != state.get(key));
                prop_assert!(state.key_index(key) >= before.key_index(key) + changed);
                let changed = u64::from(!before.list(key).eq(state.list(key)));
                prop_assert!(state.prefix_index(key) >= before.prefix_index(key) + changed);
            }
        }
        prop_assert!(state.list("").all(|(_, entry)| entry.session.is_none()));
        prop_assert_eq!(state.bytes(), state.list("").map(|(key, entry)| key.len() + entry.value.len()).sum::<usize>());
    }
}

#[test]
fn a_repeated_claim_is_not_granted_a_longer_ttl() {
    let acquire = |seconds| Command::Acquire {
        name: LockName { kind: LockKind::Command, name: "a".to_owned() },
        claim: Claim {
            id: SessionId([1; 16]),
            node: String::new(),
            holder: String::new(),
            ttl: Duration::from_secs(seconds),
        },
    };
    let mut state = State::default();
    assert_eq!(state.apply(2, acquire(5)), Outcome::Acquired { token: 2 });
    assert!(matches!(state.apply(3, acquire(60)), Outcome::Held { token: 2, .. }));
}
