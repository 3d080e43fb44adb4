//! Tests the names of replicas, SRV records and the preference for the caller's site.

use super::{Container, PORT, create_network, serve, service, shoal};
use crate::mesh::rig::{IMAGE, Mesh, PATIENCE, ask};
use integration::{Cmd, binaries, eventually};
use serde_json::Value;
use std::collections::BTreeSet;

/// Waits until the host `server` answers 20 requests in a row to each address of `name`.
fn await_server(client: &Container, name: &str, server: &str) {
    let is_server =
        |address| ask(&client.netns, address, PORT).is_some_and(|text| text.split(' ').next() == Some(server));
    eventually(&format!("only {server} answers for {name}"), PATIENCE, || {
        client.await_name(name).into_iter().all(|address| (0..20).all(|_| is_server(address))).then_some(())
    });
}

#[test]
fn replicas_have_names_before_they_are_ready_and_the_own_site_comes_first() {
    let mesh = Mesh::with(&[&["--site", "east"], &["--site", "west"]]);
    let first = &mesh.nodes[0];
    create_network(&mesh.nodes, "back", "--attachable --ipv6");
    let common = "--network back --replicas 2 --replicas-max-per-node 1";
    let health =
        "--health-cmd /tmp/true --health-interval 200ms --health-start-period 1h --health-start-interval 200ms";
    let flags = format!("-d {common} {health} --hostname db-{{{{.Task.Slot}}}} --label shoal.srv.sql={PORT}");
    shoal(first, &service("db", &flags)).ok();
    serve(first, "cache", &format!("{common} --endpoint-mode dnsrr"));
    let clients: Vec<Container> = mesh.nodes.iter().map(|node| Container::run(node, "--network back")).collect();
    let replicas: Vec<Container> = mesh.nodes.iter().map(|node| Container::replica(node, "db")).collect();
    let exec = |at: usize, line: &str| shoal(&mesh.nodes[at], &format!("exec {} {line}", replicas[at].id)).ok();
    let slots = [0, 1].map(|at| exec(at, "hostname").trim().replace("db-", ""));

    for client in &clients {
        for (slot, replica) in slots.iter().zip(&replicas) {
            for name in [format!("{slot}.db"), format!("db.{slot}"), format!("db-{slot}")] {
                assert_eq!(client.reach(&name), replica.addresses(), "{name}");
            }
        }
    }

    // With one ready replica, the other site uses it too.
    let make_ready = |at| exec(at, "ln -s /bin/true /tmp/true");
    make_ready(0);
    await_server(&clients[1], "db", &format!("db-{}", slots[0]));
    make_ready(1);
    for (at, client) in clients.iter().enumerate() {
        let records = [(0, &slots[at]), (1, &slots[1 - at])];
        let expected = BTreeSet::from(records.map(|(priority, slot)| format!("{priority} {PORT} {slot}.db.mesh.")));
        let without_weight = |line: &str| {
            let [priority, _, port, target] = line.split(' ').collect::<Vec<_>>()[..] else { return line.to_owned() };
            format!("{priority} {port} {target}")
        };
        for name in ["_sql._tcp.db", "_8000._tcp.db"] {
            let records = || client.dig(&format!("{name} SRV")).lines().map(without_weight).collect::<BTreeSet<_>>();
            eventually(&format!("{name} is {expected:?}"), PATIENCE, || (records() == expected).then_some(()));
        }
        assert_eq!(client.resolve(&format!("{}.db.mesh", slots[at])), replicas[at].addresses());
        await_server(client, "db", &format!("db-{}", slots[at]));
        assert_eq!(client.resolve("tasks.db").len(), 4);
        assert_eq!(client.reach("cache"), Container::replica(&mesh.nodes[at], "cache").addresses());
    }
}

/// Starts one member. Its health check passes only once the members have found each other.
const ETCD: &str = "exec etcd --name m$SLOT --data-dir /tmp/data \
    --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls http://$SLOT.etcd:2380 \
    --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$SLOT.etcd:2379 \
    --initial-cluster m1=http://1.etcd:2380,m2=http://2.etcd:2380,m3=http://3.etcd:2380";

#[test]
fn three_etcd_members_form_a_cluster_from_one_service() {
    let mesh = Mesh::new();
    let first = &mesh.nodes[0];
    create_network(&mesh.nodes, "quorum", "--ipv6");
    let program = binaries::tool("etcd", "etcd-server").display().to_string();
    let linked = Cmd::new("ldd").arg(&program).run().stdout;
    let libraries = linked.split_whitespace().filter(|word| word.starts_with('/')).map(|path| (path, path));
    let mount = |(source, target)| format!("--mount=type=bind,source={source},target={target},readonly");
    let flags = "--replicas 3 --replicas-max-per-node 1 --network quorum -e SLOT={{.Task.Slot}} --stop-grace-period 0s \
        --health-interval 1s --health-start-period 5m --health-start-interval 500ms --wait";
    let create = shoal(first, &format!("service create --name etcd {flags}"));
    let create = create.args(libraries.chain([(program.as_str(), "/bin/etcd")]).map(mount));
    let create = create.args(["--health-cmd", "wget -qO- http://127.0.0.1:2379/health | grep true"]);
    let created = create.args(["--wait-timeout", "50s", IMAGE, "sh", "-c", ETCD]).run();
    assert!(created.status.success(), "{}\n{:?}", created.stderr, shoal(first, "service logs etcd").run());

    let client = Container::replica(first, "etcd");
    let call = |member: u8, path: &str, body: &str| -> Value {
        let address = client.await_name(&format!("{member}.etcd")).pop_first().expect("IPv4 sorts first");
        let curl = client.cmd("curl").args(["--silent", "--fail", "--noproxy", "*", "--max-time", "5", "--data", body]);
        let curl = curl.arg(format!("http://{address}:2379/v3/{path}"));
        eventually(&format!("member {member} answers {path}"), PATIENCE, || {
            serde_json::from_str(&curl.run().stdout).ok()
        })
    };
    call(1, "kv/put", r#"{"key": "a2V5", "value": "dmFsdWU="}"#);
    let answers = [1, 2, 3].map(|member| call(member, "kv/range", r#"{"key": "a2V5"}"#));
    assert!(answers.iter().all(|answer| answer["kvs"][0]["value"] == "dmFsdWU="), "{answers:?}");
    let members = BTreeSet::from(answers.map(|answer| answer["header"]["member_id"].to_string()));
    assert_eq!(members.len(), 3);
}

/// nginx takes each address of a name for a server, and pauses one that refuses for ten seconds.
#[test]
fn nginx_sees_no_address_on_which_gunicorn_does_not_listen() {
    let _ = (binaries::tool("nginx", "nginx"), binaries::tool("gunicorn", "gunicorn"));
    let mesh = Mesh::of(vec![(integration::Host::new("node"), &[][..])]);
    let node = &mesh.nodes[0];
    serve(node, "app", "");
    let app = Container::replica(node, "app");
    eventually("the name resolves", PATIENCE, || (!app.resolve("app").is_empty()).then_some(()));
    let resolver = shoal(node, &format!("inspect -f {{{{.ResolvConfPath}}}} {}", app.id)).ok();
    let script = r#"mount --bind "$0" /etc/resolv.conf; mount -t tmpfs none /mnt; cd /mnt
        gunicorn --daemon --bind 0.0.0.0:81 wsgiref.simple_server:demo_app
        get() { curl --noproxy '*' --fail --silent --output /dev/null "$@"; }
        get --retry 20 --retry-delay 1 --retry-all-errors http://app:81/
        echo 'pid pid; events {} http { access_log off; server { location / { proxy_pass http://app:81; } } }' > conf
        nginx -p /mnt -e errors -c conf
        get http://127.0.0.1/; get http://127.0.0.1/; cat errors"#;
    let run = app.cmd("unshare").args(["--mount", "--pid", "--kill-child", "sh", "-ec", script, resolver.trim()]);
    let report = run.deadline(PATIENCE).run().expect_success();
    assert_eq!(report.stdout + &report.stderr, "");
}
