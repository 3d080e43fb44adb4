//! Autoscaling with real load, and services that sleep.

use super::nodes::{add_route, api, await_response, get};
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Host, Outcome, eventually, pace, unchanged};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

const PACE: &str = "--autoscale-every 500ms --autoscale-up-cooldown 1s --autoscale-down-cooldown 3s \
    --autoscale-down-step 100% --stop-grace-period 1s";

fn shoal(node: &Node, line: &str) -> Outcome {
    node.shoal(line.split(' ')).deadline(PATIENCE).run()
}

fn create(node: &Node, flags: &str) -> Outcome {
    shoal(node, &format!("service create -d --name web -e VERSION=one {PACE} {flags} {IMAGE} {}", SERVE.join(" ")))
}

fn explain(node: &Node) -> String {
    shoal(node, "service explain web").expect_success().stdout
}

fn await_text(node: &Node, text: &str) {
    eventually(&format!("`service explain` says {text:?}"), PATIENCE, || explain(node).contains(text).then_some(()));
}

/// Returns the first process of each running container.
fn replicas(mesh: &Mesh) -> Vec<Pid> {
    let of_node = |node: &Node| -> Vec<Pid> {
        let pid = |id: &str| shoal(node, &format!("inspect -f {{{{.State.Pid}}}} {id}")).stdout.trim().parse().ok();
        shoal(node, "ps -q").stdout.lines().filter_map(pid).filter(|pid| *pid > 0).map(Pid::from_raw).collect()
    };
    mesh.nodes.iter().flat_map(of_node).collect()
}

fn await_replicas(mesh: &Mesh, count: usize) -> Vec<Pid> {
    eventually(&format!("{count} replicas run"), PATIENCE, || Some(replicas(mesh)).filter(|all| all.len() == count))
}

/// Waits until the proxy of the first node has two backends, with `open` requests at each.
fn await_two_backends(first: &Node, open: u64) {
    eventually(&format!("the proxy has two backends with {open} open requests each"), PATIENCE, || {
        let all = api(first, "GET", "proxy/stats?node=n1", &Value::Null);
        let backends = all[0]["stats"]["routes"][0]["backends"].as_array()?;
        (backends.len() == 2 && backends.iter().all(|backend| backend["counts"]["active"] == open)).then_some(())
    });
}

/// Stops a process. Its other threads keep running until one of them has taken the signal.
fn freeze(pid: Pid) {
    kill(pid, Signal::SIGSTOP).unwrap();
    let is_stopped = || std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ");
    eventually("the replica has stopped", PATIENCE, || is_stopped().then_some(()));
}

/// Stops the clients when an assertion fails, so that the test ends.
struct Rate<'a>(&'a AtomicU64);

impl Drop for Rate<'_> {
    fn drop(&mut self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

#[test]
fn replicas_follow_a_tenfold_load_and_back_without_a_failed_request() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    add_route(first, "web");
    let _ = create(first, "--autoscale-max 3 --autoscale-rps 12 --autoscale-cpu 90%").expect_success();
    mesh.nodes.iter().for_each(|node| await_response(&mesh, node, " one "));
    assert!(shoal(first, "service scale web=2").expect_failure().stderr.contains("is autoscaled"));

    let rps = AtomicU64::new(5);
    // The clients share one schedule, so a slow response does not lower the rate.
    let next = Mutex::new(Instant::now());
    let client = || {
        let mut failed = Vec::new();
        for node in mesh.nodes.iter().cycle() {
            let mut due = next.lock().unwrap();
            let Some(pause) = 1_000_u64.checked_div(rps.load(Ordering::Relaxed)) else { break };
            pace(due.saturating_duration_since(Instant::now()));
            *due = Instant::now().max(*due + Duration::from_millis(pause));
            drop(due);
            failed.extend(Some(get(&mesh, node)).filter(|response| !response.contains(" 200 ")));
        }
        failed
    };
    let failed = std::thread::scope(|scope| {
        let clients = [(); 8].map(|()| scope.spawn(client));
        let rate = Rate(&rps);
        unchanged("the count under a low load", Duration::from_secs(1), || replicas(&mesh).len());
        rate.0.store(50, Ordering::Relaxed);
        await_replicas(&mesh, 3);
        await_text(first, "scaling-limited");
        let _ = shoal(first, "service update -d --label-add team=shop web").expect_success();
        unchanged("the replicas under a high load", Duration::from_secs(4), || replicas(&mesh));
        rate.0.store(5, Ordering::Relaxed);
        await_replicas(&mesh, 1);
        drop(rate);
        clients.map(|client| client.join().unwrap()).concat()
    });
    assert_eq!(failed, [""; 0]);
    let events = std::fs::read_to_string(first.host.root().join("data/mesh/journal.jsonl")).unwrap();
    let counts = events.lines().filter_map(|line| line.split_once("scaled from ")?.1.split(' ').nth(2)?.parse().ok());
    let counts: Vec<u32> = counts.collect();
    let turns = counts.windows(3).filter(|steps| (steps[0] < steps[1]) != (steps[1] < steps[2])).count();
    assert!(counts.contains(&3) && turns <= 1, "{events}");
    assert_eq!(first.json(&["service", "history", "web"]).as_array().map(Vec::len), Some(2));
}

#[test]
fn an_idle_service_sleeps_and_a_request_wakes_it() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let flags = "--autoscale-min 0 --autoscale-max 1 --autoscale-idle 1s";
    assert!(create(first, flags).expect_failure().stderr.contains("autoscale.min: only a route wakes"));
    add_route(first, "web");
    let _ = create(first, flags).expect_success();
    mesh.nodes.iter().for_each(|node| await_response(&mesh, node, " one "));
    // The second request arrives while the last replica still stops.
    for (node, is_gone) in [(first, true), (first, false), (&mesh.nodes[1], true)] {
        await_text(node, "asleep: no request for 1s");
        if is_gone {
            await_replicas(&mesh, 0);
        }
        let began = Instant::now();
        let response = get(&mesh, node);
        println!("{} woke the service in {:?}", node.name, began.elapsed());
        assert!(response.contains(" 200 "), "{response}");
    }

    // Stopped processes keep their requests in flight. Such a request prevents sleep, and delays
    // the stop of a surplus replica.
    let _ = shoal(first, "service update --autoscale-min 2 --autoscale-max 2 web").expect_success();
    await_two_backends(first, 0);
    let stopped = await_replicas(&mesh, 2);
    stopped.iter().copied().for_each(freeze);
    let responses = std::thread::scope(|scope| {
        let requests = [(); 2].map(|()| scope.spawn(|| get(&mesh, first)));
        await_two_backends(first, 1);
        let _ = shoal(first, &format!("service update -d {flags} web")).expect_success();
        unchanged("the replicas with open requests", Duration::from_secs(4), || replicas(&mesh));
        let _ = shoal(first, "route settings --workers 3").expect_success();
        unchanged("the replicas with requests of a replaced proxy", Duration::from_secs(4), || replicas(&mesh));
        stopped.iter().for_each(|pid| kill(*pid, Signal::SIGCONT).unwrap());
        requests.map(|request| request.join().unwrap())
    });
    assert!(responses.iter().all(|response| response.contains(" 200 ")), "{responses:?}");
    await_replicas(&mesh, 0);
}

#[test]
fn a_surplus_replica_on_a_worker_waits_for_its_open_requests() {
    let mut mesh = Mesh::with(&[&[]]);
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    let first = &mesh.nodes[0];
    add_route(first, "web");
    let _ = create(first, "--constraint node.name==n2 --autoscale-min 2 --autoscale-max 2 --autoscale-rps 99")
        .expect_success();
    await_two_backends(first, 0);
    await_response(&mesh, first, " one ");
    let stopped = await_replicas(&mesh, 2);
    stopped.iter().copied().for_each(freeze);
    let responses = std::thread::scope(|scope| {
        let requests = [(); 2].map(|()| scope.spawn(|| get(&mesh, first)));
        await_two_backends(first, 1);
        let _ = shoal(first, "service update -d --autoscale-min 1 --autoscale-max 1 web").expect_success();
        unchanged("the replicas with open requests", Duration::from_secs(4), || replicas(&mesh));
        stopped.iter().for_each(|pid| kill(*pid, Signal::SIGCONT).unwrap());
        requests.map(|request| request.join().unwrap())
    });
    assert!(responses.iter().all(|response| response.contains(" 200 ")), "{responses:?}");
    await_replicas(&mesh, 1);
}
