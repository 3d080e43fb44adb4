//! Clients on three nodes use one key and one lock while a node fails. The WGL checker of
//! `todc-utils` then judges their histories. `cargo xtask soak locks` runs many rounds.

mod models;

use crate::mesh::rig::{Mesh, Node, PATIENCE};
use integration::{Host, Random, eventually, pace};
use models::{Key, KeyOperation, Lock, LockOperation, Record, is_linearizable, tick};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// The pause between two requests of a client.
const RHYTHM: Duration = Duration::from_millis(40);
/// The checker's work can double with each unanswered write. A client only reads after this many.
const UNANSWERED_MAX: usize = 2;
/// The number of answers that a node must give in each phase of a round.
const ANSWERS: usize = 30;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Partition,
    Pause,
    Kill,
    /// All nodes lose their power and their unflushed writes.
    Blackout,
    PowerCut,
}

enum Reply {
    Done(Value),
    Conflict,
    /// The request may take effect.
    Unknown,
    NotSent,
}

fn send(node: &Node, method: &str, path: &str, body: &str) -> Reply {
    let Ok(mut stream) = UnixStream::connect(node.host.root().join("run/node.sock")) else { return Reply::NotSent };
    let head = format!("Host: node\r\nContent-Type: application/json\r\nContent-Length: {}", body.len());
    let mut text = String::new();
    let _ = stream
        .set_read_timeout(Some(PATIENCE))
        .and_then(|()| stream.write_all(format!("{method} /v1/{path} HTTP/1.0\r\n{head}\r\n\r\n{body}").as_bytes()))
        .and_then(|()| stream.read_to_string(&mut text));
    let document = text.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok());
    match (text.split(' ').nth(1), document) {
        (Some("200"), Some(document)) => Reply::Done(document),
        (Some("409"), _) => Reply::Conflict,
        (Some(status), _) if status.starts_with('4') => panic!("{method} {path}: {text}"),
        _ => Reply::Unknown,
    }
}

/// Waits until three voters have a leader, and returns its position.
pub(super) fn leader(mesh: &Mesh) -> usize {
    eventually("three voters have a leader", PATIENCE * 2, || {
        let status = mesh.nodes[0].shoal(["lock", "status", "-o", "json"]).run().stdout;
        let status: Value = serde_json::from_str(&status).ok()?;
        let followers = status["voters"].as_array()?.iter().filter(|voter| voter["role"] == "follower").count();
        mesh.nodes.iter().position(|node| status["leader"] == node.name).filter(|_| followers == 2)
    })
}

/// One fault, with a key and a lock of its own.
struct Round<'a> {
    mesh: &'a Mesh,
    name: String,
    key: Record<Key>,
    lock: Record<Lock>,
    /// The number of answered requests of each node.
    answers: [AtomicUsize; 3],
    is_over: AtomicBool,
}

/// Ends the clients, also when the test panics.
struct End<'a>(&'a AtomicBool);

impl Drop for End<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl Round<'_> {
    fn send(&self, node: usize, method: &str, path: &str, body: &str) -> Reply {
        let reply = send(&self.mesh.nodes[node], method, path, body);
        if matches!(reply, Reply::Done(_) | Reply::Conflict) {
            self.answers[node].fetch_add(1, Ordering::SeqCst);
        }
        reply
    }

    fn goes_on(&self) -> bool {
        pace(RHYTHM);
        !self.is_over.load(Ordering::SeqCst)
    }

    /// Returns the key's value and version.
    fn read(&self, node: usize, options: &str) -> Option<(u64, u64)> {
        let path = format!("consistent-kv?prefix={}{options}", self.name);
        let Reply::Done(keys) = self.send(node, "GET", &path, "") else { return None };
        let value = keys[0]["value"].as_str().map_or(0, |text| text.parse().expect("a number was written"));
        Some((value, keys[0]["version"].as_u64().unwrap_or(0)))
    }

    /// Writes a new value, over the value and version `seen` if given. Returns `None` if the result
    /// is unknown.
    fn write(&self, node: usize, seen: Option<(u64, u64)>) -> Option<bool> {
        let called = tick();
        let to = called + 1;
        let condition = seen.map(|(_, version)| format!("?over={version}")).unwrap_or_default();
        let swapped = match self.send(node, "PUT", &format!("consistent-kv/{}{condition}", self.name), &to.to_string())
        {
            Reply::Done(_) => Some(true),
            Reply::Conflict => Some(false),
            Reply::Unknown => None,
            Reply::NotSent => return Some(false),
        };
        let operation = seen.map_or(KeyOperation::Write(to), |(from, _)| KeyOperation::Swap { from, to, swapped });
        self.key.add(called, swapped.is_some(), operation);
        swapped
    }

    fn use_key(&self, node: usize, mut random: Random) {
        let mut seen = (0, 0);
        let mut unanswered = 0;
        while self.goes_on() {
            let choice = if unanswered < UNANSWERED_MAX { random.below(6) } else { 0 };
            if choice >= 3 {
                unanswered += usize::from(self.write(node, Some(seen).filter(|_| choice < 5)).is_none());
                continue;
            }
            let called = tick();
            if let Some(read) = self.read(node, "") {
                self.key.add(called, true, KeyOperation::Read(read.0));
                seen = read;
            }
        }
    }

    fn use_lock(&self, client: usize, mut random: Random) {
        let id = format!("00000000-0000-0000-0000-{client:012}");
        let claim = json!({"id": id, "holder": "test", "ttl_ms": 3_600_000}).to_string();
        let proof = json!({"id": id}).to_string();
        let post = |path: &str, body: &str| self.send(client, "POST", &format!("{path}/{}", self.name), body);
        let mut may_hold = false;
        let mut unanswered = 0;
        while self.goes_on() {
            let called = tick();
            let (path, body) = match random.below(4) {
                _ if unanswered >= 2 * UNANSWERED_MAX => ("lock-renewals", &proof),
                0 => ("lock-renewals", &proof),
                _ if may_hold => ("lock-releases", &proof),
                _ => ("locks", &claim),
            };
            let reply = post(path, body);
            let held = matches!(reply, Reply::Done(_));
            let is_answered = !matches!(reply, Reply::Unknown);
            let operation = match (path, reply) {
                (_, Reply::NotSent) | ("lock-renewals", Reply::Unknown) => continue,
                ("lock-renewals", _) => LockOperation::Renew { client, held },
                ("lock-releases", _) => {
                    may_hold = !is_answered;
                    LockOperation::Release { client, held: is_answered.then_some(held) }
                }
                (_, Reply::Done(attempt)) => {
                    may_hold = attempt["acquired"] == true;
                    let token = attempt["lock"]["token"].as_u64().expect("a lock has a token");
                    LockOperation::Acquire { client, answer: Some((may_hold, token)) }
                }
                _ => {
                    may_hold = true;
                    LockOperation::Acquire { client, answer: None }
                }
            };
            unanswered += usize::from(!is_answered);
            self.lock.add(called, is_answered, operation);
        }
    }

    fn await_answers(&self, except: Option<usize>) {
        let count = |node: usize| self.answers[node].load(Ordering::SeqCst);
        let before = [0, 1, 2].map(count);
        for node in (0..3).filter(|node| Some(*node) != except) {
            let what = format!("n{} answers in {}", node + 1, self.name);
            eventually(&what, PATIENCE * 2, || (count(node) >= before[node] + ANSWERS).then_some(()));
        }
    }

    /// Injects the fault and repairs it. Returns a stale read if the fault allows one.
    fn suffer(&self, fault: Fault, victim: usize) -> Option<(u64, u64, KeyOperation)> {
        let node = &self.mesh.nodes[victim];
        let agent = Pid::from_raw(node.agent());
        let signal = |signal| kill(agent, signal).expect("the node runs");
        let restart = |node: &Node| {
            node.host.power_on();
            node.up(None);
        };
        match fault {
            Fault::Partition => self.mesh.lan.cable(node.plug, false),
            Fault::Pause => signal(Signal::SIGSTOP),
            Fault::Kill => signal(Signal::SIGKILL),
            Fault::PowerCut => node.host.power_off(),
            Fault::Blackout => {
                std::thread::scope(|scope| {
                    self.mesh.nodes.iter().for_each(|node| drop(scope.spawn(|| node.host.power_off())));
                });
                self.mesh.nodes.iter().for_each(restart);
                return None;
            }
        }
        self.await_answers(Some(victim));
        match fault {
            Fault::Partition => {
                eventually("the majority writes", PATIENCE, || self.write((victim + 1) % 3, None).filter(|done| *done));
                let called = tick();
                let (value, _) = self.read(victim, "&stale=1").expect("a stale read needs no majority");
                let read = (called, tick(), KeyOperation::Read(value));
                self.mesh.lan.cable(node.plug, true);
                return Some(read);
            }
            Fault::Pause => signal(Signal::SIGCONT),
            Fault::Kill | Fault::PowerCut | Fault::Blackout => restart(node),
        }
        None
    }
}

#[test]
fn histories_under_faults_are_linearizable() {
    const FAULTS: [Fault; 5] = [Fault::Partition, Fault::Pause, Fault::Kill, Fault::Blackout, Fault::PowerCut];
    let rounds = std::env::var("SHOAL_LOCK_ROUNDS").map_or(4, |text| text.parse().expect("a number of rounds"));
    let mesh = Mesh::of((0..3).map(|_| (Host::new("node").with_disk(256), &[][..])).collect());
    let _ = mesh.nodes[0].shoal(["kv", "--consistent", "put", "first", "1"]).ok();
    for (number, fault) in (0..rounds).zip(FAULTS.into_iter().cycle()) {
        // Two of three passes through the faults hit the leader.
        let victim = (leader(&mesh) + usize::from(number / FAULTS.len() % 3 == 2)) % 3;
        let round = Round {
            mesh: &mesh,
            name: format!("round-{number}-{fault:?}"),
            key: Record::new(),
            lock: Record::new(),
            answers: Default::default(),
            is_over: AtomicBool::new(false),
        };
        let stale = std::thread::scope(|scope| {
            let round = &round;
            let _end = End(&round.is_over);
            let random = |client: usize| Random::new(&format!("{number} {client}"));
            for client in 0..6 {
                scope.spawn(move || round.use_key(client % 3, random(client)));
            }
            for client in 0..3 {
                scope.spawn(move || round.use_lock(client, random(6 + client)));
            }
            round.await_answers(None);
            let stale = round.suffer(fault, victim);
            round.await_answers(None);
            stale
        });
        let mut key = round.key.operations();
        let lock = round.lock.operations();
        let answered = key.iter().map(|one| one.1).chain(lock.iter().map(|one| one.1));
        let unanswered = answered.filter(|time| *time == u64::MAX).count();
        println!("{} of n{}: {} operations, {unanswered} unanswered", round.name, victim + 1, key.len() + lock.len());
        assert!(is_linearizable::<Key>(&key), "{}: {key:?}", round.name);
        assert!(is_linearizable::<Lock>(&lock), "{}: {lock:?}", round.name);
        if let Some(read) = stale {
            key.push(read);
            assert!(!is_linearizable::<Key>(&key), "the checker accepts the stale read {read:?}: {key:?}");
        }
    }
}
