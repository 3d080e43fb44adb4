//! A worker runs its replicas, learns nothing about other services, and commands nobody.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, ask, at};
use integration::{Cmd, Host, eventually};

const OWN_SECRET: &str = "own-secret-4711";
const OWN_VARIABLE: &str = "own-variable-4711";
/// The values that must not reach the worker begin with this.
const FOREIGN: &str = "foreign-4711";
const FAST: &str = "--stop-grace-period 0s --update-monitor 100ms";

fn shoal(node: &Node, line: &str) -> Cmd {
    node.shoal(line.split(' ')).deadline(PATIENCE * 2)
}

fn files_with(node: &Node, text: &str) -> String {
    let search = ["-xdev", "-type", "f", "-exec", "grep", "-l", "-e", text, "{}", "+"];
    Cmd::new("find").arg(node.host.root()).args(search).run().stdout
}

/// Runs a script in the worker's replica, through the member.
fn inside(member: &Node, script: &str) -> String {
    member.shoal(["service", "exec", "web", "sh", "-c", script]).run().stdout.trim().to_owned()
}

#[test]
fn a_worker_runs_its_service_and_has_no_power() {
    let mut mesh = Mesh::with(&[&[]]);
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &["--label", "vault=1"]);
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    assert!(shoal(member, "mesh token create --role worker").run().stderr.contains("node.role==manager"));
    let _ = shoal(worker, "network create local").ok();
    let _ = shoal(member, "secret create own -").input(OWN_SECRET).ok();
    let _ = shoal(member, "secret create other -").input(format!("{FOREIGN}-secret")).ok();
    let _ = shoal(member, &format!("kv put key {FOREIGN}-value")).ok();
    let _ = shoal(member, "network create -d overlay back").ok();
    let _ = shoal(member, "node update --label-add edge=1 n2").ok();
    let create = |flags: &str| {
        let line = format!("service create {FAST} --network back {flags} {IMAGE} probe serve 8000");
        let made = shoal(member, &line).run();
        assert!(made.status.success(), "{}{}", made.stderr, shoal(member, "mesh doctor").run().stdout);
    };
    create("-d --name vault --constraint node.labels.vault==1 --secret other");
    create(&format!("-d --name db --constraint node.role==manager --secret other -e PW={FOREIGN} -l pw={FOREIGN}"));
    let own = format!("--secret own -e VERSION={OWN_VARIABLE} --mount type=volume,src=data,dst=/data -p 8080:8000");
    create(&format!("--name web --constraint node.labels.edge==1 {own}"));

    for node in [member, worker] {
        assert!(mesh.answers(node, 8080).contains(OWN_VARIABLE));
    }
    assert_eq!(inside(member, "cat /run/secrets/own; echo kept >/data/file; echo printed >/proc/1/fd/1"), OWN_SECRET);
    eventually("the replica reaches db by name", PATIENCE, || {
        (!inside(member, "timeout 2 wget -q -O - http://db:8000/").is_empty()).then_some(())
    });
    for (port, finding) in [(8000, "accepts connections"), (8001, "refuses connections")] {
        eventually(&format!("the worker finds that db {finding}"), PATIENCE, || {
            shoal(member, &format!("network check web db:{port}")).run().stdout.contains(finding).then_some(())
        });
    }
    eventually("the member has the log", PATIENCE, || {
        shoal(member, "service logs web").ok().contains("printed").then_some(())
    });
    let _ = shoal(member, "route add / -s web:8000").ok();
    eventually("the route leads to the worker", PATIENCE, || ask(&mesh.client.netns_path(), member.address, 80));
    assert!(shoal(member, "volume ls").ok().contains("data"));
    for line in ["volume rm n1:data", "volume export n1:data", "volume failover --force data"] {
        let refusal = shoal(worker, line).run().expect_failure().stderr;
        assert!(refusal.contains("worker") && refusal.contains("member"), "{line}: {refusal}");
    }

    let _ = shoal(member, "secret update own -").input("second").ok();
    assert_eq!(inside(member, "cat /run/secrets/own /data/file"), "secondkept");
    let before = shoal(worker, "ps -q").ok();
    assert_eq!(before.lines().count(), 1, "its own label attracts no work");
    for node in [member, worker] {
        let _ = shoal(node, "mesh down").ok();
        node.up(None);
    }

    let job = format!("service create -d --name thief --mode replicated-job --constraint node.name==n1 {IMAGE} true");
    let attacks = [
        &job,
        "mesh evict --yes n1",
        "mesh token create --role worker",
        "mesh token create --api --role operator",
        "node update --label-add vault=1 n2",
        "service inspect db",
        "service exec db true",
        "service rm db",
        "kv put key stolen",
        "kv get key",
    ];
    let successes: Vec<_> = attacks.into_iter().filter(|line| shoal(worker, line).run().status.success()).collect();
    assert!(successes.is_empty(), "{successes:?}");
    assert!(!files_with(worker, OWN_VARIABLE).is_empty(), "the search finds what is there");
    assert_eq!([FOREIGN, OWN_SECRET].map(|text| files_with(worker, text)).concat(), "");
    assert!(!worker.host.root().join("data/mesh/secret-keys.json").exists());
    assert!(mesh.answers(member, 8080).contains(OWN_VARIABLE));
    assert_eq!(shoal(worker, "ps -q").ok(), before, "the restarts have not replaced the replica");

    let warning = shoal(member, "network create -d overlay local").run().expect_success().stderr;
    assert!(warning.contains("the worker n2 has a network local"), "{warning}");
    let _listener = at(&worker.host.netns_path(), || std::net::TcpListener::bind("0.0.0.0:8099").unwrap());
    let create = format!("service create -d --name late --replicas 0 -p 8099:80 {IMAGE}");
    let warning = shoal(member, &create).run().expect_success().stderr;
    assert!(warning.contains("is held by") && warning.contains("on n2"), "{warning}");
}

#[test]
fn a_worker_runs_no_replica_that_it_could_not_report() {
    let mut mesh = Mesh::with(&[&[]]);
    let host = Host::new("worker");
    let address = mesh.lan.plug(&host);
    mesh.join_as("worker", host, address, &[]);
    let [member, worker] = &mesh.nodes[..] else { panic!("two nodes") };
    // JSON needs six bytes for each of these characters.
    let ready = format!(r#"{{grpc: {{port: 80, service: "{}"}}}}"#, r"\x01".repeat(4000));
    let place = "deploy: {placement: {constraints: [node.hostname==n2]}}";
    let service = format!("image: {IMAGE}, command: [sleep, '600'], {place}, x-mesh: {{ready: {ready}}}");
    let _ = shoal(member, "stack deploy -d -c - a").input(format!("services:\n  web: {{{service}}}\n")).ok();
    eventually("the refusal is explained", PATIENCE, || {
        assert_eq!(shoal(worker, "ps -q").ok().trim(), "");
        let report = shoal(member, "service explain a_web").run().stdout;
        report.contains("too large for a worker").then_some(())
    });
}
