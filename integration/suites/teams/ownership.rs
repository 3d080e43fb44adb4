//! A project's service stays confined under every writer, and does not outlast its project.

use crate::consul::rig::Api;
use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE};
use crate::page::client::{Client, Reply};
use integration::eventually;
use serde_json::{Value, json};
use std::net::Ipv4Addr;

const PORT: u16 = 8443;

fn mesh() -> Mesh {
    Mesh::with(&[&["--api", &format!("127.0.0.1:{PORT}")]])
}

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

/// Creates the project `test`, and returns the clients of an operator and of a developer.
fn clients(node: &Node) -> [Client; 2] {
    shoal(node, "project create test --adopt");
    let anonymous = Client::tls(&node.host, PORT, &node.host.root().join("data/api/certificate.pem"));
    ["mesh token create --api --role operator", "robot create test/ci --role developer"].map(|line| {
        let bearer = format!("Bearer {}", shoal(node, line).split_whitespace().last().unwrap());
        anonymous.with(&[("authorization", &bearer)])
    })
}

/// Returns a service whose program, as process 1, ignores SIGTERM.
fn spec() -> Value {
    let template = json!({"image": IMAGE, "args": ["sleep", "600"], "stop_grace_ms": 0, "networks": ["none"]});
    json!({"name": "test_web", "template": template})
}

fn create(client: &Client, spec: &Value) -> Reply {
    client.send("POST", "/v1/services", &spec.to_string())
}

#[track_caller]
fn assert_reply(reply: Reply, status: u16, text: &str) {
    assert!(reply.status == status && reply.body.contains(text), "{} {}", reply.status, reply.body);
}

/// Returns the container of `test_web` once it runs.
fn running(operator: &Client) -> String {
    eventually("the replica runs", PATIENCE, || {
        let views = operator.get("/v1/instances?service=test_web").json();
        let view = views.as_array()?.iter().find(|view| view["instance"]["phase"] == "running")?;
        view["instance"]["container"].as_str().map(str::to_owned)
    })
}

#[test]
fn only_an_explicit_label_ends_the_confinement_of_a_service() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    let [operator, developer] = clients(node);
    let mut plain = spec();
    plain["labels"] = json!({"com.docker.stack.namespace": "test"});
    let mut noted = plain.clone();
    noted["docker_spelling"] = json!({"/Labels": "marker"});
    assert_reply(create(&developer, &noted), 403, "docker_spelling");
    assert_reply(create(&developer, &plain), 201, "shoal.project-id");
    running(&operator);

    let update = |spec: &Value| operator.send("PUT", "/v1/services/test_web", &spec.to_string());
    let mut wider = plain.clone();
    wider["template"]["cap_add"] = json!(["SYS_PTRACE"]);
    assert_reply(update(&wider), 403, "cap_add");
    assert_reply(operator.send("PUT", "/v1/stacks/test", &json!({"services": [wider]}).to_string()), 403, "cap_add");
    wider["template"]["labels"] = json!({"shoal.project": ""});
    assert_reply(update(&wider), 200, "SYS_PTRACE");

    plain["template"]["labels"] = json!({"shoal.project": "test"});
    assert_reply(update(&plain), 200, "shoal.project-id");
    assert_reply(operator.send("POST", "/v1/services/test_web/rollback?revision=2", "null"), 403, "cap_add");
}

#[test]
fn a_container_does_not_outlast_its_project() {
    let mesh = Mesh::with(&[&["--api", &format!("127.0.0.1:{PORT}"), "--consul", "127.0.0.1:8500"]]);
    let node = &mesh.nodes[0];
    let [operator, developer] = clients(node);
    let consul = |container: &str| {
        let namespace = node.host.root().join("run/containers").join(container).join("netns");
        Api::in_namespace(namespace, Ipv4Addr::LOCALHOST)
    };
    let read_keys = |container: &str| consul(container).get("/v1/kv/test/absent").status;
    let mut slow = spec();
    slow["template"]["annotations"] = json!({"shoal.consul": "read"});
    slow["template"]["networks"] = json!([]);
    slow["template"]["stop_grace_ms"] = json!(86_400_000);
    assert_reply(create(&developer, &slow), 403, "stop_grace_ms");
    slow["template"]["stop_grace_ms"] = json!(120_000);
    let mut stored = create(&developer, &slow).expect(201).json()["service"]["spec"].take();
    let container = running(&operator);
    assert_eq!(read_keys(&container), 404);
    let resolves = |container: &str| {
        node.shoal(["exec", container, "nslookup", "test_web.service.consul"]).run().stdout.contains("Name:")
    };
    eventually("the container finds its service", PATIENCE, || resolves(&container).then_some(()));

    // This container is no replica, so its query can wait while the project is replaced.
    let id = stored["template"]["labels"]["shoal.project-id"].as_str().unwrap();
    let flags = format!("--annotation shoal.consul=read -l shoal.project=test -l shoal.project-id={id}");
    let stray = consul(shoal(node, &format!("run -d --stop-timeout 0 {flags} {IMAGE} sleep 600")).trim());
    let index = eventually("the API answers", PATIENCE, || stray.attempt("GET", "/v1/kv/test/later", "").ok()).index();
    let waiting = stray.begin("GET", &format!("/v1/kv/test/later?index={index}"), "").unwrap();

    assert_reply(developer.send("DELETE", "/v1/services/test_web", ""), 200, "test_web");
    let remove = || operator.send("DELETE", "/v1/projects/test", "");
    eventually("the replica holds its project", PATIENCE, || {
        remove().body.contains("stopping replica of test_web").then_some(())
    });
    let _ = node.shoal(["kill", container.as_str()]).run();
    eventually("the project is removed", PATIENCE, || {
        let _ = node.shoal(["network", "rm", "test_project"]).run();
        (remove().status == 200).then_some(())
    });

    // The stored spec stands for a service that returns with a node that was cut off.
    let [operator, successor] = clients(node);
    stored["template"]["stop_grace_ms"] = json!(0);
    assert_reply(create(&successor, &stored), 403, "earlier project");
    assert_reply(create(&operator, &stored), 201, "test_web");
    assert_eq!(read_keys(&running(&operator)), 403);
    assert!(!resolves(&running(&operator)));
    assert_reply(successor.get("/v1/services/test_web/logs"), 403, "earlier project");
    assert_reply(successor.send("PUT", "/v1/services/test_web", &spec().to_string()), 403, "earlier project");

    shoal(node, "kv put --consistent test/later marker");
    assert_eq!(Api::finish(waiting).unwrap().status, 403);
    let _ = node.shoal("config create -l shoal.project=test test_peers -".split(' ')).input("{{services}}").ok();
    stored["name"] = json!("test_reader");
    stored["template"]["files"] = json!([{"kind": "config", "source": "test_peers", "rendering": {}}]);
    assert_reply(create(&operator, &stored), 201, "test_reader");
    eventually("the template gets no data of the successor", PATIENCE, || {
        operator.get("/v1/conditions").body.contains("the service belongs to an earlier project test").then_some(())
    });
}

#[test]
fn a_project_reads_only_the_logs_and_series_with_its_id() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    let paths = ["/v1/observe/logs", "/prometheus/api/v1/label/service/values"];
    let start = |client: &Client, name: &str| {
        let mut spec = spec();
        spec["name"] = json!(name);
        spec["template"]["labels"] = json!({"shoal.project": ""});
        spec["template"]["args"] = json!(["sh", "-c", "echo marker; exec sleep 600"]);
        assert_reply(create(client, &spec), 201, name);
    };
    let reads = |client: &Client, name: &str| {
        eventually(&format!("{name} has a log and series"), PATIENCE, || {
            paths.iter().all(|path| client.get(path).body.contains(name)).then_some(())
        });
    };
    let [operator, developer] = clients(node);
    start(&operator, "test-bench");
    start(&developer, "test_web");
    reads(&operator, "test-bench");
    reads(&developer, "test_web");
    for path in paths {
        assert!(!developer.get(path).expect(200).body.contains("test-bench"), "{path}");
    }

    shoal(node, "service rm test-bench test_web");
    eventually("the project is removed", PATIENCE, || {
        (operator.send("DELETE", "/v1/projects/test", "").status == 200).then_some(())
    });
    let [_, successor] = clients(node);
    reads(&operator, "test_web");
    for path in paths {
        assert!(!successor.get(path).expect(200).body.contains("test_web"), "{path}");
    }
}

#[test]
fn only_a_label_gives_an_operators_object_to_a_project() {
    let mesh = mesh();
    let [operator, developer] = clients(&mesh.nodes[0]);
    let mut service = spec();
    service["name"] = json!("test-bench_web");
    service["labels"] = json!({"com.docker.stack.namespace": "test-bench"});
    for reply in [
        create(&operator, &spec()),
        operator.send("PUT", "/v1/stacks/test-bench", &json!({"services": [service]}).to_string()),
    ] {
        assert!(reply.status >= 400 && reply.body.contains("would belong to project test"), "{}", reply.body);
    }
    for line in ["network create -d overlay test-bench", "route add a.example.com --name test-a --service other:80"] {
        let stderr = mesh.nodes[0].shoal(line.split(' ')).run().stderr;
        assert!(stderr.contains("to project test"), "{line}: {stderr}");
    }
    service["template"]["labels"] = json!({"shoal.project": "test"});
    for kind in ["secret", "config"] {
        let path = format!("/v1/{kind}s");
        let post = |client: &Client, name: &str, labels: Value| {
            client.send("POST", &path, &json!({"name": name, "data": "eA==", "labels": labels}).to_string())
        };
        let stack = json!({"services": [service], "files": [{"kind": kind, "name": "test-bench_key", "data": "eA=="}]});
        for (reply, text) in [
            (post(&operator, "test.example.com.key", json!({})), "would belong to project test"),
            (operator.send("PUT", "/v1/stacks/test-bench", &stack.to_string()), "would belong to project test"),
            (post(&operator, "testing", json!({"shoal.project": "test"})), "no project owns"),
        ] {
            assert!(reply.status >= 400 && reply.body.contains(text), "{}", reply.body);
        }
        assert!(post(&operator, "test_given", json!({"shoal.project": "test"})).status < 300);
        assert!(post(&developer, "test_own", json!({})).status < 300);
        assert_eq!(developer.get(&path).json().as_array().unwrap().len(), 2);
    }
}

#[test]
fn a_registered_service_does_not_outlast_its_project() {
    let mesh = crate::consul::rig::mesh(1);
    let node = &mesh.nodes[0];
    let consul = Api::of(&mesh, node);
    shoal(node, "project create test");
    for name in ["test-db", "other"] {
        assert_eq!(consul.put("/v1/agent/service/register", &json!({"Name": name}).to_string()).status, 200);
    }
    let remove = || node.shoal(["project", "rm", "test"]).run();
    eventually("the registration holds its project", PATIENCE, || {
        remove().stderr.contains("Consul service test-db").then_some(())
    });
    assert_eq!(consul.put("/v1/agent/service/deregister/test-db", "").status, 200);
    shoal(node, "project rm test");
}

#[test]
fn a_failed_update_that_confines_a_service_rolls_back_inside_the_project() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    shoal(node, "project create test");
    let flags =
        "--network none --stop-grace-period 0s --update-failure-action rollback --container-label=shoal.project=";
    shoal(node, &format!("service create --wait --name test_web {flags} {IMAGE} sleep 600"));
    shoal(node, "service update -d --container-label-add shoal.project=test --args false test_web");
    let template = eventually("the earlier spec returns", PATIENCE, || {
        Some(stored_template(node)).filter(|template| template["args"][0] == "sleep")
    });
    assert_eq!(template["labels"]["shoal.project"], "test");
}

#[test]
fn a_member_changes_no_service_with_a_privileged_replica_from_before() {
    let mesh = mesh();
    let [operator, developer] = clients(&mesh.nodes[0]);
    let mut wider = spec();
    wider["template"]["labels"] = json!({"shoal.project": ""});
    wider["template"]["cap_add"] = json!(["SYS_PTRACE"]);
    wider["template"]["stop_grace_ms"] = json!(10_000);
    assert_reply(create(&operator, &wider), 201, "SYS_PTRACE");
    running(&operator);
    let update = |client: &Client, spec: &Value| client.send("PUT", "/v1/services/test_web", &spec.to_string());
    let mut confined = spec();
    confined["template"]["labels"] = json!({"shoal.project": "test"});
    assert_reply(update(&operator, &confined), 200, "shoal.project-id");
    assert_reply(update(&developer, &spec()), 403, "from before its confinement");
    eventually("the old replica ends", PATIENCE, || (update(&developer, &spec()).status == 200).then_some(()));
}

/// Returns the template of the only service.
fn stored_template(node: &Node) -> Value {
    node.json(&["service", "ls"])[0]["service"]["spec"]["template"].clone()
}

#[test]
fn a_stack_returns_to_a_release_from_before_its_hand_over() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    shoal(node, "project create test");
    let labels = json!({"shoal.project": "test", "shoal.project-id": "earlier"});
    let web = json!({
        "image": IMAGE, "command": ["first"], "network_mode": "none", "labels": labels, "deploy": {"replicas": 0}
    });
    let file = node.host.root().join("compose.yaml");
    std::fs::write(&file, json!({"services": {"web": web}}).to_string()).unwrap();
    shoal(node, &format!("stack deploy -c {} test", file.display()));
    shoal(node, "service update -d --container-label-add shoal.project-id= --args second test_web");
    let handed = stored_template(node);
    assert_ne!(handed["labels"]["shoal.project-id"], "earlier");
    shoal(node, "stack rollback --to 1 test");
    let restored = stored_template(node);
    assert_eq!(restored["args"][0], "first");
    assert_eq!(restored["labels"], handed["labels"]);
}

#[test]
fn a_project_keeps_no_port_or_lock_that_it_has_lost() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    let [operator, developer] = clients(node);
    shoal(node, "project update test --ports 8100-8101");
    let flags = "--replicas 0 -p 8100:80 --container-label shoal.project=test";
    shoal(node, &format!("service create -d --name test_web {flags} {IMAGE} true"));
    let refusal = node.shoal("project update test --ports none".split(' ')).run().expect_failure().stderr;
    assert!(refusal.contains("service test_web uses 8100"), "{refusal}");
    shoal(node, "project update test --ports 8100");
    // This update stands for one from the other side of a partition.
    shoal(node, "service update -d --publish-add 8101:81 test_web");
    let is_closed = || operator.get("/v1/services/test_web").body.contains("port 8101 was taken from its project");
    eventually("the lost port is closed", PATIENCE, || is_closed().then_some(()));
    let table = operator.get("/v1/routes").expect(200).body;
    assert!(table.contains("8100") && !table.contains("8101"), "{table}");
    shoal(node, "project update test --ports 8100-8101");
    eventually("the port is back", PATIENCE, || (!is_closed()).then_some(()));
    shoal(node, "service rm test_web");

    let claim = json!({"holder": "a", "id": "8f14e45f-ceea-467f-a0e6-1c2d3b4a5f60", "ttl_ms": 600_000}).to_string();
    assert_eq!(developer.send("POST", "/v1/locks/test_lock", &claim).json()["acquired"], true);
    assert_eq!(operator.send("POST", "/v1/locks/other_lock", &claim).json()["acquired"], true);
    eventually("the project is removed", PATIENCE, || {
        let _ = node.shoal(["network", "rm", "test_project"]).run();
        (operator.send("DELETE", "/v1/projects/test", "").status == 200).then_some(())
    });
    let locks = operator.get("/v1/locks").body;
    assert!(locks.contains("other_lock") && !locks.contains("test_lock"), "{locks}");
}

#[test]
fn a_copy_counts_towards_the_limit_of_volumes() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    let [_, developer] = clients(node);
    shoal(node, "volume create --label shoal.project=test test_0");
    let mounts = Vec::from_iter((1..256).map(|number| format!("-v test_{number}:/{number}"))).join(" ");
    let copy =
        |name: &str| developer.send("POST", &format!("/v1/volumes/n1/test_0/copy?id={name}&to=n1&name={name}"), "");
    assert!(copy("test_early").status < 300);
    shoal(node, &format!("create {mounts} {IMAGE} true"));
    // The second request must not pass for a poll.
    for _ in 0..2 {
        let refusal = copy("test_late").body;
        assert!(refusal.contains("has its 256 volumes"), "{refusal}");
    }
}

#[test]
fn an_operator_shares_nothing_silently_and_adopts_by_command() {
    let mesh = mesh();
    let node = &mesh.nodes[0];
    let stderr = |line: &str| node.shoal(line.split(' ')).run().expect_success().stderr;
    let service = |name: &str| {
        let flags = "--replicas 0 --network none --mount src=test_data,dst=/data";
        stderr(&format!("service create -d --name {name} {flags} {IMAGE} true"))
    };
    service("test_web");
    assert!(stderr("project create --dry-run test").contains("shoal project adopt test --service test_web"));
    shoal(node, "registry enable --plain-http registry.example.com");
    shoal(node, "stack quota set test --replicas 9");
    for name in ["registry.example.com/test/old", "test/built", "outside.example.com/test/app"] {
        shoal(node, &format!("tag {IMAGE} {name}"));
    }
    let objects = "(4): image registry.example.com/test/old, image test/built, quota of stack test, service test_web;";
    eventually("the refusal names the objects", PATIENCE, || {
        node.shoal(["project", "create", "test"]).run().expect_failure().stderr.contains(objects).then_some(())
    });
    let [operator, developer] = clients(node);
    shoal(node, "volume create test_data");
    let omits = || developer.get("/v1/observe/logs").body.contains("not confined");
    let warns = || stderr(&format!("create -v test_data:/data {IMAGE} true")).contains("belongs to a project");
    assert!(omits() && !warns());
    shoal(node, "project adopt test --service test_web");
    assert!(!omits() && warns());
    assert!(service("other").contains("a name of project test"));

    for store in ["kv", "consistent-kv"] {
        let put = |client: &Client, key: &str| client.send("PUT", &format!("/v1/{store}/{key}"), "1");
        assert!(put(&operator, "test/color").status < 300, "{store}");
        assert!(put(&operator, "test-bench").body.contains("would belong to project test"), "{store}");
        assert!(put(&developer, "test-bench").status < 300 && put(&operator, "test-bench").status < 300, "{store}");
    }
}
