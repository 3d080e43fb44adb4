//! Neither a project nor a client without a token can use up what all clients of a node share.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, at};
use crate::page::client::Client;
use integration::eventually;
use serde_json::{Value, json};
use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

const PORT: u16 = 8443;

fn shoal(node: &Node, line: &str) -> String {
    node.shoal(line.split(' ')).ok()
}

/// Starts one node. Returns the clients of an operator and of the viewers of two projects.
fn start() -> (Mesh, [Client; 3]) {
    let mesh = Mesh::with(&[&["--api", &format!("127.0.0.1:{PORT}")]]);
    let node = &mesh.nodes[0];
    let anonymous = Client::tls(&node.host, PORT, &node.host.root().join("data/api/certificate.pem"));
    let bearer = |token: &str| anonymous.with(&[("authorization", &format!("Bearer {token}"))]);
    let operator = bearer(shoal(node, "mesh token create --api --role operator").split_whitespace().last().unwrap());
    let post = |path: &str, body: Value| operator.send("POST", path, &body.to_string()).json();
    let [test, prod] = ["test", "prod"].map(|name| {
        post("/v1/projects", json!({"name": name}));
        let robot = post(&format!("/v1/projects/{name}/robots"), json!({"name": "ci", "role": "viewer"}));
        bearer(robot["token"].as_str().unwrap())
    });
    (mesh, [operator, test, prod])
}

/// A registry that never finishes an answer.
struct SlowRegistry {
    listener: TcpListener,
    pulls: Vec<TcpStream>,
}

impl SlowRegistry {
    /// Starts the registry, and a service of `project` that needs an image from it.
    fn with_service(node: &Node, project: &str, replicas: u32) -> Self {
        let listener = at(&node.host.netns_path(), || TcpListener::bind("127.0.0.1:0")).unwrap();
        listener.set_nonblocking(true).unwrap();
        let image = format!("{}/slow:1", listener.local_addr().unwrap());
        shoal(node, &format!("network create -d overlay --label shoal.project={project} {project}_net"));
        let owner = format!("--name {project}_slow --network {project}_net --container-label shoal.project={project}");
        shoal(node, &format!("service create -d --no-resolve-image --replicas {replicas} {owner} {image}"));
        Self { listener, pulls: Vec::new() }
    }

    /// Sends each client another byte, and returns the number of clients.
    fn pulls(&mut self) -> usize {
        while let Ok((mut stream, _)) = self.listener.accept() {
            let mut first = [0];
            let is_http = stream.peek(&mut first).is_ok() && first[0].is_ascii_uppercase();
            if stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 1000000\r\n\r\n").is_ok() && is_http {
                self.pulls.push(stream);
            }
        }
        self.pulls.retain_mut(|stream| stream.write_all(b" ").is_ok());
        self.pulls.len()
    }
}

#[test]
fn slow_pulls_block_no_other_project_and_end_with_their_service() {
    let (mesh, _) = start();
    let node = &mesh.nodes[0];
    let mut test = SlowRegistry::with_service(node, "test", 12);
    eventually("the first project pulls", PATIENCE, || (test.pulls() >= 4).then_some(()));
    let mut prod = SlowRegistry::with_service(node, "prod", 1);
    eventually("the second project pulls too", PATIENCE, || (test.pulls() > 0 && prod.pulls() > 0).then_some(()));
    shoal(node, "service rm test_slow");
    eventually("only the needed pull is left", PATIENCE, || ([test.pulls(), prod.pulls()] == [0, 1]).then_some(()));
}

#[test]
fn expensive_hashes_of_one_project_delay_no_other_login() {
    let (mesh, _) = start();
    let node = &mesh.nodes[0];
    let add = |name: &str, hash: &str| {
        let options = format!("--tls off --redirect http://example.com/ --basic-auth ben:{hash}");
        shoal(node, &format!("route add {name}.example.com --name {name} {options}"));
        node.host.await_listener(80, PATIENCE);
        let client = Client::plain(&node.host, 80).with(&[("host", &format!("{name}.example.com"))]);
        eventually("the route asks for a password", PATIENCE, || (client.get("/").status == 401).then_some(()));
        client
    };
    let prod = add("prod-www", "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=");
    let names = ["test-a", "test-b", "test-c", "test-d"];
    let [test, ..] = names.map(|name| add(name, &format!("$2b$17${}", ".".repeat(53))));
    // This is `ben:secret`.
    let login = "Basic YmVuOnNlY3JldA==";
    let guesses = names.map(|name| {
        let mut stream = at(&node.host.netns_path(), || TcpStream::connect("127.0.0.1:80")).unwrap();
        let request = format!("GET / HTTP/1.1\r\nhost: {name}.example.com\r\nauthorization: {login}\r\n\r\n");
        stream.write_all(request.as_bytes()).unwrap();
        stream.set_nonblocking(true).unwrap();
        stream
    });
    test.get("/").expect(401);
    prod.with(&[("authorization", login)]).get("/").expect(302);
    assert!(guesses.iter().all(|stream| stream.peek(&mut [0]).is_err()), "the login waited for another project");
}

#[test]
fn checks_that_get_no_answer_delay_no_check_of_another_project() {
    let (mesh, [operator, ..]) = start();
    let node = &mesh.nodes[0];
    let create = |project: &str, flags: &str, program: &str| {
        shoal(node, &format!("network create -d overlay --label shoal.project={project} {project}_net"));
        let owner = format!("--name {project}_web --network {project}_net --container-label shoal.project={project}");
        shoal(node, &format!("service create -d --stop-grace-period 0s {flags} {owner} {IMAGE} {program}"));
    };
    let add_route = |project: &str, number: u32| {
        let probe =
            json!({"http": {"method": "GET", "path": format!("/{number}"), "headers": [], "status": [200, 499]}});
        let check = json!({"probe": probe, "interval_ms": 60_000, "timeout_ms": 600_000, "success": 1, "failure": 1});
        let name = format!("{project}-{number}");
        let route = json!({
            "name": name, "rule": format!("Host(`{name}.example.com`)"), "tls": {"mode": "off"},
            "targets": [{"endpoint": {"service": format!("{project}_web"), "port": 8000}, "weight": 1}],
            "upstream": {"check": check},
        });
        operator.send("PUT", &format!("/v1/http-routes/{name}"), &route.to_string()).json();
    };
    create("test", "--replicas 5", "nc -ll -p 8000 -e sleep 600");
    eventually("the silent replicas run", PATIENCE, || shoal(node, "service ls").contains("5/5").then_some(()));
    (0..60).for_each(|number| add_route("test", number));
    add_route("prod", 0);
    create("prod", "--replicas 1", "probe serve 8000");
    node.host.await_listener(80, PATIENCE);
    let client = Client::plain(&node.host, 80).with(&[("host", "prod-0.example.com")]);
    eventually("the other project passes its check", PATIENCE, || (client.get("/").status == 200).then_some(()));
}

#[test]
fn a_viewer_cannot_keep_others_from_following_logs() {
    let (_mesh, [operator, test, prod]) = start();
    let follow = |client: &Client| client.get("/v1/observe/logs?follow=1");
    let streams: Vec<_> = (0..24).map(|_| follow(&test)).take_while(|reply| reply.status == 200).collect();
    follow(&prod).expect(200);
    follow(&operator).expect(200);
    assert_eq!(streams.len(), 10);
    drop(streams);
    eventually("closed streams free their slots", PATIENCE, || (follow(&test).status == 200).then_some(()));
}

#[test]
fn idle_connections_without_a_token_exclude_nobody() {
    let (mesh, [operator, test, _]) = start();
    let mut earlier = test.get("/v1/services").expect(200);
    let _idle = at(&mesh.nodes[0].host.netns_path(), || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
        let connect = |last: u8| {
            let socket = tokio::net::TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 1, last], 0).into()).unwrap();
            runtime.block_on(socket.connect(([127, 0, 0, 1], PORT).into())).unwrap().into_std().unwrap()
        };
        (1..=10).cycle().take(300).map(connect).collect::<Vec<_>>()
    });
    let _later = [&operator, &test].map(|client| client.get("/v1/services").expect(200));
    earlier.write(b"GET /v1/services HTTP/1.1\r\nhost: localhost\r\n\r\n");
    earlier.read_to("401");
}

/// `cargo xtask bench projects` measures the delay that such replicas cause.
#[test]
fn replicas_that_fit_nowhere_preempt_no_operator_and_block_no_project() {
    let (mesh, _) = start();
    let node = &mesh.nodes[0];
    let create = |flags: &str| {
        shoal(node, &format!("service create -d --network none --stop-grace-period 0s {flags} {IMAGE} sleep 600"))
    };
    let list = || shoal(node, "service ls --format {{.Name}}={{.Replicas}}");
    let await_line = |line: &str| eventually(line, PATIENCE, || list().contains(line).then_some(()));
    create("--name batch --priority 40 --reserve-memory 1500m");
    await_line("batch=1/1");
    let large = "--container-label shoal.project=test --replicas 10000 --reserve-memory 1500m";
    for number in 0..10 {
        create(&format!("--name test_{number} {large}"));
    }
    create("--name prod_web --container-label shoal.project=prod --reserve-memory 16m");
    await_line("prod_web=1/1");
    let services = list();
    assert!(services.contains("batch=1/1") && services.matches("=0/10000").count() == 10, "{services}");

    // Only an operator can give a priority that preempts the services of operators.
    shoal(node, "service update -d --priority 51 test_0");
    await_line("test_0=1/10000");
}
