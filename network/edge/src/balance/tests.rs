//! Tests of the balancer. The decisions run on a made-up clock.

use super::state::{Choice, Demand, State};
use super::*;
use futures::FutureExt;
use http::StatusCode;
use routes::snapshot::Pool;
use serde_json::{Value, json};

const OK: Outcome = Outcome::Answered(StatusCode::OK);

/// Builds a route and its snapshot. Each target is a name, a weight, and one letter for each
/// backend. A repeated letter raises the backend's weight. Capitals run on the local node.
fn setup(balancing: &Value, targets: &[(&str, u32, &str)]) -> (Route, Snapshot) {
    let endpoint = |name: &str| Endpoint { service: name.to_owned(), port: 80 };
    let backends = |letters: &str| {
        let backend = |run: &[u8]| Backend {
            name: char::from(run[0]).to_string(),
            address: ([10, 0, 0, run[0]], 80).into(),
            node: if run[0].is_ascii_uppercase() { "here" } else { "there" }.to_owned(),
            weight: run.len().try_into().unwrap(),
        };
        letters.as_bytes().chunk_by(|a, b| a == b).map(backend).collect()
    };
    let pools = targets.iter().map(|(name, _, letters)| Pool {
        endpoint: endpoint(name),
        backends: backends(letters),
        wakes: name.starts_with("sleep"),
    });
    let snapshot = Snapshot { node: "here".to_owned(), pools: pools.collect(), ..Snapshot::default() };
    let targets: Vec<_> =
        targets.iter().map(|(name, weight, _)| json!({"endpoint": endpoint(name), "weight": weight})).collect();
    let route =
        json!({"name": "web", "rule": "PathPrefix(`/`)", "targets": targets, "upstream": {"balancing": balancing}});
    (serde_json::from_value(route).unwrap(), snapshot)
}

struct Rig {
    balancing: Value,
    state: State,
    now: Instant,
}

impl Rig {
    fn new(balancing: Value, letters: &str) -> Self {
        Self::with_targets(balancing, &[("web", 1, letters)])
    }

    fn with_targets(balancing: Value, targets: &[(&str, u32, &str)]) -> Self {
        let mut rig = Self { balancing, state: State::new(7), now: Instant::now() };
        rig.update(targets);
        rig
    }

    fn update(&mut self, targets: &[(&str, u32, &str)]) {
        let (route, snapshot) = setup(&self.balancing, targets);
        self.state.update(self.now, &route, &snapshot);
    }

    fn pass(&mut self, milliseconds: u64) {
        self.now += Duration::from_millis(milliseconds);
    }

    fn open(&mut self, demand: Demand) -> Result<Choice, Unavailable> {
        self.state.admit(self.now, demand, &[])
    }

    fn close(&mut self, choice: &Choice, outcome: Outcome) -> String {
        self.state.report(self.now, choice, outcome);
        self.state.release(choice);
        choice.backend.name.clone()
    }

    fn request(&mut self, demand: Demand) -> String {
        let choice = self.open(demand).unwrap();
        self.close(&choice, OK)
    }

    /// Sends requests one after the other. The backends in `broken` give `outcome`.
    fn run_with(&mut self, count: usize, broken: &str, outcome: Outcome) -> String {
        let one = |_| match self.open(Demand::default()) {
            Ok(choice) => self.close(&choice, if broken.contains(&choice.backend.name) { outcome } else { OK }),
            Err(_) => "-".to_owned(),
        };
        (0..count).map(one).collect()
    }

    fn run(&mut self, count: usize) -> String {
        self.run_with(count, "", OK)
    }

    /// Returns the backend of each of 3,000 keys.
    fn hashed(&mut self) -> String {
        (0..3000u32).map(|key| self.request(Demand { key: Some(hash::of(&key.to_be_bytes())), pin: None })).collect()
    }

    fn ejected(&self) -> String {
        self.state
            .members()
            .filter(|(_, member)| member.is_ejected(self.now))
            .map(|(_, member)| &*member.backend.name)
            .collect()
    }
}

fn count(names: &str, name: char) -> usize {
    names.matches(name).count()
}

/// Returns the demand of a client that sends back the cookie of `choice`.
fn returning(choice: &Choice) -> Demand {
    let pair = choice.cookie.as_ref().unwrap().to_str().unwrap().split(';').next().unwrap();
    Demand { key: None, pin: sticky::Pin::parse(pair.split_once('=').unwrap().1.as_bytes()) }
}

#[test]
fn round_robin_interleaves_by_weight() {
    assert_eq!(Rig::new(json!({}), "abc").run(6), "abcabc");
    assert_eq!(Rig::new(json!({}), "aaaaabc").run(14), "aabacaaaabacaa");
}

#[test]
fn a_new_snapshot_keeps_the_turn_and_the_open_requests() {
    let mut rig = Rig::new(json!({"max_requests": 1}), "abc");
    let held = rig.open(Demand::default()).unwrap();
    for expected in ["b", "c", "b"] {
        rig.update(&[("web", 1, "abc")]);
        assert_eq!(rig.run(1), expected);
    }
    rig.update(&[("web", 1, "a")]);
    assert_eq!(rig.run(1), "-");
    rig.close(&held, OK);
    assert_eq!(rig.run(1), "a");
}

#[test]
fn least_connections_avoids_a_busy_backend_and_respects_weights() {
    let mut rig = Rig::new(json!({"algorithm": "least_conn"}), "abc");
    let _held = rig.open(Demand::default()).unwrap();
    assert_eq!(rig.run(4), "bcbc");
    let mut rig = Rig::new(json!({"algorithm": "least_conn"}), "aaab");
    let open: String = (0..40).map(|_| rig.open(Demand::default()).unwrap().backend.name.clone()).collect();
    assert_eq!(count(&open, 'a'), 30);
}

#[test]
fn latency_avoids_a_slow_backend_until_its_estimate_has_decayed() {
    let mut rig = Rig::new(json!({"algorithm": "latency"}), "abc");
    let mut run = |slow_ms| -> String {
        let one = |_| {
            let choice = rig.open(Demand::default()).unwrap();
            rig.pass(if choice.backend.name == "a" { slow_ms } else { 10 });
            rig.close(&choice, OK)
        };
        (0..3000).map(one).collect()
    };
    assert!((1..10).contains(&count(&run(200), 'a')));
    assert!(count(&run(10), 'a') > 100);
}

#[test]
fn latency_does_not_favour_a_backend_that_fails_quickly() {
    let mut rig = Rig::new(json!({"algorithm": "latency"}), "ab");
    let one = |_| {
        let choice = rig.open(Demand::default()).unwrap();
        let (ms, status) = if choice.backend.name == "a" { (1, StatusCode::BAD_GATEWAY) } else { (10, StatusCode::OK) };
        rig.pass(ms);
        rig.close(&choice, Outcome::Answered(status))
    };
    assert!(count(&(0..300).map(one).collect::<String>(), 'a') < 20);
}

#[test]
fn a_change_of_one_replica_moves_only_its_own_clients() {
    let mut rig = Rig::new(json!({"algorithm": {"hash": "address"}}), "abcd");
    let before = rig.hashed();
    assert!("abcd".chars().all(|name| (650..850).contains(&count(&before, name))));
    rig.update(&[("web", 1, "abd")]);
    assert!(before.chars().zip(rig.hashed().chars()).all(|(old, new)| old == new || old == 'c'));
    rig.update(&[("web", 1, "abcde")]);
    assert!(before.chars().zip(rig.hashed().chars()).all(|(old, new)| old == new || new == 'e'));
}

#[test]
fn hashing_is_equal_on_all_nodes_and_respects_weights() {
    let hashed = |letters| Rig::new(json!({"algorithm": {"hash": "path"}}), letters).hashed();
    assert!(hashed("abc") == hashed("cab"));
    assert!((2150..2350).contains(&count(&hashed("aaab"), 'a')));
    // Nodes with different versions must agree too.
    assert_eq!(hash::of(b""), 0xf52a_15e9_a9b5_e89b);
}

#[test]
fn a_hot_key_overflows_only_under_load() {
    let mut rig = Rig::new(json!({"algorithm": {"hash": "path"}}), "abcd");
    let demand = Demand { key: Some(1), pin: None };
    let open: String = (0..400).map(|_| rig.open(demand).unwrap().backend.name.clone()).collect();
    assert_eq!(open.matches(&open[..1]).count(), 125);
    assert_eq!(open[..32], open[..1].repeat(32));
}

#[test]
fn a_cookie_is_valid_on_another_node_and_is_replaced_when_its_backend_leaves() {
    let balancing = json!({"sticky": {"name": "lb", "secure": true, "same_site": "lax", "max_age_s": 60}});
    let first = Rig::new(balancing.clone(), "abc").open(Demand::default()).unwrap();
    let cookie = first.cookie.as_ref().unwrap().to_str().unwrap();
    assert!(cookie.starts_with("lb=1") && cookie.ends_with("; Path=/; Max-Age=60; Secure; SameSite=Lax"), "{cookie}");
    let mut other = Rig::new(balancing, "cba");
    for _ in 0..3 {
        let choice = other.open(returning(&first)).unwrap();
        assert_eq!((&*choice.backend.name, choice.cookie), ("a", None));
    }
    other.update(&[("web", 1, "cb")]);
    assert!(other.open(returning(&first)).unwrap().cookie.is_some());
}

#[test]
fn a_canary_gets_its_share_whatever_the_number_of_replicas() {
    let mut rig = Rig::with_targets(json!({}), &[("stable", 9, "a"), ("canary", 1, "xy")]);
    let names = rig.run(100);
    assert_eq!(['a', 'x', 'y'].map(|name| count(&names, name)), [90, 5, 5]);
    rig.update(&[("stable", 9, "a"), ("canary", 1, "")]);
    assert_eq!(rig.run(20), "a".repeat(20));
}

#[test]
fn a_target_with_weight_zero_serves_only_its_sticky_clients() {
    let mut rig = Rig::with_targets(json!({"sticky": {}}), &[("blue", 1, "a"), ("green", 0, "x")]);
    let client = returning(&rig.open(Demand::default()).unwrap());
    assert_eq!(rig.run(3), "aaa");
    rig.update(&[("blue", 0, "a"), ("green", 1, "x")]);
    assert_eq!(rig.run(3) + &rig.request(client), "xxxa");
    rig.update(&[("blue", 0, "a"), ("green", 1, "")]);
    assert_eq!(rig.open(Demand::default()).unwrap_err(), Unavailable::NoBackend);
    // The client's backend is replaced, and the client stays with its target.
    rig.update(&[("blue", 1, "b"), ("green", 99, "x")]);
    assert_eq!(rig.request(client), "b");
}

#[test]
fn local_backends_come_first_while_they_work() {
    let mut rig = Rig::new(json!({"local_first": true}), "aBC");
    assert_eq!(rig.run(4), "BCBC");
    assert_eq!(rig.run_with(8, "BC", Outcome::Unreachable), "BCBCBCaa");
}

#[test]
fn a_failing_backend_is_ejected_for_longer_each_time_until_it_answers() {
    let mut rig = Rig::new(json!({}), "ab");
    assert_eq!(count(&rig.run_with(20, "a", Outcome::Failed), 'a'), 3);
    rig.update(&[("web", 1, "ab")]);
    for (pause_ms, attempts) in [(3999, 0), (1, 1), (7999, 0), (1, 1)] {
        rig.pass(pause_ms);
        assert_eq!(count(&rig.run_with(20, "a", Outcome::Failed), 'a'), attempts);
    }
    rig.pass(16_000);
    assert_eq!(count(&rig.run(20), 'a'), 10);
}

#[test]
fn ejection_never_takes_all_backends() {
    for (outcome, ejected) in
        [(Outcome::Unreachable, 3), (Outcome::Failed, 2), (Outcome::Answered(StatusCode::BAD_GATEWAY), 0)]
    {
        let mut rig = Rig::new(json!({}), "abcd");
        assert!(!rig.run_with(50, "abcd", outcome).contains('-'));
        assert_eq!(rig.ejected().len(), ejected);
    }
}

#[test]
fn a_request_tries_ejected_backends_last() {
    let mut rig = Rig::new(json!({}), "ab");
    rig.run_with(6, "a", Outcome::Unreachable);
    let mut tried = Vec::new();
    for expected in ["b", "a"] {
        let choice = rig.state.admit(rig.now, Demand::default(), &tried).unwrap();
        assert_eq!(choice.backend.name, expected);
        tried.push(choice.backend.address);
    }
    assert_eq!(rig.state.admit(rig.now, Demand::default(), &tried).unwrap_err(), Unavailable::AllTried);
}

#[test]
fn the_share_of_a_new_backend_grows_during_slow_start() {
    let mut rig = Rig::new(json!({"slow_start_ms": 10_000}), "a");
    rig.update(&[("web", 1, "ab")]);
    for (pause_ms, share) in [(0, 1), (2500, 25), (7500, 100), (60_000, 100)] {
        rig.pass(pause_ms);
        assert_eq!(count(&rig.run(100 + share), 'b'), share);
    }
}

#[test]
fn the_circuit_opens_and_a_good_trial_closes_it() {
    let mut rig = Rig::new(json!({"circuit_breaker": {"failure_percent": 50, "open_ms": 1000}}), "a");
    let error = Outcome::Answered(StatusCode::INTERNAL_SERVER_ERROR);
    rig.run(100);
    // Old successes no longer count.
    rig.pass(10_000);
    assert_eq!(rig.run(6) + &rig.run_with(8, "a", error), "aaaaaaaaaaaa--");
    rig.update(&[("web", 1, "a")]);
    assert_eq!(rig.open(Demand::default()).unwrap_err(), Unavailable::CircuitOpen);
    rig.pass(1000);
    assert_eq!(rig.run_with(3, "a", error), "a--");
    rig.pass(1000);
    assert_eq!(rig.run(3), "aaa");
}

#[test]
fn a_refusal_that_another_backend_makes_up_for_leaves_the_circuit_closed() {
    let mut rig = Rig::new(json!({"circuit_breaker": {"failure_percent": 1, "open_ms": 1000}}), "ab");
    assert!(!(rig.run(20) + &rig.run_with(20, "a", Outcome::Unreachable)).contains('-'));
}

fn client() -> Client {
    Client {
        peer: ([192, 0, 2, 1], 1).into(),
        local: ([192, 0, 2, 2], 80).into(),
        port: 80,
        tls: None,
        login: Default::default(),
    }
}

fn balancer(balancing: &Value, letters: &str, previous: Option<&Balancer>) -> Balancer {
    let (route, snapshot) = setup(balancing, &[("web", 1, letters)]);
    Balancer::new(&route, &snapshot, previous)
}

#[tokio::test]
async fn the_queue_is_bounded_and_served_in_order() {
    let settings = json!({"max_requests": 1, "queue_length": 3, "queue_ms": 600_000});
    let balancer = balancer(&settings, "a", None);
    let client = client();
    let pick = || Box::pin(balancer.pick(&client, None, &[]));
    let held = pick().await.unwrap();
    let mut waiting = [pick(), pick(), pick()];
    assert!(waiting.iter_mut().all(|request| request.now_or_never().is_none()));
    assert_eq!(pick().await.unwrap_err(), Unavailable::QueueFull);
    let [first, mut second, mut third] = waiting;
    drop(held);
    assert!((&mut second).now_or_never().is_none());
    // The first client leaves before it has used its place.
    drop(first);
    let held = second.await.unwrap();
    assert!((&mut third).now_or_never().is_none());
    let _next = self::balancer(&settings, "ab", Some(&balancer));
    assert_eq!(third.await.unwrap().backend().name, "b");
    drop(held);
    let view = balancer.view();
    assert!(view.queued == 0 && view.backends.iter().all(|backend| backend.open == 0));
}

#[tokio::test]
async fn a_wait_in_the_queue_ends() {
    let balancer = balancer(&json!({"max_requests": 1, "queue_ms": 1}), "a", None);
    let client = client();
    let _held = balancer.pick(&client, None, &[]).await.unwrap();
    assert_eq!(balancer.pick(&client, None, &[]).await.unwrap_err(), Unavailable::QueueFull);
    assert_eq!(balancer.view().queued, 0);
}

#[test]
fn a_request_of_an_old_route_does_not_reach_a_new_service_with_another_rule() {
    let old = balancer(&json!({}), "a", None);
    let (mut route, snapshot) = setup(&json!({}), &[("admin", 1, "x")]);
    route.tls.client_ca = Some(String::new());
    let _new = Balancer::new(&route, &snapshot, Some(&old));
    assert_eq!(old.preview(&client(), None).unwrap().0.name, "a");
}

#[tokio::test]
async fn requests_for_a_sleeping_service_wait_in_a_bounded_queue_until_it_has_a_backend() {
    let settings = json!({"queue_length": 1});
    let sleeper = |settings: &Value, letters, previous| {
        let (route, snapshot) = setup(settings, &[("sleeper", 1, letters)]);
        Balancer::new(&route, &snapshot, previous)
    };
    let asleep = sleeper(&settings, "", None);
    let client = client();
    let mut held = Box::pin(asleep.pick(&client, None, &[]));
    assert!((&mut held).now_or_never().is_none());
    assert_eq!(asleep.pick(&client, None, &[]).await.unwrap_err(), Unavailable::Asleep);
    let _still_asleep = sleeper(&settings, "", Some(&asleep));
    let _awake = sleeper(&settings, "a", Some(&asleep));
    assert_eq!(held.await.unwrap().backend().name, "a");
    let never = sleeper(&json!({"queue_ms": 1}), "", None);
    assert_eq!(never.pick(&client, None, &[]).await.unwrap_err(), Unavailable::Asleep);
}

#[test]
fn a_removed_backend_is_in_demand_until_its_last_request_ends() {
    let mut rig = Rig::with_targets(json!({}), &[("sleeper", 1, "a")]);
    let demand = |rig: &Rig| {
        let mut demand = ServiceDemand::default();
        rig.state.add_demand("sleeper", 0, &mut demand);
        (demand.requests, demand.open, demand.addresses.len())
    };
    let open = rig.open(Demand::default()).unwrap();
    assert!(rig.state.due_wakes(rig.now).is_empty());
    rig.update(&[("sleeper", 1, "")]);
    assert_eq!(demand(&rig), (1, 1, 1));
    rig.close(&open, OK);
    assert_eq!(demand(&rig), (1, 0, 0));
    assert_eq!([rig.state.due_wakes(rig.now).len(), rig.state.due_wakes(rig.now).len()], [1, 0]);
}

#[test]
fn a_request_tries_only_some_of_very_many_backends() {
    let mut rig = Rig::new(json!({}), &String::from_iter('0'..='z'));
    let mut tried = Vec::new();
    while let Ok(choice) = rig.state.admit(rig.now, Demand::default(), &tried) {
        tried.push(choice.backend.address);
    }
    assert_eq!(tried.len(), ATTEMPTS_MAX);
}
