//! Runs dispatchers against a replicated log: first single stories, then seeded meshes with deaths
//! and partitions.

use super::*;
use promql::series::Labels;
use std::collections::{BTreeMap, BTreeSet};
use text::hash::next_random;

type Log = BTreeMap<(String, String), Entry>;

/// Parses `NAME label=value …`.
pub(super) fn labels(text: &str) -> Labels {
    let pairs = text.split(' ').map(|word| word.split_once('=').unwrap_or(("alertname", word)));
    pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

fn receiver(name: &str, kind: Kind, options: RouteOptions) -> Receiver {
    Receiver { name: name.to_owned(), kind, server: String::new(), route: options.resolve(kind).unwrap() }
}

fn set_firing(facts: &mut Facts, text: &str, since: Option<Ms>) {
    let alert = Notice { labels: labels(text), starts_ms: since.unwrap_or(0), ..Notice::default() };
    match since {
        Some(_) => facts.firing.insert(alert.fingerprint(), alert),
        None => facts.firing.remove(&alert.fingerprint()),
    };
}

fn take_over(log: &Log) -> Dispatcher {
    let mut dispatcher = Dispatcher::default();
    for ((receiver, fingerprint), entry) in log {
        dispatcher.learn(receiver, fingerprint, Some(entry.clone()));
    }
    dispatcher
}

/// Runs one step, applies its writes to `log`, and returns its messages and the number of writes.
fn step(dispatcher: &mut Dispatcher, now: Ms, facts: &Facts, log: &mut Log) -> (Vec<(Notification, usize)>, usize) {
    let mut messages = Vec::new();
    let mut writes = 0;
    for action in dispatcher.step(now, facts) {
        match action {
            Action::Send { notification, detours } => messages.push((notification, detours)),
            Action::Store { receiver, fingerprint, entry } => {
                writes += 1;
                log.remove(&(receiver.clone(), fingerprint.clone()));
                log.extend(entry.map(|entry| ((receiver, fingerprint), entry)));
            }
        }
    }
    (messages, writes)
}

/// One notifier that steps only when [`Dispatcher::poll_timeout`] asks for it.
#[derive(Default)]
struct Story {
    now: Ms,
    facts: Facts,
    log: Log,
    dispatcher: Dispatcher,
    /// A message fails if its line contains one of these texts.
    refused: Vec<&'static str>,
    writes: usize,
}

impl Story {
    fn new(options: RouteOptions) -> Self {
        let receivers = vec![receiver("ops", Kind::Mail, options)];
        Self { facts: Facts { receivers, inhibitions: Inhibition::built_in(), ..Facts::default() }, ..Self::default() }
    }

    fn fire(&mut self, text: &str) -> &mut Self {
        set_firing(&mut self.facts, text, Some(self.now));
        self
    }

    fn resolve(&mut self, text: &str) -> &mut Self {
        set_firing(&mut self.facts, text, None);
        self
    }

    /// Returns the time, receiver and title of each attempt until `seconds`.
    fn until(&mut self, seconds: Ms) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            let (messages, writes) = step(&mut self.dispatcher, self.now, &self.facts, &mut self.log);
            self.writes += writes;
            for (message, _) in &messages {
                let line = format!("{} {} {}", self.now / 1_000, message.receiver, message.title());
                let is_refused = self.refused.iter().any(|text| line.contains(text));
                self.dispatcher.finished(self.now, &message.receiver, !is_refused);
                lines.push(if is_refused { format!("{} failed", self.now / 1_000) } else { line });
            }
            if messages.is_empty() {
                let next = self.dispatcher.poll_timeout().filter(|at| *at <= seconds * 1_000);
                self.now = next.unwrap_or(seconds * 1_000);
                if next.is_none() {
                    return lines;
                }
            }
        }
    }
}

const NOTHING: [&str; 0] = [];

#[test]
fn a_group_waits_collects_changes_repeats_and_resolves() {
    let mut story = Story::new(RouteOptions::default());
    assert_eq!(story.fire("Crash service=a").until(2), NOTHING);
    assert_eq!(story.fire("Crash service=b").until(10), ["3 ops [FIRING:2] Crash a"]);
    assert_eq!(story.fire("Crash service=c").until(100), ["63 ops [FIRING:3] Crash c"]);
    story.writes = 0;
    assert_eq!(story.until(20_000), ["14463 ops [FIRING:3] Crash a"]);
    assert_eq!(story.writes, 1);
    assert_eq!(story.resolve("Crash service=b").until(20_010), ["20003 ops [FIRING:2, RESOLVED:1] Crash b"]);
    story.resolve("Crash service=a").resolve("Crash service=c");
    assert_eq!(story.until(90_000), ["20063 ops [RESOLVED:2] Crash a"]);
    assert_eq!((story.log.len(), story.dispatcher.poll_timeout()), (0, None));
}

#[test]
fn changes_shorter_than_the_group_wait_cause_no_message() {
    let mut story = Story::new(RouteOptions::default());
    story.fire("Load").until(2);
    assert_eq!(story.resolve("Load").until(100), NOTHING);
    story.fire("Load").until(200);
    story.resolve("Load").until(202);
    assert_eq!(story.fire("Load").until(1_000), NOTHING);
}

#[test]
fn an_alert_that_ends_while_its_message_is_under_way_is_resolved() {
    let mut story = Story::new(RouteOptions::default());
    story.fire("Load node=a").until(2);
    story.fire("Load node=b").until(2);
    story.now = 3_000;
    assert_eq!(step(&mut story.dispatcher, story.now, &story.facts, &mut story.log).0.len(), 1);
    story.resolve("Load node=b").until(4);
    story.dispatcher.finished(story.now, "ops", true);
    assert_eq!(story.until(100), ["64 ops [FIRING:1, RESOLVED:1] Load b"]);
}

#[test]
fn each_dead_host_is_one_prompt_message() {
    let mut story = Story::new(RouteOptions::default());
    for service in 0..40 {
        story.fire(&format!("Crash node=n1 service=s{service}"));
    }
    story.until(1);
    assert_eq!(story.fire("NodeDown node=n1").until(10), ["4 ops [FIRING] NodeDown n1"]);
    assert_eq!(story.fire("NodeDown node=n2").until(100), ["13 ops [FIRING:2] NodeDown n2"]);
}

#[test]
fn a_silence_delays_the_message_until_its_end() {
    let mut story = Story::new(RouteOptions::default());
    let [id, created_by, comment] = [const { String::new() }; 3];
    let matchers = vec!["Load".parse().unwrap()];
    story.facts.silences = vec![Silence {
        id,
        matchers,
        starts_ms: 0,
        ends_ms: 50_000,
        updated_ms: 0,
        created_by,
        comment,
        project_id: None,
    }];
    assert_eq!(story.fire("Load").fire("Disk").until(100), ["3 ops [FIRING] Disk", "53 ops [FIRING] Load"]);
}

#[test]
fn a_receiver_that_is_down_delays_no_other_and_misses_nothing() {
    let mut story = Story::new(RouteOptions { send_resolved: Some(false), ..RouteOptions::default() });
    story.facts.receivers.push(receiver("chat", Kind::Slack, RouteOptions::default()));
    story.refused = vec!["ops"];
    let expected = ["3 failed", "3 chat [FIRING] Load", "4 failed", "6 failed", "10 failed", "18 failed", "34 failed"];
    assert_eq!(story.fire("Load").until(60), expected);
    assert_eq!(story.resolve("Load").until(100), ["63 chat [RESOLVED] Load", "64 failed", "94 failed"]);
    story.dispatcher = take_over(&story.log);
    story.refused.clear();
    assert_eq!(story.until(200), ["100 ops [RESOLVED] Load"]);
    assert_eq!(story.fire("Load").until(300).len(), 2);
    assert_eq!(story.resolve("Load").until(400), ["303 chat [RESOLVED] Load"]);
    assert!(story.log.is_empty());
}

#[test]
fn a_refused_message_blocks_no_other_group() {
    let mut story = Story::new(RouteOptions::default());
    story.refused = vec!["Disk"];
    assert_eq!(story.fire("Disk").fire("Load").until(4), ["3 failed", "4 ops [FIRING] Load", "4 failed"]);
}

#[test]
fn a_new_notifier_continues_the_wait_and_repeats_nothing() {
    let mut story = Story::new(RouteOptions::default());
    story.fire("Load").until(10);
    story.fire("Disk").until(12);
    story.dispatcher = take_over(&story.log);
    assert_eq!(story.until(100), ["13 ops [FIRING] Disk"]);
    story.facts.receivers.clear();
    story.until(101);
    assert!(story.log.is_empty());
}

#[test]
fn times_of_a_wrong_clock_hold_nothing_back() {
    let mut story = Story::new(RouteOptions::default());
    story.fire("Load").until(1);
    story.log.values_mut().for_each(|entry| entry.pending_ms = Some(Ms::MAX));
    story.dispatcher = take_over(&story.log);
    assert_eq!(story.until(10), ["4 ops [FIRING] Load"]);
}

/// The nodes that can reach each other, with their notifier and their copy of the log.
#[derive(Default)]
struct Side {
    log: Log,
    /// `None` from the death of the notifier until another node takes over.
    dispatcher: Option<Dispatcher>,
    /// The receiver and the outcome of each message whose answer is under way.
    answers: Vec<(String, bool)>,
}

/// A mesh with random alerts and faults, in steps of a second.
#[derive(Default)]
struct Model {
    random: u64,
    facts: Facts,
    sides: Vec<Side>,
    is_down: [bool; 2],
    /// The alerts that each receiver believes to be firing.
    beliefs: BTreeSet<(String, String)>,
    /// The alerts of which each receiver must still hear.
    owed: BTreeSet<(String, String)>,
    /// The alerts that an unplanned event may have left wrong until their next message.
    doubtful: BTreeSet<String>,
    needless: usize,
    faults: usize,
}

impl Model {
    fn chance(&mut self, one_in: u64) -> bool {
        next_random(&mut self.random).is_multiple_of(one_in)
    }

    fn disturb(&mut self, now: Ms, has_faults: bool) {
        if self.chance(15) {
            let number = next_random(&mut self.random);
            let since = self.chance(2).then_some(now);
            set_firing(&mut self.facts, &format!("A{} n={}", number % 3, number / 3 % 4), since);
        }
        if !has_faults {
            return;
        }
        for index in 0..self.is_down.len() {
            self.is_down[index] ^= self.chance(200);
        }
        for index in 0..self.sides.len() {
            if self.chance(100) {
                self.faults += 1;
                self.sides[index].dispatcher = None;
                self.sides[index].answers.clear();
            }
        }
        if self.sides.len() == 1 && self.chance(400) {
            self.sides.push(Side { log: self.sides[0].log.clone(), ..Side::default() });
        } else if self.chance(60) {
            self.heal();
        }
    }

    /// Merges the logs. Of two different entries, either may win.
    fn heal(&mut self) {
        let Some(other) = self.sides.drain(1..).next() else { return };
        self.faults += 1;
        let keys: BTreeSet<_> = other.log.keys().chain(self.sides[0].log.keys()).cloned().collect();
        for key in keys {
            let theirs = other.log.get(&key).cloned();
            let is_kept = |entry: Option<&Entry>| entry.is_some_and(|entry| entry.sent_ms.is_none());
            // A row that the other side never had is no conflict.
            let wins = if theirs.is_none() { !is_kept(self.sides[0].log.get(&key)) } else { true } && self.chance(2);
            self.doubtful.insert(key.1.clone());
            if wins || (is_kept(theirs.as_ref()) && !self.sides[0].log.contains_key(&key)) {
                let Side { log, dispatcher, .. } = &mut self.sides[0];
                dispatcher.iter_mut().for_each(|dispatcher| dispatcher.learn(&key.0, &key.1, theirs.clone()));
                log.remove(&key);
                log.extend(theirs.map(|entry| (key, entry)));
            }
        }
    }

    fn run_side(&mut self, index: usize, now: Ms) {
        let takes_over = self.chance(5);
        let Side { log, dispatcher, answers } = &mut self.sides[index];
        if dispatcher.is_none() && takes_over {
            *dispatcher = Some(take_over(log));
        }
        let Some(dispatcher) = dispatcher else { return };
        for (receiver, is_delivered) in answers.drain(..) {
            dispatcher.finished(now, &receiver, is_delivered);
        }
        for (message, detours) in step(dispatcher, now, &self.facts, log).0 {
            let position = usize::from(message.receiver == "1");
            // One of three nodes has no way to the second receiver.
            let is_delivered = !self.is_down[position] && (position == 0 || detours % 3 != 0);
            answers.push((message.receiver.clone(), is_delivered));
            let before = self.beliefs.clone();
            for alert in message.alerts.iter().filter(|_| is_delivered) {
                let key = (message.receiver.clone(), alert.fingerprint());
                assert!(alert.ends_ms.is_none() || !self.facts.firing.contains_key(&key.1), "a false end at {now}");
                self.owed.remove(&key);
                if alert.ends_ms.is_none() {
                    self.beliefs.insert(key)
                } else {
                    self.beliefs.remove(&key)
                };
            }
            let is_news = |alert: &Notice| alert.ends_ms.is_some() || now - alert.starts_ms < 70_000;
            let is_needless = is_delivered && before == self.beliefs && !message.alerts.iter().any(is_news);
            self.needless += usize::from(is_needless && message.reason != Reason::Repeat);
        }
        // An alert that a notifier has held for the group wait must be told, whatever happens next.
        for (key, entry) in log.iter().filter(|(key, _)| self.facts.firing.contains_key(&key.1)) {
            if entry.sent_ms.is_none()
                && entry.pending_ms == Some(now.wrapping_sub(3_000))
                && !self.beliefs.contains(key)
            {
                self.owed.insert(key.clone());
            }
        }
    }
}

#[test]
fn receivers_learn_everything_despite_deaths_and_partitions() {
    const CALM_S: Ms = 1_200;
    for seed in 0..24 {
        let has_faults = seed % 6 != 0;
        let options = || RouteOptions { repeat_interval_ms: Some(600_000), ..RouteOptions::default() };
        let receivers = vec![receiver("0", Kind::Mail, options()), receiver("1", Kind::Webhook, options())];
        let facts = Facts { receivers, ..Facts::default() };
        let mut model = Model { random: seed, facts, sides: vec![Side::default()], ..Model::default() };
        for second in 0..CALM_S + 800 {
            if second < CALM_S {
                model.disturb(second * 1_000, has_faults);
            } else {
                model.heal();
                model.is_down = [false; 2];
            }
            (0..model.sides.len()).for_each(|index| model.run_side(index, second * 1_000));
        }
        let firing = model.facts.firing.keys().flat_map(|key| ["0", "1"].map(|name| (name.to_owned(), key.clone())));
        let firing: BTreeSet<_> = firing.collect();
        assert!(model.sides[0].log.keys().eq(&firing), "seed {seed}: the log differs from the alerts");
        assert!(model.beliefs.is_superset(&firing), "seed {seed}: a receiver misses a firing alert");
        let is_certain = |key: &&(String, String)| !model.doubtful.contains(&key.1);
        assert_eq!(model.beliefs.difference(&firing).find(is_certain), None, "seed {seed}: an end was lost");
        assert_eq!(model.owed.iter().find(is_certain), None, "seed {seed}: an alert was lost");
        assert!(model.needless <= 2 * model.faults, "seed {seed}: {} needless messages", model.needless);
    }
}
