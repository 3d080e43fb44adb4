//! Tests `shoal status`: its risks, its advice, and its prediction against a real loss of power.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE};
use integration::{Host, eventually};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The time for which a result must last. The mesh replaces a replica within a few seconds.
const STABLE_FOR: Duration = Duration::from_secs(8);

fn run(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).deadline(2 * PATIENCE).ok()
}

fn create(node: &Node, flags: &str) {
    let create = node.shoal(["service", "create", "--stop-grace-period", "1s"]);
    let _ = create.args(flags.split(' ')).arg(IMAGE).args(SERVE).deadline(2 * PATIENCE).ok();
}

/// Waits until the open risks are `wanted`, and returns the whole document.
fn with_risks(node: &Node, wanted: &str) -> Value {
    eventually(&format!("the open risks are: {wanted}"), PATIENCE, || {
        let result = node.shoal(["status", "-o", "name"]).run();
        let code = if wanted.is_empty() { 0 } else { 10 };
        (result.stdout.split_whitespace().eq(wanted.split_whitespace()) && result.status.code() == Some(code))
            .then_some(())
    });
    serde_json::from_str(&node.shoal(["status", "-o", "json"]).run().stdout).unwrap()
}

fn find<'a>(list: &'a Value, pointer: &str, wanted: &str) -> &'a Value {
    let found = list.as_array().unwrap().iter().find(|entry| entry.pointer(pointer).unwrap() == wanted);
    found.unwrap_or_else(|| panic!("no {wanted} in {list:#}"))
}

#[test]
fn its_advice_ends_the_risks_and_a_host_fails_as_predicted() {
    let mesh = Mesh::with(&[&["--site", "a"], &["--site", "b"], &["--site", "c"]]);
    let [first, second, third] = &mesh.nodes[..] else { panic!("three nodes") };
    with_risks(first, "");
    create(first, "--name db --constraint node.name==n2 --mount source=data,target=/data");
    create(first, "--name web");
    create(first, "--name agent --replicas 3 --replicas-max-per-node 1");

    let status = with_risks(third, "no-backup/db no-receiver/mesh host-outage/db single-replica/web");
    assert_eq!(find(&status["failures"], "/name", "n2")["volumes"][0].get("copy_ms"), None);
    for kind in ["no-backup", "single-replica"] {
        let remedy = find(&status["risks"], "/kind", kind)["remedy"].as_str().unwrap();
        run(first, remedy.strip_prefix("shoal ").unwrap());
    }
    run(first, "backup create n2:data");
    run(first, "backup key");
    run(first, "backup verify --from mesh");
    let typo = first.shoal(["status", "accept", "--reason", "x", "host-outage/web"]).run();
    assert!(typo.stderr.contains("no risk host-outage/web"), "{}", typo.stderr);
    run(first, "status accept --reason test host-outage/db no-receiver/mesh");
    with_risks(third, "");
    run(third, "status reopen no-receiver/mesh");

    let status = with_risks(first, "no-receiver/mesh");
    let cost = find(&status["failures"], "/name", "n2");
    assert!(cost["volumes"][0]["copy_ms"].is_u64(), "{cost:#}");
    let impacts = Vec::from_iter(cost["impacts"].as_array().unwrap().iter().map(|impact| {
        format!("{} {} {}", impact["subject"]["name"], impact["kind"], impact["replicas"]).replace('"', "")
    }));
    assert_eq!(impacts, ["db down 0", "agent reduced 2"]);

    second.kill();
    mesh.lan.cable(second.plug, false);
    eventually("the replicas are as predicted", PATIENCE, || {
        let list = run(first, "service ls --format {{.Name}}:{{.Replicas}}");
        ["agent:2/3", "db:0/1", "web:2/2"].iter().all(|row| list.contains(row)).then_some(())
    });
    let result = first.shoal(["status"]).run();
    assert!(result.status.code() == Some(1) && result.stdout.contains("node n2"), "{}", result.stdout);
}

/// Returns the node of each running replica, by service.
fn placement(node: &Node) -> BTreeMap<String, Vec<String>> {
    let mut all = BTreeMap::new();
    for name in run(node, "service ls --format {{.Name}}").lines() {
        let views = node.json(&["service", "ps", name]);
        let serves = |view: &&Value| view["instance"]["phase"] == "running" && view["node_liveness"] == "alive";
        let nodes = views.as_array().unwrap().iter().filter(serves).map(|view| view["node_name"].as_str().unwrap());
        all.insert(name.to_owned(), nodes.map(str::to_owned).collect());
    }
    all
}

/// Returns the flags of a service. `below` gives random numbers.
fn generated_service(number: usize, below: &mut impl FnMut(u64) -> u64) -> String {
    let flags = match below(7) {
        0 => format!("--replicas {}", 1 + below(2)),
        1 => "--replicas 3 --replicas-max-per-node 1".to_owned(),
        2 => format!("--constraint node.name==n{}", 1 + below(3)),
        3 => format!("--mount source=data{number},target=/data"),
        4 => format!("--replicas 2 --constraint node.site==s{}", below(2)),
        5 => ["--sites s0,s1", "--sites s1,s0"][usize::from(below(2) == 0)].to_owned(),
        _ => "--mode global".to_owned(),
    };
    format!("--name s{number} {flags}")
}

#[test]
fn generated_meshes_lose_each_host_as_predicted() {
    for seed in 1..=5_u64 {
        let mut state = seed;
        let mut below = |bound: u64| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) % bound
        };
        let sites = [["--site", "s0"], ["--site", "s1"]];
        let host = |at: u64| (Host::new("node").with_disk(2_048), &sites[usize::from(at % 2 == 1)][..]);
        let mesh = Mesh::of((0..3 + below(2)).map(host).collect());
        mesh.nodes.iter().for_each(Node::load_image);
        // One replica of this service fits on a node.
        let large = format!("--name large --reserve-memory 1200m --replicas {}", 2 + below(2));
        for flags in (0..5).map(|number| generated_service(number, &mut below)).chain([large]) {
            println!("mesh {seed}: {flags}");
            create(&mesh.nodes[0], &flags);
        }
        for (at, victim) in mesh.nodes.iter().enumerate() {
            lose_as_predicted(victim, &mesh.nodes[(at + 1) % mesh.nodes.len()]);
            victim.host.power_on();
            victim.up(None);
            mesh.all_alive();
        }
    }
}

/// Cuts the power of `victim`, and compares the result with the prediction of `witness`.
fn lose_as_predicted(victim: &Node, witness: &Node) {
    let (before, status) = eventually("all services are complete", 2 * PATIENCE, || {
        let status: Value = serde_json::from_str(&witness.shoal(["status", "-o", "json"]).run().stdout).ok()?;
        let counts = run(witness, "service ls --format {{.Replicas}}");
        let is_complete =
            counts.split_whitespace().filter_map(|it| it.split_once('/')).all(|(has, wants)| has == wants);
        (is_complete && status["problems"].as_array()?.iter().all(|it| it["kind"] == "fallback-site"))
            .then(|| (placement(witness), status))
    });
    let cost = find(&status["failures"], "/name", &victim.name);
    let mut predicted = BTreeMap::new();
    for (name, nodes) in &before {
        let impact = cost["impacts"].as_array().unwrap().iter().find(|impact| impact["subject"]["name"] == *name);
        let kind = impact.map_or("none", |impact| impact["kind"].as_str().unwrap());
        let loses_all = nodes.iter().all(|node| *node == victim.name);
        assert_eq!(["down", "interrupted"].contains(&kind), loses_all, "{name} on {nodes:?}: {cost:#}");
        let is_global =
            run(witness, &format!("service ls --filter name={name} --format {{{{.Mode}}}}")).trim() == "global";
        let unaffected = nodes.len() - usize::from(is_global);
        let count = impact.map_or(unaffected, |impact| usize::try_from(impact["replicas"].as_u64().unwrap()).unwrap());
        predicted.insert(name.clone(), count);
    }
    let volumes = victim.shoal(["volume", "ls", "-q"]).ok();
    let lost = cost["volumes"].as_array().unwrap().iter().map(|volume| volume["name"].as_str().unwrap());
    assert_eq!(BTreeSet::from_iter(lost), volumes.lines().collect(), "{cost:#}");
    println!("without {}: {predicted:?}", victim.name);

    victim.host.power_off();
    let mut since = None;
    eventually("the replicas stay as predicted", 2 * PATIENCE, || {
        let now = placement(witness);
        let is_equal = now.iter().all(|(name, nodes)| nodes.len() == predicted[name] && !nodes.contains(&victim.name));
        since = since.or_else(|| Some(Instant::now())).filter(|_| is_equal);
        since.filter(|since| since.elapsed() > STABLE_FOR).map(drop)
    });
}
