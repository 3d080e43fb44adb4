//! Simulations of whole groups under tokio's paused clock.
//!
//! `SHOAL_SEEDS=N` runs N seeds of each random test. A seed fixes the faults, but neither the order
//! of tasks nor the nodes' own random numbers.

mod disk;
mod histories;
mod scenarios;
mod world;

use std::time::Duration;

use locks::{Claim, Command, Content, KeyOperation, Lease, LockKind, LockName, Outcome, SessionId, Verb};
use tokio::time::{Instant, sleep};

use crate::{Consistency, Error, Group};

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Runs `test` for each seed, on a runtime of its own.
fn for_seeds<F: Future<Output = ()>>(default: u64, test: impl Fn(u64) -> F) {
    let count = std::env::var("SHOAL_SEEDS").map_or(default, |count| count.parse().unwrap());
    for seed in 0..count {
        println!("seed {seed}");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(test(seed));
    }
}

async fn eventually<T>(what: &str, within: Duration, mut test: impl AsyncFnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(result) = test().await {
            return result;
        }
        assert!(Instant::now() < deadline, "not within {within:?}: {what}");
        sleep(Duration::from_millis(250)).await;
    }
}

fn write(key: &str, verb: Verb) -> Command {
    Command::Key(KeyOperation { key: key.to_owned(), verb })
}

fn content(value: u8) -> Content {
    Content { value: vec![value], flags: 0 }
}

async fn put(group: &Group, key: &str, value: u8) -> Result<Outcome, Error> {
    group.apply(write(key, Verb::Set(content(value)))).await
}

async fn get(group: &Group, consistency: Consistency, key: &str) -> Result<Option<u8>, Error> {
    group.read(consistency, |state| state.get(key).map(|entry| entry.value[0])).await
}

fn lock_name(name: &str) -> LockName {
    LockName { kind: LockKind::Command, name: name.to_owned() }
}

/// Returns a claim to a lock, and the lease that renews it.
fn claim(name: &str, id: SessionId, ttl: Duration) -> (Command, Lease) {
    let claim = Claim { id, node: String::new(), holder: String::new(), ttl };
    (Command::Acquire { name: lock_name(name), claim }, Lease::Lock { name: lock_name(name), id })
}
