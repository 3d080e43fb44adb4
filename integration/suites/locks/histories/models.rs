//! The sequential behaviour of a key and of a lock, and histories of both for the checker.
//!
//! A request without an answer may take effect at any later time, or never. It therefore stays
//! open until the end of the history, where an effect is the same as none.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use todc_utils::{Action, History, Specification, WGLChecker};

/// Orders the calls and responses of all threads.
static CLOCK: AtomicU64 = AtomicU64::new(0);

pub(super) fn tick() -> u64 {
    CLOCK.fetch_add(1, Ordering::SeqCst)
}

/// The operations on one object, each with the times of its call and of its response.
pub(super) struct Record<S: Specification>(Mutex<Vec<(u64, u64, S::Operation)>>);

impl<S: Specification> Record<S> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Vec::new()))
    }

    /// Adds an operation that was called at `called` and has just returned.
    pub(super) fn add(&self, called: u64, is_answered: bool, operation: S::Operation) {
        let answered = if is_answered { tick() } else { u64::MAX };
        self.0.lock().unwrap().push((called, answered, operation));
    }

    pub(super) fn operations(&self) -> Vec<(u64, u64, S::Operation)> {
        self.0.lock().unwrap().clone()
    }
}

pub(super) fn is_linearizable<S: Specification>(operations: &[(u64, u64, S::Operation)]) -> bool {
    let mut actions = Vec::new();
    for (process, (called, answered, operation)) in operations.iter().enumerate() {
        actions.push((called, process, Action::Call(operation.clone())));
        actions.push((answered, process, Action::Response(operation.clone())));
    }
    actions.sort_by_key(|(time, ..)| **time);
    let actions = actions.into_iter().map(|(_, process, action)| (process, action)).collect();
    WGLChecker::<S>::is_linearizable(History::from_actions(actions))
}

/// A key. Each value is written once, so it stands for its version. A missing key reads as 0.
pub(super) struct Key;

#[derive(Debug, Clone, Copy)]
pub(super) enum KeyOperation {
    Read(u64),
    Write(u64),
    Swap { from: u64, to: u64, swapped: Option<bool> },
}

impl Specification for Key {
    type State = u64;
    type Operation = KeyOperation;

    fn init() -> u64 {
        0
    }

    fn apply(operation: &KeyOperation, &value: &u64) -> (bool, u64) {
        match *operation {
            KeyOperation::Read(read) => (read == value, value),
            KeyOperation::Write(written) => (true, written),
            KeyOperation::Swap { from, to, swapped } => {
                let matches = from == value;
                (swapped.is_none_or(|swapped| swapped == matches), if matches { to } else { value })
            }
        }
    }
}

/// A lock that does not expire.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(super) struct Lock {
    holder: Option<usize>,
    /// The highest token that a client has seen.
    token: u64,
    /// True if `token` is the token of `holder`.
    is_seen: bool,
}

#[derive(Debug, Clone, Copy)]
pub(super) enum LockOperation {
    /// The answer says whether `client` has the lock, and has the holder's token.
    Acquire {
        client: usize,
        answer: Option<(bool, u64)>,
    },
    Renew {
        client: usize,
        held: bool,
    },
    Release {
        client: usize,
        held: Option<bool>,
    },
}

impl Specification for Lock {
    type State = Self;
    type Operation = LockOperation;

    fn init() -> Self {
        Self::default()
    }

    fn apply(operation: &LockOperation, &lock: &Self) -> (bool, Self) {
        match *operation {
            LockOperation::Acquire { client, answer } => {
                let lock = Self { holder: lock.holder.or(Some(client)), ..lock };
                let Some((acquired, token)) = answer else { return (true, lock) };
                let fits = if lock.is_seen { token == lock.token } else { token > lock.token };
                (fits && acquired == (lock.holder == Some(client)), Self { token, is_seen: true, ..lock })
            }
            LockOperation::Renew { client, held } => (held == (lock.holder == Some(client)), lock),
            LockOperation::Release { client, held } => {
                let holds = lock.holder == Some(client);
                let after = if holds { Self { holder: None, is_seen: false, ..lock } } else { lock };
                (held.is_none_or(|held| held == holds), after)
            }
        }
    }
}

#[test]
fn the_model_of_a_lock_refuses_two_holders_and_a_falling_token() {
    let acquire = |client, token| LockOperation::Acquire { client, answer: Some((true, token)) };
    let release = |held| LockOperation::Release { client: 0, held };
    assert!(!is_linearizable::<Lock>(&[(0, 1, acquire(0, 5)), (4, 5, acquire(1, 6))]));
    assert!(!is_linearizable::<Lock>(&[(0, 1, acquire(0, 5)), (2, 3, release(Some(true))), (4, 5, acquire(1, 5))]));
    assert!(is_linearizable::<Lock>(&[(0, 1, acquire(0, 5)), (2, u64::MAX, release(None)), (4, 5, acquire(1, 6))]));
}
